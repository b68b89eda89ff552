"""How fast the workers of a method come to agree, and what all the exchanges that it asks for would cost."""

from __future__ import annotations

import math

from decentral.algorithm import DADAO, A2CiD2, Algorithm
from decentral.algorithm.base import settings_of
from decentral.cluster.edge_links import EdgeLinks
from decentral.cost.throughput import Rates
from decentral.protocol import Environment, Poisson
from decentral.topology import Topology


def steps_to_agree(algorithm: Algorithm, environment: Environment, rates: Rates) -> float | None:
    """Return the gradients per worker in which averaging divides the consensus distance by e, or None if that is not known.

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
    averages = max(requirements.periods, default=1) * settings_of(algorithm).get("fragments", 1)
    return averages * rates.gradients / rates.exchanges + requirements.delay_steps


def step_s_with_all_exchanges(protocol: Poisson, graph: Topology, environment: Environment) -> float:
    """Return the shortest step at which the links carry the requested exchanges on every edge."""
    requested = graph.with_total_rate(protocol.exchange_rate(environment.requirements) * graph.n / 2)
    links = EdgeLinks(
        environment.cluster_or_default.links, graph, environment.costs.message_bytes, environment.seed
    )
    return float((links.busy_s @ requested.edge_rates).max(initial=0)) / protocol.max_utilization
