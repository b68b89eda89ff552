"""The settings of JAX and PyTorch that decide how a GPU rounds and whether it is repeatable."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from typing import Any

from decentral.errors import warn

_DETERMINISTIC_FLAG = "--xla_gpu_deterministic_ops"


def arithmetic_settings() -> dict[str, str | bool]:
    """Return the current settings for a manifest.

    Those of PyTorch are included only if it has been imported.
    """
    import jax

    config: Any = jax.config
    deterministic_flag = re.search(
        rf"{_DETERMINISTIC_FLAG}(=true|=1)?(\s|$)", os.environ.get("XLA_FLAGS", ""), re.IGNORECASE
    )
    settings = {
        "jax_matmul_precision": config.jax_default_matmul_precision or "default",
        "jax_deterministic": deterministic_flag is not None,
    }
    torch = sys.modules.get("torch")
    if torch is not None:
        cudnn = torch.backends.cudnn
        settings["torch_matmul_tf32"] = _allows_tf32(torch.backends.cuda.matmul)
        # Only newer versions of PyTorch have separate settings for convolutions.
        settings["torch_convolution_tf32"] = _allows_tf32(getattr(cudnn, "conv", cudnn))
        # In benchmark mode, cuDNN picks its algorithms by timing them, so its choice can vary.
        settings["torch_deterministic"] = (
            torch.are_deterministic_algorithms_enabled() and not cudnn.benchmark
        )
    return settings


def _allows_tf32(backend: Any) -> bool:
    # Since PyTorch 2.9, reading allow_tf32 raises an error if fp32_precision has been set.
    if hasattr(backend, "fp32_precision"):
        return backend.fp32_precision == "tf32"
    return backend.allow_tf32


def warn_of_inexact_resumption(earlier: Mapping[str, Any]) -> None:
    """Warn if a run with ``earlier`` settings may differ once it is resumed on a GPU."""
    from decentral._internal.arrays import default_platform

    if default_platform() != "gpu":
        return
    settings = arithmetic_settings()
    changes = [
        f"{name} was {value!r} and is now {settings[name]!r}"
        for name, value in earlier.items()
        if settings.get(name, value) != value
    ]
    if changes:
        warn(
            f"The resumed run rounds differently than before, because {', and '.join(changes)}. "
            "Restore the earlier settings to continue with the same arithmetic."
        )
    elif not (settings["jax_deterministic"] and settings.get("torch_deterministic", True)):
        warn(
            "The GPU's kernels are not deterministic, so the resumed run may round differently "
            "than an uninterrupted one. For identical results, start runs with "
            f"XLA_FLAGS={_DETERMINISTIC_FLAG}=true, and for a PyTorch model also "
            "with torch.use_deterministic_algorithms(True)."
        )
