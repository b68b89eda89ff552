"""HTML that is safe to open: elements that escape what they are given, and a page that needs no other file.

The page may load nothing, from this machine or another, and runs only the scripts of this package: its content security policy
holds their hashes. So a name in a spec cannot do anything, even if it got through as markup.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
import zlib
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

import numpy as np

from decentral.analysis.html import (
    Content,
    Markup,
    element,
)

SCRIPTS = ("page.js", "curves.js", "timeline.js")


def table_markup(text: str) -> Markup:
    """A table that ``decentral.analysis.comparison_table`` wrote as HTML, with the looks of the page in place of its own."""
    # In what it escaped no quote is left, so this finds its attributes alone. The page's policy would refuse them.
    return element("div", Markup(re.sub(' style="[^"]*"', "", text)), class_="wide", tabindex=0)


def packed(values: np.ndarray) -> str:
    """A column as text: its little-endian bytes, zlib, base64. ``unpacked`` of ``page.js`` reads it."""
    plain = np.ascontiguousarray(values, values.dtype.newbyteorder("<"))
    return base64.b64encode(zlib.compress(plain.tobytes(), 9)).decode()


def numbers(values: np.ndarray) -> list[float | None]:
    """Six digits each, what is not finite as None."""
    return [
        float(f"{value:.6g}") if math.isfinite(value) else None
        for value in np.asarray(values, float).tolist()
    ]


def page(title: str, body: Content, data: Mapping[str, Any]) -> str:
    """The whole file.

    Args:
        title: of the window.
        body: what stands on the page.
        data: what the scripts draw: ``curves`` (``curves_of`` of ``curves.py``) in the element ``curves-plot``, ``timelines``
            (``timeline_view`` of ``timeline.py``) in ``timeline-plot``.
    """
    here = files("decentral.apps.report")
    style = here.joinpath("style.css").read_text("utf-8")
    script = "".join(here.joinpath(name).read_text("utf-8") for name in SCRIPTS)
    # Inside a script element nothing is decoded, and a "<" could end it.
    plain = json.dumps(data, allow_nan=False, separators=(",", ":")).replace("<", "\\u003c")
    policy = (
        f"default-src 'none'; img-src data:; style-src '{_hash(style)}'; script-src '{_hash(script)}'; "
        "base-uri 'none'; form-action 'none'"
    )
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", http_equiv="Content-Security-Policy", content=policy),
        element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        element("title", title),
        element("link", rel="icon", href="data:,"),
        element("style", Markup(style)),
    )
    scripts = [
        element("script", Markup(plain), type="application/json", id="data"),
        element("script", Markup(script)),
    ]
    return f"<!doctype html>\n{element('html', head, element('body', body, scripts), lang='en')}\n"


def _hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
