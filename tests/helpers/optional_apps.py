"""Support for checkouts from which ``decentral/apps/live`` or ``decentral/apps/planner`` has been deleted."""

import re

import pytest

from tests.helpers.paths import ROOT

COMMANDS = {"live": ("live", "verify"), "planner": ("plan",)}
"""The commands that each removable application provides."""
ABSENT_APPS = [app for app in COMMANDS if not (ROOT / "decentral" / "apps" / app / "__init__.py").is_file()]


def uses_an_absent_app(text: str) -> bool:
    """Return whether a text names a command, module or file of an absent application."""
    return any(
        re.search(rf"\bdecentral ({'|'.join(COMMANDS[app])})\b|\bapps[./]{app}\b", text)
        for app in ABSENT_APPS
    )


def skip_if_it_uses_an_absent_app(text: str) -> None:
    """Skip the current test if a page or notebook uses an absent application."""
    if uses_an_absent_app(text):
        pytest.skip("It uses an application that is absent.")


needs_all_apps = pytest.mark.skipif(bool(ABSENT_APPS), reason="The API reference includes every application.")
