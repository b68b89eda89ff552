"""The training methods that the planner chooses from, their specs, and first estimates of their training times."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from decentral.algorithm.base import as_algorithm
from decentral.apps.planner.question import Question
from decentral.cost.pricing import Price, price
from decentral.cost.step.search import TooLarge
from decentral.errors import InvalidInput, check_choice, check_integer
from decentral.protocol.base import kind_of
from decentral.topology import Topology, named

GRAPHS = {
    "ring": "each worker has two neighbors",
    "exponential": "the neighbors of a worker are the workers at distances 1, 2, 4, ... on a ring",
    "complete": "every worker is a neighbor of every other worker",
}
BATCHES = (0.5, 1.0, 2.0, 4.0)
"""The batch sizes that the planner tries, as multiples of the reference batch size."""
FRAGMENTS = 4
"""The number of fragments into which streaming DiLoCo divides the model."""


def streaming_delay(local_steps: int) -> int:
    """Return the number of training steps for which streaming DiLoCo lets a message travel before it uses the result.

    Streaming DiLoCo splits the model into fragments and synchronizes them in turn, each once per ``local_steps`` steps. The delay
    is ``local_steps`` divided by the number of fragments, so each fragment is due just when the next one is sent.
    """
    return local_steps // FRAGMENTS


class CandidateMethod(NamedTuple):
    """A training method that the planner can recommend, as an entry of :data:`METHODS`.

    Attributes:
        title: The name of the method in the report.
        description: A one-line explanation for readers who do not know the method.
        kind: The name of the algorithm, as in the key ``algorithm.kind`` of a spec.
        steps: The values that the planner tries for the number of local steps between two synchronizations.
        patience: A rough measure of how well the method tolerates rare synchronization. It is the number of local steps that
            doubles the tokens needed to reach the target loss on a small test model. The planner uses it only to choose which
            settings to simulate first.
        int8: Whether the messages can be quantized to 8 bits.
        gossips: Whether the method communicates over a graph.
        is_accelerated: Whether its consensus time is sqrt(chi_1 chi_2) instead of chi_1.
    """

    title: str
    description: str
    kind: str
    steps: tuple[int, ...] = (1,)
    patience: float = math.inf
    int8: bool = False
    gossips: bool = False
    is_accelerated: bool = False

    @property
    def protocol(self) -> str:
        """The name of the algorithm's default protocol, as in the key ``protocol.kind`` of a spec."""
        return _protocol_kind(self.kind)


METHODS = {
    "all_reduce": CandidateMethod(
        "all-reduce",
        "all workers average their gradients at every step, as in standard data parallelism (DDP)",
        "all_reduce",
    ),
    "acco": CandidateMethod(
        "ACCO", "workers average their gradients while they compute the next ones", "acco"
    ),
    "local_sgd": CandidateMethod(
        "local SGD",
        "workers take several local steps and then average their models",
        "local_sgd",
        steps=(16, 64, 256),
        patience=8,
    ),
    "diloco": CandidateMethod(
        "DiLoCo",
        "workers take many local steps and then apply their average update with momentum",
        "diloco",
        steps=(30, 100, 300, 1000),
        patience=50,
        int8=True,
    ),
    "streaming_diloco": CandidateMethod(
        "streaming DiLoCo",
        "DiLoCo that sends a quarter of the model at a time while training continues",
        "streaming_diloco",
        steps=(32, 100, 300, 1000),
        patience=30,
        int8=True,
    ),
    "sparse_loco": CandidateMethod(
        "SparseLoCo",
        "workers take several local steps and then send the largest 3% of the entries of their updates",
        "sparse_loco",
        steps=(16, 64, 256),
        patience=5,
    ),
    "dpsgd": CandidateMethod(
        "synchronous gossip",
        "in synchronous rounds, each worker averages its model with one neighbor at a time (D-PSGD)",
        "dpsgd",
        (1, 16, 64),
        8,
        gossips=True,
    ),
    "gossip": CandidateMethod(
        "asynchronous gossip",
        "each worker averages its model with random neighbors, and no worker waits (AD-PSGD)",
        "gossip",
        (1, 4, 16, 64),
        8,
        int8=True,
        gossips=True,
    ),
    "a2cid2": CandidateMethod(
        "A2CiD2",
        "asynchronous gossip with a momentum term that speeds up consensus",
        "a2cid2",
        (1, 4, 16, 64),
        8,
        int8=True,
        gossips=True,
        is_accelerated=True,
    ),
}
"""The methods that the planner compares."""


@dataclass(frozen=True, order=True)
class Candidate:
    """A training method with one choice of its settings, which the planner compares with other such candidates.

    Attributes:
        name: The key of the method in ``METHODS``.
        int8: Whether the messages are quantized to 8 bits.
        graph: The name of the communication graph.
        steps: The number of local steps between two synchronizations.
        batch: The batch size, as a multiple of the batch size of the all-reduce baseline.
        asked: The user's entry that selected this candidate, such as ``"diloco:100"``, or the method's name if the
            user selected nothing.
    """

    name: str
    int8: bool = False
    graph: str = "ring"
    steps: int = 1
    batch: float = 1.0
    asked: str = dataclasses.field(default="", compare=False)

    @property
    def method(self) -> CandidateMethod:
        """The entry of ``METHODS`` that describes this candidate's method."""
        return METHODS[self.name]

    @property
    def waits(self) -> bool:
        """Whether the workers run in lockstep, so that the sequence of iterates does not depend on compute or message times."""
        return self.method.protocol in ("all_reduce", "rounds")

    def gradient_batch(self, question: Question) -> int:
        """Return the batch size of one gradient on one worker, in sequences.

        For the method ACCO, this is half of the worker's batch, because ACCO computes two gradients per step.
        """
        return max(int(question.table["batch"] * self.batch / (2 if self.name == "acco" else 1)), 1)

    def proxy_steps(self, stride: float) -> int:
        """Return this training method's number of local steps per synchronization, scaled down for a run on a proxy model.

        A proxy model is a small neural network that stands in for the real model. One of its steps represents ``stride`` real
        steps. The real number of local steps is therefore divided by ``stride`` and rounded, so that the proxy run and the real
        run have about the same total number of synchronizations.
        """
        unit = FRAGMENTS if self.name == "streaming_diloco" else 1
        # With a single local step, DiLoCo's replicas would not drift apart at all.
        least = min(self.steps, 2) if self.name == "diloco" else 1
        return unit * max(round(self.steps / stride / unit), least)

    def tables(self, question: Question, stride: float) -> dict[str, Any]:
        """Return the part of an experiment configuration that runs this training method on the user's cluster.

        The result is a dictionary with the sections ``topology``, ``protocol``, ``cluster`` and ``algorithm``.

        The experiment is a shortened version of the real training, with ``stride`` times fewer steps. Its workers and links are
        slowed down to make up for this. It therefore lasts as many simulated seconds as the real training, and spends the same
        fraction of them on communication.
        """
        n, steps = question.workers, self.proxy_steps(stride)
        cluster: dict[str, Any] = question.table | {"batch": self.gradient_batch(question)}
        algorithm: dict[str, Any] = {"kind": self.method.kind} | ({"compressor": "int8"} if self.int8 else {})
        protocol: dict[str, Any] = {"kind": self.method.protocol}
        if self.method.protocol == "poisson":
            protocol["exchanges_per_time_unit"] = 1 / steps
        elif self.name == "dpsgd":
            protocol |= {"mixing": "matchings", "local_steps": steps, "overlap": self.steps == 1}
            protocol |= {"mixing": "one_peer_exponential"} if self.graph == "exponential" else {}
        elif self.method.protocol == "rounds":
            algorithm["local_steps"] = protocol["local_steps"] = steps
        if self.name.endswith("diloco"):
            # The best outer learning rate grows with the number of workers
            # (https://arxiv.org/abs/2503.09799, checked against its Finding 4 for the trend, not for the formula).
            algorithm["outer_learning_rate"] = round(min(0.25 * math.sqrt(n), 0.8), 2)
            # Adam's momentum must decay as much per round as in the real run. Otherwise it adds to the outer momentum, and
            # the loss oscillates.
            algorithm["optimizer"] = {"b1": round(0.9 ** (self.steps / steps), 3)}
        if self.name == "streaming_diloco":
            # With the paper's keep = 0.5, the proxy model needs twice as many tokens as DiLoCo. The paper finds no difference.
            algorithm["keep"], protocol["local_steps"] = 0.0, steps // FRAGMENTS
            algorithm["delay"] = streaming_delay(steps)
        if stride > 1:
            longer = stride * steps / self.steps
            given = question.description
            for key in ("host_s_per_message", "host_s_per_byte"):
                if host_s := getattr(given.base.links, key):
                    cluster["links"] = cluster.get("links", {}) | {key: host_s * longer}
            cluster["speeds"] = [speed / stride for speed in given.base.speeds]
            cluster["latency_factor"] = given.latency_factor * longer
            cluster["bandwidth_factor"] = given.bandwidth_factor / longer
        return {
            "topology": {"kind": self.graph, "n": n},
            "protocol": protocol,
            "cluster": cluster,
            "algorithm": algorithm,
        }


def candidates(workers: int, only: Sequence[str] = (), batches: Sequence[float] = BATCHES) -> list[Candidate]:
    """Return all combinations of method, message format, graph, local steps and batch size that the planner considers.

    Args:
        workers: The number of workers.
        only: The methods to include, such as ``"diloco"``, ``"diloco:100"`` or ``"a2cid2:1:ring:plain"``; by default all.
        batches: The batch sizes, as multiples of the batch size of the all-reduce baseline.

    Raises:
        InvalidInput: An entry of ``only`` names an unknown method, or an option that the method does not have.
    """
    found = []
    for asked in only or METHODS:
        name, *options = asked.split(":")
        method = METHODS[check_choice("--algorithms", name, METHODS)]
        steps, int8 = method.steps, (False, True)[: 1 + method.int8]
        dense = "complete" if workers & (workers - 1) else "exponential"
        graphs = (dense, "ring") if method.gossips and workers > 3 else ("ring",)
        for option in options:
            if (
                option.isdecimal()
                and len(method.steps) > 1
                and not (name == "streaming_diloco" and int(option) % FRAGMENTS)
            ):
                steps = (check_integer("--algorithms", int(option), 1, 100_000),)
            elif option in GRAPHS and method.gossips:
                graphs = (option,)
            elif option in ("plain", "int8") and method.int8:
                int8 = (option == "int8",)
            else:
                has = [f"a number of local steps such as {max(method.steps)}"] * (len(method.steps) > 1)
                has += [*GRAPHS] * method.gossips + ["plain", "int8"] * method.int8
                allowed = f"{name} followed by any of: {', '.join(has)}" if has else f"{name} without options"
                raise InvalidInput(
                    "--algorithms", asked, allowed, f"The option {option!r} is not valid for this method."
                )
        found += [
            Candidate(name, *values, asked) for values in itertools.product(int8, graphs, steps, batches)
        ]
    return list(dict.fromkeys(found))


class CandidateEstimate(NamedTuple):
    """An estimate of the training time of one candidate (a method with its settings), made without training a model.

    All-reduce training on a given number of tokens serves as the baseline. Its final loss is the target that the candidate must
    reach.

    Attributes:
        pass_s: The time in seconds that the candidate takes to process as many tokens as the baseline.
        length: The number of tokens that the candidate needs to reach the target, as a multiple of the baseline's tokens.
        price: The simulated throughput and traffic, or None if no layout fits.
        batch: The effective batch size, as a multiple of the baseline's batch size.
        unfit: The reason why the candidate cannot run (``"memory"``, ``"layout"`` or ``"bandwidth"``), or an empty string.
    """

    pass_s: float = math.inf
    length: float = 1.0
    price: Price | None = None
    batch: float = 1.0
    unfit: str = ""

    @property
    def seconds(self) -> float:
        """The estimated time to reach the target loss, in seconds."""
        return self.pass_s * self.length


def estimate(question: Question, one: Candidate) -> CandidateEstimate:
    """Estimate the training time of a method, and check that the cluster has enough memory and bandwidth.

    The training time is the time to reach the target loss. It is the product of two factors:

    * The time per token, from the simulated events of the method.
    * The number of tokens that the method needs. This is predicted from the critical batch size (McCandlish et al. 2018) and the
      number of local steps. For gossip methods, it also depends on how well the communication graph is connected.

    Args:
        question: The model, the cluster and the target loss.
        one: The candidate, which is a training method with one choice of its settings.

    Returns:
        The estimate. If the candidate cannot run on the cluster, the field ``unfit`` gives the reason.
    """
    tables = one.tables(question, 1.0)
    algorithm = tables["algorithm"] | {"optimizer": {"kind": "adam"}}
    job = dataclasses.replace(question.description.job, batch=one.gradient_batch(question))
    graph = _graph(one.graph, question.workers)
    try:
        result = price(
            algorithm, dataclasses.replace(question.cluster, workload=job), tables["protocol"], graph
        )
    except InvalidInput as error:
        return CandidateEstimate(unfit="memory" if isinstance(error, TooLarge) else "layout")
    gradient_batch = one.gradient_batch(question) / question.table["batch"]
    batch = gradient_batch * round(result.gradients_per_update, 1)
    drift = one.proxy_steps(question.stride) * one.batch
    if one.method.gossips:
        drift *= math.sqrt(graph.chi_1 * graph.chi_2) if one.method.is_accelerated else graph.chi_1
    share = question.fewest_steps / question.steps
    return CandidateEstimate(
        pass_s=question.steps / gradient_batch * result.step_s,
        length=(1 + share * batch) / (1 + share) * math.sqrt(1 + 3 * drift / one.method.patience),
        price=result,
        batch=batch,
        unfit="bandwidth" if result.misses_exchanges else "",
    )


def distinct(
    question: Question, estimates: Mapping[Candidate, CandidateEstimate]
) -> dict[Candidate, CandidateEstimate]:
    """Remove the candidates (training methods with their settings) that the planner does not need to simulate.

    A candidate is removed if it cannot run on the cluster, or if its simulation would nearly duplicate that of another one.
    Duplicates arise because simulations are shortened: 100 and 120 local steps, for example, may both be scaled down to 2. Of
    such duplicates, the one with the highest estimated throughput is kept.

    Returns:
        The remaining entries of ``estimates``, which maps each candidate to its estimated training time.
    """
    best = {}
    fitting = [one for one in estimates if not estimates[one].unfit]
    # Times within the noise of a simulation are a tie, which the candidate that synchronizes most often wins.
    for one in sorted(fitting, key=lambda one: (round(estimates[one].pass_s / question.ideal_s, 2), one)):
        best.setdefault((one.asked, one.graph, one.proxy_steps(question.stride), estimates[one].batch), one)
    return {one: estimates[one] for one in best.values()}


@cache
def _protocol_kind(algorithm_kind: str) -> str:
    protocol = as_algorithm(algorithm_kind).default_protocol(n_workers=2)
    return kind_of(type(protocol).__name__)


@cache
def _graph(kind: str, n: int) -> Topology:
    return named(kind, n=n)
