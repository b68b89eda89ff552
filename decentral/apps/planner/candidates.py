"""The training methods that the planner chooses from, their specs, and first estimates of their training times.

A *candidate* is a method with one choice of its settings. The *target* is the final loss of all-reduce
training, which is the *baseline*. A *proxy run* trains a small model in place of the user's, and each of its
steps stands for ``stride`` real ones.
"""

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
    """Return the delay in steps with which each fragment is due just when the next one is sent."""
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
        steps=(1, 16, 64),
        patience=8,
        gossips=True,
    ),
    "gossip": CandidateMethod(
        "asynchronous gossip",
        "each worker averages its model with random neighbors, and no worker waits (AD-PSGD)",
        "gossip",
        steps=(1, 4, 16, 64),
        patience=8,
        int8=True,
        gossips=True,
    ),
    "a2cid2": CandidateMethod(
        "A2CiD2",
        "asynchronous gossip with a momentum term that speeds up consensus",
        "a2cid2",
        steps=(1, 4, 16, 64),
        patience=8,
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
        """Whether the workers run in lockstep, so that the iterates do not depend on timing."""
        return self.method.protocol in ("all_reduce", "rounds")

    def gradient_batch(self, question: Question) -> int:
        """Return the sequences in one gradient of one worker."""
        gradients_per_step = 2 if self.name == "acco" else 1
        return max(int(question.table["batch"] * self.batch / gradients_per_step), 1)

    def proxy_steps(self, stride: float) -> int:
        """Return the local steps with which a proxy run synchronizes as often as the real one."""
        unit = FRAGMENTS if self.name == "streaming_diloco" else 1
        # With a single local step, DiLoCo's replicas would not drift apart at all.
        least = min(self.steps, 2) if self.name == "diloco" else 1
        return unit * max(round(self.steps / stride / unit), least)

    def tables(self, question: Question, stride: float) -> dict[str, Any]:
        """Return the spec tables of a run that has ``stride`` times fewer steps than the real one.

        Its workers and links are slowed down, so that it lasts as long and spends the same fraction on communication.
        """
        steps = self.proxy_steps(stride)
        return {
            "topology": {"kind": self.graph, "n": question.workers},
            "protocol": self._protocol_table(steps),
            "cluster": self._cluster_table(question, stride, steps),
            "algorithm": self._algorithm_table(question.workers, steps),
        }

    def _protocol_table(self, proxy_steps: int) -> dict[str, Any]:
        """Return the spec's ``[protocol]`` table for a run that synchronizes every ``proxy_steps`` steps."""
        protocol: dict[str, Any] = {"kind": self.method.protocol}
        if self.method.protocol == "poisson":
            protocol["exchanges_per_time_unit"] = 1 / proxy_steps
        elif self.name == "dpsgd":
            mixing = "one_peer_exponential" if self.graph == "exponential" else "matchings"
            protocol |= {"mixing": mixing, "local_steps": proxy_steps, "overlap": self.steps == 1}
        elif self.name == "streaming_diloco":
            # Each round sends one fragment of the model.
            protocol["local_steps"] = proxy_steps // FRAGMENTS
        elif self.method.protocol == "rounds":
            protocol["local_steps"] = proxy_steps
        return protocol

    def _algorithm_table(self, workers: int, proxy_steps: int) -> dict[str, Any]:
        """Return the spec's ``[algorithm]`` table for a run that synchronizes every ``proxy_steps`` steps."""
        algorithm: dict[str, Any] = {"kind": self.method.kind}
        if self.int8:
            algorithm["compressor"] = "int8"
        if self.method.protocol == "rounds" and self.name != "dpsgd":
            algorithm["local_steps"] = proxy_steps
        if self.name.endswith("diloco"):
            # The best outer learning rate grows with the number of workers
            # (https://arxiv.org/abs/2503.09799, checked against its Finding 4 for the trend, not for the formula).
            algorithm["outer_learning_rate"] = round(min(0.25 * math.sqrt(workers), 0.8), 2)
            # Adam's momentum must decay as much per round as in the real run. Otherwise it adds to the outer momentum, and
            # the loss oscillates.
            algorithm["optimizer"] = {"b1": round(0.9 ** (self.steps / proxy_steps), 3)}
        if self.name == "streaming_diloco":
            # With the paper's keep = 0.5, the proxy model needs twice as many tokens as DiLoCo. The paper finds no difference.
            algorithm["keep"] = 0.0
            algorithm["delay"] = streaming_delay(proxy_steps)
        return algorithm

    def _cluster_table(self, question: Question, stride: float, proxy_steps: int) -> dict[str, Any]:
        """Return the ``[cluster]`` table, slowed down so that a proxy run lasts as long as the real one."""
        cluster: dict[str, Any] = question.table | {"batch": self.gradient_batch(question)}
        if stride <= 1:
            return cluster
        # One synchronization of the proxy run stands for this many real ones.
        link_slowdown = stride * proxy_steps / self.steps
        original = question.description
        # The host's overhead is a part of a message's time, so it is slowed down like the links.
        for key in ("host_s_per_message", "host_s_per_byte"):
            host_s = getattr(original.base.links, key)
            if host_s:
                cluster["links"] = cluster.get("links", {}) | {key: host_s * link_slowdown}
        cluster["speeds"] = [speed / stride for speed in original.base.speeds]
        cluster["latency_factor"] = original.latency_factor * link_slowdown
        cluster["bandwidth_factor"] = original.bandwidth_factor / link_slowdown
        return cluster


def candidates(workers: int, only: Sequence[str] = (), batches: Sequence[float] = BATCHES) -> list[Candidate]:
    """Return the candidates that ``only`` selects, or all. ``batches`` are multiples of the baseline's."""
    selected = []
    for entry in only or METHODS:
        selected += _candidates_of(entry, workers, batches)
    return list(dict.fromkeys(selected))


def _candidates_of(entry: str, workers: int, batches: Sequence[float]) -> list[Candidate]:
    """Expand an entry such as ``"diloco"``, ``"diloco:100"`` or ``"a2cid2:1:ring:plain"``.

    Each option after the name fixes one setting. All combinations of the other settings are returned.
    """
    name, *options = entry.split(":")
    method = METHODS[check_choice("--algorithms", name, METHODS)]
    step_choices = method.steps
    int8_choices = (False, True) if method.int8 else (False,)
    is_power_of_two = (workers & (workers - 1)) == 0
    dense_graph = "exponential" if is_power_of_two else "complete"
    # A ring of up to three workers is already complete. Without gossip, the ring is only a placeholder.
    graph_choices = (dense_graph, "ring") if method.gossips and workers > 3 else ("ring",)
    # Streaming DiLoCo divides its local steps equally among the fragments of the model.
    step_unit = FRAGMENTS if name == "streaming_diloco" else 1
    has_local_steps = len(method.steps) > 1
    for option in options:
        if option.isdecimal() and has_local_steps and int(option) % step_unit == 0:
            step_choices = (check_integer("--algorithms", int(option), 1, 100_000),)
        elif option in GRAPHS and method.gossips:
            graph_choices = (option,)
        elif option in ("plain", "int8") and method.int8:
            int8_choices = (option == "int8",)
        else:
            advice = f"The option {option!r} is not valid for this method."
            raise InvalidInput("--algorithms", entry, _describe_options(name), advice)
    return [
        Candidate(name, *values, entry)
        for values in itertools.product(int8_choices, graph_choices, step_choices, batches)
    ]


def _describe_options(name: str) -> str:
    method = METHODS[name]
    options = []
    if len(method.steps) > 1:
        options.append(f"a number of local steps such as {max(method.steps)}")
    if method.gossips:
        options.extend(GRAPHS)
    if method.int8:
        options += ["plain", "int8"]
    return f"{name} followed by any of: {', '.join(options)}" if options else f"{name} without options"


class CandidateEstimate(NamedTuple):
    """An estimate of a candidate's training time, made without training a model.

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


def estimate(question: Question, candidate: Candidate) -> CandidateEstimate:
    """Estimate a candidate's time to the target, or give the reason why it cannot run.

    The time per token comes from simulated events. The number of tokens is predicted from the critical batch size
    (McCandlish et al. 2018), the local steps and the connectivity of the graph.

    The time is the product of ``pass_s``, the seconds for as many tokens as the baseline uses, and
    ``length``, the multiple of these tokens that the candidate needs.
    """
    tables = candidate.tables(question, stride=1.0)
    algorithm = tables["algorithm"] | {"optimizer": {"kind": "adam"}}
    job = dataclasses.replace(question.description.job, batch=candidate.gradient_batch(question))
    graph = _graph(candidate.graph, question.workers)
    try:
        throughput = price(
            algorithm, dataclasses.replace(question.cluster, workload=job), tables["protocol"], graph
        )
    except InvalidInput as error:
        return CandidateEstimate(unfit="memory" if isinstance(error, TooLarge) else "layout")
    # Both batch sizes are multiples of the baseline's: that of one gradient, and that of one update.
    gradient_batch = candidate.gradient_batch(question) / question.table["batch"]
    update_batch = gradient_batch * round(throughput.gradients_per_update, 1)
    # The models drift apart between synchronizations, and further on a graph that mixes slowly.
    drift = candidate.proxy_steps(question.stride) * candidate.batch
    if candidate.method.gossips:
        # This is the graph's consensus time. chi_1 is its inverse algebraic connectivity, and chi_2 is half
        # the largest effective resistance of an edge.
        drift *= math.sqrt(graph.chi_1 * graph.chi_2) if candidate.method.is_accelerated else graph.chi_1
    critical_share = question.fewest_steps / question.steps  # the baseline's batch / the critical batch
    # The tokens needed grow as 1 + batch / critical batch.
    batch_penalty = (1 + critical_share * update_batch) / (1 + critical_share)
    # A method's patience is the drift that doubles the tokens needed, hence the factor 3.
    drift_penalty = math.sqrt(1 + 3 * drift / candidate.method.patience)
    return CandidateEstimate(
        pass_s=question.steps / gradient_batch * throughput.step_s,
        length=batch_penalty * drift_penalty,
        price=throughput,
        batch=update_batch,
        unfit="bandwidth" if throughput.misses_exchanges else "",
    )


def distinct(
    question: Question, estimates: Mapping[Candidate, CandidateEstimate]
) -> dict[Candidate, CandidateEstimate]:
    """Keep the candidates that can run, and only the fastest of those with the same proxy run.

    For example, 100 and 120 local steps may both be scaled down to 2.
    """

    def rank(candidate: Candidate) -> tuple[float, Candidate]:
        # Times within the noise of a simulation are a tie, which the candidate that synchronizes most often wins.
        return round(estimates[candidate].pass_s / question.ideal_s, 2), candidate

    fastest = {}
    fitting = [candidate for candidate in estimates if not estimates[candidate].unfit]
    for candidate in sorted(fitting, key=rank):
        steps = candidate.proxy_steps(question.stride)
        proxy_run = candidate.asked, candidate.graph, steps, estimates[candidate].batch
        fastest.setdefault(proxy_run, candidate)
    return {candidate: estimates[candidate] for candidate in fastest.values()}


@cache
def _protocol_kind(algorithm_kind: str) -> str:
    protocol = as_algorithm(algorithm_kind).default_protocol(n_workers=2)
    return kind_of(type(protocol).__name__)


@cache
def _graph(kind: str, n: int) -> Topology:
    return named(kind, n=n)
