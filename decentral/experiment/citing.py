"""BibTeX of what a run used. ``references.toml`` beside this file has the papers, and what is from which."""

from __future__ import annotations

import dataclasses
import inspect
import os
import re
import tomllib
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from importlib import resources
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral import __version__, files
from decentral.errors import InvalidInput, printable, suggest
from decentral.experiment.folder import require_run
from decentral.experiment.overrides import algorithm_names, algorithm_tables, packaged, read_tables
from decentral.experiment.result import Result
from decentral.experiment.sweep_folder import Sweep, is_sweep

if TYPE_CHECKING:
    from decentral.experiment.comparison import Comparison

Use = tuple[str, str]
"""What a spec says: a key (of a table of ``references.toml``) and its value, such as ``("algorithm", "a2cid2")``."""

OURS = {
    "author": "{The decentral developers}",
    "title": "{decentral: a simulator for decentralized, asynchronous optimization}",
    "version": __version__,
    "license": "Apache-2.0",
}
JAX = """@software{jax2018github,
  author = {James Bradbury and Roy Frostig and Peter Hawkins and Matthew James Johnson and Chris Leary and Dougal Maclaurin \
and George Necula and Adam Paszke and Jake Vander{P}las and Skye Wanderman-{M}ilne and Qiao Zhang},
  title = {{JAX}: composable transformations of {P}ython+{N}um{P}y programs},
  url = {http://github.com/jax-ml/jax},
  version = {%s},
  year = {2018},
}"""
"""As JAX's README asks for it (read there); the version is filled in."""
RECALLED = "Written from memory, not checked: look it up before you print it."


def cite(what: Result | Comparison | str | Path | Iterable[Any]) -> str:
    """The papers of what a run used, as BibTeX: this package, JAX, the algorithms, data sets and protocols.

    Entries say what the package's own references say, with surnames only; one that was written from memory says so in its note.
    What is the user's own, or has no paper, is named in a comment.

    Args:
        what: a result, a comparison; the folder of a run, a sweep or a meta-training; a spec (file or packaged
            name); a name that a spec can use (``"a2cid2"``, ``"server"``, ``"digits"``); or several of these.

    Returns:
        BibTeX in UTF-8, ending in a newline, the same for the same input.

    Raises:
        InvalidInput: none of these, or a folder that is damaged.

    Example:
        >>> import decentral
        >>> print(decentral.cite("a2cid2"))
    """
    uses = list(dict.fromkeys(use for tables in _tables_of(what) for use in _uses_of(tables)))
    why: dict[str, list[str]] = {}
    for key, name in uses:
        for paper in _known(key).get(name, []):
            why.setdefault(paper, []).append(name)
    comments, silent = [], [name for key, name in uses if _known(key).get(name) == []]
    if silent:
        comments.append(f"% Without a paper: {', '.join(silent)}.")
    if own := [name for key, name in uses if key in ("algorithm", "protocol") and name not in _known(key)]:
        comments.append(
            f"% Not of this package, so look for its paper yourself: {printable(', '.join(own), kept='')}."
        )
    entries = [_braced("software", "decentral", OURS), JAX % version("jax")]
    entries += [_entry(name, _file()["papers"][name], used) for name, used in why.items()]
    return "\n\n".join(["\n".join(comments)] * bool(comments) + entries) + "\n"


# -- what was used -----------------------------------------------------------------------------------------------------


def _tables_of(what: Any) -> Iterator[Any]:
    """The tables of the specs that are meant."""
    if isinstance(what, str | Path):
        name, specs = str(what), packaged("experiments")
        known = {key: name for key in _file()["uses"] if name in _known(key)}
        if known:
            yield known
        elif is_sweep(what):
            yield from (run.tables for run in Sweep.load(what).runs)
        elif os.path.isdir(what):
            yield files.read_toml(require_run(what) / "spec.toml", "spec.toml")
        elif os.path.isfile(what) or name in specs:
            yield read_tables(name)
        else:
            there = dict.fromkeys([*(one for key in _file()["uses"] for one in _known(key)), *specs])
            allowed = "the folder of a run, a spec, or a name that decentral list prints"
            raise InvalidInput("cite", name, allowed, suggest(name, there))
    elif isinstance(what, Result) and what.place is not None:
        spec, own = what.place.run.spec, what.place.algorithm
        tables = zip(algorithm_names(spec), algorithm_tables(spec), strict=True)
        yield spec | {"algorithm": [table for name, table in tables if name == own]}
    elif isinstance(what, Result):
        data = [name for name in _known("data") if name == what.problem or name in what.problem.split("_")]
        yield {"algorithm": _table_of(what.algorithm), "protocol": _table_of(what.protocol), "data": data}
    elif isinstance(what, Iterable):
        for one in what:
            yield from _tables_of(one)
    else:
        raise InvalidInput("cite", type(what).__name__, "a result, a run, its folder, a spec, or names", "")


def _table_of(thing: Any) -> Any:
    """The table of a spec that would have made an object."""
    from decentral.algorithm import ALGORITHMS, COMPRESSORS
    from decentral.protocol import PROTOCOLS

    if not dataclasses.is_dataclass(thing):
        return thing.as_dict() if hasattr(thing, "as_dict") else thing
    registries = (ALGORITHMS, PROTOCOLS, COMPRESSORS)
    kinds = (name for registry in registries for name, kind in registry.items() if type(thing) is kind)
    fields = {field.name: _table_of(getattr(thing, field.name, None)) for field in dataclasses.fields(thing)}
    return {"kind": next(kinds, type(thing).__name__)} | fields


def _uses_of(tables: Any, key: str = "") -> Iterator[Use]:
    """Everything a spec's tables name: ``kind`` counts as the key of its table, any other key as itself."""
    if isinstance(tables, str):
        yield {"schedule": "mixing", "inner": "algorithm"}.get(key, key), tables
    elif isinstance(tables, list | tuple):
        for one in tables:
            yield from _uses_of(one, key)
    elif isinstance(tables, Mapping):
        for name, value in tables.items():
            yield from _uses_of(value, key if name == "kind" else name)
            argument = f"{tables.get('kind')}.{name}"  # may make a protocol another paper's
            for words in (argument, f"{argument}={value}") if key == "protocol" and value else ():
                if words in _known("protocol_argument"):
                    yield "protocol_argument", words
        if key == "problem" and "data" not in tables:
            from decentral.problem import PROBLEMS

            kind = str(tables.get("kind"))
            arguments = inspect.signature(PROBLEMS[kind]).parameters if kind in PROBLEMS else {}
            yield "data", str(arguments["data"].default) if "data" in arguments else kind


# -- papers ------------------------------------------------------------------------------------------------------------


@cache
def _file() -> dict[str, Any]:
    return tomllib.loads((resources.files("decentral.experiment") / "references.toml").read_text("utf-8"))


def _known(key: str) -> Mapping[str, list[str]]:
    """Of a key of a spec: its values -> papers."""
    return _file()["uses"].get(key, {})


def _entry(name: str, paper: Mapping[str, Any], used: Iterable[str]) -> str:
    fields = {"author": " and ".join(paper["authors"]), "title": f"{{{paper['title']}}}"}
    told = ("booktitle", "journal", "howpublished", "pages", "year", "url")
    fields |= {key: paper[key] for key in told if key in paper}
    if "arxiv" in paper:
        fields |= {"eprint": paper["arxiv"], "archiveprefix": "arXiv"}
    if paper["known"] == "recalled":
        fields["note"] = RECALLED
    return f"% for {', '.join(dict.fromkeys(used))}\n" + _braced(paper["type"], _key(name, paper), fields)


def _key(name: str, paper: Mapping[str, Any]) -> str:
    surname = unicodedata.normalize("NFKD", paper["authors"][0].replace("ø", "o"))
    letters = re.sub("[^a-z]", "", surname.encode("ascii", "ignore").decode().lower())
    return f"{letters}{paper.get('year', '')}{name.replace('_', '')}"


def _braced(kind: str, key: str, fields: Mapping[str, Any]) -> str:
    lines = "".join(f"  {name} = {{{value}}},\n" for name, value in fields.items())
    return f"@{kind}{{{key},\n{lines}}}"
