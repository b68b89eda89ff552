"""Messages, all-reduces and requests to OPUs on the lines of a physical network."""

import dataclasses
import json
from collections import Counter

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import AllReduce, Mailbox, Rounds, Server, StopAtTime, cost, load_cluster
from decentral.analysis.link_load import bytes_of_events, traffic_routes
from decentral.cluster import LinkTable, TableLinks, finish_times_ns
from decentral.cluster.traffic.edge_links import EdgeLinks
from decentral.cost.bandwidth import needed_bandwidth
from decentral.protocol.optical_requests import optical_loads
from decentral.trace.ops import has_collectives
from tests.helpers import golden
from tests.helpers.cases import mostly_slow
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.fair_sharing import reference_finish_s
from tests.helpers.networks import NAMES, joined, random_network, route_of, shuffled, written
from tests.helpers.paths import DATA
from tests.helpers.timelines import rows, timeline

# These were timed by SimGrid 3.32 with its max-min model CM02. The named networks are from
# TopoHub (MIT license).
SCENARIOS = {
    scenario["name"]: scenario for scenario in json.loads((DATA / "routes.json").read_text())
}
# The others take no cluster with links, or have a fixed time for their all-reduce.
PROTOCOLS = [
    name
    for name, (protocol, pattern) in golden.PROTOCOLS.items()
    if name
    not in (
        "recorded",
        "poisson, dual",
        "poisson, faster",
        "poisson, changing graph",
        "poisson, rates",
    )
    and getattr(protocol, "collective_s", None) is None
]
QUICK = ("poisson", "all-reduce", "server")
pytestmark = pytest.mark.filterwarnings("ignore::decentral.RunWarning")


def path_network(*sites, **attributes):
    graph = nx.Graph()
    nx.add_path(graph, sites, **attributes)
    return graph


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_times_equal_those_of_simgrid(name):
    scenario = SCENARIOS[name]
    network = nx.Graph(
        (i, j, {"km": km, "bandwidth_bytes_per_s": rate}) for i, j, km, rate in scenario["lines"]
    )
    cluster = load_cluster(
        network,
        links={key: scenario[key] for key in ("placement", "nic_bytes_per_s")},
        speeds=[1 / seconds for seconds in scenario.get("gradient_s", [1.0])],
        server_site=scenario.get("server_site", 0),
    )
    size = scenario["message_bytes"]
    if scenario["kind"] == "messages":
        messages = np.array(scenario["messages"])
        pairs, links = np.unique(messages[:, :2], axis=0, return_inverse=True)
        table = LinkTable.between(cluster.links, *pairs.T, size, 0)
        times_s = (
            finish_times_ns(table, links, messages[:, 2] * 1e9) + table.latency_ns[links]
        ) / 1e9
    else:
        protocol, pattern, op = {
            "gossip": (Rounds(), "mix", "mix"),
            "barrier": (Rounds(barrier=True), "mix", "mix"),
            "server": (Server(), "gradient", "push"),
        }[scenario["kind"]]
        overlay = nx.empty_graph(12)
        overlay.add_edges_from(scenario.get("overlay") or nx.cycle_graph(12).edges)
        stop_s = 1.2 * max(scenario["times_s"])
        sizes = {"message_bytes": size, "model_bytes": size}
        trace = timeline(
            protocol,
            decentral.Topology.from_graph(overlay),
            cluster,
            stop_s,
            patterns=(pattern,),
            **sizes,
        )
        times_s = [row[0] for row in rows(trace, op)][: len(scenario["times_s"])]
    np.testing.assert_allclose(times_s, scenario["times_s"], atol=1e-5, rtol=0)


@pytest.mark.slow
def test_routes_and_rates_equal_those_of_a_search_of_all_paths_and_of_progressive_filling():
    for seed in range(60):
        random = np.random.default_rng(seed)
        network = random_network(seed, 8)
        sites = random.choice(NAMES, 9).tolist()
        links = load_cluster(network, links={"placement": sites, "nic_bytes_per_s": 3e3}).links
        ends = [random.choice(9, 2, replace=False) for _ in range(random.integers(2, 50))]
        pairs, used = np.unique(ends, axis=0, return_inverse=True)
        capacities = nx.get_edge_attributes(network.to_directed(), "bandwidth_bytes_per_s")
        capacities |= {(side, worker): 3e3 for side in ("out", "in") for worker in range(9)}
        routes = [[("out", i), ("in", j), *route_of(network, sites[i], sites[j])] for i, j in ends]
        uses = np.array([[resource in route for resource in capacities] for route in routes])
        start_ns = random.integers(0, 8, len(ends)) * 10**8
        sizes = random.choice([500.0, 1000.0], len(ends))
        ours_ns = finish_times_ns(LinkTable.between(links, *pairs.T, 1.0, 0), used, start_ns, sizes)
        expected_s = reference_finish_s(
            uses, np.array(list(capacities.values())), used, start_ns / 1e9, sizes
        )
        np.testing.assert_allclose(
            ours_ns / 1e9, expected_s, atol=1e-6, rtol=0, err_msg=f"seed {seed}"
        )


@pytest.mark.parametrize("name", mostly_slow(PROTOCOLS, fast=QUICK))
def test_every_description_of_a_network_gives_the_same_events(name, tmp_path):
    network = random_network(PROTOCOLS.index(name), 7)
    nodes = {"Oslo": {"speed": 0.7}, "Lima": {"nic_bytes_per_s": 1500.0}, "Quito": {"workers": 0}}
    nx.set_node_attributes(network, nodes)
    files = [
        written(network, tmp_path / f"mine.{suffix}")
        for suffix in ("graphml", "gml", "json", "toml")
    ]
    descriptions = [{"file": source} for source in (network, shuffled(network), *files)]
    descriptions.append({"file": written(network, tmp_path / "mine.csv"), "sites": nodes})
    times_s = []
    for description in descriptions:
        _, cluster = joined(
            nx.path_graph(NAMES[: golden.N]), description | {"server_site": "Quito"}
        )
        protocol, environment = golden.asked(name, cluster)
        times_s.append(protocol.timeline(environment, StopAtTime(20.0), 0).time_s.tolist())
    assert times_s[0]
    assert times_s == [times_s[0]] * len(descriptions)


@pytest.mark.parametrize("name", mostly_slow(PROTOCOLS, fast=QUICK))
@pytest.mark.parametrize("sites", [NAMES[:6], NAMES[:3] * 2], ids=["alone", "in pairs"])
def test_no_line_carries_more_than_its_capacity(name, sites):
    network = random_network(PROTOCOLS.index(name))
    cluster = load_cluster(network, compute=0.1, links={"placement": sites})
    protocol, environment = golden.asked(name, cluster)
    if environment.requirements.patterns[0] in ("average", "gradient", "batches"):
        environment = dataclasses.replace(
            environment,
            costs=dataclasses.replace(environment.costs, model_bytes=1000, message_bytes=1000),
        )
    stop_s = 300.0 if "optical" in name else 30.0
    trace = protocol.timeline(environment, StopAtTime(stop_s), 0)
    sources, targets, traffic = traffic_routes(trace, protocol, environment)
    if has_collectives(trace.ops):
        sent_bytes = bytes_of_events(trace, protocol, environment)
        # The bytes of a delayed average are counted before they have crossed the lines.
        requirements = environment.requirements
        in_flight = requirements.delay_steps // requirements.local_steps
        traffic = traffic / traffic.sum() * sent_bytes[sent_bytes > 0][in_flight:].sum() / stop_s
    places = [*sites, cluster.links.sites[environment.server_site]]
    bytes_per_s = Counter()
    for source, target, rate in zip(sources, targets, traffic, strict=True):
        bytes_per_s.update(dict.fromkeys(route_of(network, places[source], places[target]), rate))
    assert (
        0
        < max(
            rate / network.edges[line]["bandwidth_bytes_per_s"]
            for line, rate in bytes_per_s.items()
        )
        <= 1 + 1e-9
    )


@pytest.mark.parametrize("seed", range(5))
def test_a_higher_request_lowers_no_exchange_rate(seed):
    network = random_network(seed, 8)
    topology, cluster = joined("complete", {"file": network, "links": {"nic_bytes_per_s": 3e3}})
    links = EdgeLinks(cluster.links, topology, 1000.0, 0)
    weights = np.random.default_rng(seed).uniform(0.1, 1, len(topology.edges))
    previous = np.zeros(len(weights))
    for scale in np.geomspace(0.01, 100, 12):
        rates = links.capped(scale * weights, 0.8)
        load = links.busy_s @ rates
        has_full_resource = links.busy_s.T @ np.isclose(load, 0.8) > 0
        assert load.max() <= 0.8 + 1e-9
        assert (np.isclose(rates, scale * weights) | has_full_resource).all()
        assert (rates >= previous - 1e-12).all()
        previous = rates


@pytest.mark.parametrize("workers", [1, 3], ids=["one link", "several links"])
def test_a_saturated_line_is_named_by_its_sites(workers):
    network = path_network("Oslo", "Lima", bandwidth_bytes_per_s=10.0)
    with warns_with(UserWarning, "The physical link from", "Oslo", "Lima", "saturated"):
        timeline(
            Mailbox(), *joined(network, {"graph": {"workers": workers}}), 200.0, message_bytes=100
        )


@pytest.mark.slow
def test_many_messages_on_one_line_warn_of_a_slow_simulation():
    network = path_network("Oslo", "Lima", bandwidth_bytes_per_s=1e6)
    run = joined(network, {"graph": {"workers": 16}, "speed_sigma": 0.1})
    with warns_with(UserWarning, "lines", "protocol.barrier"):
        timeline(Rounds(), *run, 2.0, patterns=("mix",), message_bytes=100)


def test_a_limit_per_pair_that_is_probably_meant_for_the_line_gets_a_warning():
    (warning,) = load_cluster("two_data_centers", links={"bandwidth_bytes_per_s": 1e11}).warnings
    assert "links.line_bytes_per_s is lower" in warning
    links = {"latency_s": [[0, 0.01], [0.01, 0]], "bandwidth_bytes_per_s": 1e9}
    (warning,) = load_cluster({"links": links}, workers=4).warnings
    assert "each pair of workers" in warning
    assert not load_cluster({"links": links | {"line_bytes_per_s": np.inf}}, workers=4).warnings
    assert not load_cluster({"links": links}).warnings


@pytest.mark.parametrize(
    "lines", [((0, 2), (2, 0)), ((0, 1),), ((0, 1), (0, 1), (1, 0)), (0, 1), ()]
)
def test_invalid_lines_are_rejected(lines):
    with raises_invalid("cluster.links.lines"):
        TableLinks(((0, 1), (1, 0)), lines=lines, line_bytes_per_s=1.0, sites=("a", "b"))


def test_each_direction_of_a_directed_network_has_its_own_route():
    network = nx.DiGraph()
    nx.add_cycle(network, "abc", latency_s=1.0, bandwidth_bytes_per_s=10.0)
    table = LinkTable.between(load_cluster(network).links, [0, 1, 0], [1, 0, 2], 10.0, 0)
    assert (table.latency_ns / 1e9).tolist() == [1, 2, 2]
    assert (finish_times_ns(table, [0, 1]) / 1e9).tolist() == [1, 1]
    assert (finish_times_ns(table, [0, 2]) / 1e9).tolist() == [2, 2]


# -- all-reduce ------------------------------------------------------------------------------------


def all_reduce_s(cluster, collective="auto"):
    trace = timeline(
        AllReduce(collective=collective),
        *joined("ring", cluster),
        99.0,
        patterns=("gradient",),
        model_bytes=480,
    )
    return rows(trace, "step")[0][0] - 1


def test_the_ring_follows_the_lines():
    row = path_network(0, 2, 1, 3, bandwidth_bytes_per_s=120.0)
    assert [all_reduce_s(row, kind) for kind in ("tree", "ring", "ring_by_rank")] == [4, 6, 12]
    assert all_reduce_s(path_network(0, 3, 1, 4, 2, 5, 0, latency_s=1.0), "ring") == 10


def test_sites_reduce_first_only_if_that_is_faster():
    network = path_network("a", "b", bandwidth_bytes_per_s=120.0)
    sites = {"file": network, "graph": {"workers": 4}}
    assert all_reduce_s(sites, "ring") == 2 * 7 / 8 * 4
    assert all_reduce_s(sites | {"links": {"same_bytes_per_s": 480.0}}) == 4
    assert all_reduce_s(sites | {"links": {"same_bytes_per_s": 120.0}}) == 2 * 7 / 8 * 4
    # If the limit is that of each pair of workers, four rings between the sites divide the data.
    pairs = {"file": path_network("a", "b"), "graph": {"workers": 4}}
    links = {"bandwidth_bytes_per_s": 120.0, "same_bytes_per_s": 480.0}
    assert all_reduce_s(pairs | {"links": links}) == 4 / 4 + 2 * 3 / 4


@pytest.mark.slow
@pytest.mark.parametrize("sites", ["ab", "abc"])
@pytest.mark.parametrize(
    "method", ["all_reduce", {"kind": "local_sgd", "local_steps": 1}], ids=["gradients", "models"]
)
def test_the_grouping_of_gpus_changes_neither_the_traffic_between_sites_nor_its_time(sites, method):
    network = path_network(*sites, latency_s=0.005, bandwidth_bytes_per_s=2e8)
    model_bytes = 2 * cost.model_from("1b").parameters
    for workers in (1, 2, 16):
        hardware = {"device": "H100-SXM5-80GB", "devices_per_worker": 16 // workers}
        price = cost.price(
            method,
            {"file": network, "graph": {"workers": workers}, "model": "1b", "hardware": hardware},
        )
        assert price.workers * price.between_sites_bytes == pytest.approx(
            2 * (len(sites) - 1) * model_bytes, rel=0.01
        )
        assert 1 < price.step_s / (model_bytes / 2e8) < 1.05


@pytest.mark.slow
def test_the_reduction_within_a_site_takes_the_time_of_its_hardware():
    hardware = {"devices_per_worker": 8, "node_bytes_per_s": 1e9}
    price = cost.price(
        "all_reduce",
        {"file": "two_data_centers", "model": "1b", "workers": 8, "hardware": hardware},
    )
    assert price.step_s > 2 * 3 / 4 * 2 * cost.model_from("1b").parameters / 1e9


@pytest.mark.xslow
def test_the_needed_bandwidth_is_that_of_the_lines():
    overrides = ["cluster.model=1b", "cluster.workers=4", "cluster.hardware.devices_per_worker=8"]
    report = cost.compare_methods(
        "two_data_centers", algorithms=["all_reduce"], overrides=overrides
    )
    needed = needed_bandwidth(report, 0.5).values["all_reduce"]["bytes_per_s"]
    overrides.append(f"cluster.links.line_bytes_per_s={needed}")
    report = cost.compare_methods(
        "two_data_centers", algorithms=["all_reduce"], overrides=overrides
    )
    price = report.prices["all_reduce"]
    assert price.compute_s / price.step_s == pytest.approx(0.5, rel=0.1)


# -- OPU nodes -------------------------------------------------------------------------------------


def test_workers_use_the_nearest_opus():
    network = path_network(*"abcde", latency_s=0.1)
    network.edges["a", "b"]["latency_s"] = 0.25
    nx.set_node_attributes(
        network, {"a": {"optical_units": 1}, "e": {"optical_units": 2, "workers": 0}}
    )
    units = load_cluster(network, optical_units={"device": "LightOn OPU Gen-2"}).optical_units
    assert {unit.name: unit.serves for unit in units} == {
        "OPU at a": (0, 1),
        "OPU at e 0": (2,),
        "OPU at e 1": (3,),
    }
    assert all("Gen-2" in unit.device for unit in units)


@pytest.mark.parametrize(("protocol", "pattern"), [(AllReduce(), "gradient"), (Mailbox(), "push")])
@pytest.mark.parametrize("units", [1, 4])
def test_a_projection_takes_the_latency_and_the_narrowest_bandwidth_of_its_route(
    protocol, pattern, units
):
    network = path_network("GPUs", "router", "OPU", latency_s=1.5, bandwidth_bytes_per_s=1e9)
    network.edges["GPUs", "router"]["bandwidth_bytes_per_s"] = 1e3
    nx.set_node_attributes(network, {"GPUs": 2, "router": 0, "OPU": 0}, "workers")
    network.nodes["OPU"]["optical_units"] = units
    topology, cluster = joined(network)
    loads = optical_loads(golden.OPTICAL["service"], cluster)
    reply_s = sum(load.cost.reply_bytes for load in loads if 0 in load.clients) / 1e3
    trace = timeline(
        protocol, topology, cluster, 40 * reply_s, patterns=(pattern,), **golden.OPTICAL
    )
    assert trace.time_s[trace.gradients_of_events > 0][0] > 6 + reply_s
    assert 25 < trace.gradients_of_events.sum() <= 40
