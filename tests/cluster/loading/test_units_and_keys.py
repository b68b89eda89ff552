"""A latency or a bandwidth may carry its unit, and no table ignores an unknown key."""

import networkx as nx
import pytest
import tomli_w

import decentral
from decentral import Cluster, Links, load_cluster
from decentral._internal.config.overrides import changed
from decentral.cluster.loading import keys
from decentral.cluster.loading.inheritance import PATH_KEYS
from decentral.experiment.registry import REGISTRIES
from decentral.experiment.spec import validate

SPEC = {
    "name": "test",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic"},
    "protocol": {"kind": "poisson"},
    "stop": {"kind": "time", "time_s": 1.0},
    "algorithm": [{"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.1}}],
}


def settings(ms, gbps):
    """Return clusters with a value in every table that takes one, from two converters."""
    hardware = {"device": "H100-SXM5-80GB", "node_bytes_per_s": gbps(400), "latency_s": ms(2)}
    failures = {"device_mtbf_s": 1e8, "storage_bytes_per_s": gbps(80)}
    return [
        {"links": {"latency_s": ms(10), "bandwidth_bytes_per_s": gbps(3200)}},
        {"links": {"up_bytes_per_s": [gbps(1), 5e6]}, "server_nic_bytes_per_s": gbps(8)},
        {"links": {"latency_s": [[0, ms(4)], [ms(8), 0]]}},
        {"links": {"node_size": 1, "inter_latency_s": ms(1), "nic_bytes_per_s": gbps(100)}},
        {"links": {"latency_s": ms(1)}, "sites": {"a": {"nic_bytes_per_s": gbps(2)}, "b": {}}},
        {"model": "1b", "hardware": hardware, "failures": failures},
        {"optical_units": [{"count": 1, "latency_s": ms(1), "bandwidth_bytes_per_s": gbps(10)}]},
    ]


WITH_UNITS = settings("{} ms".format, "{}Gb/s".format)
PLAIN = settings(lambda ms: ms * 1e-3, lambda gbps: gbps * 1.25e8)


@pytest.mark.parametrize(("with_units", "plain"), list(zip(WITH_UNITS, PLAIN, strict=True)))
def test_a_unit_is_read_in_every_table(with_units, plain, tmp_path):
    expected = load_cluster(plain, workers=2)
    assert load_cluster(with_units, workers=2) == expected
    path = tmp_path / "cluster.toml"
    path.write_text(tomli_w.dumps(with_units))
    assert load_cluster(path, workers=2) == expected
    validate(SPEC | {"topology": {"kind": "path", "n": 2}, "cluster": with_units})


def test_a_unit_is_read_by_classes_and_in_graphs():
    links = Links(latency_s=0.002, nic_bytes_per_s=(4e11, 1e6))
    assert Links(latency_s="2 ms", nic_bytes_per_s=("3.2 Tb/s", "1 MB/s")) == links
    assert Cluster(links={"latency_s": "2 ms"}).links.latency_s == 0.002
    assert Cluster(server_nic_bytes_per_s="8 Mbps").server_nic_bytes_per_s == 1e6

    def cluster(nic, bandwidth):
        graph = nx.Graph([(0, 1, {"bandwidth_bytes_per_s": bandwidth})])
        graph.add_node(0, nic_bytes_per_s=nic)
        return load_cluster(graph)

    assert cluster("1 Gb/s", "1 Tb/s") == cluster(1.25e8, 1.25e11)


def test_the_notes_of_a_calibrated_cluster_are_no_quantities():
    cluster = {"model": "1b", "devices": 8, "hardware": {"device": "A40"}}
    cluster["links"] = {"node_size": 4, "nic_bytes_per_s": "24 Gb/s"}
    cluster["calibration"] = {"step_s": 1.9, "global_batch": 32, "dp": 4, "micro_batch": 4}
    cluster["sources"] = {"links": {"nic_bytes_per_s": "measured: iperf3"}}
    assert load_cluster(cluster, latency_factor=2).workload.measured_step is not None


def test_a_file_whose_name_begins_with_a_number_is_no_quantity(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("2sites.csv", "2sites"):
        (tmp_path / name).write_text("0,0.01\n0.01,0\n")
        assert load_cluster({"links": {"latency_s": name}}).links.n_sites == 2


@pytest.mark.parametrize(
    ("key", "value", "accepted"),
    [
        ("latency_s", "1 Gb/s", "s, ms, us, ns"),
        ("latency_s", "-1 ms", "s, ms, us, ns"),
        ("latency_s", "1,5 ms", "s, ms, us, ns"),
        ("bandwidth_bytes_per_s", "10 ms", "Gb/s, GB/s, Tb/s"),
        ("bandwidth_bytes_per_s", "3 Pb/s", "Gb/s, GB/s, Tb/s"),
    ],
)
def test_a_wrong_unit_gets_the_accepted_ones(key, value, accepted):
    for build in (
        lambda: load_cluster({"links": {key: value}}, workers=2),
        lambda: Links(**{key: value}),
        lambda: load_cluster(nx.Graph([(0, 1, {key: value})])),
    ):
        with pytest.raises(decentral.InvalidInput, match=f"{key}.*{accepted}"):
            build()


def tables_of_a_cluster():
    """Return the dotted keys of all tables, as the schemas of cluster files declare them."""

    def tables_in(schema, prefix=""):
        # These keys take other values too, so their classes check them.
        own_checks = ("compute", "links", "faults", "model", "optical_units")
        names = [key for key, kind in schema.items() if kind == keys.Table]
        return [prefix + key for key in names + ([] if prefix else list(own_checks))]

    named_entries = {"sites", "sources"}  # The user chooses the keys of these tables.
    return [
        *sorted(set(tables_in(keys.KEYS)) - named_entries),
        *("sites.0", *tables_in(keys.SITE_KEYS, "sites.0.")),
        *(".".join(pair) for pair in PATH_KEYS),
        *("graph.latency", "graph.bandwidth"),
    ]


NETWORKS = {
    "none": {},
    "packaged": {"file": "home_broadband"},
    "plain graph": {"file": nx.path_graph(2)},
    "graph": {"file": nx.Graph([(0, 1, {"latency_s": 0.01})])},
    "graph and family": {
        "file": nx.Graph([(0, 1, {"latency_s": 0.01})]),
        "graph": {"kind": "ring"},
    },
}


@pytest.mark.parametrize("table", ["", *tables_of_a_cluster()])
@pytest.mark.parametrize("network", NETWORKS)
def test_every_table_of_a_cluster_names_an_unknown_key(network, table):
    # Without a graph, the tables that name an edge attribute are unknown themselves.
    named = "bogus|graph.(latency|bandwidth): unknown"
    base = {"compute": {"kind": "constant"}} if table == "compute" else {}
    with pytest.raises(decentral.InvalidInput, match=named):
        load_cluster(NETWORKS[network] | base, workers=2, **{f"{table}.bogus".lstrip("."): 1})


@pytest.mark.parametrize(
    "table", ["", *REGISTRIES, "algorithm.optimizer", "algorithm.protocol", "cluster.graph"]
)
def test_every_table_of_a_spec_names_an_unknown_key(table):
    with pytest.raises(decentral.InvalidInput, match="bogus"):
        validate(changed(SPEC, {f"{table}.bogus".lstrip("."): 1}))


def test_a_misplaced_key_is_rejected_if_the_topology_is_the_network():
    graph = nx.Graph([(0, 1, {"latency_s": 0.01})])
    problem = decentral.problem.quadratic(n=2, d=1)
    cluster = {"graph": {"round_trip": True}}
    with pytest.raises(decentral.InvalidInput, match="round_trip: unknown key"):
        decentral.simulate(problem, graph, decentral.Gossip(0.1), cluster=cluster, stop=1.0)


@pytest.mark.slow
def test_a_sweep_over_values_with_units_has_numbers(tmp_path):
    axes = {"cluster.links.latency_s": ["100 ms", "5ms"]}
    runs = decentral.sweep(SPEC | {"record": {"count": 1}}, axes, out=tmp_path / "sweep")
    assert [run.set["cluster.links.latency_s"] for run in runs] == [0.1, 0.005]
