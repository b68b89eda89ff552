"""Check that some figure modules use only public names of the
package: ``python tools/public_imports.py``.

These modules show that the public API suffices to add an algorithm, a problem or a
whole application.
"""

import ast
import importlib
import inspect
import re
import sys
from pathlib import Path

import decentral

ROOT = Path(__file__).resolve().parents[1]
CHECKED = (
    "paper_figures/methods/latency.py",
    "paper_figures/optical/_maps.py",
    "paper_figures/optical/_splits.py",
    "paper_figures/optical/_toy_networks.py",
)


def names_used(code: str) -> set[str]:
    """Return the full dotted names of everything that some code imports from the package or
    reaches through those imports.
    """
    tree, imported = ast.parse(code), {"decentral": "decentral"}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported |= {one.asname or one.name: one.name for one in node.names}
        elif isinstance(node, ast.ImportFrom):
            imported |= {one.asname or one.name: f"{node.module}.{one.name}" for one in node.names}
    names = set(imported.values())
    for statement in tree.body:
        nodes = list(ast.walk(statement))
        # They shadow imported names.
        arguments = {node.arg for node in nodes if isinstance(node, ast.arg)}
        for node in nodes:
            if isinstance(node, ast.Attribute):
                first, _, rest = ast.unparse(node).partition(".")
                if first in imported.keys() - arguments and re.fullmatch(r"[\w.]+", rest):
                    names.add(f"{imported[first]}.{rest}")
    return {name for name in names if name.startswith("decentral.")}


def is_public(name: str) -> bool:
    """Return whether a dotted name is a module with ``__all__``, a name in that list, or an
    attribute of such a name.
    """
    thing = decentral
    for part in name.split(".")[1:]:
        if not inspect.ismodule(thing):
            return not part.startswith("_")
        if part in getattr(thing, "__all__", ()):
            thing = getattr(thing, part)
        else:
            try:
                thing = importlib.import_module(f"{thing.__name__}.{part}")
            except ModuleNotFoundError:
                return False
    return not inspect.ismodule(thing) or hasattr(thing, "__all__")


def private_uses(code: str) -> list[str]:
    """Return the names of the package that some code uses although they are not public, and the
    private attributes it uses.

    Code may use the private attributes of ``self`` that it defines itself.
    """
    nodes = list(ast.walk(ast.parse(code)))
    defined = {f"self.{node.name}" for node in nodes if isinstance(node, ast.FunctionDef)}
    attributes = {
        ast.unparse(node)
        for node in nodes
        # The methods of a named tuple are public despite their underscore.
        if isinstance(node, ast.Attribute) and re.match(r"_(?!_|replace$|asdict$)", node.attr)
    }
    names = {name for name in names_used(code) if not is_public(name)}
    return sorted(names | (attributes - defined))


def main() -> int:
    """Print every violation, and return 1 if there is one."""
    violations = []
    for pattern in CHECKED:
        paths = sorted(ROOT.glob(pattern))
        if not paths:
            violations.append(f"{pattern}: there is no such file")
        for path in paths:
            uses = private_uses(path.read_text())
            violations += [f"{path.relative_to(ROOT)}: {name} is not public" for name in uses]
    for violation in violations:
        print(violation)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
