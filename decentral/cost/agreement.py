"""How fast the workers of a method come to agree."""

from __future__ import annotations

import math

from decentral.algorithm import DADAO, A2CiD2, Algorithm
from decentral.algorithm.base import settings_of
from decentral.cost.throughput import Rates
from decentral.protocol import Environment


def gradients_to_agree(
    algorithm: Algorithm, environment: Environment, rates: Rates
) -> float | None:
    """Return the gradients per worker in which averaging divides the consensus distance by e, or
    None if that is not known.

    A method that averages all workers at once needs its period.
    """
    if environment.exchanges_overlap is not None and environment.topology.n > 1:
        graph = environment.delayed
        is_accelerated = isinstance(algorithm, A2CiD2 | DADAO)
        time_scale = math.sqrt(graph.chi_1 * graph.chi_2) if is_accelerated else graph.chi_1
        return time_scale * environment.time_unit_s * rates.gradients
    if rates.graph not in ("all", "server") or not rates.exchanges:
        return None
    requirements = environment.requirements
    settings = settings_of(algorithm)
    # One average of Streaming DiLoCo or SPARTA covers only a part of the model.
    averaged_share = settings.get("fraction", 1) / settings.get("fragments", 1)
    averages = max(requirements.periods, default=1) / averaged_share
    return averages * rates.gradients / rates.exchanges + requirements.delay_steps
