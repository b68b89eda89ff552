"""Every method reduces to its base method in the special case where the two coincide.

All runs are in float64.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral as d
from decentral import AllReduce, Federated, Mailbox, Overlapped, Poisson, Rendezvous, Rounds, Server
from decentral.algorithm import ALGORITHMS
from decentral.cluster.compute import LogNormal
from decentral.problem import Quadratic

N, H, RATE, STEPS = 4, 3, 0.1, 12
ROWS = np.arange(6.0 * N).reshape(N, 6)
CURVATURE, CENTER = 1 + np.sin(ROWS) ** 2, 2 * np.cos(3 * ROWS)
PLAIN = {"kind": "sgd", "learning_rate": RATE}
ADAM = {"kind": "adam", "learning_rate": RATE}
UNEQUAL = d.Cluster(LogNormal(1.0, 0.3), speeds=(2.0, 1.0, 0.7))
DELAYED = d.Cluster(LogNormal(1.0, 0.3), d.Links(latency_s=0.1), speeds=(2.0, 1.0, 0.7))
CRASHES = d.Cluster(links=d.Links(latency_s=0.05), faults=d.Faults(down=((1, 1.5, 5.0),)))
OUTAGES = d.Faults(down=((1, 1.5, 4.2), (2, 2.5, 4.6), (3, 10.3, np.inf)))
CHURN = d.Cluster(links=d.Links(latency_s=0.001, nic_bytes_per_s=4000.0), faults=OUTAGES)
INSTANT_CHURN = d.Cluster(LogNormal(1.0, 0.3), faults=OUTAGES)
EVERYTHING = {"kind": "block_top_k", "fraction": 1.0, "side": 4}
NESTEROV = {"local_steps": H, "outer_learning_rate": 0.6, "outer_momentum": 0.35}
NO_MOMENTUM = NESTEROV | {"outer_momentum": 0.0}
AVERAGING = NO_MOMENTUM | {"outer_learning_rate": 1.0}
BLOCKING = {"delay": 0, "keep": 0.0}
ROUNDS, FEDERATED, LOCKSTEP = Rounds(), Federated(), Federated(quorum=N)


class Run(NamedTuple):
    """A short run of an algorithm, which is given by its kind and its arguments."""

    kind: str
    arguments: dict[str, Any]
    protocol: Any = ROUNDS
    optimizer: dict[str, Any] | None = ADAM
    cluster: d.Cluster | None = None
    graph: str = "ring"
    n: int = N

    def simulate(self) -> d.Result:
        optimizer = {"optimizer": self.optimizer} if self.optimizer else {}
        return d.simulate(
            _problem(self.n),
            d.topology.named(self.graph, n=self.n),
            ALGORITHMS[self.kind](**optimizer | self.arguments),
            self.protocol,
            cluster=self.cluster,
            stop=STEPS + 0.5,
            record=d.Record(count=1),
        )

    def parameters(self) -> np.ndarray:
        """Return the final parameters of every worker, or of the global model,
        shape ``(models, 6)``.
        """
        if (key := repr(self)) not in _FINAL:
            result = self.simulate()
            _FINAL[key] = np.asarray(
                jax.vmap(result.algorithm.eval_params)(jax.tree.map(jnp.asarray, result.final))
            )
        return _FINAL[key]


_FINAL: dict[str, np.ndarray] = {}


@functools.cache
def _problem(n: int) -> Quadratic:
    return Quadratic.of(CURVATURE[:n], CENTER[:n])


class Sequential(NamedTuple):
    """An optax optimizer on the mean objective of ``n`` workers, with a Lookahead step every H
    steps if ``outer`` is given.
    """

    inner: optax.GradientTransformation
    outer: optax.GradientTransformation | None = None
    n: int = 1
    steps: int = STEPS

    def parameters(self) -> np.ndarray:
        x = slow = jnp.zeros(6)
        state, outer_state = self.inner.init(x), self.outer and self.outer.init(x)
        for step in range(1, self.steps + 1):
            update, state = self.inner.update(
                (CURVATURE * (x - CENTER))[: self.n].mean(0), state, x
            )
            x = x + update
            if self.outer and step % H == 0:
                update, outer_state = self.outer.update(slow - x, outer_state, slow)
                x = slow = slow + update
        return np.asarray(x)[None]


def alone(
    kind: str, arguments: dict[str, Any], protocol: Any = ROUNDS, optimizer: Any = ADAM
) -> Run:
    return Run(kind, arguments, protocol, optimizer, graph="complete", n=1)


DILOCO = Run("diloco", NESTEROV)
LOCAL_SGD = Run("local_sgd", {"local_steps": H})
DPSGD = Run("dpsgd", {})
ALL_REDUCE = Run("sgd", {}, AllReduce(), PLAIN)
DESCENT = Sequential(optax.sgd(RATE), n=N)
ASYNC_SGD = Run("sgd", {}, Server(), PLAIN, UNEQUAL)
ASYNC_PLAIN = Run("async_local_sgd", NO_MOMENTUM | {"buffer": 1}, FEDERATED, cluster=DELAYED)
ASYNC_NESTEROV = Run("async_local_sgd", NESTEROV | {"buffer": 1}, FEDERATED, cluster=DELAYED)
GOSSIP = Run("gossip", {}, Poisson())
SIGNS = {"kind": "sign_sgd", "learning_rate": RATE}
ONE_ADAM, ONE_SGD = Sequential(optax.adam(RATE)), Sequential(optax.sgd(RATE))
LOOKAHEAD = Sequential(optax.adam(RATE), optax.sgd(0.6))
NESTEROV_LOOKAHEAD = Sequential(optax.adam(RATE), optax.sgd(0.6, 0.35, nesterov=True))
ONE_FRAGMENT = NESTEROV | BLOCKING | {"fragments": 1}

CASES: dict[str, tuple[Run, Run | Sequential]] = {
    # One fragment, one region, no delay
    "streaming, one fragment": (Run("streaming_diloco", ONE_FRAGMENT), DILOCO),
    "streaming, one fragment, crashes": (
        Run("streaming_diloco", ONE_FRAGMENT, cluster=CRASHES),
        DILOCO._replace(cluster=CRASHES),
    ),
    "streaming, one fragment, top-k": (
        Run("streaming_diloco", ONE_FRAGMENT | {"compressor": {"kind": "top_k", "fraction": 0.5}}),
        Run("diloco", NESTEROV | {"compressor": {"kind": "top_k", "fraction": 0.5}}),
    ),
    "halos, one region": (
        Run("halos", NESTEROV | {"buffer": 2}, FEDERATED, cluster=DELAYED),
        Run("async_local_sgd", NESTEROV | {"buffer": 2}, FEDERATED, cluster=DELAYED),
    ),
    "dpu, no delay": (
        Run("dpu", {}, Overlapped(warm_up=100), cluster=DELAYED),
        Run("sgd", {}, AllReduce(), cluster=DELAYED),
    ),
    "gossip, blocking pair": (
        Run("gossip", {}, Rendezvous(count="fixed", wait=True), graph="path", n=2),
        DPSGD._replace(graph="path", n=2),
    ),
    "gossip, blocking pair, atomic": (
        Run(
            "gossip", {}, Rendezvous(count="fixed", wait=True, messages="atomic"), graph="path", n=2
        ),
        DPSGD._replace(graph="path", n=2),
    ),
    "adpsgd, no delay": (Run("adpsgd", {}, Poisson()), GOSSIP),
    # No compression
    "choco, everything kept": (
        Run("choco", {"compressor": {"kind": "top_k", "fraction": 1.0}, "gamma": 1.0}),
        DPSGD,
    ),
    "diloco, everything kept": (
        Run(
            "diloco",
            NESTEROV | {"compressor": {"kind": "random_k", "fraction": 1.0}, "error_feedback": 0.9},
        ),
        DILOCO,
    ),
    "sparseloco, everything kept": (
        Run("sparse_loco", NESTEROV | {"compressor": EVERYTHING}),
        DILOCO,
    ),
    "demo, everything kept": (
        Run(
            "demo",
            {"outer_optimizer": SIGNS, "compressor": EVERYTHING | {"transform": "dct"}},
            optimizer=None,
        ),
        Run("sgd", {}, AllReduce(), SIGNS),
    ),
    # A buffer of one
    "fedbuff, buffer of one": (
        Run("fedbuff", NO_MOMENTUM | {"buffer": 1, "discount": 0.0}, FEDERATED, cluster=DELAYED),
        ASYNC_PLAIN,
    ),
    "fedbuff, buffer of one, one step": (
        Run("fedbuff", {"buffer": 1, "discount": 0.0, "local_steps": 1}, FEDERATED, PLAIN, UNEQUAL),
        ASYNC_SGD,
    ),
    "delayed nesterov, buffer of one": (
        Run(
            "async_local_sgd",
            NESTEROV | {"buffer": 1, "activation": 0.2, "local_steps": 1},
            FEDERATED,
            PLAIN,
            UNEQUAL,
        ),
        Run(
            "sgd",
            {},
            Server(),
            PLAIN | {"learning_rate": 0.6 * RATE, "momentum": 0.35, "nesterov": True},
            UNEQUAL,
        ),
    ),
    "decoupled, quorum of one": (
        Run("decoupled_diloco", NESTEROV, FEDERATED, cluster=DELAYED),
        ASYNC_NESTEROV,
    ),
    # Rennala SGD discards stale gradients, so with a batch of one it is asynchronous SGD that
    # accepts no delay.
    "rennala, batch of one": (
        ASYNC_SGD._replace(protocol=Server(batch=1)),
        ASYNC_SGD._replace(protocol=Server(max_delay=1)),
    ),
    "ringmaster, no limit reached": (ASYNC_SGD._replace(protocol=Server(max_delay=100)), ASYNC_SGD),
    # A quorum of all workers
    "decoupled, quorum of all": (
        Run("decoupled_diloco", NESTEROV | {"merge": "mean"}, LOCKSTEP),
        DILOCO,
    ),
    "delayed nesterov, quorum of all": (Run("async_local_sgd", NESTEROV, LOCKSTEP), DILOCO),
    "fedbuff, quorum of all": (Run("fedbuff", {"local_steps": H}, LOCKSTEP), LOCAL_SGD),
    "rennala, batch of all": (Run("sgd", {}, Server(batch=N), PLAIN), DESCENT),
    "backup workers, none": (Run("sgd", {}, AllReduce(first=N), PLAIN), DESCENT),
    "fedavg, all clients": (
        Run("fedavg", {"local_steps": H, "accumulators": "local"}, None),
        LOCAL_SGD,
    ),
    # No momentum, one local step, or a complete graph
    "diloco, plain outer step": (Run("diloco", AVERAGING), LOCAL_SGD),
    "local sgd, one step": (Run("local_sgd", {"local_steps": 1}, optimizer=PLAIN), ALL_REDUCE),
    "all-reduce": (ALL_REDUCE, DESCENT),
    "dpsgd, complete graph": (Run("dpsgd", {}, optimizer=PLAIN, graph="complete"), DESCENT),
    "noloco, one pair": (
        Run("noloco", NESTEROV, graph="path", n=2),
        Run(
            "diloco",
            {"local_steps": H, "outer_optimizer": PLAIN | {"learning_rate": 0.6, "momentum": 0.35}},
            graph="path",
            n=2,
        ),
    ),
    "noloco, no momentum": (
        Run("noloco", AVERAGING | {"coupling": 1.0}, Poisson(exchanges_per_time_unit=0.5)),
        Run("gossip", {}, Poisson(exchanges_per_time_unit=0.5)),
    ),
    "gasloc, no momentum": (
        Run("gasloc", {"gossip_step": 1.0, "momentum": 0.0, "local_steps": 1}),
        DPSGD,
    ),
    "gasloc, complete graph": (Run("gasloc", {"local_steps": H}, graph="complete"), LOCAL_SGD),
    "sgp, doubly stochastic weights": (Run("sgp", {}), DPSGD),
    "a2cid2, no momentum, delays": (
        Run("a2cid2", {"eta": 0.0, "alpha_tilde": 0.8}, Poisson(), cluster=DELAYED),
        GOSSIP._replace(cluster=DELAYED),
    ),
    "look-ahead, no momentum": (
        Run("momentum_look_ahead", NO_MOMENTUM, FEDERATED, cluster=DELAYED),
        ASYNC_PLAIN,
    ),
    # One worker
    "sgd, one worker": (alone("sgd", {}, AllReduce()), ONE_ADAM),
    "sgd, one worker, server": (alone("sgd", {}, Server()), ONE_ADAM),
    "ringleader, one worker": (alone("ringleader", {}, FEDERATED), ONE_ADAM),
    "gossip, one worker": (alone("gossip", {}, Rendezvous()), ONE_ADAM),
    "a2cid2, one worker": (alone("a2cid2", {}, Rendezvous()), ONE_ADAM),
    "adpsgd, one worker": (alone("adpsgd", {}, Mailbox()), ONE_ADAM),
    "sgp, one worker": (alone("sgp", {}, Mailbox()), ONE_ADAM),
    "dgd, one worker": (alone("dgd", {}, Mailbox(peer="all")), ONE_ADAM),
    "rfast, one worker": (alone("rfast", {}, Mailbox(peer="all")), ONE_ADAM),
    "dpsgd, one worker": (alone("dpsgd", {}), ONE_ADAM),
    "local sgd, one worker": (alone("local_sgd", {"local_steps": H}), ONE_ADAM),
    "choco, one worker": (alone("choco", {}), ONE_ADAM),
    "extra, one worker": (alone("extra", {"learning_rate": RATE}, optimizer=None), ONE_SGD),
    "d2, one worker": (alone("d2", {"learning_rate": RATE}, optimizer=None), ONE_SGD),
    "gradient tracking, one worker": (alone("gradient_tracking", {}), ONE_ADAM),
    "relay sgd, one worker": (alone("relay_sgd", {}), ONE_ADAM),
    "clipped gossip, no clipping": (Run("clipped_gossip", {"radius": 1e6}), DPSGD),
    "sparta, all entries": (Run("sparta", {"fraction": 1.0}, optimizer=PLAIN), ALL_REDUCE),
    "lt-admm, one worker": (
        alone("lt_admm", {"learning_rate": RATE, "local_steps": H}, optimizer=None),
        ONE_SGD,
    ),
    "quasi-global momentum, no momentum": (
        alone("quasi_global_momentum", {"learning_rate": RATE, "beta": 0.0}, optimizer=None),
        ONE_SGD,
    ),
    # Without gradient noise, the estimate of ACCO is exact. It takes two gradients per update.
    "acco, one worker": (alone("acco", {}, Overlapped()), ONE_ADAM._replace(steps=STEPS // 2)),
    "diloco, one worker": (alone("diloco", NESTEROV), NESTEROV_LOOKAHEAD),
    "streaming, one worker": (
        alone("streaming_diloco", AVERAGING | {"fragments": H, "delay": 0}),
        ONE_ADAM,
    ),
    "sparseloco, one worker": (
        alone("sparse_loco", NO_MOMENTUM | {"compressor": EVERYTHING}),
        LOOKAHEAD,
    ),
    "demo, one worker": (
        alone("demo", {"outer_optimizer": SIGNS, "compressor": EVERYTHING}, optimizer=None),
        Sequential(optax.sign_sgd(RATE)),
    ),
    "noloco, one worker": (
        alone("noloco", NESTEROV),
        ONE_ADAM,
    ),  # A worker without a partner takes no outer step.
    "gasloc, one worker": (
        alone("gasloc", {"local_steps": H, "outer_learning_rate": 0.6}),
        LOOKAHEAD,
    ),
    "delayed nesterov, one worker": (
        alone("async_local_sgd", NESTEROV, FEDERATED),
        NESTEROV_LOOKAHEAD,
    ),
    "halos, one worker": (alone("halos", NESTEROV | {"buffer": 1}, FEDERATED), NESTEROV_LOOKAHEAD),
    "fedbuff, one worker": (alone("fedbuff", NO_MOMENTUM, FEDERATED), LOOKAHEAD),
    "look-ahead, one worker": (alone("momentum_look_ahead", NO_MOMENTUM, FEDERATED), LOOKAHEAD),
    "decoupled, one worker": (alone("decoupled_diloco", NESTEROV, FEDERATED), NESTEROV_LOOKAHEAD),
}
"""The name of a special case, a run of it, and the base method that it must equal."""

NOT_IN_THE_TABLE = {
    # Their step sizes and dual variables need a graph with edges.
    *("dadao", "msda", "adom", "continuized"),
    *(
        "petra",
        "gpipe",
        "1f1b",
        "pipedream",
        "dfa",
    ),  # test_petra.py and test_dfa_stages.py reduce them to backpropagation and to one worker.
    "wp",  # It predicts with a stale gradient even on one worker.
}


@pytest.mark.slow
@pytest.mark.sample(
    "streaming, one fragment, crashes",
    "gossip, blocking pair, atomic",
    "demo, everything kept",
    "rennala, batch of one",
    "ringmaster, no limit reached",
    "delayed nesterov, quorum of all",
    "noloco, no momentum",
    "gasloc, complete graph",
    "a2cid2, no momentum, delays",
    "sgd, one worker",
    "sgp, one worker",
    "choco, one worker",
    "clipped gossip, no clipping",
    "quasi-global momentum, no momentum",
    "acco, one worker",
    "decoupled, one worker",
)
@pytest.mark.filterwarnings(
    "ignore:sgd. no gradient of 2"
)  # A server that accepts no delay hears only the quickest.
@pytest.mark.parametrize("name", CASES)
def test_a_special_case_equals_its_base_method(name):
    special, base = (run.parameters() for run in CASES[name])
    assert special.dtype == np.float64
    assert np.abs(base).max() > 0.1
    np.testing.assert_allclose(*np.broadcast_arrays(special, base), rtol=1e-10, atol=1e-12)


@pytest.mark.slow
@pytest.mark.sample("streaming, one fragment-cluster1", "fedbuff, buffer of one, one step-cluster4")
@pytest.mark.parametrize(
    ("name", "cluster"),
    [
        ("diloco, plain outer step", CHURN),
        ("streaming, one fragment", CHURN),
        ("local sgd, one step", CHURN),
        ("gasloc, no momentum", CHURN),
        ("fedbuff, buffer of one, one step", INSTANT_CHURN),
        ("decoupled, quorum of one", INSTANT_CHURN),
        ("halos, one region", INSTANT_CHURN),
    ],
)
def test_a_special_case_holds_while_workers_leave_and_return(name, cluster):
    special, base = (run._replace(cluster=cluster).simulate() for run in CASES[name])
    np.testing.assert_allclose(special.model(), base.model(), rtol=1e-10)
    if cluster is CHURN:
        assert special.metrics["bytes"][0, -1] == base.metrics["bytes"][0, -1]


def test_every_algorithm_has_a_special_case():
    assert {special.kind for special, _ in CASES.values()} == ALGORITHMS.keys() - NOT_IN_THE_TABLE
