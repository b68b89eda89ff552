"""The connection of the ranks through ``jax.distributed``, and the exchange of small values between them.

All ranks must call the functions that exchange values in the same order, and from one thread.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import json
import threading
import traceback
import warnings
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

from decentral._internal import addresses, compat
from decentral._internal.launch import (
    INDEPENDENT,
    current_launch,
    is_independent,
    launched_count,
)
from decentral.errors import Conflict, InvalidInput, RunFailed, described
from decentral.ranks import backend, watchdog

Arguments = ParamSpec("Arguments")
Value = TypeVar("Value")

_POLL_MS = 1000
_exchanges = itertools.count()
_initialized = threading.Event()


def rank() -> int:
    """Return the index of this process among the ranks, which is 0 for a single process."""
    if connection := _connection():
        return connection.process_id
    launch = current_launch()
    return 0 if launch is None else launch.rank


def count() -> int:
    """Return the number of ranks, which is 1 for a single process."""
    connection = _connection()
    return launched_count() if connection is None else connection.num_processes


def is_first() -> bool:
    """Return whether this process is rank 0, which prints and writes for all ranks."""
    return rank() == 0


def initialize() -> None:
    """Connect the ranks and start JAX's devices, unless that has been done or there is only one process.

    A script that runs under ``torchrun``, ``srun`` or ``mpirun`` must call this function before it creates any JAX array. The
    command ``decentral`` does so by itself. With another launcher, call ``jax.distributed.initialize`` first. From then on, only
    rank 0 shows this package's warnings.

    Raises:
        Conflict: JAX started its devices before the ranks were connected, or the address of rank 0 is unusable.
    """
    if _initialized.is_set() or count() == 1:
        return
    import jax

    launch = current_launch()
    if compat.has_started_devices():
        # It is too late to configure the devices, so they must already be able to reach the other ranks.
        backend.check_started_devices(count())
        backend.start_watchdog(_connection())
    else:
        backend.configure_gpus()
        if launch is not None and not jax.distributed.is_initialized():
            backend.connect(launch)
        backend.start_watchdog(_connection())
        backend.configure_transfers(_interface(), rank(), count())
    _initialized.set()
    if not is_first():
        _hide_own_warnings()
    jax.devices()  # The ranks can only start their devices together.


def _require_initialized() -> None:
    if not _initialized.is_set():
        message = (
            f"This process is one of {count()} ranks, but they are not connected. Call decentral.ranks.initialize() at the "
            "start of the script, before the first JAX array is created. If the processes should each run their own "
            f"simulations, set {INDEPENDENT}=1."
        )
        raise Conflict("ranks", message)


def _hide_own_warnings() -> None:
    """Hide the warnings from calls of this package. A filter would also remove them from this rank's results."""
    show_warning = warnings.showwarning

    def show(message: Any, category: type[Warning], *location: Any, **keywords: Any) -> None:
        _, *callers = traceback.walk_stack(inspect.currentframe())
        modules = (frame.f_globals.get("__name__", "") for frame, _ in callers)
        is_own = issubclass(category, UserWarning) and any(name.startswith("decentral.") for name in modules)
        if not is_own:
            show_warning(message, category, *location, **keywords)

    warnings.showwarning = show


def devices() -> list[Any]:
    """Return the first JAX device of each rank, in the order of the ranks."""
    import jax

    if count() == 1:
        return jax.local_devices()[:1]
    _require_initialized()
    return [jax.local_devices(process_index=index)[0] for index in range(count())]


def all_gather(value: Any, name: str = "an exchange of values") -> list[Any]:
    """Return the JSON values that all ranks pass, in the order of the ranks.

    Raises:
        RunFailed: Another rank is at an exchange with a different ``name``.
    """
    if count() == 1:
        return [value]
    _require_initialized()
    return _exchange(value, name)


def broadcast(value: Value, name: str = "a broadcast") -> Value:
    """Return the JSON value that rank 0 passes."""
    return all_gather(value if is_first() else None, name)[0]


def barrier(name: str) -> None:
    """Wait until all ranks have reached the barrier with this name."""
    all_gather(None, name)


def on_first(function: Callable[[], Value], name: str = "a decision of rank 0") -> Value:
    """Call a function on rank 0 only, and return its JSON result on all ranks. If it raises an error, all ranks do."""
    if is_first():
        try:
            value = function()
        except Exception as error:
            setting = error.name if isinstance(error, InvalidInput) else None
            broadcast({"error": described(error), "setting": setting}, name)
            raise
        return broadcast({"value": value}, name)["value"]
    outcome: dict[str, Any] = broadcast({}, name)  # Only rank 0's argument is sent.
    if "value" in outcome:
        return outcome["value"]
    setting = outcome["setting"]
    if setting:
        # Rank 0 has rejected this setting. Conflict puts its name before the message again.
        raise Conflict(setting, outcome["error"].removeprefix(f"{setting}: "))
    raise RunFailed(outcome["error"])


def first_only(function: Callable[Arguments, None]) -> Callable[Arguments, None]:
    """Return a function that calls ``function`` on rank 0, and returns at once on the other ranks."""

    @functools.wraps(function)
    def guarded(*arguments: Arguments.args, **keywords: Arguments.kwargs) -> None:
        if is_first():
            function(*arguments, **keywords)

    return guarded


def require_one_process(work: str) -> None:
    """Raise ``Conflict`` on several ranks, for work that they cannot share. ``work`` is the subject of the message."""
    if count() > 1:
        message = (
            f"{work} would run once on each of the {count()} ranks, because only simulations are divided among ranks. Start it "
            f"without torchrun, srun or mpirun. If each process has its own work, set {INDEPENDENT}=1."
        )
        raise Conflict("ranks", message)


def client() -> Any:
    """Return the client of the key-value store of ``jax.distributed``."""
    return _connection().client


def _connection() -> Any:
    """Return the state of ``jax.distributed`` if this process is a connected rank, without importing JAX."""
    return None if is_independent() else compat.distributed_state()


def _interface() -> str:
    """Return the IP address at which the other ranks reach this one."""
    host, _ = addresses.split_address(_connection().coordinator_address)
    own = addresses.interface_toward(host)
    return addresses.reachable_interface(own, _exchange(own, "the start of the job"))


def _exchange(value: Any, name: str) -> list[Any]:
    watchdog.count_collective()
    index = next(_exchanges)
    client().key_value_set(f"decentral/exchange/{index}/{rank()}", json.dumps([name, value]))
    entries = [json.loads(_wait_for(f"decentral/exchange/{index}/{other}")) for other in range(count())]
    if index > 0 and is_first():
        # All ranks have entered this exchange, so they have read the previous one.
        client().key_value_delete(f"decentral/exchange/{index - 1}")
    for other, (other_name, _) in enumerate(entries):
        if other_name != name:
            raise RunFailed(
                f"Rank {rank()} is at {name}, but rank {other} is at {other_name}. All ranks must run the same "
                "simulations in the same order."
            )
    return [other_value for _, other_value in entries]


def _wait_for(key: str) -> str:
    """Return the value of a key once it is set. Python's signal handlers run between the attempts."""
    while True:
        try:
            return client().blocking_key_value_get(key, _POLL_MS)
        except RuntimeError as error:
            if "DEADLINE_EXCEEDED" not in str(error):
                raise
