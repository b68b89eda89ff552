"""Where a sweep's tasks are carried out: by any object with ``submit(function, *arguments)`` that returns a future.

``concurrent.futures``, Dask and submitit have such objects; the command line makes them by name. What a task raises comes back as
words, so an exception of the future itself means that its process has died.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.metadata
import json
import math
import os
import platform
import shlex
import signal
import sys
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import parse_qsl

from decentral.cache import enable_compilation_cache
from decentral.config.plugins import import_module, modules
from decentral.errors import InvalidInput, MissingExtra, RunFailed, described
from decentral.runner.packing import pack, unpack
from decentral.runner.safe_path import safe_path

__all__ = ["Launcher"]

FORMS = "inline, spawn:4, dask:tcp://HOST:8786, submitit?timeout_min=60&jobs=8"
ONE_THREAD = {
    **{f"{library}_NUM_THREADS": "1" for library in ("OMP", "OPENBLAS", "MKL", "NUMBA")},
    "NPROC": "1",  # what XLA takes for the number of cores; its flags about threads change nothing
    "MPLBACKEND": "Agg",
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # on a GPU the first process would take three quarters of its memory
}
"""The environment of a process that is one of many on a machine, but for what is set already."""
SAME = ("decentral", "jax", "jaxlib", "numpy")
"""Packages of which all processes must have one version."""
TRIES = 3
"""Processes that may die of a task."""
POLL_S = 0.05
CALLER_POLL_S = 0.2
"""Seconds between a local worker's checks that its caller is still alive."""
ANSWER_S = 10
"""How long a scheduler may take to answer."""


class Launcher(Protocol):
    """Somebody's own executor: a ``ProcessPoolExecutor`` that spawns, a Dask ``Client``, submitit's ``AutoExecutor``."""

    def submit(self, function: Callable, /, *arguments: Any) -> Any:
        """Have ``function(*arguments)`` done; returns a future with ``done()``, ``result()`` and ``cancel()``."""
        ...


class Answer(NamedTuple):
    """What became of a task: what the function returned, or in words what went wrong; ``died``: its processes did."""

    value: Any = None
    error: str | None = None
    died: bool = False


def run_tasks(
    launcher: Launcher, at_once: float, function: str, tasks: dict[Any, tuple]
) -> Iterator[tuple[Any, Answer]]:
    """Have a function called with many arguments; a task whose process dies is tried again.

    Args:
        launcher: where.
        at_once: tasks that it is given at a time.
        function: ``"module:name"``.
        tasks: key -> arguments. What is put in meanwhile is done as well.

    Yields:
        A key and its answer, as they come.

    Raises:
        RunFailed: the executor takes no more tasks.
    """
    under_way: dict[Any, tuple[Any, tuple]] = {}  # future -> key and arguments
    tries = Counter[Any]()
    try:
        while tasks or under_way:
            while tasks and len(under_way) < at_once:
                key = next(iter(tasks))
                arguments = tasks.pop(key)
                under_way[submit(launcher, function, *arguments)] = key, arguments
            finished = [future for future in under_way if future.done()]
            for future in finished:
                key, arguments = under_way.pop(future)
                try:
                    answer = future.result()
                except Exception as error:
                    tries[key] += 1 + getattr(error, "allowed_failures", 0)  # Dask has tried by itself
                    if tries[key] < TRIES:
                        tasks[key] = arguments
                        continue
                    words = f"the process died {tries[key]} times, perhaps for want of memory ({error})"
                    answer = Answer(error=words, died=True)
                yield key, answer
            if not finished:
                time.sleep(POLL_S)
    finally:
        for future in under_way:
            with contextlib.suppress(Exception):
                future.cancel()


def submit(launcher: Launcher, function: str, *arguments: Any) -> Any:
    """The future of one task's :class:`Answer`; arguments and errors as of :func:`run_tasks`."""
    # Dask would give an old answer to what it has been asked before.
    caller = {"imports": modules(), "versions": _versions(), "id": uuid.uuid4().hex}
    if not isinstance(launcher, _Inline):
        arguments = tuple(map(pack, arguments))
    try:
        with safe_path():
            return launcher.submit(perform, caller, function, *arguments)
    except KeyboardInterrupt:
        raise
    except Exception as error:
        advice = "What is done stays. Ask again with another executor."
        raise RunFailed(f"The executor takes no more tasks ({error}). {advice}") from error


def perform(caller: dict[str, Any], function: str, *arguments: Any) -> Answer:
    """Do a task in this process, which first becomes like the caller's."""
    try:
        if "jax" not in sys.modules:
            for name, value in ONE_THREAD.items():
                os.environ.setdefault(name, value)
        if (mine := _versions()) != caller["versions"]:
            who = f"The worker on {platform.node()} has {mine}, the caller {caller['versions']}."
            raise RunFailed(f"{who} All must have the same.")
        with contextlib.suppress(InvalidInput):  # A worker can do without the cache.
            enable_compilation_cache()
        for name, folder in caller["imports"]:
            import_module(name, folder)
        module, _, name = function.partition(":")
        return Answer(getattr(importlib.import_module(module), name)(*map(unpack, arguments)))
    except KeyboardInterrupt:
        raise
    except Exception as error:
        return Answer(error=described(error))


def _versions() -> dict[str, str]:
    found = {"Python": platform.python_version()}
    for package in SAME:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[package] = importlib.metadata.version(package)
    return found


# -- by name -----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def launcher_from(given: str | Launcher, folder: Path) -> Iterator[tuple[Launcher, float]]:
    """An executor, and how many tasks it is to be given at a time.

    Args:
        given: one that somebody has made, which stays open; or a name. ``"inline"``: this process. ``"spawn"``, ``"spawn:4"``:
            that many processes of this machine (one per core) with one thread each. ``"dask:tcp://host:8786"``: a Dask scheduler
            that runs already. ``"submitit?timeout_min=60&jobs=8"``: jobs of submitit, at most ``jobs`` at a time, under SLURM
            where there is one, with the arguments of its ``update_parameters``.
        folder: for files and logs of submitit's jobs; all machines must see it.

    Raises:
        InvalidInput: no such executor, one that forks, or it cannot be reached.
        MissingExtra: a package it needs is not installed.
    """
    if not isinstance(given, str):
        context = getattr(given, "_mp_context", None)
        forks = context is not None and context.get_start_method() == "fork"
        if forks or isinstance(given, ThreadPoolExecutor):
            advice = "JAX hangs in a process that was forked, and threads share it. "
            advice += 'ProcessPoolExecutor(4, mp_context=multiprocessing.get_context("spawn")) works.'
            raise InvalidInput("launcher", given, "processes that start afresh", advice)
        yield given, math.inf
        return
    name, _, options = given.partition("?")
    kind, _, detail = name.partition(":")
    arguments = {key: _value(value) for key, value in parse_qsl(options, keep_blank_values=True)}
    if given == "inline":
        yield _Inline(), 1
    elif kind == "spawn" and not options and (not detail or (detail.isdecimal() and int(detail))):
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        with contextlib.closing(_LocalWorkers()) as processes:
            yield processes, int(detail or cores)
    elif kind == "dask" and "://" in detail and not options:
        with _dask(detail) as client:
            yield client, math.inf
    elif name == "submitit" and isinstance(at_once := arguments.pop("jobs", 8), int) and at_once > 0:
        yield _submitit(arguments, folder), at_once
    else:
        raise InvalidInput("launcher", given, f"one like {FORMS}")


class _Inline:
    """In this process: a task is done when its future is returned."""

    def submit(self, function: Callable, /, *arguments: Any) -> Future:
        future: Future = Future()
        future.set_result(function(*arguments))
        return future


class _LocalWorkers:
    """Worker processes on this machine, started by loky, which does not run the caller's script again in them.

    Each worker has its own executor, because an executor fails all of its pending tasks when one of its processes dies.
    """

    def __init__(self) -> None:
        self._last_task: dict[Any, Future] = {}

    def submit(self, function: Callable, /, *arguments: Any) -> Future:
        """Run a task in an idle worker, or in a new one if none is idle."""
        import loky

        for worker, task in self._last_task.items():
            if task.done() and not task.exception():
                with contextlib.suppress(BrokenProcessPool):  # The worker died while it was idle.
                    return self._submit_to(worker, function, *arguments)
        # By default loky restarts a worker that has grown by 300 MB, which would discard its compiled programs.
        environment = {"LOKY_MAX_MEMORY_LEAK_SIZE": str(sys.maxsize)}
        if sys.flags.ignore_environment:  # loky does not pass on -E.
            environment |= {"PYTHONPATH": "", "PYTHONHOME": ""}
        worker = loky.ProcessPoolExecutor(
            1, initializer=_start_worker, initargs=(os.getpid(),), env=environment
        )
        return self._submit_to(worker, function, *arguments)

    def _submit_to(self, worker: Any, function: Callable, *arguments: Any) -> Future:
        self._last_task[worker] = worker.submit(function, *arguments)
        return self._last_task[worker]

    def close(self) -> None:
        """Stop all workers and wait for them. Those that are still running a task are killed."""
        # Busy workers come first, so that none of them survives a second Ctrl-C while an idle one exits.
        for worker, task in sorted(self._last_task.items(), key=lambda item: item[1].done()):
            worker.shutdown(kill_workers=not task.done())


def _start_worker(caller_pid: int) -> None:
    """Make a worker ignore Ctrl-C, which the caller handles, and exit when the caller dies."""
    import psutil

    signal.signal(signal.SIGINT, signal.SIG_IGN)

    def exit_with_caller() -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            caller = psutil.Process(caller_pid)
            while caller.is_running() and caller.status() != psutil.STATUS_ZOMBIE:
                time.sleep(CALLER_POLL_S)
        os._exit(0)

    threading.Thread(target=exit_with_caller, daemon=True).start()


@contextlib.contextmanager
def _dask(address: str) -> Iterator[Any]:
    distributed = _installed("distributed", "The executor dask")
    try:
        client = distributed.Client(address, timeout=ANSWER_S, set_as_default=False)
    except (OSError, ValueError) as error:
        allowed = "a scheduler that can be reached"
        raise InvalidInput("launcher", f"dask:{address}", allowed, f"Dask says: {error}") from error
    with client:
        yield client


def _submitit(arguments: dict[str, Any], folder: Path) -> Any:
    submitit = _installed("submitit", "The executor submitit")
    # submitit unpickles result files whose names can be guessed, so it must not use a directory that existed before.
    fresh = folder.absolute() / uuid.uuid4().hex
    python = f"{shlex.quote(sys.executable)} -P"  # SLURM may be configured not to export PYTHONSAFEPATH.
    try:
        launcher = submitit.AutoExecutor(
            str(fresh), cluster=arguments.pop("cluster", None), slurm_python=python
        )
        launcher.update_parameters(**arguments)
    except (NameError, TypeError, ValueError, RuntimeError) as error:
        advice = f"submitit says: {error}"
        raise InvalidInput("launcher", f"submitit?{arguments}", "arguments of submitit", advice) from None
    return launcher


def _installed(package: str, what: str) -> Any:
    try:
        return importlib.import_module(package)
    except ImportError:
        raise MissingExtra(what, package, "sweeps") from None


def _value(text: str) -> Any:
    """A number, true, false or null; else the words as they are."""
    try:
        return json.loads(text)
    except ValueError:
        return text
