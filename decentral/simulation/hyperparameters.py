"""The derivation of an algorithm's unset hyperparameters, and their description as plain values."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from decentral.algorithm import ALGORITHMS, Algorithm, Compressor, Optimizer
from decentral.algorithm.base import name_in_messages
from decentral.algorithm.compression import with_layouts
from decentral.errors import InvalidInput
from decentral.optical.feedback import Feedback, as_feedback, check_feedback
from decentral.optical.maps import Direction, Features
from decentral.optical.newma import DETECTORS, Newma
from decentral.optimizer.base import bound_to
from decentral.problem import Problem
from decentral.protocol import Environment
from decentral.simulation.shapes import check_trains_model


def resolve_all(
    algorithms: Sequence[Algorithm], problems: Sequence[Problem], environments: Sequence[Environment | None]
) -> tuple[Algorithm, ...]:
    """Return the algorithm of each seed with its unset step sizes derived from that seed's problem and rates.

    Seeds that have the same algorithm, problem and environment objects share one derivation.
    """
    replicas = [
        (tuple(map(id, parts)), parts) for parts in zip(algorithms, problems, environments, strict=True)
    ]
    found = {key: resolved(*parts) for key, parts in dict(replicas).items()}
    return tuple(found[key] for key, _ in replicas)


def hyperparameters(algorithms: Sequence[Algorithm]) -> dict[str, Any]:
    """Return the hyperparameters that have the same value in all given algorithms, as a dictionary for a TOML file."""
    kinds = {made: kind for kind, made in (ALGORITHMS | DETECTORS).items()}

    def plain(value: Any) -> Any:
        if isinstance(value, Algorithm):
            value = {"kind": kinds.get(type(value), type(value).__name__), **hyperparameters([value])}
        elif isinstance(value, Newma):
            value = {"kind": kinds.get(type(value), type(value).__name__), **dataclasses.asdict(value)}
        elif isinstance(value, Features | Direction):
            value = dataclasses.asdict(value)
        elif isinstance(value, Optimizer | Compressor | Feedback):
            value = value.as_dict()
        return {k: v for k, v in value.items() if v is not None} if isinstance(value, dict) else value

    found = []
    for algorithm in algorithms:
        values = {field.name: getattr(algorithm, field.name) for field in dataclasses.fields(algorithm)}  # type: ignore[arg-type]
        # Arrays, such as a step size per edge, are derived from the other values again.
        found.append({k: plain(v) for k, v in values.items() if not isinstance(v, np.ndarray | jax.Array)})
    first, *others = found
    return {k: v for k, v in first.items() if v is not None and all(other.get(k) == v for other in others)}


def resolved(algorithm: Algorithm, problem: Problem, environment: Environment | None) -> Algorithm:
    """Check that an algorithm can train a problem, and return a copy of the algorithm with all its step sizes set.

    Unset step sizes are derived from the problem and from the gradient and communication rates in ``environment``.
    """
    if not isinstance(algorithm, Algorithm):
        raise InvalidInput("algorithm", algorithm, "an instance of decentral.Algorithm")
    check_trains_model(problem, algorithm)
    if algorithm.feedback is not None:
        algorithm = dataclasses.replace(algorithm, feedback=as_feedback(algorithm.feedback))
        check_feedback(algorithm.feedback, algorithm.oracle, name_in_messages(algorithm), problem)
    return with_layouts(bound_to(algorithm.resolve(problem, environment), problem), problem)
