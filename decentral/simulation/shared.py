"""The inputs that a simulation cannot vary between its seeds."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from decentral.algorithm import Algorithm
from decentral.algorithm.server import QuorumAlgorithm
from decentral.errors import Conflict
from decentral.problem import Problem
from decentral.protocol import Environment, Requirements
from decentral.trace.trace import SeedRun


@dataclasses.dataclass(frozen=True)
class SharedInputs:
    """What the compiled code takes from the seeds' environments and events.

    An executor gets anything else from these two sources once per seed.

    Attributes:
        ports: The width of the table of neighbors, or None if messages do not depend on them.
        periods: As in ``Requirements``.
        gradients_per_batch: As in ``Requirements``.
        full_gradient_every: As in ``Requirements``.
        may_weight_rounds: Whether the objective weights the clients, and a server waits for rounds
            in which it could apply these weights.
    """

    ports: int | None
    periods: tuple[int, ...]
    gradients_per_batch: int
    full_gradient_every: int | None
    may_weight_rounds: bool

    @classmethod
    def of_seed(
        cls,
        problem: Problem,
        algorithm: Algorithm,
        environment: Environment | None,
        seed_run: SeedRun,
    ) -> SharedInputs:
        """Return the record that one seed would have if it ran alone."""
        requirements = environment.requirements if environment else Requirements()
        ports = None
        if environment and requirements.per_neighbor:
            ports = environment.neighbors.shape[1]
        may_weight_rounds = (
            seed_run.round_clients is not None
            and isinstance(algorithm, QuorumAlgorithm)
            and algorithm._can_weight_rounds(seed_run.round_clients, problem.n_workers)
            and problem.worker_weights(problem.shards) is not None
        )
        return cls(
            ports,
            requirements.periods,
            requirements.gradients_per_batch,
            requirements.full_gradient_every,
            may_weight_rounds,
        )


def the_same(of_seeds: Sequence[SharedInputs]) -> SharedInputs:
    """Return the record that all seeds have, or raise an error if they differ."""
    for field in dataclasses.fields(SharedInputs):
        values = list(dict.fromkeys(getattr(inputs, field.name) for inputs in of_seeds))
        if len(values) > 1:
            message = (
                f"The seeds differ in {field.name} ({values[0]} and {values[1]}), which one "
                "simulation cannot vary. Run them separately."
            )
            raise Conflict("seeds", message)
    return of_seeds[0]
