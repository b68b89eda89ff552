"""Support for environments without the optional deep-learning frameworks.

``make frameworks`` installs them.
"""

import importlib.util
import re

import pytest


def skip_if_it_imports_an_absent_framework(code: str) -> None:
    """Skip the current test if the code of a page or notebook imports a framework that
    is not installed.
    """
    for name in re.findall(
        r"^(?:import|from) (torch|flax|equinox|transformers|datasets)\b", code, re.MULTILINE
    ):
        if importlib.util.find_spec(name) is None:
            pytest.skip(f"It needs {name}.")
