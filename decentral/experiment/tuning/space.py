"""The grid that one method's search covers, from the user's lists and the algorithm's own space."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence

import numpy as np

from decentral._internal import ties
from decentral._internal.config.grid import Point
from decentral.algorithm.search_space import FEWEST_ROUNDS, Choices, SearchSpace, StepSize
from decentral.errors import Conflict, collected_warnings
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.settings import has_setting, value_of
from decentral.experiment.tuning.sampler import WINDOW_OCTAVES, Index, Scan
from decentral.protocol.stop import StopAtBytes, StopAtRounds
from decentral.simulation.events import with_events
from decentral.simulation.inputs import Method

STEP_SIZE_OCTAVES = 30
"""The number of doublings or halvings by which the step size may move away from its start."""
STEPS_PER_OCTAVE = (2, 4, 8, 16, 32)
"""The resolutions of the step size. A finer one serves a method with few other settings."""


@dataclasses.dataclass(frozen=True)
class Space:
    """The points that one method's search may try.

    Attributes:
        grid: The values of each setting, by dotted key.
        start: The first point, as an index into each list.
        scan: How the first setting is scanned as a step size, or None if it is a list like
            the others.
    """

    grid: dict[str, list]
    start: Index
    scan: Scan | None = None

    @property
    def shape(self) -> list[int]:
        """The number of values of each setting."""
        return [len(values) for values in self.grid.values()]

    def point_at(self, index: Index) -> Point:
        """Return the settings at an index into each list."""
        positions = zip(self.grid.items(), index, strict=True)
        return {key: values[position] for (key, values), position in positions}

    def index_of(self, point: Point) -> Index:
        """Invert :meth:`point_at`."""
        return tuple(values.index(point[key]) for key, values in self.grid.items())


def space_of(experiment: Experiment, name: str) -> Space:
    """Return the space of a tuned method."""
    assert experiment.tune is not None
    lists = experiment.grids()[name]
    declared = _declared_space(experiment, name, lists) if experiment.tune.auto else {}
    choices = {key: axis for key, axis in declared.items() if isinstance(axis, Choices)}
    choices = {key: axis for key, axis in choices.items() if key not in lists}
    grid = {key: list(axis.values) for key, axis in choices.items()} | lists
    start = [_closest(axis) for axis in choices.values()]
    for key, values in lists.items():
        stated = experiment.stated_value(name, key)
        start.append(values.index(stated) if stated in values else len(values) // 2)
    key, axis = next(iter(declared.items()), ("", None))
    if not isinstance(axis, StepSize) or key in lists:
        return Space(grid, tuple(start))

    # The window around the best step size must have at least as many points as there are trials.
    points_per_step = 2 * WINDOW_OCTAVES * math.prod(map(len, grid.values()))
    needed = (experiment.tune.budget or 0) / points_per_step
    steps_per_octave = min(
        (steps for steps in STEPS_PER_OCTAVE if steps >= needed), default=STEPS_PER_OCTAVE[-1]
    )
    values = _step_sizes(axis, steps_per_octave)
    shifts = [_shifts(choices.get(other), len(grid[other]), steps_per_octave) for other in grid]
    return Space({key: values} | grid, (len(values) // 2, *start), Scan(steps_per_octave, shifts))


def _closest(axis: Choices) -> int:
    """Return the position of the value that is closest to the start."""
    return ties.argmin(np.abs(np.array(axis.values, float) - axis.start))


def _step_sizes(axis: StepSize, steps_per_octave: int) -> list[float]:
    """Return values with three digits around a start, from the shortest step to the longest."""
    reach = STEP_SIZE_OCTAVES * steps_per_octave
    exponents = np.arange(-reach, reach + 1) / steps_per_octave
    factors = 2 ** (-exponents if axis.is_inverse else exponents)
    return [float(f"{axis.start * factor:.3g}") for factor in factors]


def _shifts(axis: Choices | None, count: int, steps_per_octave: int) -> np.ndarray:
    """Return by how many positions each value of a setting moves the best step size."""
    if axis is None or axis.step_factors is None:
        return np.zeros(count, int)
    return np.rint(steps_per_octave * np.log2(axis.step_factors)).astype(int)


def first_values(experiment: Experiment, name: str) -> Point:
    """Return enough settings to run a tuned method, whose own step size may be unset."""
    values = {key: values[0] for key, values in experiment.grids()[name].items()}
    if experiment.tune is None or not experiment.tune.auto:
        return values
    key, axis = next(iter(_checked_space(experiment.by_name[name], 1.0).items()))
    return {key: axis.start} | values


def _checked_space(method: Method, gradients: float) -> SearchSpace:
    space = method.algorithm.search_space(gradients)
    kinds = [type(axis) for axis in space.values()]
    if kinds[:1] not in ([StepSize], [Choices]) or any(kind is not Choices for kind in kinds[1:]):
        message = (
            f"The search space of {method.name} must be a dictionary from dotted keys to Choices, "
            "of which only the first may be a StepSize instead."
        )
        raise Conflict("algorithm.search_space", message)
    return space


def _declared_space(
    experiment: Experiment, name: str, lists: Mapping[str, Sequence]
) -> SearchSpace:
    """Return an algorithm's own space, for the length of the run and the user's protocol."""
    method = experiment.by_name[name]
    probe = experiment.with_methods(
        [experiment.with_settings(method, first_values(experiment, name))]
    )
    with collected_warnings():  # The final run issues those that apply to it.
        probe = dataclasses.replace(probe, seeds=experiment.seeds[:1], tune=None)
        (setup,) = with_events(checked_setups(probe), checks=())
    horizon_s = setup.trace.horizon_s
    gradients = horizon_s / setup.unit_s
    space = {}
    for key, axis in _checked_space(method, gradients).items():
        setting = key.removeprefix("protocol.")
        if setting == key:
            space[key] = axis
        elif isinstance(experiment.stop, StopAtRounds | StopAtBytes):
            continue  # Longer rounds would get more gradients from the same budget.
        elif setting in lists:
            continue  # The user searches the algorithm's setting, which this one would override.
        elif setting == "local_steps" and value_of(method, "protocol.round_s"):
            round_s = value_of(method, "protocol.round_s")
            space["protocol.round_s"] = _lengths(round_s, setup.unit_s, horizon_s)
        elif setting == "accumulate" and value_of(method, "protocol.batches") == "speed":
            n = experiment.n_workers
            per_round = value_of(method, "protocol.per_round") or n
            lengths = _lengths(per_round, n, n * gradients)
            counts = tuple(sorted({round(value) for value in lengths.values}))
            space["protocol.per_round"] = Choices(counts, per_round)
        elif has_setting(method, key):
            own_value = value_of(method, key)
            space[key] = dataclasses.replace(axis, start=own_value or axis.start)
    return space


def _lengths(start: float, shortest: float, run: float) -> Choices:
    """Return lengths of a round around the user's own, given that of the whole ``run``."""
    lengths = start * 2 ** (np.arange(-20, 21) / 2)
    lengths = lengths[(lengths >= shortest) & (lengths <= run / FEWEST_ROUNDS)]
    rounded = {float(f"{length:.3g}") for length in lengths if length != start}
    return Choices(tuple(sorted({start, *rounded})), start)
