"""The two devices, and the comparison of their results."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import jax
import numpy as np
import pytest

import decentral

T = TypeVar("T")
Report = Callable[[str], None]

# The limits of `relative_difference`. A product is rounded to 24, 11 or 8 bits, and training
# amplifies that error.
FLOAT32 = 1e-4
TF32 = 2e-3
BFLOAT16 = 1e-2
# A rounding error can switch a ReLU of a built-in network, which gives another gradient.
WITH_RELU = 3e-2

# The warnings of drivers and frameworks differ between machines, so they are only shown.
MARKS = [pytest.mark.slow, pytest.mark.filterwarnings("default")]


def cpu() -> jax.Device:
    return jax.local_devices(backend="cpu")[0]


def gpu() -> jax.Device:
    """Return the tested device, which is the CPU if there is no GPU."""
    return jax.local_devices()[0]


def has_gpu() -> bool:
    return gpu().platform != "cpu"


def on(device: jax.Device, compute: Callable[[], T]) -> T:
    """Call a function that builds a problem and runs it, with ``device`` as JAX's default."""
    before = _allocations(device)
    with jax.default_device(device):
        result = compute()
    assert before is None or _allocations(device) != before, f"The run did not use {device}."
    return result


def _allocations(device: jax.Device) -> int | None:
    if device.platform == "cpu":
        return None
    return (device.memory_stats() or {}).get("num_allocs")


def relative_difference(actual: Any, expected: Any) -> float:
    """Return the distance of two trees, divided by the norm of the second one."""
    actual, expected = _flat(actual), _flat(expected)
    assert actual.shape == expected.shape
    is_known = ~np.isnan(expected)
    np.testing.assert_array_equal(~np.isnan(actual), is_known)
    distance = np.linalg.norm((actual - expected)[is_known])
    # A value that should be zero, such as the distance of equal models, is only rounding noise.
    return float(distance / max(np.linalg.norm(expected[is_known]), 1e-3))


def _flat(tree: Any) -> np.ndarray:
    leaves = [np.asarray(leaf, np.float64).ravel() for leaf in jax.tree.leaves(tree)]
    return np.concatenate([np.zeros(0), *leaves])


def assert_agree(
    actual: decentral.Result, expected: decentral.Result, limit: float, report: Report
) -> None:
    """Assert equal events, and equal metrics and final models up to a relative difference."""
    assert actual.metrics.keys() == expected.metrics.keys()
    # One rounding error can change a predicted class, and the exponential amplifies errors.
    metrics = {
        name: relative_difference(actual.metrics[name], values)
        for name, values in expected.metrics.items()
        if "accuracy" not in name and "perplexity" not in name
    }
    worst = max(metrics, key=lambda name: metrics[name])
    differences = {
        "model": relative_difference(actual.model(), expected.model()),
        "state": relative_difference(actual.model_state(), expected.model_state()),
        worst: metrics[worst],
    }
    measured = ", ".join(f"{name} {value:.1e}" for name, value in differences.items())
    report(f"{measured} (limit {limit:.0e}, {actual.info['executor']})")
    assert actual.trace is not None
    assert expected.trace is not None
    assert actual.trace.hash == expected.trace.hash
    assert all(value <= limit for value in differences.values()), measured
    # A model that stood still would agree for no good reason.
    losses = expected.metrics["validation_loss" if "validation_loss" in metrics else "loss"][0]
    assert np.isfinite(losses).all()
    assert losses[-1] != losses[0]


def assert_devices_agree(
    compute: Callable[[], decentral.Result], limit: float, report: Report
) -> decentral.Result:
    """Run on both devices, compare the results, and return that of the GPU."""
    actual = on(gpu(), compute)
    assert actual.info["device"].startswith(gpu().platform)
    assert_agree(actual, on(cpu(), compute), limit, report)
    return actual
