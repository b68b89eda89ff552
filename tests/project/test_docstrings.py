"""Every public method is described once: by its own docstring, or by that of a base class."""

import ast
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

import decentral

Classes = dict[str, list[ast.ClassDef]]
DESCRIBED_BY = {
    "ActorLocal": "Local",
    "Handlers": "Node",
    "Optimized": "State",
    "ProtocolRules": "NodeProtocol",
    "WholePipeline": "Algorithm",
    "WithModelState": "QuorumAlgorithm",
}
"""The classes that have the interface of another class without deriving from it."""


@pytest.fixture(scope="module")
def classes() -> Classes:
    """Return the package's classes by name, without importing the optional frameworks."""
    by_name = defaultdict(list)
    for path in Path(decentral.__file__).parent.rglob("*.py"):
        for node in ast.parse(path.read_bytes()).body:
            if isinstance(node, ast.ClassDef):
                by_name[node.name].append(node)
    return dict(by_name)


def docstrings(cls: ast.ClassDef) -> dict[str, str | None]:
    methods = [node for node in cls.body if isinstance(node, ast.FunctionDef)]
    texts = {}
    for method in methods:  # Overloads and setters repeat a name.
        texts[method.name] = texts.get(method.name) or ast.get_docstring(method)
    return {name: text for name, text in texts.items() if not name.startswith("_")}


def bases(cls: ast.ClassDef, classes: Classes) -> Iterator[ast.ClassDef]:
    names = [ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in cls.bases]
    for name in [*names, DESCRIBED_BY.get(cls.name, "")]:
        for base in classes.get(name, []):
            if base is not cls:
                yield base
                yield from bases(base, classes)


def methods(classes: Classes) -> Iterator[tuple[str, str | None, set[str]]]:
    """Yield each method's full name, its docstring, and its descriptions in base classes."""
    for class_name, namesakes in classes.items():
        for cls in namesakes:
            for name, text in docstrings(cls).items():
                inherited = {docstrings(base).get(name) for base in bases(cls, classes)}
                # A property may also implement an attribute that a base class describes.
                of_classes = (ast.get_docstring(base) or "" for base in bases(cls, classes))
                inherited |= {of_class for of_class in of_classes if f" {name}: " in of_class}
                yield f"{class_name}.{name}", text, inherited - {None}


def test_every_public_method_is_described(classes):
    missing = [name for name, text, inherited in methods(classes) if not (text or inherited)]
    assert [name for name in missing if not name.startswith("_")] == []


def test_no_override_repeats_the_docstring_of_its_base_class(classes):
    assert [name for name, text, inherited in methods(classes) if text in inherited] == []
