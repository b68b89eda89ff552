"""The step time and the network traffic of an algorithm on a cluster, estimated from the simulated events of its protocol."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from decentral.algorithm import Algorithm, Optimizer
from decentral.algorithm.base import as_algorithm
from decentral.algorithm.optimizer import as_optimizer
from decentral.cluster import Cluster, Faults
from decentral.cost.algorithms import ExtraMemory
from decentral.cost.simulated_cluster import CostModelCluster, DescribedCluster
from decentral.cost.throughput import measure, with_faults
from decentral.errors import Conflict, InvalidInput, check_integer, check_number
from decentral.problem import Problem, quadratic
from decentral.protocol import (
    Environment,
    Protocol,
    Recorded,
    Requirements,
)
from decentral.protocol.cluster_protocol import ClusterProtocol
from decentral.simulation.environment import environment_of, optimizer_costs
from decentral.simulation.shapes import state_vectors
from decentral.simulation.tables import Table, as_cluster, as_topology, protocol_for
from decentral.topology import DirectedTopology, Topology, named

MOST_COMPLETE = 256
"""The largest number of workers for which the default graph is complete rather than a ring.

If the number of workers is a power of two, the default is always the exponential graph.
"""
STATE_BYTES = 4
"""The bytes of one value of an algorithm's state, which is kept in float32."""


@dataclass(frozen=True)
class Price:
    """The long-run mean time and traffic per step of an algorithm on a cluster, as returned by :func:`price`.

    A step is the computation of one gradient by one worker. Only gradients that are applied to a model count.

    Attributes:
        step_s: Wall-clock seconds per step, including waiting and faults. All workers together apply ``workers / step_s``
            gradients per second.
        fault_free_step_s: The seconds per step on the same cluster without its faults.
        compute_s: The seconds per step if no worker ever had to wait.
        sent_bytes: The bytes that a worker sends per step, including its share of what parameter servers send.
        between_sites_bytes: The part of ``sent_bytes`` that goes to another site (such as a data center) or node. It is 0 if the
            cluster has a single site.
        traffic_money: The price of the traffic between sites in one step of all workers, or None if the cluster has no
            such price.
        messages: The number of messages that a worker sends per step. With asynchronous gossip, slow links reduce this number
            instead of increasing ``step_s``, because the workers keep computing.
        message_bytes: The size of one message in bytes.
        gradients_per_update: The number of gradients that each worker contributes to one update of the global model, or 1 if
            there is no global model. In algorithms such as ACCO, workers keep computing during communication, so slow links
            increase this number.
        workers: The number of workers.
        protocol: The protocol that was simulated, which determines when workers compute and communicate.
        topology: The communication graph.
        notes: Sentences about approximations, saturated links and warnings of the protocol.
    """

    step_s: float
    fault_free_step_s: float
    compute_s: float
    sent_bytes: float
    between_sites_bytes: float
    traffic_money: float | None
    messages: float
    message_bytes: float
    gradients_per_update: float
    workers: int
    protocol: Protocol
    topology: Topology | DirectedTopology
    notes: tuple[str, ...]

    @property
    def useful_share(self) -> float:
        """The throughput with the cluster's faults, divided by the throughput without them."""
        return self.fault_free_step_s / self.step_s

    @property
    def goodput(self) -> float:
        """The achieved throughput, divided by the ideal throughput of workers that never wait or fail."""
        return self.compute_s / self.step_s


def price(
    algorithm: Algorithm | Table | str,
    cluster: Cluster | Table | str,
    protocol: Protocol | Table | None = None,
    topology: Topology | DirectedTopology | Table | None = None,
    *,
    workers: int | None = None,
    parameters: float | None = None,
    message_bits: float | None = None,
    seed: int = 0,
) -> Price:
    """Estimate the step time and the traffic of an algorithm on a cluster, by simulating only the timing of its events.

    No gradient is computed. The result is deterministic, and typically within 2% of a long run of :func:`~decentral.simulate`.

    Args:
        algorithm: An algorithm object, a name such as ``"diloco"``, or a dictionary of settings such as
            ``{"kind": "diloco", "local_steps": 100}``. It needs no learning rate.
        cluster: The compute times, links and faults, as a ``Cluster`` or as the name, path or contents of a cluster file.
        protocol: The rule for when workers compute and communicate, as an object or a dictionary. The default is the
            algorithm's own, as in :func:`~decentral.simulate`.
        topology: The communication graph. The default is the first of these that applies:

            - the exponential graph, for asynchronous gossip with a number of workers that is a power of two;
            - the complete graph, for asynchronous gossip with up to 256 workers;
            - a ring, in all other cases.
        workers: The number of workers. It is required unless the topology gives it or the cluster file names a ``model``.
        parameters: The number of model parameters. It is required unless the cluster file names a ``model``.
        message_bits: The bits of an uncompressed value in a message. The default is 16. If the cluster file names a ``model``,
            the default is taken from that file instead.
        seed: The seed of the simulation. It also draws the workers' speeds and the links' latencies if these are random.

    Returns:
        The mean seconds, bytes and messages per step of one worker.

    Raises:
        InvalidInput: The number of workers or of parameters is missing, the algorithm is pipeline-parallel, or the algorithm,
            protocol and topology are incompatible.

    Example:
        >>> from decentral import Cluster, cost
        >>> cluster = Cluster(links={"nic_bytes_per_s": 1e8})  # A gradient takes 1 s.
        >>> result = cost.price({"kind": "diloco", "local_steps": 100}, cluster, workers=4, parameters=1e9)
        >>> print(f"{result.step_s:.2f} s and {result.sent_bytes / 1e6:.0f} MB per step")
        1.30 s and 30 MB per step
    """
    algorithm, cluster = (
        with_learning_rate(as_algorithm(algorithm)),
        as_cluster(cluster, workers) or Cluster(),
    )
    if isinstance(cluster, CostModelCluster):
        workers = cluster.workers if workers is None else workers
        parameters = cluster.parameters if parameters is None else parameters
        message_bits = cluster.message_bits if message_bits is None else message_bits
    size = (
        check_number("parameters", parameters, above=True),
        check_number("message_bits", 16 if message_bits is None else message_bits, above=True),
    )
    if cluster.compute.needs_problem:
        advice = (
            "A cost estimate computes no gradients, so it cannot measure their time or count their FLOPs."
        )
        raise InvalidInput(
            "cluster.compute", cluster.compute, "an explicit compute time, such as kind = 'constant'", advice
        )
    protocol, graph = communication_of(algorithm, protocol, topology, workers, seed, cluster)
    _check_has_no_problem_costs(algorithm)
    environment = environment_of(protocol, graph, algorithm, _stand_in(graph.n), cluster, size).for_seed(seed)
    requirements, notes = environment.requirements, []
    if requirements.may_stay_silent:
        notes.append(
            "Skipped messages depend on the workers' states, so this is an upper bound in which all workers send in every round."
        )
        requirements = dataclasses.replace(requirements, may_stay_silent=False)
        environment = dataclasses.replace(environment, requirements=requirements)

    fault_free = rates = measure(protocol, with_faults(environment, Faults()), seed)
    if cluster.faults != Faults():
        rates = measure(protocol, environment, seed, fault_free)
    compute_s = 1 / float((1 / cluster.gradient_s(graph.n, seed)).mean())
    # The compute times of a finite trace can be shorter than their mean, because they are random.
    fault_free_step_s = max(1 / fault_free.gradients, compute_s)
    step_s = max(1 / rates.gradients, compute_s)
    sent_bytes, messages = rates.sent_bytes / rates.gradients, rates.messages / rates.gradients
    notes += [*rates.notes, *_missed_exchanges(protocol, requirements, messages, graph.n)]
    if step_s < 0.97 * fault_free_step_s:
        notes.append(
            "Faults shorten the step, because they relieve a bottleneck or stagger the workers' messages. "
            "A short run may not reach this long-run value."
        )
    money = None
    if isinstance(cluster, DescribedCluster):
        money = cluster.money(step_s, graph.n * sent_bytes, rates.routes)["traffic_money"]
    return Price(
        step_s=step_s,
        fault_free_step_s=fault_free_step_s,
        compute_s=compute_s,
        sent_bytes=sent_bytes,
        between_sites_bytes=sent_bytes * rates.between_sites,
        traffic_money=money,
        messages=messages,
        message_bytes=float(environment.costs.message_bytes),
        gradients_per_update=rates.gradients * algorithm.events_per_update / rates.updates
        if rates.updates
        else 1.0,
        workers=graph.n,
        protocol=protocol,
        topology=graph,
        notes=tuple(notes),
    )


def communication_of(
    algorithm: Algorithm,
    protocol: Any,
    topology: Any,
    workers: int | None,
    seed: int = 0,
    cluster: Cluster | None = None,
) -> tuple[Protocol, Topology | DirectedTopology]:
    """Return the communication protocol and the topology with which an algorithm's cost is simulated.

    If ``protocol`` or ``topology`` is given as a name or a dictionary, it is converted to an object. If it is None, a default
    that suits the algorithm is chosen.

    Raises:
        InvalidInput: ``workers`` differs from the size of the topology, the algorithm is a pipeline, or the protocol replays
            recorded events.
    """
    if topology is None:
        check_integer("workers", workers)
    graph = as_topology("ring" if topology is None else topology, seed, workers)
    if workers not in (None, graph.n):
        message = f"The topology has {graph.n} workers, but the number of workers is set to {workers}. Make the two equal."
        raise Conflict("topology.n", message, got=graph.n)
    requirements = algorithm.requirements(Environment(graph))
    if {"stages", "feedback"} & set(requirements.patterns):
        message = (
            f"{type(algorithm).__name__} is a pipeline, but this cost simulation requires every worker to hold a whole model. "
            "To estimate the cost of a pipeline, set the algorithm's kind to 'petra' or 'dfa' in a scenario for decentral cost."
        )
        raise Conflict("algorithm", message, got=type(algorithm).__name__)
    protocol = protocol_for(algorithm, graph.n, cluster, protocol)
    if isinstance(protocol, Recorded):
        raise InvalidInput(
            "protocol",
            "recorded",
            "a protocol that simulates its event times on the cluster",
            "The protocol 'recorded' reads its event times from a file, so it cannot predict a cost.",
        )
    if topology is None and getattr(protocol, "gossips_asynchronously", False):
        n = graph.n
        graph = named(
            "exponential" if n & (n - 1) == 0 else "complete" if n <= MOST_COMPLETE else "ring", n=n
        )
    return protocol, graph


def _missed_exchanges(protocol: Protocol, requirements: Requirements, messages: float, n: int) -> list[str]:
    """Return a note for the cost report if asynchronous gossip completes under 80% of the requested pairwise exchanges.

    The result is a list with that one note, or an empty list.
    """
    asked = protocol.exchange_rate(requirements) if isinstance(protocol, ClusterProtocol) else 0.0
    if n == 1 or messages >= 0.8 * asked:
        return []
    return [
        f"Workers make only {messages:.2g} of the {asked:.2g} requested exchanges per step, and keep computing meanwhile. "
        "To price workers that wait for their exchanges, use the protocol rendezvous with wait = true."
    ]


def extra_memory(
    algorithm: Algorithm, protocol: Any, graph: Topology | DirectedTopology, message_bits: float
) -> ExtraMemory:
    """Return the memory that an algorithm needs on each worker for its own state and its message buffers.

    The sizes are in bytes per parameter. They exclude the model, its gradient and the state of the local optimizer.
    """
    plain = _with_optimizer(with_learning_rate(algorithm), lambda _: Optimizer("sgd", learning_rate=1.0))
    problem, size = _stand_in(graph.n), 2**20
    environment = environment_of(protocol, graph, plain, problem, Cluster(), (size, message_bits))
    requirements = environment.requirements
    if getattr(protocol, "gossips_asynchronously", False):
        buffers = 2  # A snapshot is being sent while another one is received.
    else:
        buffers = int(getattr(protocol, "buffers_message", False) or requirements.delay_steps > 0)
    copies = state_vectors(plain.resolve(problem, environment)) - 1
    buffer_bytes = buffers * environment.costs.message_bytes / size
    return ExtraMemory(STATE_BYTES * max(copies, 0.0), buffer_bytes, getattr(protocol, "shards_state", False))


def with_learning_rate(algorithm: Algorithm) -> Algorithm:
    """Return a copy of the algorithm in which every missing learning rate is set to a placeholder.

    The simulator requires learning rates, but their values do not affect the estimated times.
    """
    if isinstance(inner := getattr(algorithm, "inner", None), Algorithm):
        return dataclasses.replace(algorithm, inner=with_learning_rate(inner))  # type: ignore[type-var]
    outer = getattr(algorithm, "outer_optimizer", None)
    if (
        outer is not None
        and outer.needs_learning_rate
        and getattr(algorithm, "outer_learning_rate", None) is None
    ):
        algorithm = dataclasses.replace(algorithm, outer_optimizer=outer.with_learning_rate(0.01))  # type: ignore[type-var]
    if getattr(algorithm, "learning_rate", 0.0) is None:
        algorithm = dataclasses.replace(algorithm, learning_rate=0.01)  # type: ignore[type-var]
    return _with_optimizer(
        algorithm, lambda own: own.with_learning_rate(0.01) if own.needs_learning_rate else own
    )


def _with_optimizer(algorithm: Any, change: Any) -> Algorithm:
    """Return a copy of the algorithm whose optimizer is replaced by ``change(optimizer)``.

    If the algorithm is a wrapper, the optimizer of the wrapped algorithm is replaced.
    """
    if isinstance(getattr(algorithm, "inner", None), Algorithm):
        return dataclasses.replace(algorithm, inner=_with_optimizer(algorithm.inner, change))
    if getattr(algorithm, "optimizer", None) is None:
        return algorithm
    return dataclasses.replace(algorithm, optimizer=change(as_optimizer(algorithm.optimizer)))


def _check_has_no_problem_costs(algorithm: Algorithm) -> None:
    """Reject an algorithm whose step time cannot be estimated without knowing the layers of the trained neural network.

    Raises:
        InvalidInput: The algorithm has a learned optimizer or uses feedback alignment.
    """
    if any(optimizer_costs(algorithm)) or algorithm.feedback is not None:
        message = (
            f"{type(algorithm).__name__} uses a learned optimizer or feedback alignment, so it cannot be priced. "
            "Its step time depends on the layers of the trained network, which this estimate does not know. "
            "Use backpropagation with an optax optimizer, or simulate a run."
        )
        raise Conflict("algorithm", message)


@lru_cache(maxsize=8)
def _stand_in(n: int) -> Problem:
    """Return a small placeholder problem with ``n`` workers.

    A cost estimate has no real problem, but an algorithm needs one to compute its default step sizes.
    """
    return quadratic(n, d=64, structure="diagonal", dtype="float32")
