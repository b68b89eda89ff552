"""The choice of JAX devices for a run, and the sharding of its arrays over them."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from decentral.arrays import unwrap_keys, wrap_keys
from decentral.config.kinds import made
from decentral.errors import Conflict, InvalidInput, check_integer, check_number

FORCE = "To split a CPU into N devices, set XLA_FLAGS=--xla_force_host_platform_device_count=N."


@dataclass(frozen=True)
class Devices:
    """The real JAX devices, such as GPUs, that compute a simulation.

    The simulated workers are divided into blocks of consecutive workers, and each device computes one block. The number of
    devices affects the metrics only through rounding, because it changes the order in which sums are added.

    Args:
        count: The number of devices. By default, all devices in ``jax.devices()`` are used.
        memory_gib: The memory in GiB that the run may use on each device. The default is all free memory. Worker states that
            exceed this limit stay in host memory and are fetched when they are needed. Setting a limit makes the simulator
            compute one event at a time (``executor="sequential"``).

    Raises:
        InvalidInput: The count is not a positive integer, or the memory is not a positive number.

    Example:
        >>> from decentral import A2CiD2, Devices, problem, simulate, topology
        >>> quadratic = problem.quadratic(n=16, d=5)
        >>> result = simulate(quadratic, topology.named("ring", n=16), A2CiD2(), stop=10.0, devices=Devices())
    """

    count: int | None = None
    memory_gib: float | None = None

    def __post_init__(self) -> None:
        if self.count is not None:
            check_integer("devices.count", self.count, 1)
        if self.memory_gib is not None:
            check_number("devices.memory_gib", self.memory_gib, above=True)

    def chosen(self) -> list[Any]:
        """Return the list of JAX devices that the run uses: the first ``count`` of ``jax.devices()``, or all by default.

        Raises:
            InvalidInput: JAX has fewer devices than ``count``.
        """
        there = jax.devices()
        if self.count is not None and self.count > len(there):
            allowed = f"at most {len(there)}, the number of {jax.default_backend()} devices that JAX has"
            advice = FORCE if jax.default_backend() == "cpu" else ""
            raise InvalidInput("devices.count", self.count, allowed, advice)
        return there[: self.count]


DEVICES = {"blocks": Devices}
"""The classes that distribute a run over JAX devices, by the value of ``devices.kind`` in a spec."""


def as_devices(value: Any) -> Devices | None:
    """Convert the argument ``devices`` to :class:`Devices`, or return None if it is None.

    The value may be a :class:`Devices`, a dictionary of its arguments, or a number of devices.

    Raises:
        InvalidInput: The value is none of these.
    """
    if value is None or isinstance(value, Devices):
        return value
    if isinstance(value, Mapping):
        return made("devices", value, DEVICES, Devices, "blocks")
    if isinstance(value, bool) or not isinstance(value, Integral):
        raise InvalidInput(
            "devices", value, "a number of devices, a decentral.Devices, or a dictionary of its arguments"
        )
    return Devices(int(value))


def free_device_bytes(chosen: Sequence[Any], devices: Devices | None) -> float:
    """Return the number of bytes that a run may use on each of the JAX devices in ``chosen``.

    This is the free memory of the fullest device, or the user's limit ``devices.memory_gib`` if that is smaller. A CPU reports no
    free memory, so only the user's limit applies to it.
    """
    reports = [device.memory_stats() or {} for device in chosen]
    free = min(report.get("bytes_limit", math.inf) - report.get("bytes_in_use", 0) for report in reports)
    return free if devices is None or devices.memory_gib is None else min(free, devices.memory_gib * 2**30)


def mesh_of(devices: Devices | None, workers: int) -> Mesh | None:
    """Return the JAX mesh over which the workers are sharded, or None for a single device.

    Raises:
        InvalidInput: JAX has too few devices, or their number does not divide ``workers``, the total over all seeds.
    """
    chosen = [] if devices is None else devices.chosen()
    if len(chosen) < 2:
        return None
    if workers % len(chosen):
        message = (
            f"The {workers} workers of all seeds cannot be split evenly over {len(chosen)} devices. Set devices.count to a "
            f"divisor of {workers}."
        )
        raise Conflict("devices.count", message, len(chosen))
    return Mesh(np.array(chosen), ("workers",))


def placed(tree: Any, mesh: Mesh | None, spec: PartitionSpec) -> Any:
    """Return a tree of arrays sharded over a mesh according to ``spec``, or on the default device if the mesh is None."""
    if mesh is None:
        return jax.tree.map(jnp.asarray, tree)
    sharding = NamedSharding(mesh, spec)
    return wrap_keys(jax.tree.map(lambda leaf: jax.device_put(leaf, sharding), fetched(tree)), tree)


def compiled(function: Callable, mesh: Mesh | None, spec: PartitionSpec) -> Callable:
    """Return ``jax.jit(function)``. If a device mesh is given, the outputs are sharded over it according to ``spec``."""
    return jax.jit(function) if mesh is None else jax.jit(function, out_shardings=NamedSharding(mesh, spec))


def fetched(tree: Any) -> Any:
    """Copy a tree of device arrays to NumPy arrays. Random keys become their uint32 data."""
    return jax.tree.map(np.asarray, unwrap_keys(tree))


def on_host(problems: Sequence[Any]) -> tuple[Any, ...]:
    """Return copies of the problems with their data in host memory, so that each device receives only its own shard."""
    found: dict[int, Any] = {}
    for problem in problems:
        if id(problem) not in found:
            found[id(problem)] = clone = copy.copy(problem)
            for name in ("_compiled", "_minimizer"):  # These hold the problem that they were made for.
                vars(clone).pop(name, None)
            # The data are copied, because on a CPU a view would keep the device buffer alive.
            object.__setattr__(clone, "shards", jax.tree.map(np.array, problem.shards))
    return tuple(found[id(problem)] for problem in problems)
