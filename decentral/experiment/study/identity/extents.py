"""An experiment with the seeds and the stops of another call, whose stored work it may share."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from decentral.experiment.experiment import Experiment
from decentral.experiment.study.identity.methods import (
    has_same_problem,
)
from decentral.protocol.stop import end_of, stop_of, table_of_stop
from decentral.storage.extent import Extent
from decentral.storage.manifest import Manifest


def extent_of(experiment: Experiment) -> Extent:
    """Return the seeds and the stops that an experiment asks for."""
    extent = Extent(tuple(experiment.seeds), dict(vars(experiment.stop)), (), {})
    if experiment.tune is None:
        return extent
    tuning_stop = dict(vars(experiment.tuning_stop))
    return extent._replace(tuning_seeds=experiment.tuning_seeds, tuning_stop=tuning_stop)


def with_seeds(experiment: Experiment, seeds: Sequence[int]) -> Experiment:
    """Return an experiment on other seeds.

    Raises:
        ValueError: The user gave a problem or a graph for each seed, and none for one of these.
    """
    of_seeds = {
        field: tuple(given[experiment.seeds.index(seed)] for seed in seeds)
        for field in ("problems", "topologies")
        if len(given := getattr(experiment, field)) > 1
    }
    return dataclasses.replace(experiment, seeds=seeds, **of_seeds)


def with_extent(experiment: Experiment, extent: Extent) -> Experiment:
    """Return an experiment with other seeds and stops. The errors are as in :func:`with_seeds`."""
    extent = extent.or_else(extent_of(experiment))
    stop = stop_of(extent.stop)
    experiment = _with_fields(
        with_seeds(experiment, extent.seeds),
        {"stop": stop},
        {"seed": extent.seeds[0], "seeds": len(extent.seeds), "stop": table_of_stop(stop)},
    )
    if experiment.tune is None:
        return experiment
    tuning_end = end_of(stop_of(extent.tuning_stop))
    return _with_tuning(experiment, seeds=list(extent.tuning_seeds), stop=tuning_end)


def _with_tuning(experiment: Experiment, **options: Any) -> Experiment:
    tune = dataclasses.replace(experiment.tuning, **options)
    table = (experiment.tables or {}).get("tune", {}) | options
    return _with_fields(experiment, {"tune": tune}, {"tune": table})


def _with_fields(
    experiment: Experiment, fields: Mapping[str, Any], tables: Mapping[str, Any]
) -> Experiment:
    """Change an experiment's objects together with the tables of its spec, if it has one."""
    return dataclasses.replace(
        experiment, **fields, tables=experiment.tables and {**experiment.tables, **tables}
    )


def as_begun(experiment: Experiment, earlier: Sequence[Manifest]) -> tuple[Experiment, list[int]]:
    """Keep the values that the calls with the ``earlier`` manifests have settled by themselves.

    These are a measured gradient time, and any inherited tuning seeds. The seeds are returned too,
    so that the call's manifest passes them on.
    """
    inherited = []
    for other in earlier:
        if other.measured_s is not None:
            with contextlib.suppress(ValueError):
                seeds = other.extent.seeds or experiment.seeds
                if has_same_problem(with_seeds(experiment, seeds), other):
                    experiment = experiment.with_measurement(other.measured_s)
        tuning_seeds = other.inherited_tuning_seeds
        if tuning_seeds and not any(seed in experiment.seeds for seed in tuning_seeds):
            inherited = tuning_seeds
            if experiment.tune is not None and experiment.tune.seeds == len(tuning_seeds):
                experiment = _with_tuning(experiment, seeds=tuning_seeds)
    return experiment, inherited
