"""The loop that runs a simulation to its end, with progress, callbacks and divergence reporting."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import numpy as np

from decentral._internal import ranks
from decentral._internal.progress import bar
from decentral.errors import InvalidInput, collected_warnings
from decentral.results.result import Callback, Evaluation, Result, without_large_state
from decentral.simulation.common_target import with_target
from decentral.simulation.diagnostics.divergence import Diverged, remedy
from decentral.simulation.diagnostics.findings import issue
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.simulation import Simulation
from decentral.topology.nodes import worker_name


def run_all(
    simulations: Iterable[Simulation],
    run: Callable[[Simulation], Result],
    store: Callable[[Result], Result] | None = None,
) -> list[Result]:
    """Finish simulations one after another with ``run``, and return results that share one target.

    ``store`` writes a result to a run folder, and returns what remains in memory.
    """
    results = []
    for simulation in simulations:
        record = simulation.record
        result = run(simulation)
        del simulation  # Its state is freed before the next one is allocated.
        if store is not None:
            result = store(result)
        # A large state stays in memory only if a checkpoint was requested and no folder holds it.
        if store is not None or record.final != "checkpoint":
            result = without_large_state(result)
        results.append(result)
    # The times to the target come last, because the default target depends on all results.
    return with_target(results, results[0].session.setup.record)


def run_to_end(
    simulation: Simulation,
    *,
    progress: bool | None = False,
    callback: Callback | Sequence[Callback] = (),
    after_step: Callable[[], None] = lambda: None,
) -> Result:
    """Run a simulation from its current position to its end.

    Unless the simulation is ``tolerant``, this raises ``Diverged``.
    """
    callbacks = as_callbacks(callback)
    outcome = RunOutcome(simulation)
    reported_evaluations = len(simulation.recorded)
    # This also detects ranks that have restored different checkpoints.
    ranks.barrier(f"step {simulation.position} of {simulation.name}")
    # In a collective block, an error on one rank ends the job, since the others would wait for it forever.
    # Diverged is exempt below, because all ranks raise it together.
    with ranks.collective(), collected_warnings() as noticed:
        simulation.warm_up()
    simulation.warnings += noticed
    issue(simulation.warnings)
    bar_format = "{desc} {percentage:3.0f}%|{bar}| {n:.1f}/{total:.1f} s simulated [{elapsed}<{remaining}]"
    total_s = simulation.trace.horizon_s
    with (
        ranks.collective(Diverged),
        bar(
            shown=progress, total=total_s, desc=simulation.name, mininterval=0.2, bar_format=bar_format
        ) as progress_bar,
    ):
        while not simulation.done:
            simulation.step()
            if simulation.has_diverged:
                raise _divergence_error(simulation)
            if callbacks and len(simulation.recorded) > reported_evaluations:
                _report(outcome, reported_evaluations, callbacks)
                reported_evaluations += 1
            progress_bar.update(simulation.reached_s - progress_bar.n)
            after_step()
    issue(outcome.warnings)
    return outcome.result()


def _report(outcome: RunOutcome, index: int, callbacks: Sequence[Callback]) -> None:
    """Pass the evaluation with the given index to the callbacks."""
    columns = outcome.metrics(first=index)
    for callback in callbacks:
        # Each callback gets its own arrays, so one that changes them cannot affect the next.
        values = {name: column[:, 0].copy() for name, column in columns.items()}
        callback(Evaluation(outcome.run.name, index, outcome.setup.seeds, values))


def as_callbacks(callback: Callback | Sequence[Callback] | None) -> list[Callback]:
    """Check one callback or a sequence of them, and return a list."""
    if callback is None:
        return []
    callbacks = list(callback) if isinstance(callback, list | tuple) else [callback]
    for function in callbacks:
        if not callable(function) or isinstance(function, type):
            raise InvalidInput(
                "callback", function, "a function of one decentral.Evaluation, or a list of such functions"
            )
    return callbacks  # type: ignore[return-value]


def _divergence_error(run: Simulation) -> Diverged:
    """Return an error that names the worker, the seed and the time of a divergence."""
    magnitudes = run.executor.magnitudes()  # There is one per model, and each seed has run.models of them.
    is_in_diverged_seed = np.repeat(run.bad, run.models)
    largest_model = int(np.argmax(np.where(is_in_diverged_seed, magnitudes, -1.0)))
    seed_index, worker = divmod(largest_model, run.models)
    seed_run = run.trace.seed_runs[seed_index]
    # A finite state can still overflow its loss, which may be a sum of squares.
    symptom = "too large for a finite loss" if np.isfinite(magnitudes[largest_model]) else "NaN or infinite"
    # The state diverged between the latest record and the next. run.events counts the events before each.
    n_evaluations = len(run.recorded)
    since_s = run.times_s[seed_index, n_evaluations - 1] if n_evaluations else 0.0
    if n_evaluations == len(run.events):  # The divergence followed the last evaluation.
        time_s = float(seed_run.horizon_s)
        executed_events = len(run.trace)
    else:
        time_s = float(run.times_s[seed_index, n_evaluations])
        executed_events = int(run.events[n_evaluations])
    owner = {
        "worker": worker_name(seed_run.labels, worker),
        "server": "the server",
        "stage": f"pipeline {worker}",
    }[run.holder]
    message = (
        f"the state of {owner} (seed {seed_run.seed}) became {symptom} "
        f"between {since_s:.6g} and {time_s:.6g} s. "
        + remedy(run.algorithms[seed_index], run.environments[seed_index], run.holder)
    )
    if executed_events == 0:
        message = (
            f"a metric or the state (seed {seed_run.seed}) is NaN or infinite before the first update. Check the initial "
            "parameters, the loss function, and the training and validation data. Class labels must be integers from 0 to the "
            "number of classes minus 1."
        )
    return Diverged(
        f"{run.name}: {message}",
        executed_events,
        time_s,
        worker,
        seed_run.seed,
        RunOutcome(run).result(),
    )
