"""The constants of every family of graphs, and every mixing schedule, equal the stored ones."""

import pytest

from decentral.topology import named, named_directed
from decentral.topology.graphs import DIRECTED, TOPOLOGIES
from decentral.topology.schedules import SCHEDULES
from tests.helpers.outputs import outcome

SIZES = (1, 2, 3, 8, 9, 12)
# networkx draws random graphs differently from version to version.
RANDOM = ("random", "erdos", "watts", "barabasi", "expander", "small_world", "geometric")


def fixed(kinds):
    return [kind for kind in kinds if not any(word in kind for word in RANDOM)]


@pytest.mark.parametrize("rates", ["uniform", "degree"])
def test_graphs(rates, golden_output):
    def constants(kind, n):
        graph = named(kind, n=n, rate=1.7, rates=rates)
        return graph.summary() | {
            "edges": graph.edges,
            "resistances": graph.effective_resistances(),
        }

    golden_output([outcome(constants, kind, n) for kind in fixed(TOPOLOGIES) for n in SIZES])


def test_directed_graphs(golden_output):
    def constants(kind, n):
        graph = named_directed(kind, n=n)
        return graph.summary() | {"weights": graph.column_stochastic().toarray()}

    golden_output([outcome(constants, kind, n) for kind in fixed(DIRECTED) for n in SIZES])


def test_schedules(golden_output):
    def matrices(kind, graph):
        schedule = SCHEDULES[kind](graph)
        return {
            "rounds": [matrix.toarray() for matrix in schedule.rounds],
            "flags": [
                schedule.row_stochastic,
                schedule.column_stochastic,
                schedule.symmetric,
                schedule.matchings_only,
            ],
            "spectrum": outcome(lambda: schedule.gossip_spectrum),
            "edge_rates": outcome(schedule.edge_rates, 1.7),
        }

    graphs = [
        named("grid", n=6),
        named("star", n=5),
        named("complete", n=8),
        named("complete", n=11),
    ]
    kinds = ["metropolis", "laplacian", "matchings", "one_peer_exponential", "base_k"]
    golden_output([outcome(matrices, kind, graph) for kind in kinds for graph in graphs])
