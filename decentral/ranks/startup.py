"""The hook that connects the ranks of a job just before JAX starts its devices.

``jax.distributed`` must be initialized before the first array exists, and scripts build their models before they call
``simulate``. Connecting on ``import decentral`` would be too early: the script may go on to configure JAX or to initialize
``jax.distributed`` itself, or it may be a PyTorch job that only estimates costs. JAX has no callback for the right moment, so
its function that starts the devices is wrapped. Without a launcher, nothing is changed.
"""

from __future__ import annotations

import functools
import sys
import traceback
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

from decentral.ranks.group import initialize, is_first
from decentral.ranks.launch import launched_count

_BRIDGE = "jax._src.xla_bridge"


def prepare_rank() -> None:
    """Under a launcher, arrange that the ranks connect when JAX starts its devices, and that only rank 0 warns."""
    if launched_count() == 1:
        return
    if not is_first():
        _hide_own_warnings()
    if _BRIDGE in sys.modules:
        _wrap_backends(sys.modules[_BRIDGE])
    else:
        sys.meta_path.insert(0, _BridgeFinder())


def _hide_own_warnings() -> None:
    """Hide the warnings from calls of this package. A filter would also remove them from this rank's results."""
    show_warning = warnings.showwarning

    def show(message: Any, category: type[Warning], *location: Any, **keywords: Any) -> None:
        callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe(1)))
        is_own = issubclass(category, UserWarning) and any(name.startswith("decentral.") for name in callers)
        if not is_own:
            show_warning(message, category, *location, **keywords)

    warnings.showwarning = show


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
