"""The price of an algorithm agrees with a simulated run, and never beats the
links or the devices.
"""

import dataclasses
import warnings

import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links, cost
from decentral.algorithm import ALGORITHMS
from decentral.cluster import NodeLinks, TableLinks
from decentral.cluster.compute import Constant, Exponential, LogNormal
from decentral.cluster.job import Job
from decentral.cost import price
from decentral.simulation.environment import environment_of
from tests.helpers.errors import raises_invalid

N, PARAMETERS, MODEL_BYTES = 8, 1e9, 2e9
NOT_ON_CLUSTERS = {"continuized": "cluster"} | dict.fromkeys(
    ("petra", "gpipe", "1f1b", "pipedream", "dfa"), "cluster.hardware"
)
KINDS = [kind for kind in ALGORITHMS if kind not in NOT_ON_CLUSTERS]
NEED_EVERY_WORKER = {"choco", "msda", "adom", "extra", "d2", "quasi_global_momentum"}
TWO_SITES = ((0.0, 0.08), (0.08, 0.0)), ((np.inf, 2e8), (2e8, np.inf))
CLUSTERS = {
    "data center": Cluster(LogNormal(1.0, 0.02), Links(1e-5, nic_bytes_per_s=5e10)),
    "slow links": Cluster(Constant(1.0), Links(0.05, nic_bytes_per_s=2e8)),
    "shared NICs": Cluster(
        LogNormal(0.5, 0.2), NodeLinks(4, nic_bytes_per_s=3e9, port_bytes_per_s=1e11)
    ),
    "two sites": Cluster(
        LogNormal(2.0, 0.1), TableLinks(*TWO_SITES, placement=(0, 0, 0, 0, 0, 1, 1, 1))
    ),
    "stragglers": Cluster(
        Exponential(1.0), Links(0.01, nic_bytes_per_s=2e9), speeds=(1.0, 1.0, 2.0, 0.5)
    ),
}
SLOW = CLUSTERS["slow links"]


def priced(algorithm, cluster=SLOW, protocol=None, workers=N):
    return price(algorithm, cluster, protocol, workers=workers, parameters=PARAMETERS)


def error_of_price(algorithm, protocol, topology, cluster, steps):
    """Compare with the gradients in a plain trace of another seed."""
    sized = dataclasses.replace(cluster, workload=Job(cost.Measured(PARAMETERS, 1.0)))
    environment = environment_of(protocol, topology, algorithm, None, sized)
    step_s = price(algorithm, sized, protocol, topology).step_s
    trace = protocol.timeline(environment, decentral.StopAtTime(steps * step_s), 17)
    return step_s * trace.gradients_of_workers.sum() / (N * trace.horizon_s) - 1


@pytest.mark.slow
@pytest.mark.sample(
    "dadao",
    "sgd",
    "sparse_loco",
    "gasloc",
    "halos",
    "decoupled_diloco",
    "dpsgd",
    "choco",
    "quasi_global_momentum",
    "acco",
)
@pytest.mark.filterwarnings("ignore:Identical clients stay in lockstep")
@pytest.mark.filterwarnings("ignore:protocol.exchanges_per_time_unit is")
@pytest.mark.parametrize("kind", KINDS)
def test_the_price_is_within_five_percent_of_the_simulation(kind):
    """Each algorithm runs on one cluster without failures and on the next with them.

    The clusters take turns.
    """
    algorithm = ALGORITHMS[kind]()
    is_gossip = getattr(algorithm.default_protocol(N), "gossips_asynchronously", False)
    topology = decentral.topology.named("exponential" if is_gossip else "ring", n=N)
    if kind == "relay_sgd":
        topology = decentral.topology.named("path", n=N)
    local_steps = algorithm.requirements(decentral.Environment(topology)).local_steps
    steps = max(1500, 60 * local_steps) * (3 if kind in ("dpsgd", "sgp", "demo") else 1)
    clusters = list(CLUSTERS.values())
    if isinstance(algorithm.default_protocol(N), decentral.Mailbox):
        # Senders never wait, so on the other clusters their queues would grow without bound.
        clusters = [CLUSTERS["data center"]]
    turn = KINDS.index(kind)

    cluster = clusters[turn % len(clusters)]
    protocol = algorithm.default_protocol(N, cluster)
    assert abs(error_of_price(algorithm, protocol, topology, cluster, steps)) < 0.05

    cluster = clusters[(turn + 1) % len(clusters)]
    protocol = algorithm.default_protocol(N, cluster)
    failing = dataclasses.replace(cluster, faults=Faults(crash_every_s=200.0, down_s=20.0))
    if kind in NEED_EVERY_WORKER:
        with raises_invalid("cluster.faults"):
            priced(kind, failing)
        return
    if cluster is SLOW and isinstance(protocol, decentral.Federated) and local_steps > 1:
        # Workers that share a saturated server start in lockstep, and crashes take dozens of rounds
        # to stagger them.
        steps *= 8
    assert abs(error_of_price(algorithm, protocol, topology, failing, steps)) < 0.05


@pytest.mark.slow
@pytest.mark.sample("sparse_loco")
@pytest.mark.parametrize("kind", ["sparse_loco", "acco", "decoupled_diloco", "a2cid2"])
def test_a_whole_run_has_the_priced_time_and_traffic(kind):
    cluster = decentral.load_cluster(
        "a40_25gbe",
        model="300m",
        batch=8,
        bandwidth_factor=0.1,
        faults=Faults(crash_every_s=200, down_s=20),
    )
    found = price(kind, cluster)
    problem = decentral.problem.quadratic(found.workers, d=4, dtype="float32")
    steps = 20_000  # Random downloads take a third of the time, and exchanges are ten steps apart.
    algorithm, stop_s = (
        {"kind": kind, "optimizer": {"kind": "sgd", "learning_rate": 1e-4}},
        steps * found.step_s,
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        result = decentral.simulate(
            problem,
            found.topology,
            algorithm,
            found.protocol,
            cluster=cluster,
            stop=stop_s,
            seeds=[5],
        )
    gradients = result.metrics["gradients"][0, -1]
    assert found.step_s == pytest.approx(found.workers * stop_s / gradients, rel=0.05)
    assert found.sent_bytes == pytest.approx(result.metrics["bytes"][0, -1] / gradients, rel=0.05)
    assert found.goodput == pytest.approx(result.info["goodput"], rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 12, 1024])
def test_rounds_of_diloco_take_the_local_steps_and_one_ring_all_reduce(workers):
    ring = decentral.Rounds(collective="ring")
    found = priced({"kind": "diloco", "local_steps": 500}, protocol=ring, workers=workers)
    ring_bytes = 2 * (workers - 1) / workers * MODEL_BYTES
    assert found.step_s == pytest.approx(
        1 + (ring_bytes / 2e8 + 2 * (workers - 1) * 0.05) / 500, rel=2e-3
    )
    assert found.sent_bytes == pytest.approx(ring_bytes / 500, rel=2e-3)


@pytest.mark.slow
@pytest.mark.sample("gossip-2000000.0-600.0", "sgd-2000000.0-600.0")
@pytest.mark.parametrize(("up_s", "down_s"), [(2e6, 600.0), (6e5, 1e5), (2057.0, 149.0)])
@pytest.mark.parametrize("kind", ["gossip", "sgd"])
def test_rare_failures_cost_their_share_of_the_time(kind, up_s, down_s):
    cluster = Cluster(faults=Faults(crash_every_s=up_s, down_s=down_s))
    assert priced(kind, cluster).useful_share == pytest.approx(up_s / (up_s + down_s), abs=0.015)


def test_a_week_of_scheduled_outages_is_averaged_over_its_whole_span():
    day_s = 86400.0
    down = tuple((worker, 6 * day_s, 7 * day_s) for worker in range(4))
    assert priced("sgd", Cluster(faults=Faults(down=down))).useful_share == pytest.approx(
        1 - 1 / 14, abs=0.005
    )


@pytest.mark.slow
def test_slow_links_grow_the_batch_of_acco_and_thin_out_gossip():
    acco, gossip = priced("acco"), priced("gossip")
    assert (acco.step_s, gossip.step_s) == pytest.approx((1, 1), rel=2e-3)
    assert acco.gradients_per_update == pytest.approx(
        2 * np.ceil(14 * (MODEL_BYTES / 8 / 2e8 + 0.05)), rel=2e-3
    )
    assert gossip.exchanges <= 1 / 10
    assert gossip.misses_exchanges
    assert (
        priced("gossip", protocol={"kind": "rendezvous", "wait": True, "count": "fixed"}).step_s
        >= 11
    )


@dataclasses.dataclass(frozen=True)
class PushToNext(decentral.NodeProtocol):
    class Worker(decentral.Node):
        def on_gradient_done(self):
            self.ctx.send((self.ctx.rank + 1) % N)
            self.ctx.compute()


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["mailbox", PushToNext()])
def test_senders_that_never_wait_are_priced_at_the_pace_of_their_links(protocol):
    found = priced("sgp", protocol=protocol)
    assert found.step_s == pytest.approx(MODEL_BYTES / 2e8, rel=0.01)
    assert found.notes


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "share"), [("sgd", 2 / 14), ("dpsgd", 2 / 8), ("fedbuff", 4 / 8)])
def test_traffic_between_nodes(kind, share):
    """Of the 14 models that an all-reduce of 8 workers sends, one crosses in each direction."""
    found = priced(kind, Cluster(links=NodeLinks(4, inter_latency_s=1e-3)))
    assert found.between_sites_bytes == pytest.approx(share * found.sent_bytes, rel=0.03)


@pytest.mark.parametrize(("kind", "name"), NOT_ON_CLUSTERS.items())
def test_algorithms_without_whole_models_on_a_cluster_are_rejected(kind, name):
    with raises_invalid(name):
        priced(kind)


def test_sizes_are_required():
    with raises_invalid("cluster.model"):
        price("diloco", SLOW, workers=N)
    with raises_invalid("workers"):
        price("diloco", SLOW, parameters=PARAMETERS)
    with raises_invalid("topology.n", got=4):
        price("dpsgd", SLOW, topology={"kind": "ring", "n": 4}, workers=N, parameters=PARAMETERS)


def test_one_device_makes_no_exchanges():
    cluster = {"file": "a40_25gbe", "model": "100m", "devices": 1}
    assert price("all_reduce", cluster).exchanges is None
