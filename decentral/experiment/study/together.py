"""The seeds that several plans compute, as one simulation per method.

``together`` merges setups into one simulation, and ``outcomes`` splits that simulation into one
part per setup again.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from decentral.errors import InvalidInput, collected_warnings
from decentral.experiment.checkpoints import Checkpoints, run_with_checkpoints
from decentral.experiment.study.call import Call
from decentral.experiment.study.execute import Computed, whole_setup
from decentral.experiment.study.setups import setup_of_seeds, with_event_counts
from decentral.results.result import without_states
from decentral.simulation.batch import kind_of, outcomes, together
from decentral.simulation.setup import Setup
from decentral.storage.checkpoint import UnfitCheckpoint
from decentral.storage.formats import NewerFormat


def kind_of_call(call: Call) -> list | None:
    """Return a key that the calls of a batch share, or None if one continues from its states."""
    methods = call.plan.methods
    if any(method.seeds_to("continue") for method in methods.values()):
        return None
    setups = [
        each if methods[each.name].is_taken else whole_setup(call, each) for each in call.setups
    ]
    return [(setup.name, kind_of(_for_batch(setup)), call.manifest.device) for setup in setups]


def computed_together(
    calls: Mapping[str, Call], checkpoints: Checkpoints
) -> dict[str, dict[str, Computed]]:
    """Compute what some calls of one kind lack, and return it by their keys and then by method."""
    computed: dict[str, dict[str, Computed]] = {key: {} for key in calls}
    for index, first in enumerate(next(iter(calls.values())).setups):
        setups = {
            key: setup_of_seeds(call.experiment, whole_setup(call, call.setups[index]), group.seeds)
            for key, call in calls.items()
            for group in call.plan.simulations(first.name)
        }
        batch = _computed(list(map(_for_batch, setups.values())), checkpoints)
        for key, each in zip(setups, batch, strict=True):
            computed[key][first.name] = each
    return computed


def _for_batch(setup: Setup) -> Setup:
    """Drop a run's own numbers of events, which do not apply to the events of a whole batch."""
    return dataclasses.replace(setup, record=with_event_counts(setup.record, {}))


def _computed(setups: Sequence[Setup], checkpoints: Checkpoints) -> list[Computed]:
    """Run some setups as one simulation, and return the result and the warnings of each."""
    if not setups:
        return []
    simulation = together(setups, setups[0].name)
    checkpoints = checkpoints.of_seeds(simulation.setup)
    try:
        checkpoints.restore(simulation)
    except (NewerFormat, UnfitCheckpoint):
        raise
    except InvalidInput:
        # The checkpoint is damaged, and a part of it may have been loaded, so the batch
        # starts again.
        simulation = together(setups, setups[0].name)
    with collected_warnings():  # Each run gets its own.
        run_with_checkpoints(simulation, checkpoints)
    # The runs split the wall time evenly, except for the generation of their own events.
    wall_s = {stage: value / len(setups) for stage, value in simulation.wall_s.items()}
    return [
        Computed(
            dataclasses.replace(
                without_states(outcome.result()),
                wall_s=wall_s | {"timeline": outcome.setup.events_wall_s},
            ),
            outcome.warnings,
        )
        for outcome in outcomes(simulation, setups)
    ]
