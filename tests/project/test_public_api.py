"""The public API is what the ``__all__`` lists say, and the documentation refers only to names
and files that exist.
"""

import ast
import importlib
import inspect
import json
import pkgutil
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

import decentral
from decentral._internal import lazy_names
from decentral.algorithm import ALGORITHMS
from decentral.protocol import PROTOCOLS
from tests.helpers.pages import blocks, pages
from tests.helpers.paths import ROOT
from tools.public_imports import private_uses

PACKAGE = Path(decentral.__file__).parent
NOTEBOOKS = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "notebooks").glob("[0-9]*"))

STABLE = """
    simulate compare replay run resume sweep load load_cluster register enable_compilation_cache
    concat Result Comparison Evaluation Sweep Trace
    Topology DirectedTopology Cluster Links Faults Record StopAtTime StopAtGradients Devices
    StopAtRounds StopAtSamples StopAtBytes StopAtEpochs StopAtTokens
    Algorithm Optimizer Problem Protocol Node NodeProtocol PairwiseProtocol
    Environment PerWorker pytree static
    DecentralError InvalidInput RunFailed Diverged ProtocolError RunWarning StopRun
    algorithm analysis cluster cost errors loggers optical plotting problem protocol ranks testing topology
"""  # noqa: E501
"""The top-level names other than the algorithm and protocol classes."""


@pytest.fixture(scope="module")
def reference():
    """The Sphinx extension that lists the public names for the API pages."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(ROOT / "docs" / "_extensions"))
        return importlib.import_module("reference")


def test_top_level_names():
    classes = {
        cls.__name__
        for cls in (*ALGORITHMS.values(), *PROTOCOLS.values())
        if cls.__module__.startswith("decentral.")
    }
    assert set(decentral.__all__) == set(STABLE.split()) | classes
    with pytest.raises(AttributeError):
        decentral.simulat  # noqa: B018


@pytest.mark.slow
def test_every_public_name_has_one_meaning(reference):
    meanings = defaultdict(dict)
    for module in reference.public_modules():
        for name in module.__all__:
            meanings[name][id(getattr(module, name))] = module.__name__
    assert {"simulate", "LogNormal", "meta_train", "import_trace"} <= set(meanings)
    assert not {name: list(homes.values()) for name, homes in meanings.items() if len(homes) > 1}


@pytest.mark.slow
def test_no_public_name_hides_a_module(reference):
    """Otherwise ``package.name`` would be a function or a module, depending on the
    order of imports.
    """
    for package in reference.public_modules():
        submodules = {
            found.name for found in pkgutil.iter_modules(getattr(package, "__path__", []))
        }
        for name in submodules & set(package.__all__):
            module = importlib.import_module(f"{package.__name__}.{name}")
            assert getattr(package, name) is module, module.__name__


@pytest.mark.slow
def test_public_names_are_documented(reference):
    entries = list(reference.entries())
    assert not [one.name for one in entries if not one.line]
    top_level = {
        name for name in decentral.__all__ if not inspect.ismodule(getattr(decentral, name))
    }
    assert {f"decentral.{name}" for name in top_level} <= {one.name for one in entries}


@pytest.mark.slow
def test_every_public_module_has_an_api_page(reference):
    listed = re.findall(
        r"^   (decentral[\w.]*)$", (ROOT / "docs" / "api.rst").read_text(), re.MULTILINE
    )
    assert sorted(listed) == sorted(module.__name__ for module in reference.public_modules())


@pytest.mark.slow
def test_a_convex_run_imports_only_the_core():
    code = """
import sys, decentral
decentral.simulate(decentral.problem.quadratic(n=4, d=2), "ring", decentral.A2CiD2(), stop=20.0).metrics
print(*(name for name in sys.modules if name.startswith("decentral")))
"""  # noqa: E501
    modules = subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT).split()
    extensions = (
        "data",
        "model",
        "workload",
        "cost",
        "optical",
        "ranks",
        "live",
        "meta_training",
        "experiment",
        "plotting",
    )
    assert not [name for name in modules if name.partition(".")[2].partition(".")[0] in extensions]


def test_the_lazy_names_exist():
    assert all(hasattr(lazy_names, name) for names in lazy_names.NAMES.values() for name in names)
    assert all(hasattr(decentral.problem, name) for name in decentral.problem.__all__)
    stub = ast.parse((PACKAGE / "problem" / "__init__.pyi").read_text())
    assert {alias.name for line in stub.body for alias in line.names} == set(
        decentral.problem.__all__
    )


def test_importing_a_package_of_an_application_is_cheap():
    """Child processes import these packages before they configure JAX."""
    apps = ["decentral.live", "decentral.meta_training", "decentral.experiment"]
    code = (
        f"import sys, {', '.join(apps)}; sys.exit(sorted({{'jax', 'numpy'}} & "
        "set(sys.modules)) or None)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)


# -- names used in the documentation ---------------------------------------------------------------


def test_private_names_are_recognized():
    code = """
import decentral
from decentral import Setup
from decentral.cluster.compute import Gamma
from decentral.trace.ops import Op
decentral.cluster.LogNormal(decentral.cluster.links.JITTERS, decentral.Trace.load)
problem._constants
"""
    private = {
        "Setup",
        "cluster.compute.Gamma",
        "cluster.links",
        "cluster.links.JITTERS",
        "problem._constants",
    }
    assert {name.removeprefix("decentral.") for name in private_uses(code)} == private


@pytest.mark.slow
@pytest.mark.parametrize("file", [*pages(), *NOTEBOOKS, "docs/add_an_algorithm.py"])
def test_examples_use_only_public_names(file):
    if file.endswith(".py"):
        code = (ROOT / file).read_text()
    elif file.endswith(".ipynb"):
        cells = json.loads((ROOT / file).read_bytes())["cells"]
        code = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    else:
        code = "\n".join(block.text for block in blocks(file) if block.language == "python")
    assert not private_uses(code)


def prose() -> dict[str, str]:
    """Return the text of every page, notebook and module, by path."""
    files = [ROOT / file for file in (*pages(), *NOTEBOOKS)] + sorted(PACKAGE.rglob("*.py"))
    return {str(file.relative_to(ROOT)): file.read_text() for file in files}


def is_module_file(name: str) -> bool:
    """Find a module without importing it, because it may need a framework that is not installed."""
    return (ROOT / f"{name.replace('.', '/')}.py").is_file()


@pytest.mark.slow
def test_dotted_names_exist(reference):
    missing = [
        (file, name)
        for file, text in prose().items()
        for name in sorted(set(re.findall(r"(?<![\w./-])decentral(?:\.\w+)+", text)))
        if not is_module_file(name) and reference.looked_up(name) is None
    ]
    assert not missing


@pytest.mark.slow
def test_paths_exist():
    """A path may be relative to the repository, to the package, or to the folder of the file
    that mentions it.
    """
    folders = {path.name for base in (ROOT, PACKAGE) for path in base.iterdir() if path.is_dir()}
    missing = [
        (file, path)
        for file, text in prose().items()
        for path in sorted(
            set(re.findall(r"(?<![\w./-])\w+(?:/\w+)+\.(?:py|pyi|md|toml|json|bib)\b", text))
        )
        if path.endswith(".py") or path.split("/")[0] in folders - {"runs"}
        if not any((base / path).exists() for base in (ROOT, PACKAGE, (ROOT / file).parent))
    ]
    assert not missing
