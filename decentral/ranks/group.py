"""The connection of the ranks through ``jax.distributed``, and the exchange of small values between them.

All ranks must call the functions that exchange values in the same order, and from one thread.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import itertools
import json
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from decentral.errors import Conflict, InvalidInput, RunFailed, described
from decentral.ranks import addresses, watchdog
from decentral.ranks.launch import (
    INDEPENDENT,
    LOOPBACK,
    Launch,
    current_launch,
    is_independent,
    launched_count,
)

if TYPE_CHECKING:
    import jax

Arguments = ParamSpec("Arguments")
Value = TypeVar("Value")

_POLL_MS = 1000
_PATIENCE_S = 60.0
# A rank may wait for as long as another one computes. The death of a rank is detected separately.
_TRANSFER_TIMEOUT_S = 7 * 24 * 3600
# JAX's default stages transfers in buffers of 256 MiB.
_TRANSFER_CHUNK_BYTES = 4 * 2**20
_RECOVERABILITY = "jax_enable_recoverability"
_LOG_WARNINGS = 1  # The default level of XLA's log.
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

    Under ``torchrun``, ``srun`` or ``mpirun``, this happens automatically when JAX is first used after ``import decentral``. With
    another launcher, call ``jax.distributed.initialize`` and then this function, before you create any array.

    Raises:
        Conflict: JAX started its devices before the ranks were connected, or the address of rank 0 is unusable.
    """
    if _initialized.is_set() or count() == 1:
        return
    import jax
    from jax._src import xla_bridge

    launch = current_launch()
    if xla_bridge.backends_are_initialized():
        _check_started_devices()
        _start_watchdog()
    else:
        _configure_gpus()
        if launch is not None and not jax.distributed.is_initialized():
            _connect(launch)
        _start_watchdog()
        _configure_transfers()
    _initialized.set()
    jax.devices()  # The ranks can only start their devices together.


def devices() -> list[jax.Device]:
    """Return the first JAX device of each rank, in the order of the ranks."""
    import jax

    initialize()
    if count() == 1:
        return jax.local_devices()[:1]
    return [jax.local_devices(process_index=index)[0] for index in range(count())]


def all_gather(value: Any, name: str = "an exchange of values") -> list[Any]:
    """Return the JSON values that all ranks pass, in the order of the ranks.

    Raises:
        RunFailed: Another rank is at an exchange with a different ``name``.
    """
    if count() == 1:
        return [value]
    initialize()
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
    outcome: dict[str, Any] = broadcast({}, name)
    if "value" in outcome:
        return outcome["value"]
    if setting := outcome["setting"]:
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
    """Return the client of the key-value store of ``jax.distributed``, for which JAX has no public name."""
    return _connection().client


def _connection() -> Any:
    """Return the state of ``jax.distributed`` if this process is a connected rank, without importing JAX."""
    state = getattr(sys.modules.get("jax._src.distributed"), "global_state", None)
    if state is None or state.client is None or is_independent():
        return None
    return state


def _connect(launch: Launch) -> None:
    import jax

    coordinator = launch.require_coordinator()
    host, port = addresses.split_address(coordinator)
    interface = addresses.interface_toward(host)
    if launch.rank == 0:
        _check_port(interface, port)
    # This service would take over SIGTERM, and the process would then ignore the signal.
    jax.config.update("jax_enable_preemption_service", False)
    hint = (
        f"decentral: rank {launch.rank} of {launch.count} is waiting for the other ranks at {coordinator}. If the processes "
        f"that {launch.launcher} started should each run their own simulations, set {INDEPENDENT}=1.\n"
    )
    reminder = threading.Timer(_PATIENCE_S, sys.stderr.write, [hint])
    reminder.start()
    try:
        with _surviving_deaths():
            jax.distributed.initialize(
                coordinator,
                launch.count,
                launch.rank,
                local_device_ids=None if os.environ.get("JAX_LOCAL_DEVICE_IDS") else [launch.gpu],
                cluster_detection_method="deactivate",
                heartbeat_timeout_seconds=watchdog.HEARTBEAT_TIMEOUT_S,
                # The service has no authentication, so a job on one machine does not offer it to the network.
                coordinator_bind_address=coordinator if host == LOOPBACK else None,
            )
    finally:
        reminder.cancel()


@contextlib.contextmanager
def _surviving_deaths() -> Iterator[None]:
    """Connect such that JAX does not abort the survivors of a dead rank, so that the watchdog can explain it."""
    import jax
    from jax._src.lib import utils

    if _RECOVERABILITY in jax.config.values:
        jax.config.update(_RECOVERABILITY, True)
    # JAX warns that the ranks must then synchronize their exit, which the watchdog does.
    has_default_level = os.environ.get("TF_CPP_MIN_LOG_LEVEL") == str(_LOG_WARNINGS)
    with contextlib.ExitStack() as stack:
        if has_default_level and jax.config.values["jax_logging_level"] in (None, "NOTSET"):
            utils.absl_set_min_log_level(_LOG_WARNINGS + 1)
            stack.callback(utils.absl_set_min_log_level, _LOG_WARNINGS)
        yield


def _start_watchdog() -> None:
    import jax

    watchdog.start(_connection(), detects_deaths=bool(jax.config.values.get(_RECOVERABILITY)))


def _check_port(interface: str, port: int) -> None:
    """Reject a port that is in use, which gRPC would silently share with another job."""
    try:
        addresses.free_port(interface, port)
    except OSError as error:
        message = (
            f"Rank 0 cannot listen on port {port} ({error.strerror}). Set this environment variable to HOST:PORT on all "
            "ranks, with the name of rank 0's machine and a free port."
        )
        raise Conflict("JAX_COORDINATOR_ADDRESS", message) from None


def _configure_gpus() -> None:
    """Change the defaults of JAX's GPU backend that do not suit a job."""
    # NCCL and PyTorch need memory of their own on the GPU.
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    # XLA divides the tuning of kernels among all processes, and hangs unless they all compile the same programs.
    flags = os.environ.get("XLA_FLAGS", "")
    if importlib.util.find_spec("jax_plugins") and "xla_gpu_shard_autotuning" not in flags:
        os.environ["XLA_FLAGS"] = f"{flags} --xla_gpu_shard_autotuning=false".strip()


def _configure_transfers() -> None:
    """Choose the sockets through which JAX copies arrays between devices that have no transport of their own."""
    import jax

    host, _ = addresses.split_address(_connection().coordinator_address)
    own = addresses.interface_toward(host)
    interface = addresses.reachable_interface(own, _exchange(own, "the start of the job"))
    defaults = {
        # JAX publishes this address as it is, so port 0 would not work.
        "jax_cross_host_transfer_socket_address": addresses.join_address(
            interface, addresses.free_port(interface)
        ),
        "jax_cross_host_transport_addresses": addresses.join_address(interface, 0),
        "jax_cross_host_transfer_timeout_seconds": _TRANSFER_TIMEOUT_S,
        "jax_cross_host_transfer_transfer_size": _TRANSFER_CHUNK_BYTES,
    }
    for option, value in defaults.items():
        if not jax.config.read(option):
            jax.config.update(option, value)


def _check_started_devices() -> None:
    """Reject devices that were started without a way to copy arrays to the other ranks."""
    import jax

    has_transport = getattr(jax.local_devices()[0].client, "supports_cross_host_transfers", False)
    has_sockets = jax.config.read("jax_cross_host_transfer_socket_address")
    if not (jax.distributed.is_initialized() and (has_transport or has_sockets)):
        message = (
            f"This process is one of {count()} ranks, but JAX started its devices before decentral could connect them. Call "
            "decentral.ranks.initialize() before the first JAX array is created. If the processes should each run their "
            f"own simulations, set {INDEPENDENT}=1."
        )
        raise Conflict("ranks", message)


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
