"""Progress bars, the same in a terminal and in a notebook."""

from __future__ import annotations

import os
import sys
import warnings
from typing import Any

from decentral.errors import printable


def bar(*, shown: bool = True, **arguments: Any) -> Any:
    """A tqdm bar with tqdm's arguments: a widget in a notebook, or characters where ipywidgets is not installed.

    None is seen with ``TQDM_DISABLE`` in the environment, which tqdm itself does not heed in notebooks.
    """
    from tqdm import TqdmWarning

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", TqdmWarning)  # "install ipywidgets": characters do as well
        from tqdm.auto import tqdm
    arguments["desc"] = printable(str(arguments.get("desc", "")), kept="")
    # The command line's own stderr lets nobody move the cursor.
    file = getattr(sys.stderr, "unescaped", None)
    return tqdm(**arguments, file=file, disable=not shown or bool(os.environ.get("TQDM_DISABLE")))


def say(line: str) -> None:
    """A line on standard error, above the bars that are there."""
    from tqdm import tqdm

    tqdm.write(printable(line), file=sys.stderr)
