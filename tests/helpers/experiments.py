"""Access to the packaged experiments, some of which need problems that
``paper_figures`` defines.
"""

import importlib

from decentral._internal.config.overrides import read_tables


def import_plugins_of(name: str) -> None:
    """Import the modules that a packaged experiment lists under ``import``."""
    for module in read_tables(name).get("import", []):
        importlib.import_module(module)
