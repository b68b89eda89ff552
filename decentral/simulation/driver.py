"""The loop that runs a simulation to its end, with progress, callbacks and divergence reporting."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence

import numpy as np

from decentral import ranks
from decentral.errors import InvalidInput
from decentral.progress import bar
from decentral.ranks import watchdog
from decentral.results.result import Callback, Evaluation, Result
from decentral.simulation.divergence import Diverged, remedy
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.simulation import Simulation
from decentral.topology.nodes import worker_name


def run_to_end(
    simulation: Simulation,
    *,
    progress: bool | None = False,
    callback: Callback | Sequence[Callback] = (),
    after_step: Callable[[], None] = lambda: None,
) -> Result:
    """Run a simulation from its current position to its end, and return its result.

    Args:
        simulation: The simulation, which may have been restored from a checkpoint.
        progress: Whether to show a progress bar.
        callback: Functions that receive every new evaluation.
        after_step: A function that is called after every step (a bounded number of events), for example to write a checkpoint.

    Raises:
        Diverged: A state became NaN or infinite. A simulation that was created with ``tolerant=True`` continues instead.

    Warns:
        DivergenceWarning: The error of some seed grew by orders of magnitude. A ``tolerant`` simulation does not warn.
    """
    callbacks, outcome, reported = as_callbacks(callback), RunOutcome(simulation), len(simulation.recorded)
    # This also detects ranks that have restored different checkpoints.
    ranks.barrier(f"step {simulation.position} of {simulation.name}")
    with watchdog.collective():
        simulation.warm_up()
    layout = "{desc} {percentage:3.0f}%|{bar}| {n:.1f}/{total:.1f} s simulated [{elapsed}<{remaining}]"
    total = simulation.trace.horizon_s
    with (
        watchdog.collective(Diverged),
        bar(shown=progress, total=total, desc=simulation.name, mininterval=0.2, bar_format=layout) as shown,
    ):
        while not simulation.done:
            simulation.step()
            if simulation.has_diverged:
                raise _divergence_error(simulation)
            if callbacks and len(simulation.recorded) > reported:
                columns = outcome.metrics(first=reported)
                for function in callbacks:
                    # Each callback gets its own arrays, so one that changes them cannot affect the next.
                    values = {key: column[:, 0].copy() for key, column in columns.items()}
                    function(Evaluation(simulation.name, reported, simulation.setup.seeds, values))
                reported += 1
            shown.update(simulation.reached_s - shown.n)
            after_step()
    if not simulation.tolerant and outcome.warning:
        warnings.warn(outcome.warning, stacklevel=5)
    return outcome.result()


def as_callbacks(callback: Callback | Sequence[Callback] | None) -> list[Callback]:
    """Return one callback, or a sequence of them, as a list. Raise :class:`InvalidInput` for anything else."""
    callbacks = (
        list(callback) if isinstance(callback, list | tuple) else [] if callback is None else [callback]
    )
    for function in callbacks:
        if not callable(function) or isinstance(function, type):
            raise InvalidInput(
                "callback", function, "a function of one decentral.Evaluation, or a list of such functions"
            )
    return callbacks  # type: ignore[return-value]


def _divergence_error(run: Simulation) -> Diverged:
    """Return the error for a run in which a state is NaN or infinite. It names the worker, the seed and the time interval."""
    sizes = run.executor.magnitudes()
    model = int(np.argmax(np.where(np.repeat(run.bad, run.models), sizes, -1.0)))
    replica, worker = run.trace.replicas[model // run.models], model % run.models
    # A finite state can still overflow its loss, which may be a sum of squares.
    what = "too large for a finite loss" if np.isfinite(sizes[model]) else "NaN or infinite"
    records = len(run.recorded)
    since_s = run.times_s[model // run.models, records - 1] if records else 0.0
    at_end = records == len(run.events)
    time_s = float(replica.horizon_s if at_end else run.times_s[model // run.models, records])
    owner = {
        "worker": worker_name(replica.labels, worker),
        "server": "the server",
        "stage": f"pipeline {worker}",
    }[run.holder]
    index = model // run.models
    event = len(run.trace) if at_end else int(run.events[records])
    message = (
        f"the state of {owner} (seed {replica.seed}) became {what} between {since_s:.6g} and {time_s:.6g} s. "
        + remedy(run.algorithms[index], run.environments[index], run.holder)
    )
    if event == 0:
        message = (
            f"a metric or the state (seed {replica.seed}) is NaN or infinite before the first update. Check the initial "
            "parameters, the loss function, and the training and validation data. Class labels must be integers from 0 to the "
            "number of classes minus 1."
        )
    return Diverged(
        f"{run.name}: {message}",
        event,
        time_s,
        worker,
        replica.seed,
        RunOutcome(run).result(),
    )
