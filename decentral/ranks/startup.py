"""The hook that connects the ranks of a job just before JAX starts its devices.

``jax.distributed`` must be initialized before the first array exists, and scripts build their models before they call
``simulate``. Connecting on ``import decentral`` would be too early: the script may go on to configure JAX or to initialize
``jax.distributed`` itself, or it may be a PyTorch job that only estimates costs. JAX has no callback for the right moment, so
its function that starts the devices is wrapped. Without a launcher, nothing is changed.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

from decentral.ranks.group import initialize
from decentral.ranks.launch import launched_count

_BRIDGE = "jax._src.xla_bridge"


def initialize_with_jax() -> None:
    """Arrange that the ranks connect when JAX starts its devices, if a launcher started this process."""
    if launched_count() == 1:
        return
    if _BRIDGE in sys.modules:
        _wrap_backends(sys.modules[_BRIDGE])
    else:
        sys.meta_path.insert(0, _BridgeFinder())


def _wrap_backends(bridge: Any) -> None:
    start_backends = bridge.backends

    @functools.wraps(start_backends)
    def backends() -> Any:
        if not bridge.backends_are_initialized():
            initialize()
        return start_backends()

    bridge.backends = backends


class _BridgeLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _wrap_backends(module)


class _BridgeFinder:
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path, target) if fullname == _BRIDGE else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _BridgeLoader(fullname, spec.loader.path)
        return spec
