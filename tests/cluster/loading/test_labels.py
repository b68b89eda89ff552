"""The labels of a matrix carry over to the workers, and no order is assumed in silence."""

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.cluster import TableLinks
from decentral.cluster.loading.measurements import read_latencies
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow
pd = pytest.importorskip("pandas")

NODES = {"from 0": [0, 2, 3, 1], "with gaps": [7, 40, 12, 3], "named": list("cadb")}


def frame(graph, matrix):
    """Label a matrix in networkx's order, and list its columns in yet another one."""
    return pd.DataFrame(matrix, list(graph), list(graph)).iloc[:, ::-1]


def run(graph, cluster=None, protocol=None):
    problem = decentral.problem.quadratic(n=4, d=25)
    options = {"cluster": cluster, "stop": decentral.StopAtRounds(5), "record": {"count": 1}}
    return decentral.simulate(problem, graph, decentral.DPSGD(0.01), protocol, **options)


def end_s(graph, cluster):
    return run(graph, cluster).metrics["time_s"][0, -1]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", NODES.values(), ids=NODES)
def test_a_dataframe_is_matched_by_name_on_every_route(nodes, tmp_path):
    graph = nx.path_graph(nodes)
    hops = nx.floyd_warshall_numpy(graph)
    latency_s = frame(graph, 0.2 * hops)
    latency_s.to_csv(tmp_path / "latency.csv")
    # A round is a gradient of 1 s, and a message to a neighbor.
    for cluster in (
        {"links": {"latency_s": latency_s}},
        {"links": {"latency_s": str(tmp_path / "latency.csv")}},
        {"links": {"kind": "table", "latency_s": latency_s}},
        decentral.Cluster(links=TableLinks(latency_s)),
    ):
        assert end_s(graph, cluster) == pytest.approx(6.0)
    bandwidths = frame(graph, np.where(hops == 1, 1e5, 1e4))
    both = {"links": {"latency_s": latency_s, "bandwidth_bytes_per_s": bandwidths[::-1]}}
    assert end_s(graph, both) == pytest.approx(6.005)
    assert end_s(nx.to_pandas_adjacency(graph), both) == pytest.approx(6.005)

    mixing = frame(graph, np.eye(4) - nx.laplacian_matrix(graph).toarray() / 3)
    spec = {
        "name": "labeled",
        "topology": graph,
        "cluster": both,
        "problem": {"kind": "quadratic", "d": 25, "seed": 0},
        "algorithm": [{"kind": "dpsgd", "optimizer": 0.01, "protocol": {"mixing": mixing}}],
        "stop": {"kind": "rounds", "rounds": 5},
    }
    (of_spec,) = decentral.run(spec, out=tmp_path / "run", plot=False)
    assert of_spec.metrics["time_s"][0, -1] == pytest.approx(6.005)
    metropolis = run(graph).model()
    for result in (of_spec, run(graph, protocol=decentral.Rounds(mixing=mixing))):
        np.testing.assert_allclose(result.model(), metropolis)
        assert not result.warnings
        has_note = "list(graph)" in str(decentral.Comparison([result]).table())
        assert has_note == (nodes != NODES["named"])


@pytest.mark.slow
def test_a_matrix_without_labels_is_rejected_only_if_its_two_orders_differ(tmp_path):
    graph = nx.path_graph(NODES["from 0"])
    latency_s = 0.2 * nx.floyd_warshall_numpy(graph, sorted(graph))
    np.savetxt(tmp_path / "latency.csv", latency_s, delimiter=",")
    for matrix in (latency_s, pd.DataFrame(latency_s), str(tmp_path / "latency.csv")):
        with raises_invalid("cluster.links.latency_s", "no labels", "pandas.DataFrame"):
            run(graph, {"links": {"latency_s": matrix}})
    with raises_invalid("cluster.links.latency_s", "no labels"):
        decentral.load_cluster(graph, links={"latency_s": latency_s})
    listed = {"latency_s": 0.2 * nx.floyd_warshall_numpy(graph), "sites": list(map(str, graph))}
    assert end_s(graph, {"links": listed}) == pytest.approx(6.0)
    assert end_s(graph, {"links": {"latency_s": 0.2 - 0.2 * np.eye(4)}}) == pytest.approx(6.0)
    mixing = np.eye(4) - nx.laplacian_matrix(graph, sorted(graph)).toarray() / 3
    # In the other order, these weights would not be on the edges.
    assert not run(graph, protocol=decentral.Rounds(mixing=mixing)).warnings
    with raises_invalid("protocol.mixing", "no labels"):
        run(nx.complete_graph(NODES["from 0"]), protocol=decentral.Rounds(mixing=mixing))
    in_order = nx.compose(nx.empty_graph(4), graph)
    result = run(in_order, {"links": {"latency_s": latency_s}}, decentral.Rounds(mixing=mixing))
    assert not result.warnings
    assert "notes" not in result.info
    assert "notes" not in run({"kind": "random_regular", "degree": 2}).info


def test_a_dataframe_with_other_names_is_rejected():
    with raises_invalid("latency_s", "same nodes"):
        TableLinks(pd.DataFrame(np.zeros((2, 2)), list("ab"), list("ac")))


@pytest.mark.parametrize(
    ("text", "sites", "reading"),
    [
        (",7,12,40\n7,0,5,6\n12,5,0,4\n40,6,4,0", ("7", "12", "40"), None),
        ("7,12,40\n7,0,5,6\n12,5,0,4\n40,6,4,0", ("7", "12", "40"), None),
        (",2,0,1\n2,,5,6\n0,5,,4\n1,6,4,", ("0", "1", "2"), None),
        (",7.5,12\n7.5,,5\n12,5,", ("0", "1", "2"), None),
        ("0,7,12\n7,0,5\n12,5,0", ("0", "1", "2"), None),
        (",7,12\n7,,5\n12,5,", ("0", "1", "2"), "as measurements"),
        (",1,2\n1,,5\n2,5,", ("1", "2"), "as labels"),
        ("1,2,10\n1,3,20\n2,3,15", ("0", "1", "2"), "as a matrix"),
    ],
)
def test_a_file_of_numbers_has_one_reading_or_a_warning(text, sites, reading, tmp_path, recwarn):
    (tmp_path / "ping.csv").write_text(text)
    assert read_latencies(tmp_path / "ping.csv", "ms", round_trip=False).sites == sites
    assert [reading in str(warning.message) for warning in recwarn] == [True] * bool(reading)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "role"),
    [
        ((decentral.SGD(0.01), decentral.Server()), "server"),
        ((decentral.Gossip(0.01), decentral.Rendezvous()), "matchmaker"),
    ],
)
def test_the_table_names_the_site_that_we_chose(method, role):
    graph = nx.path_graph(["Paris", "Oslo", "Seoul"])
    nx.set_edge_attributes(graph, 0.01, "latency_s")
    runs = decentral.compare(decentral.problem.quadratic(n=3, d=2), graph, [method], stop=3.0)
    assert f"() with the {role} at Oslo" in str(runs.table())


def test_a_matrix_that_names_the_sites_in_another_order_is_rejected():
    latencies = pd.DataFrame(0.01 * (1 - np.eye(3)), list("abc"), list("abc"))
    rounds = decentral.Rounds(mixing=pd.DataFrame(np.full((3, 3), 1 / 3), list("cab"), list("cab")))
    cluster = {"links": {"kind": "sites", "latency_s": latencies}}
    problem = decentral.problem.quadratic(n=3, d=2)
    with raises_invalid("mixing", "another order"):
        decentral.simulate(problem, "ring", decentral.DPSGD(0.1), rounds, cluster=cluster, stop=3.0)


def test_numbers_that_are_not_those_of_the_workers_keep_their_order(tmp_path):
    (tmp_path / "table.csv").write_text("site,0,20,10\n0,,1,2\n20,1,,3\n10,2,3,\n")
    assert read_latencies(tmp_path / "table.csv", "ms", round_trip=False).sites == ("0", "20", "10")


@pytest.mark.parametrize(("key", "advice"), [("problem", "libsvm"), ("topology", "read_edgelist")])
def test_a_file_beside_a_spec_is_not_called_an_unknown_kind(key, advice, tmp_path):
    tables = {"problem": "quadratic", "topology": "ring", "algorithm": "gossip", key: "heart_scale"}
    lines = ["stop = 1", *(f'{name} = "{value}"' for name, value in tables.items())]
    (tmp_path / "spec.toml").write_text("\n".join(lines))
    (tmp_path / "heart_scale").write_text("1 2")
    with pytest.raises(decentral.InvalidInput, match=advice) as caught:
        decentral.run(tmp_path / "spec.toml")
    assert "known kind" not in str(caught.value)
