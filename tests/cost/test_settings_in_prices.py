"""Every setting of a cluster reaches the sizes, the faults and the warnings of an estimate."""

import dataclasses

import networkx as nx
import pytest

import decentral
from decentral import cost
from decentral.cost import what_if
from tests.helpers.errors import raises_invalid, warns_with

LINKS = {"nic_bytes_per_s": 1e8}
NODES = {
    "model": "7b",
    "hardware": {"device": "H100-SXM5"},
    "devices": 32,
    "links": {"kind": "nodes", "node_size": 8, "nic_bytes_per_s": 1e10},
}


def costs_of(algorithm, cluster, **options):
    return cost.price(algorithm, cluster, **options).environment.costs


@pytest.mark.parametrize(
    ("settings", "message_bytes"),
    [({}, 2e6), ({"message_bits": 8}, 1e6), ({"parallelism": {"precision": "fp32"}}, 4e6)],
)
def test_the_precision_applies_to_a_given_number_of_parameters(settings, message_bytes):
    cluster = {"links": LINKS, **settings}
    for given in (cluster, decentral.load_cluster(cluster, workers=2)):
        assert costs_of("diloco", given, workers=2, parameters=1e6).message_bytes == message_bytes


@pytest.mark.slow
def test_the_optimizer_s_size_applies_to_a_download():
    cluster = {"links": LINKS, "faults": {"down": [[0, 5.0, 9.0]]}}
    sizes = [
        costs_of(
            "diloco", cluster | {"optimizer_bytes": size}, workers=2, parameters=1e6
        ).state_bytes
        for size in (8, 20)
    ]
    assert sizes[1] - sizes[0] == 12e6


def test_message_bits_apply_to_the_problem_s_own_tensors():
    problem = decentral.problem.quadratic(n=2, d=100)
    for settings, size in (({}, 400), ({"message_bits": 16}, 200)):
        assert (
            costs_of("dpsgd", {"links": LINKS, **settings}, problem=problem).message_bytes == size
        )


def test_a_price_issues_the_warnings_of_its_cluster():
    graph = nx.cycle_graph(4)
    nx.set_edge_attributes(graph, 100, "capacity")
    with warns_with(UserWarning, "capacity"):
        cost.price("all_reduce", graph, parameters=1e6)


@dataclasses.dataclass(frozen=True)
class RankOne(decentral.algorithm.Compressor):
    def encode(self, leaf, key):
        return (leaf,) if leaf.ndim < 2 else (leaf[:, 0], leaf[0])

    def decode(self, sent, shape):
        return sent[0] if len(sent) == 1 else sent[0][:, None] * sent[1]

    def delta(self, size):
        return 0.0


def test_a_low_rank_message_has_its_size_on_the_model_s_tensors():
    model = {"layers": 3, "hidden": 64, "heads": 4, "ffn": 96, "vocab": 500, "sequence": 8}
    cluster = {"model": model | {"gated": True, "tied": False}, "links": LINKS}
    costs = costs_of(decentral.DiLoCo(0.1, compressor=RankOne()), cluster, workers=2)
    matrices = 3 * (4 * (64 + 64) + 3 * (64 + 96)) + 2 * (500 + 64)
    assert costs.message_bytes == 2 * (matrices + 7 * 64)
    cluster["model"] |= {"moe": {"experts": 5, "top_k": 2, "ffn": 96}}
    costs = costs_of(decentral.DiLoCo(0.1, compressor=RankOne()), cluster, workers=2)
    further_experts_and_routers = 3 * (4 * 3 * (64 + 96) + 64 + 5)
    assert costs.message_bytes == 2 * (matrices + further_experts_and_routers + 7 * 64)


def test_a_tensor_may_be_too_large_for_its_indices():
    method = {"kind": "diloco", "compressor": {"kind": "top_k", "fraction": 0.01}}
    costs = costs_of(method, {"model": "bloom_176b", "links": LINKS}, workers=2)
    assert costs.message_bytes == pytest.approx(0.01 * (2 + 4) * 176e9, rel=0.01)


@pytest.mark.slow
def test_only_the_activations_between_nodes_count_as_sent():
    def cut_bytes(workers, **layout):
        cluster = NODES | {
            "parallelism": layout,
            "batch": 16,
            "model": {"name": "7b", "tied": False},
        }
        return costs_of("diloco", cluster, workers=workers).cut_bytes

    assert cut_bytes(4, pp=2, tp=1) == 0
    # Each of the 16 sequences crosses one boundary in both directions, at two bytes per value.
    model = cost.model_from("7b")
    activation_bytes = 16 * 2 * 2 * model.sequence * model.hidden
    assert cut_bytes(2, pp=2, tp=1, virtual=1) == pytest.approx(activation_bytes)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "owners"), [(2, [1]), (4, [2]), (8, [4, 5])])
def test_an_outage_stays_with_the_devices_of_its_node(workers, owners):
    def faults_of(**faults):
        spec = {"cluster": NODES | {"faults": faults}, "use": {"workers": workers}}
        report = cost.compare_methods(spec, algorithms=["diloco"])
        return report.prices["diloco"].environment.cluster.faults

    faults = faults_of(down=[[2, 0.0, 600.0]], partitions=[[700.0, 800.0, 2]])
    assert faults.down == tuple((worker, 0.0, 600.0) for worker in owners)
    assert faults.partitions == ((700.0, 800.0, workers // 2),)
    with raises_invalid("cluster.faults.down", got=9):
        faults_of(down=[[9, 0.0, 600.0]])


@pytest.mark.slow
def test_partitions_outage_files_and_a_single_node_keep_their_devices(tmp_path):
    def faults_of(use, **faults):
        spec = {"cluster": NODES | {"model": "1b", "faults": faults}, "use": use}
        report = cost.compare_methods(spec, algorithms=["diloco"])
        return report.prices["diloco"].environment.cluster.faults

    assert faults_of({"workers": 2}, partitions=[[0.0, 60.0, 1]]).down == ((0, 0.0, 60.0),)
    (tmp_path / "outages.csv").write_text("node,from_s,until_s\n3,0,60\n")
    assert faults_of({"workers": 2}, trace=str(tmp_path / "outages.csv")).down == ((1, 0.0, 60.0),)
    down = faults_of({"nodes": 1, "workers": 2}, down=[[0, 10.0, 60.0], [3, 0.0, 9.0]]).down
    assert set(down) == {(0, 10.0, 60.0), (1, 10.0, 60.0)}


@pytest.mark.slow
def test_a_search_varies_the_workers_on_the_chosen_nodes():
    spec = {"cluster": NODES | {"model": "125m"}, "use": {"nodes": 2, "workers": 2}}
    rows = what_if.search(cost.compare_methods(spec, algorithms=["diloco"])).values["diloco"]
    assert {row["workers"] for row in rows} >= {2, 4}
    assert {row["devices"] for row in rows} == {16}
