"""Sphinx extension that supplements ``sphinx.ext.autosummary``, which generates the API pages
from ``docs/api.rst``.

A name is public if the ``__all__`` of a package or module lists it. This extension gives the
template ``_templates/autosummary/module.rst`` the public names of each module, because autosummary
omits re-exported constants and would document a name once for every module that exports it. A
public name without a docstring causes a warning.

A cross-reference links to the place where its target is documented, whichever import path it uses.
A target that can be imported but has no page, such as ``numpy.ndarray``, is shown as text. A target
that does not exist causes a warning.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
import re
import shutil
import sys
import types
import typing
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.config import Config
from sphinx.errors import PycodeError
from sphinx.pycode import ModuleAnalyzer
from sphinx.util import logging
from sphinx.util.nodes import make_refnode

import decentral

logger = logging.getLogger(__name__)

ROOT = Path(decentral.__file__).parent


# -- public names ----------------------------------------------------------------------------------


class Entry(typing.NamedTuple):
    """A public name and the way in which it is documented."""

    name: str  # The dotted name that users write.
    directive: str
    # The argument of the directive. For a constant, it names the module that defines it.
    documented: str
    line: str  # The first line of the docstring.
    object: object


@cache
def public_modules() -> list[types.ModuleType]:
    """Return the packages and modules that define ``__all__``.

    Each package comes before its modules, and the top level last.
    """
    names = [
        ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")
        for path in ROOT.rglob("*.py")
        if re.search(r"^[\w, ]*\b__all__ = ", path.read_text(), re.MULTILINE)
    ]
    return [
        importlib.import_module(name)
        for name in sorted(names, key=lambda name: (name == "decentral", name))
    ]


def entry(module: types.ModuleType, name: str, thing: object) -> Entry:
    """Return the entry of a public name, and warn if it has no docstring of its own."""
    short = name in decentral.__all__ and getattr(decentral, name) is thing
    dotted = f"decentral.{name}" if short else f"{module.__name__}.{name}"
    plain = getattr(thing, "py_func", thing)  # This unwraps a function that numba compiles.
    if inspect.isclass(plain) or inspect.isroutine(plain):
        directive, documented = ("autoclass" if inspect.isclass(plain) else "autofunction"), dotted
        text = vars(plain).get("__doc__") if inspect.isclass(plain) else plain.__doc__
        if text and text.startswith(f"{name}("):
            # Dataclasses and named tuples generate such a docstring.
            text = None
    else:
        directive = "autodata"
        documented, text = constant(module, name)
    if not text:
        logger.warning(
            "%s is public and has no docstring", dotted, type="api", subtype="undocumented"
        )
    return Entry(dotted, directive, documented, summary_of(text), thing)


def constant(module: types.ModuleType, name: str) -> tuple[str, str | None]:
    """Return the dotted name of a constant in the module that defines it, and the docstring
    below its assignment.
    """
    below = [key for key in sorted(sys.modules) if key.startswith(f"{module.__name__}.")]
    # A package may also export a constant of another one.
    value = getattr(module, name)
    package = [key for key in sorted(sys.modules) if key.startswith("decentral.")]
    elsewhere = [key for key in package if vars(sys.modules[key]).get(name) is value]
    for place in (module.__name__, *below, *elsewhere):
        try:
            analyzer = ModuleAnalyzer.for_module(place)
            documented = analyzer.find_attr_docs().get(("", name))
        except PycodeError:
            continue
        if documented:
            return f"{place}.{name}", "\n".join(documented)
    return f"{module.__name__}.{name}", None


@cache
def everything() -> Mapping[str, list[Entry]]:
    """Return the entries of each public module.

    A name that several modules export belongs to the first of them.
    """
    found: dict[str, list[Entry]] = {}
    seen: set[str] = set()
    for module in public_modules():
        names = sorted(set(module.__all__) - seen, key=str.lower)
        seen.update(names)
        things = {name: getattr(module, name) for name in names}
        found[module.__name__] = [
            entry(module, name, thing)
            for name, thing in things.items()
            if not inspect.ismodule(thing)
        ]
    return found


def entries() -> Iterator[Entry]:
    """Yield the entries of all public names."""
    for some in everything().values():
        yield from some


def prepare_autosummary(app: Sphinx, config: Config) -> None:
    """Pass the public names to the module template, and remove the pages of the previous build."""
    shutil.rmtree(Path(app.srcdir) / "api", ignore_errors=True)
    public = {
        module: [{"name": one.documented, "directive": one.directive} for one in found]
        for module, found in everything().items()
    }
    top_level = sorted(
        (one for one in entries() if one.name.count(".") == 1), key=lambda one: one.name.lower()
    )
    config.autosummary_context = {
        "public": public,
        "top_level": [one.documented for one in top_level],
    }
    config.autosummary_filename_map = {
        module: module.removeprefix("decentral.") for module in public
    }


# -- references ------------------------------------------------------------------------------------


@cache
def documented() -> Mapping[int, Entry]:
    """Return the entries of all public objects, keyed by the ``id`` of the object."""
    return {id(one.object): one for one in entries()}


def resolve(app: Sphinx, env, node, contnode):
    """Resolve a reference that Sphinx did not find by importing its target.

    A target without a page becomes plain text.
    """
    if node.get("refdomain") != "py":
        return None
    target = node["reftarget"].lstrip("~.").replace("jax.jaxlib", "jaxlib")
    module, owner = node.get("py:module"), node.get("py:class")
    if (
        not module and node["refdoc"].partition("/")[0] == "api"
    ):  # The tables of summaries have no current module.
        module = f"decentral.{node['refdoc'][4:]}".removesuffix(".decentral").rstrip(".")
    found = imported(
        target, tuple(filter(None, (module and owner and f"{module}.{owner}", module, owner)))
    )
    if found is None:
        return None
    thing, owner, attribute = found
    objects = env.get_domain("py").objects
    for whole, suffix in ((thing, ""), (owner, f".{attribute}")):
        one = documented().get(id(whole))
        for name in () if one is None else (one.documented + suffix, one.documented):
            if name in objects:
                to = objects[name]
                return make_refnode(
                    app.builder, node["refdoc"], to.docname, to.node_id, contnode, name
                )
    return contnode


class Found(typing.NamedTuple):
    """The object that a dotted name refers to."""

    thing: object
    owner: object  # The class of which the object is an attribute, or None.
    attribute: str


@cache
def imported(target: str, scopes: tuple[str, ...]) -> Found | None:
    """Look up a name in the given scopes, then in their submodules, and then among the
    package's imports.
    """
    for scope in scopes:
        places = [scope, *(key for key in sorted(sys.modules) if key.startswith(f"{scope}."))]
        for place in places:
            if (found := looked_up(f"{place}.{target}")) is not None:
                return found
            # A bare method name may belong to any class of the module.
            for thing in vars(sys.modules[place]).values() if place in sys.modules else ():
                if inspect.isclass(thing) and thing.__module__ == place and target in vars(thing):
                    return Found(vars(thing)[target], thing, target)
    first, dot, rest = target.partition(".")
    where = imports().get(first)
    for candidate in (
        target,
        f"builtins.{target}",
        f"typing.{target}",
        where and where + dot + rest,
    ):
        if candidate and (found := looked_up(candidate)) is not None:
            return found
    return None


@cache
def looked_up(dotted: str) -> Found | None:
    """Return the object that a full dotted name refers to, or None if there is none."""
    parts = dotted.split(".")
    for cut in range(len(parts), 0, -1):
        try:
            thing = importlib.import_module(".".join(parts[:cut]))
        except ImportError:
            continue
        owner, last = None, ""
        for part in parts[cut:]:
            owner, last = (thing, part) if inspect.isclass(thing) else (None, "")
            if not hasattr(thing, part):
                # A dataclass's field without a default is no attribute of the class.
                known = inspect.isclass(thing) and any(
                    part in vars(base).get("__annotations__", ()) for base in thing.__mro__
                )
                if not known or part != parts[-1]:
                    return None
                return Found(None, thing, part)
            thing = getattr(thing, part)
        return Found(thing, owner, last)
    return None


@cache
def imports() -> Mapping[str, str]:
    """Return the full dotted name of every name that the package imports, including
    under ``TYPE_CHECKING``.
    """
    found = {}
    for path in sorted(ROOT.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and not node.level:
                found |= {
                    name.asname or name.name: f"{node.module}.{name.name}" for name in node.names
                }
    return found


# -- docstrings ------------------------------------------------------------------------------------


def summary_of(docstring: str | None) -> str:
    """Return the first paragraph on one line."""
    return " ".join((docstring or "").strip().partition("\n\n")[0].split())


def arguments_of(build: object) -> dict[str, str]:
    """Return each argument's description from the ``Args`` or ``Attributes`` of a function, or
    of a class and its bases.
    """
    found: dict[str, str] = {}
    for text in (
        inspect.getdoc(base) or "" for base in reversed(getattr(build, "__mro__", (build,)))
    ):
        for part in re.findall(r"^(?:Args|Attributes):\n((?:[ ]{4}.*\n?|\n)+)", text, re.MULTILINE):
            for names, description in re.findall(
                r"^ {4}([\w, ]+): ((?:.*\n?)(?:^\n*^ {5,}.*\n?)*)", part, re.MULTILINE
            ):
                found |= dict.fromkeys(names.split(", "), description)
    return found


def add_inherited_arguments(
    app: Sphinx, what: str, name: str, thing: object, options, lines: list[str]
) -> None:
    """Add the descriptions of inherited fields to the docstring of a dataclass."""
    if what != "class" or not dataclasses.is_dataclass(thing):
        return
    own = "\n".join(lines)
    descriptions = arguments_of(thing)
    # Optional keywords such as `feedback` follow the class's own arguments, as in the signature.
    inherited = [
        field
        for field in dataclasses.fields(thing)
        if field.init and field.name in descriptions
        if not re.search(rf"^ {{4}}[\w, ]*\b{field.name}\b[\w, ]*:", own, re.MULTILINE)
    ]
    if not inherited:
        return
    if "Args:" not in lines:
        lines += ["", "Args:"]
    start = lines.index("Args:") + 1
    end = next((k for k in range(start, len(lines)) if lines[k][:1].strip()), len(lines))
    for place, is_keyword in ((end, True), (start, False)):
        for field in reversed(inherited):
            if field.kw_only == is_keyword:
                text = f"    {field.name}: {descriptions[field.name].rstrip()}"
                lines[place:place] = [*text.splitlines(), ""]


def escape_markup(
    app: Sphinx, what: str, name: str, thing: object, options, lines: list[str]
) -> None:
    """Keep Sphinx from reading ``|x|`` as a substitution, and the text before a colon in a
    summary line as a type.
    """
    lines[:] = map(escape_bars, lines)
    if what in ("attribute", "data", "property") and lines and lines[0]:
        lines[0] = (
            # Napoleon reads the text before the first colon as a type, which is now empty.
            f": {lines[0]}"
        )


def escape_bars(line: str) -> str:
    """Return a line with the vertical bars outside of code escaped, so that ``|x|`` is shown as
    an absolute value.
    """
    pieces = re.split(r"(``.*?``|`[^`]*`)", line)
    pieces[::2] = [piece.replace("|", r"\|") for piece in pieces[::2]]
    return "".join(pieces)


def join_argument_names(
    app: Sphinx, what: str, name: str, thing: object, options, lines: list[str]
) -> None:
    """Show ``a, b: text`` as the description of two arguments.

    Sphinx would read ``a,`` as the type of ``b``.
    """
    for number, line in enumerate(lines):
        if (field := re.match(r":(param|ivar) (\w+(?:, \w+)+):", line)) is not None:
            names = field[2].replace(", ", ",\N{ZERO WIDTH SPACE}")
            lines[number] = f":{field[1]} {names}:{line[field.end() :]}"


def skip_tuple_fields(
    app: Sphinx, what: str, name: str, thing: object, skip: bool, options
) -> bool | None:
    """Skip the fields of named tuples, whose generated docstrings read "Alias for
    field number 0".
    """
    return True if isinstance(thing, type(Found.thing)) else None


def setup(app: Sphinx) -> dict:
    app.connect("autodoc-skip-member", skip_tuple_fields)
    app.connect("config-inited", prepare_autosummary)
    app.connect("autodoc-process-docstring", add_inherited_arguments, priority=90)
    # This runs before napoleon.
    app.connect("autodoc-process-docstring", escape_markup, priority=100)
    # This runs after napoleon.
    app.connect("autodoc-process-docstring", join_argument_names, priority=900)
    app.connect("missing-reference", resolve)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
