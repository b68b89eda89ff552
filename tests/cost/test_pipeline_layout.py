"""A pipeline is divided for its model, and its stages are ordered along its network."""

import itertools
import json

import networkx as nx
import numpy as np
import pytest

import decentral as dc
from decentral import cost
from tests.helpers.errors import mentions, raises_invalid

# Many of these pipelines have free links, so that only their computation sets the time.
pytestmark = pytest.mark.filterwarnings("ignore:cluster.links has no bandwidth")

H100 = {"device": "H100-SXM5"}
NODE = {"hardware": H100, "model": "1b", "workers": 4, "batch": 2}
LARGE_VOCABULARY = {"layers": 36, "hidden": 2560, "heads": 20, "ffn": 9728, "gated": True}
LARGE_VOCABULARY |= {"vocab": 151936, "sequence": 2048, "tied": False}
UNTIED = {"name": "1b", "tied": False}
CHAIN = ["Lisbon", "Madrid", "Zurich", "Berlin"]
BY_NAME = sorted(CHAIN)
METHODS = ["petra", "pipedream", "gpipe", "1f1b", "dfa"]


def layers_of(price):
    return [stage.layers for stage in price.environment.worker_step.stage_workloads]


def stage_times_s(price):
    return price.protocol.stage_times_s(price.environment)


def times_per_share_s(price):
    stages = price.environment.worker_step.stage_workloads
    return stage_times_s(price) / [stage.share for stage in stages]


def chain(listing=BY_NAME, latency_s=0.005, bytes_per_s=1.25e9, **settings):
    graph = nx.empty_graph(listing)
    nx.add_path(graph, CHAIN, latency_s=latency_s, bandwidth_bytes_per_s=bytes_per_s)
    hardware = H100 | {"devices_per_worker": 8}
    return {"file": graph, "hardware": hardware, "model": UNTIED, "global_batch": 64, **settings}


def run(method, cluster, stop, topology="complete", workers=4, **options):
    problem = dc.problem.mlp(workers, blocks=2, reversible=True, data="clusters", hidden=(4,))
    algorithm = {"kind": method, "accumulate": 4, "optimizer": 1e-4}
    options |= {"cluster": cluster, "stop": stop, "record": {"count": 1, "evaluate": False}}
    return dc.simulate(problem, topology, algorithm, **options)


# -- the work of a stage ---------------------------------------------------------------------------


def test_only_the_earlier_stages_of_petra_pay_for_a_reconstruction():
    def price(**settings):
        return cost.price({"kind": "petra", "accumulate": 4}, NODE, dc.Pipeline(**settings))

    default, one_stream, storing = price(), price(streams=1), price(reconstruct=0, streams=1)
    assert default.step_s == pytest.approx(one_stream.step_s, rel=0.01)
    assert default.step_s / 4 == pytest.approx(stage_times_s(default).max(), rel=0.01)
    ratios = times_per_share_s(default) / times_per_share_s(storing)
    np.testing.assert_allclose(ratios, [4 / 3] * 3 + [1], rtol=0.04)
    assert price(reconstruct=2).step_s > 1.1 * default.step_s


@pytest.mark.parametrize("method", METHODS)
def test_two_streams_share_a_named_device(method):
    one, two = (cost.price(method, NODE, dc.Pipeline(streams=count)) for count in (1, 2))
    assert one.step_s == two.step_s


def test_a_last_stage_without_the_memory_for_its_activations_recomputes_them():
    cluster = NODE | {"model": {"name": "7b", "sequence": 65536}, "batch": 1}
    times_s = times_per_share_s(cost.price("1f1b", cluster))
    assert times_s[-1] == pytest.approx(times_s[0], rel=0.02)


def test_a_last_stage_that_can_store_its_activations_recomputes_nothing():
    def last_s(recompute):
        result = cost.price("1f1b", NODE | {"parallelism": {"recompute": recompute}})
        return times_per_share_s(result)[-1]

    assert last_s("full") == pytest.approx(last_s("none"), rel=0.02)


# -- the division ----------------------------------------------------------------------------------


def test_the_stage_with_a_large_output_matrix_gets_fewer_layers():
    cluster = {"hardware": H100 | {"efficiency": 0.4}, "workers": 8, "global_batch": 256}
    cluster["model"] = LARGE_VOCABULARY
    price = cost.price("pipedream", cluster)
    assert layers_of(price) == [5] * 7 + [1]
    assert price.performance.mfu > 0.95 * 0.4
    assert layers_of(cost.price("petra", cluster))[-1] > 1  # That stage reconstructs nothing.


@pytest.mark.parametrize("workers", [4, 8])
def test_a_stage_with_a_slow_replica_gets_fewer_layers(workers):
    speeds = [1, 0.5] + [1] * (workers - 2)
    price = cost.price("pipedream", NODE | {"workers": workers, "speeds": speeds}, stages=4)
    assert layers_of(price)[1] == 3
    assert sum(layers_of(price)) == 20


def test_each_seed_divides_the_layers_by_its_own_speeds():
    cluster = NODE | {"speed_sigma": 0.5, "links": {"nic_bytes_per_s": 4e11}}
    both, *single = (
        run("1f1b", cluster, stop=10.0, seeds=seeds).performance.tokens_per_s
        for seeds in ([0, 1], [0], [1])
    )
    assert both == pytest.approx(np.mean(single), rel=0.005)


def test_stages_keep_equally_many_layers_if_only_those_fit():
    def price(memory_bytes):
        hardware = H100 | {"memory_bytes": memory_bytes}
        cluster = {"hardware": hardware, "model": LARGE_VOCABULARY, "workers": 4, "batch": 1}
        return cost.price("pipedream", cluster | {"speeds": [1, 1, 1, 0.2]})

    roomy, tight = price(80e9), price(44e9)
    assert max(layers_of(roomy)) > 9
    assert roomy.performance.memory_bytes > 44e9
    assert layers_of(tight) == [9] * 4
    assert tight.environment.worker_step.memory.fits


def test_a_fast_stage_gets_no_layers_whose_all_reduce_would_cost_more_than_they_save():
    cluster = NODE | {"workers": 8, "speeds": [1, 3, 1, 1]}
    assert layers_of(cost.price("1f1b", cluster, stages=4))[1] > 8
    narrow = cluster | {"links": {"nic_bytes_per_s": 1e8}}
    assert layers_of(cost.price("1f1b", narrow, stages=4)) == [5] * 4


# -- the micro-batches -----------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["1f1b", "gpipe", "pipedream"])
def test_the_micro_batches_suit_long_latencies(method):
    cluster = chain(CHAIN, latency_s=0.04, bytes_per_s=12.5e9, hardware=H100)
    by_hand = [cost.price({"kind": method, "accumulate": 2**k}, cluster) for k in range(7)]
    fastest = max(price.performance.tokens_per_s for price in by_hand)
    assert cost.price(method, cluster).performance.tokens_per_s > 0.98 * fastest


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(("workers", "accumulate"), [(4, 4), (4, 96), (8, 4), (8, 96)])
def test_a_short_simulation_has_the_pace_of_a_long_one(method, workers, accumulate):
    cluster = NODE | {"workers": workers, "links": {"latency_s": 0.01, "nic_bytes_per_s": 1e10}}
    price = cost.price({"kind": method, "accumulate": accumulate}, cluster, stages=4)
    update_s = price.protocol.simulated_update_s(price.environment)
    assert update_s == pytest.approx(price.step_s * accumulate / 4, rel=0.03)


# -- the order -------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", METHODS)
def test_a_run_with_the_printed_placement_has_the_throughput_of_the_price(method):
    price = cost.price({"kind": method, "accumulate": 4}, chain())
    if method != "dfa":  # Its last stage belongs in the middle, since it sends to all others.
        assert list(price.placement) in (CHAIN, CHAIN[::-1])
    cluster = chain(links={"placement": list(price.placement)})
    result = run(method, cluster, stop=200.5 * price.step_s)
    assert result.performance.tokens_per_s == pytest.approx(
        price.performance.tokens_per_s, rel=0.03
    )


def test_reordered_workers_keep_the_devices_the_speeds_and_the_prices_of_their_sites():
    cluster = chain()
    sites = cluster["file"].nodes
    sites["Madrid"].update(device="A100-SXM4-80GB", speed=0.5)
    for number, name in enumerate(CHAIN, 1):
        sites[name]["prices"] = {"device_hour": number}
    price = cost.price("1f1b", cluster)
    placed = cost.price("1f1b", cluster | {"links": {"placement": list(price.placement)}})
    assert placed.placement is None
    assert placed.step_s == price.step_s
    ours, expected = price.environment.cluster, placed.environment.cluster
    assert sorted(ours.prices.device_hour) == [1, 2, 3, 4]
    assert (ours.hardware, ours.prices.device_hour) == (
        expected.hardware,
        expected.prices.device_hour,
    )


@pytest.mark.parametrize(
    "arguments",
    [
        {"cluster": chain(CHAIN)},
        {"cluster": chain(), "topology": nx.path_graph(BY_NAME)},
        {"cluster": chain(compute={"kind": "recorded", "values": [[1, 1, 1, 2]]})},
        {"cluster": chain(links={"placement": sorted(CHAIN)})},
        {"cluster": chain(speeds=[1, 1, 0.9, 1])},
        {"cluster": chain(latency_s=1e-6, bytes_per_s=1e13)},
        {"cluster": NODE | {"links": {"latency_s": 0.1}}},
    ],
    ids=[
        "along",
        "topology",
        "times by rank",
        "placement",
        "speeds by rank",
        "fast links",
        "equal links",
    ],
)
def test_the_order_stays_if_it_is_the_users_or_hardly_matters(arguments):
    assert cost.price("1f1b", **arguments).placement is None


def test_reordered_workers_keep_the_opus_of_their_sites():
    cluster = chain(["Lisbon", "Berlin", "Madrid", "Zurich"])
    nx.set_node_attributes(cluster["file"], 1, "optical_units")
    method = {"kind": "dfa", "accumulate": 4, "feedback": {"kind": "intensity"}}
    price = cost.price(method, cluster)
    placed = cost.price(method, cluster | {"links": {"placement": list(price.placement)}})
    assert price.environment.cluster.optical_units == placed.environment.cluster.optical_units


def test_an_order_that_does_not_fit_into_memory_is_not_taken():
    cluster = chain(hardware=H100, batch=2)
    del cluster["global_batch"]
    cluster["file"].nodes["Lisbon"]["memory_bytes"] = 7e9
    assert cost.price({"kind": "1f1b", "accumulate": 4}, cluster).placement is None


def test_replicas_that_share_a_region_are_not_torn_apart():
    graph = nx.empty_graph([region + number for number in "12" for region in "abcd"])
    for first, second in itertools.combinations(graph, 2):
        rate = 1.25e10 if first[0] == second[0] else 1.25e8
        graph.add_edge(first, second, latency_s=0.002, bandwidth_bytes_per_s=rate)
    cluster = {"file": graph, "hardware": H100, "model": UNTIED, "global_batch": 16}
    assert cost.price({"kind": "1f1b", "accumulate": 4}, cluster, stages=4).placement is None
    run("1f1b", cluster, stop=30.0, workers=8)  # Any warning fails a test.


def test_regions_that_are_listed_alternately_are_crossed_once():
    graph = nx.empty_graph(["eu1", "us1", "eu2", "us2"])
    for first, second in itertools.combinations(graph, 2):
        graph.add_edge(first, second, latency_s=0.002 if first[:2] == second[:2] else 0.05)
    price = cost.price("1f1b", {"file": graph, "hardware": H100, "model": "1b", "global_batch": 64})
    assert len(list(itertools.groupby(site[:2] for site in price.placement))) == 2


def test_a_run_has_the_order_of_its_price():
    price = cost.price({"kind": "petra", "accumulate": 4}, chain(), topology="complete")
    setting = f"links.placement = {json.dumps(price.placement)}"
    result = run("petra", chain(), stop=50 * price.step_s)
    assert mentions(" ".join(result.info["notes"]), setting)
    assert result.performance.tokens_per_s > 0.9 * price.performance.tokens_per_s
    cluster = chain()
    network = cluster.pop("file")
    with raises_invalid("topology", "'pipelines' with stages = 4 and the network as the cluster"):
        run("petra", cluster, stop=1.0, topology=network)
    advised = run("petra", chain(), 50 * price.step_s, {"kind": "pipelines", "stages": 4})
    assert mentions(" ".join(advised.info["notes"]), setting)


POSITIONS_S = {"Berlin": 0.3, "Lisbon": 0.0, "Madrid": 0.05, "Zurich": 0.25}
TABLE = {
    "sites": BY_NAME,
    "latency_s": [[abs(a - b) for b in POSITIONS_S.values()] for a in POSITIONS_S.values()],
}


@pytest.mark.slow
@pytest.mark.parametrize("as_objects", [False, True])
@pytest.mark.parametrize(
    "topology",
    ["path", nx.complete_graph(BY_NAME[::-1]), nx.cycle_graph([*CHAIN[2:], *CHAIN[:2]])],
    ids=["family", "named", "ring"],
)
def test_the_noted_placement_repeats_a_run(topology, as_objects):
    def run_on(**links):
        links = dc.cluster.TableLinks(**TABLE, **links) if as_objects else TABLE | links
        cluster = dc.Cluster(0.1, links) if as_objects else {"compute": 0.1, "links": links}
        return run("gpipe", cluster, dc.StopAtGradients(8), topology)

    result = run_on()
    (note,) = (note for note in result.info["notes"] if "placement" in note)
    placement = json.loads(note.partition(" = ")[2])
    assert placement in (CHAIN, CHAIN[::-1])
    assert result.trace.names == tuple("0123" if topology == "path" else placement)
    placed = run_on(placement=placement)
    assert (placed.trace.hash, placed.trace.names) == (result.trace.hash, result.trace.names)
    assert not any("placement" in note for note in placed.info.get("notes", ()))


@pytest.mark.parametrize(
    "cluster",
    [chain(latency_s=1e-6, bytes_per_s=1e13), chain(links={"placement": sorted(CHAIN)})],
    ids=["fast links", "placement"],
)
def test_a_run_keeps_an_order_that_is_harmless_or_chosen(cluster):
    assert not any(
        "placement" in note for note in run("petra", cluster, stop=3.0).info.get("notes", ())
    )


def test_the_tables_name_the_placement_and_the_division():
    spec = {"cluster": chain(bytes_per_s=5e10, latency_s=0.02)}
    report = cost.compare_methods(spec, algorithms=["1f1b"])
    setting = f"links.placement = {json.dumps(report.prices['1f1b'].placement)}"
    assert mentions(" ".join(report.table().split()), setting)
    assert mentions(" ".join(report.table(why=True).split()), "5, 5, 6 and 4")


@pytest.mark.parametrize("method", ["gpipe", "1f1b"])
def test_one_long_update_gives_the_price_of_a_run_with_many(method):
    price = cost.price({"kind": method, "accumulate": 32}, chain(CHAIN))
    environment = price.environment
    trace = price.protocol.timeline(environment, dc.StopAtGradients(10 * 32), 0)
    assert price.step_s == pytest.approx(4 * trace.horizon_s / (10 * 32), rel=0.005)
    batch_bytes = np.sum(environment.costs.activation_bytes)
    assert price.sent_bytes == pytest.approx(batch_bytes, rel=0.005)


def test_random_compute_times_are_averaged_over_many_updates():
    cluster = NODE | {"compute": {"kind": "exponential"}}
    method = {"kind": "1f1b", "accumulate": 32}
    steps_s = [cost.price(method, cluster, seed=seed).step_s for seed in range(6)]
    assert np.ptp(steps_s) < 0.1 * np.mean(steps_s)


@pytest.mark.slow
def test_the_micro_batches_allow_for_gossip_whose_first_round_stays_within_a_node():
    """Only the third replica reaches into the second node. One micro-batch halves the gossip."""
    model = {"layers": 13, "hidden": 1024, "heads": 8, "ffn": 4096, "vocab": 128000}
    links = {"kind": "nodes", "node_size": 8, "port_bytes_per_s": 1e11, "nic_bytes_per_s": 1e9}
    cluster = {
        "model": model | {"sequence": 512, "tied": False},
        "hardware": {"device": "A100-SXM4-80GB", "devices_per_worker": 1},
        "workers": 9,
        "global_batch": 72,
        "links": links | {"inter_latency_s": 1e-3},
    }
    protocol = dc.Pipeline(gossip_every=2)
    chosen = cost.price("1f1b", cluster, protocol, stages=3)
    divided = cost.price({"kind": "1f1b", "accumulate": 4}, cluster, protocol, stages=3)
    assert chosen.update_s < 0.95 * divided.update_s
