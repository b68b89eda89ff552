"""The result of a run whose seeds were computed by several simulations."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import numpy as np

from decentral.errors import DivergenceWarning
from decentral.results.model import FinalModels
from decentral.results.result import Info, Result
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.simulation import Simulation
from decentral.storage.methods import FinalState


def skip_to_end(simulation: Simulation, sources: Sequence[Result]) -> None:
    """End a simulation that has not run with the metrics of ``sources``, one for each seed."""
    measured = {source: measured_metrics_of(source) for source in dict.fromkeys(sources)}
    rows = [
        {name: values[source.seeds.index(seed)] for name, values in measured[source].items()}
        for source, seed in zip(sources, simulation.setup.seeds, strict=True)
    ]
    # A callback may have added a metric to only some of the seeds.
    examples = {name: values for row in rows for name, values in row.items()}
    metrics = {
        name: np.stack([row.get(name, np.full_like(example, np.nan)) for row in rows], axis=1)
        for name, example in examples.items()
    }
    is_bad = [
        "nonfinite" in source.info and seed in source.diverged_seeds
        for source, seed in zip(sources, simulation.setup.seeds, strict=True)
    ]
    simulation.skip_to_end(metrics, np.array(is_bad))


def measured_metrics_of(result: Result) -> dict[str, np.ndarray]:
    """Return the values from which a result's metrics follow, in the order of its run."""
    return in_recorded_order(result, result.measured_metrics() or result.metrics)


def in_recorded_order(result: Result, metrics: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Order the arrays of an npz file as the summary does, which has the order of the run."""
    if result.place is None:
        return dict(metrics)
    order = result.place.run.finished_algorithms[result.place.algorithm]["final"]
    return {name: metrics[name] for name in (*order, *metrics) if name in metrics}


def joined(
    outcome: RunOutcome, sources: Mapping[int, Result], states: Sequence[FinalState]
) -> Result:
    """Return the result of a run after :func:`skip_to_end`, given the source of each seed.

    Its counters, statistics and warnings follow from the events of all seeds, as in any run.
    ``states`` are the final states that its folder holds.
    """
    seeds = outcome.setup.seeds
    diverged = [seed for seed in seeds if seed in sources[seed].diverged_seeds]
    if diverged and not outcome.ending.diverged.any():  # Only the states have shown it.
        texts = (text for text in sources[diverged[0]].warnings if is_divergence(text))
        outcome.warnings.extend(map(DivergenceWarning, texts))
    result = outcome.result()
    assert result.session is not None
    rows = [
        models.of_seed(sources[seed].seeds.index(seed))
        for seed in seeds
        if (models := sources[seed].final_models) is not None
    ]
    models = None
    if len(rows) == len(seeds):
        models = FinalModels.joined(rows).with_structure_of(result.final_models)
    entries: dict[str, list] = {"seed_groups": [state.run for state in states]}
    if diverged:
        entries["diverged_seeds"] = diverged
    return dataclasses.replace(
        result,
        info=Info(result.info, {tuple(entries): lambda: entries}),
        session=dataclasses.replace(
            result.session, final=None, checkpoint=None, models=lambda: models
        ),
        wall_s={
            stage: sum(each.wall_s.get(stage, 0.0) / len(each.seeds) for each in sources.values())
            for stage in result.wall_s
        },
    )


def is_divergence(warning: str) -> bool:
    """Return whether the text of a stored warning is that of a ``DivergenceWarning``."""
    return ": the run diverged" in warning
