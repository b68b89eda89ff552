"""Support for checkouts from which ``decentral/apps/live`` or ``decentral/apps/planner`` has been deleted."""

import re

import pytest

from tests.helpers.paths import ROOT

PUBLIC_NAMES = {"live": ("Processes", "live", "verify"), "planner": ("plan",)}
"""The names of the top-level package and the commands that each removable application provides."""
ABSENT_APPS = [
    app for app in PUBLIC_NAMES if not (ROOT / "decentral" / "apps" / app / "__init__.py").is_file()
]
ABSENT_NAMES = {name for app in ABSENT_APPS for name in PUBLIC_NAMES[app]}


def skip_if_it_uses_an_absent_app(text: str) -> None:
    """Skip the current test if a page or notebook names a function, command or module of an absent application."""
    for app in ABSENT_APPS:
        if re.search(rf"\bdecentral[. ]({'|'.join(PUBLIC_NAMES[app])})\b|\bapps[./]{app}\b", text):
            pytest.skip(f"decentral/apps/{app} is absent.")


needs_all_apps = pytest.mark.skipif(bool(ABSENT_APPS), reason="The API reference includes every application.")
