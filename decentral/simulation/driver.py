"""The loop that runs a simulation to its end, with progress, callbacks and divergence reporting."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from decentral._internal import ranks
from decentral._internal.metrics import HELD_OUT
from decentral._internal.progress import bar, log_progress
from decentral.errors import Interrupted, InvalidInput, StopRun, collected_warnings
from decentral.problem.derived import FROM_CALLBACK
from decentral.problem.model_state import TrainingState
from decentral.results.result import Callback, Evaluation, Result, without_large_state
from decentral.results.target import with_target
from decentral.simulation.diagnostics.divergence import Diverged, remedy
from decentral.simulation.diagnostics.findings import issue
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.simulation import Simulation
from decentral.topology.nodes import worker_name


def run_all(
    simulations: Iterable[Simulation | Result],
    run: Callable[[Simulation], Result],
    store: Callable[[Result], Result] | None = None,
) -> Iterator[Result]:
    """Finish simulations one after another with ``run``, and yield their results.

    ``store`` writes a result to a run folder, and returns what remains in memory. An item that is
    already a result is passed on.
    """
    for simulation in simulations:
        if isinstance(simulation, Result):
            yield simulation
            continue
        record = simulation.record
        result = run(simulation)
        del simulation  # Its state is freed before the next one is allocated.
        if store is not None:
            result = store(result)
        # A large state stays in memory only if a checkpoint was requested and no folder holds it.
        if store is not None or record.final != "checkpoint":
            result = without_large_state(result)
        yield from with_target([result], record)


def run_interruptibly(
    simulation: Simulation, progress: bool | None, callback: Callback | Sequence[Callback]
) -> Result:
    """Run a simulation, and on Ctrl-C raise ``Interrupted`` with the result so far."""
    presses = []

    def on_ctrl_c(number: int, frame: object) -> None:
        # The states are inconsistent during a step, so only a second press may abort it.
        raise_if_pressed()
        presses.append(number)

    def raise_if_pressed() -> None:
        if presses:
            raise KeyboardInterrupt

    is_unhandled = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if is_unhandled and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGINT, on_ctrl_c)
    try:
        return run_to_end(
            simulation, progress=progress, callback=callback, after_step=raise_if_pressed
        )
    except KeyboardInterrupt as cause:
        if simulation.is_in_step:
            raise
        error = Interrupted(
            "This exception's result has the run so far. In a notebook, use sys.last_value.result."
        )
        error.result = RunOutcome(simulation).result()
        raise error from cause
    finally:
        if signal.getsignal(signal.SIGINT) is on_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)


def run_to_end(
    simulation: Simulation,
    *,
    progress: bool | None = False,
    callback: Callback | Sequence[Callback] = (),
    after_step: Callable[[], None] = lambda: None,
) -> Result:
    """Run a simulation from its current position to its end, or until a callback stops it.

    Unless the simulation is ``tolerant``, this raises ``Diverged``.
    """
    callbacks = as_callbacks(callback)
    outcome = RunOutcome(simulation)
    is_stopped = False
    # This also detects ranks that have restored different checkpoints.
    ranks.barrier(f"step {simulation.next_piece} of {simulation.name}")
    # In a collective block, an error on one rank ends the job, since the others would wait for it
    # forever. Diverged is exempt below, because all ranks raise it together.
    with ranks.collective(), collected_warnings() as noticed:
        simulation.warm_up()
    simulation.warnings += noticed
    issue(simulation.warnings)
    bar_format = (
        "{desc} {percentage:3.0f}%|{bar}| {n:.1f}/{total:.1f} s simulated [{elapsed}<{remaining}]"
    )
    total_s = simulation.trace.horizon_s
    with (
        ranks.collective(Diverged),
        bar(
            shown=progress,
            total=total_s,
            desc=simulation.name,
            mininterval=0.2,
            bar_format=bar_format,
        ) as progress_bar,
    ):
        while not simulation.done and not is_stopped:
            index = len(simulation.recorded)
            simulation.step()
            if simulation.has_diverged:
                raise _divergence_error(simulation)
            if callbacks and len(simulation.recorded) > index:
                is_stopped = _report(outcome, index, callbacks)
            progress_bar.update(simulation.reached_s - progress_bar.n)
            if progress is None:
                log_progress(
                    f"{simulation.name}: {simulation.reached_s:.1f} of {total_s:.1f} s simulated"
                )
            after_step()
    if is_stopped:
        simulation.stop_early()
    issue(outcome.warnings)
    return outcome.result()


def _report(outcome: RunOutcome, index: int, callbacks: Sequence[Callback]) -> bool:
    """Pass an evaluation to the callbacks, and return whether one of them stops the run."""
    run = outcome.run
    seeds = outcome.setup.seeds
    metrics = {name: column[:, 0] for name, column in outcome.metrics(first=index).items()}
    # A callback that fetched the states on only some ranks would wait for the others forever.
    state_readers = [partial(run.executor.states, _algorithm_state)] if ranks.count() == 1 else []
    is_stopped = False
    for callback in callbacks:
        # Each callback gets its own arrays, so one that changes them cannot affect the next.
        copies = {name: values.copy() for name, values in metrics.items()}
        try:
            callback(Evaluation(run.name, index, seeds, copies, state_readers))
        except StopRun:
            ranks.require_one_process("A callback that raises StopRun")
            is_stopped = True
            run.callback_effect = "stopped"
        for name, values in copies.items():
            if name in metrics:
                continue
            if np.size(values) != len(seeds):
                raise InvalidInput(f"evaluation.metrics[{name!r}]", values, "one number per seed")
            key = name + FROM_CALLBACK if name.startswith(HELD_OUT) else name
            metrics[name] = run.recorded[index][key] = np.array(values, float).ravel()
            run.callback_effect = run.callback_effect or "added a metric to"
    # An evaluation that is kept must not show later states, or keep them in memory.
    state_readers.clear()
    return is_stopped


def _algorithm_state(state: Any) -> Any:
    return state.algorithm if isinstance(state, TrainingState) else state


def as_callbacks(callback: Callback | Sequence[Callback] | None) -> list[Callback]:
    """Check one callback or a sequence of them, and return a list."""
    if callback is None:
        return []
    callbacks = list(callback) if isinstance(callback, list | tuple) else [callback]
    for function in callbacks:
        if not callable(function) or isinstance(function, type):
            raise InvalidInput(
                "callback",
                function,
                "a function of one decentral.Evaluation, or a list of such functions",
            )
    return callbacks  # type: ignore[return-value]


def _divergence_error(run: Simulation) -> Diverged:
    """Return an error that names the worker, the seed and the time of a divergence."""
    # There is one magnitude per model, and each seed has run.layout.holders.per_seed models.
    magnitudes = run.executor.magnitudes()
    is_in_diverged_seed = np.repeat(run.bad, run.layout.holders.per_seed)
    largest_model = int(np.argmax(np.where(is_in_diverged_seed, magnitudes, -1.0)))
    seed_index, worker = divmod(largest_model, run.layout.holders.per_seed)
    seed_run = run.trace.seed_runs[seed_index]
    # A finite state can still overflow its loss, which may be a sum of squares.
    symptom = (
        "too large for a finite loss"
        if np.isfinite(magnitudes[largest_model])
        else "NaN or infinite"
    )
    # The state diverged between the latest record and the next.
    n_evaluations = len(run.recorded)
    since_s = run.times_s[seed_index, n_evaluations - 1] if n_evaluations else 0.0
    if n_evaluations == len(run.events_before):  # The divergence followed the last evaluation.
        time_s = float(seed_run.horizon_s)
    else:
        time_s = float(run.times_s[seed_index, n_evaluations])
    owner = {
        "worker": worker_name(seed_run.labels, worker),
        "server": "the server",
        "stage": f"pipeline {worker}",
    }[run.layout.holders.kind]
    message = (
        f"the state of {owner} (seed {seed_run.seed}) became {symptom} "
        f"between {since_s:.6g} and {time_s:.6g} s. " + remedy(run.layout, seed_index)
    )
    if run.executed_events == 0:
        message = (
            f"a metric or the state (seed {seed_run.seed}) is NaN or infinite before the first "
            "update. Check the initial parameters, the loss function, and the training and "
            "validation data. Class labels must be integers from 0 to the number of "
            "classes minus 1."
        )
    return Diverged(
        f"{run.name}: {message}",
        run.executed_events,
        time_s,
        worker,
        seed_run.seed,
        RunOutcome(run).result(),
    )
