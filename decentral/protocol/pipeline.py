"""Pipeline parallelism, in which each worker holds one stage of a model. Activations travel forward and gradients backward."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import numpy as np

from decentral.cluster import Cluster, Faults
from decentral.cluster.durations import ComputeTimes
from decentral.cluster.limits import to_ns
from decentral.cluster.transport import LinkTable
from decentral.errors import (
    Conflict,
    InvalidInput,
    check_choice,
    check_integer,
    check_number,
    checks_keywords,
)
from decentral.protocol.base import Environment, Requirements, StepCosts
from decentral.protocol.context import Context
from decentral.protocol.feedback_times import dfa_times
from decentral.protocol.node import Node, NodeProtocol
from decentral.protocol.service import optical_loads
from decentral.protocol.stage import BackpropagationStage, FeedbackStage, StagePlan
from decentral.topology import DirectedTopology, Topology
from decentral.trace.ops import Op, StageShape, feedback_ops, pipeline_ops

SCHEDULES = ("petra", "gpipe", "1f1b", "backprop", "dfa")
MAX_WINDOW = 1_000_000_000
"""The largest integer that is accepted as ``Pipeline.window``. Use ``"unlimited"`` for no limit."""
_NEVER = 1 << 62
"""A number of batches that no run reaches, which stands for no limit."""
_LONG_RUN_BATCHES = 1 << 62
"""So many batches that the time to fill and drain a pipeline is negligible."""


def _forwarding_workers(n: int, stages: int) -> np.ndarray:
    """Return the workers that do not hold the last stage of a pipeline."""
    return np.flatnonzero(np.arange(n) % stages < stages - 1)


def check_stages(stages: Sequence[StageShape]) -> None:
    """Check that a sequence of stages forms a pipeline."""
    if len(stages) < 2:
        raise Conflict(
            "stages",
            f"A pipeline needs at least 2 stages, but the model has {len(stages)}. Split it into more stages.",
        )
    # `takes` and `gives` name a stage's input and output shapes. They are empty at the pipeline's ends.
    previous_outputs = ("", *(stage.gives for stage in stages))
    for j, (stage, previous_output) in enumerate(zip(stages, previous_outputs, strict=False)):
        if stage.takes != previous_output:
            if j == 0:
                allowed = "an empty name, because the first stage reads samples"
            else:
                allowed = f"{previous_output!r}, which is the name of the output shape of stage {j - 1}"
            raise InvalidInput(
                f"stages[{j}].takes",
                stage.takes,
                allowed,
                "A pipeline stage's input must match the output of the stage before it.",
            )
        needs_output = j < len(stages) - 1
        if bool(stage.gives) != needs_output:
            raise InvalidInput(
                f"stages[{j}].gives",
                stage.gives,
                "a name for the shape of the stage's output, or an empty string if it is the last stage",
                "Every stage of a pipeline except the last one sends an output to the next stage.",
            )
    first_of_kind: dict[str, StageShape] = {}
    for stage in stages:
        if first_of_kind.setdefault(stage.kind, stage) != stage:
            raise Conflict(
                "stages",
                f"Two stages of the kind {stage.kind!r} have different input or output shapes. Pipeline stages with the same "
                "value of 'kind' must compute the same function, so give these two stages different kinds.",
            )


@checks_keywords
@dataclass(frozen=True)
class Pipeline(NodeProtocol):
    """Pipeline parallelism, in which each worker holds one stage of a model: PETRA, GPipe, 1F1B or direct feedback alignment.

    The workers form one or more pipelines of J stages each. Counting from zero, worker ``d * J + j`` holds stage j of pipeline d.
    A batch passes forward through the stages, and its gradients pass backward. The last stage runs the forward and the backward
    pass as a single pass, which is called ``turn``. A stage begins a pass as soon as the input has arrived and the stage is free
    (see ``streams``). Older batches go first.

    For each batch, a worker draws one random compute time from the cluster. The arguments ``forward``, ``backward`` and ``turn``
    give the durations of the passes as multiples of this time.

    A forward pass reads the parameters when it starts, and the run's trace records it at its start. A ``turn`` or a backward pass
    updates the parameters when it ends, and the trace records it at its end. Simultaneous events are handled in this order:
    arrivals of messages, ends of passes, starts of passes.

    A schedule may *flush* the pipeline: stage 0 then begins no new batch until all batches in flight have finished. The schedules
    are:

    * ``petra`` never flushes. Stage 0 begins a batch whenever fewer than ``window`` batches are in flight. With
      ``window="unlimited"`` stage 0 runs ahead of the other stages, and the staleness of the gradients grows without bound.
    * ``gpipe`` flushes after each group of ``micro_batches`` batches. If the parameters are updated once per group, all passes of
      a batch see the same parameters. Every stage but the last runs all forward passes of a group before its first backward pass.
      The last stage still combines the two passes, which does not change the duration of a group.
    * ``1f1b`` flushes like ``gpipe``, so the passes of a batch again see the same parameters. However, a stage does not run all
      forward passes first: stage j has at most J - j batches in progress.
    * ``backprop`` processes one batch at a time, which is model parallelism without pipelining.
    * ``dfa`` is direct feedback alignment, which is described next.

    *Direct feedback alignment.* This schedule has no backward pass. The last stage computes the output error of a batch and sends
    it directly to every other stage. Each stage updates its parameters when the error arrives. The topology must therefore link
    the last stage to all others, as the topologies ``complete`` and ``pipelines`` (with ``broadcast = true``) do. There are two
    variants:

    * With ``micro_batches``, each stage finishes the updates for one group of that many batches before it begins the next group.
      All passes of a batch then see the same parameters, even though the stages begin a group at different times.
    * Without ``micro_batches``, updates are stale, and each stage has at most ``window`` batches in progress.

    *Network.* Each link transmits its messages in order. Concurrent messages share links and network interfaces (NICs) with
    max-min fairness. Message sizes come from ``StepCosts.activation_bytes``, or from ``StepCosts.message_bytes`` if no
    activation sizes are given. In the message counts, the activations of a forward pass are counted when the pass starts.

    *Gossip.* With ``gossip_every``, a stage exchanges messages with the same stage of other pipelines, if the topology links the
    two workers. These exchanges are *atomic*: they happen at the end of a pass and take no time. If the algorithm's exchange
    conserves a sum over the workers, this protocol conserves it too.

    Args:
        schedule: ``"petra"``, ``"gpipe"``, ``"1f1b"``, ``"backprop"`` or ``"dfa"``.
        window: The limit on the number of batches in progress, for the schedules ``petra`` and ``dfa``. For ``petra``, it applies
            to the whole pipeline, may be ``"unlimited"``, and defaults to 2 J - 1. For ``dfa``, it applies to each stage, and
            defaults to ``micro_batches`` if that is set and to J + 1 otherwise. The values 2 J - 1 and J + 1 are the smallest
            that keep equally fast stages busy.
        micro_batches: The number of batches between two flushes, which must equal the algorithm's number of batches per update.
            It is required for ``gpipe`` and ``1f1b``, and optional for ``dfa``.
        forward: The duration of a forward pass, as a multiple of the cluster's compute time.
        backward: The duration of a backward pass, in the same unit as ``forward``. The default is 2. For ``dfa`` it is the
            duration of an update, 1 by default, because no gradient of the inputs is computed.
        reconstruct: The time that a stage needs to restore the activations that it has not stored, in the same unit as
            ``forward``. A reversible stage restores them by inverting its function, and any other stage by recomputing them. The
            time is added to each backward pass, except at the last stage. The default is ``forward`` for ``petra`` and 0
            otherwise. Set it to 0 for delayed-gradient methods that store all activations.
        turn: The duration of the last stage's combined forward and backward pass, in the same unit as ``forward``. The default is
            ``forward + backward``. It cannot be set for ``dfa``.
        streams: The number of passes that a stage can run at a time, like CUDA streams. The default is 2 for ``petra`` and 1
            otherwise. With 2, a stage can run a forward and a backward pass at the same time. With 1, a forward pass goes first
            if both are ready, provided that ``window`` allows another batch. This order keeps the later stages supplied with
            input, and the opposite order would process a fifth fewer batches.
        gossip_every: The number of backward passes between two gossip exchanges of a stage. A stage exchanges with its
            counterparts in the other pipelines, one after the other. None disables gossip.
        feedback_s: For ``dfa``, the time in seconds that a separate device needs to compute the random projection of one batch's
            error. The error is sent to the other stages only after this time. Each pipeline has one device, which serves errors
            in order of arrival. For an optical processing unit, this is the frames per batch divided by the frame rate (see
            ``decentral.workload.step.optical``). With 0, no such device is simulated.

    Raises:
        InvalidInput: An argument is out of range or does not apply to the schedule. :meth:`environment` makes further checks.

    References:
        Rivaud, Fournier, Pumir, Belilovsky, Eickenberg, Oyallon: PETRA (ICLR 2025), https://arxiv.org/abs/2406.02052. Huang et
        al.: GPipe (NeurIPS 2019). Narayanan et al.: PipeDream (SOSP 2019). The order of passes in ``gpipe`` (except at the last
        stage) and the limit of J - j batches in ``1f1b`` are checked against a third-party implementation,
        https://github.com/pytorch/pytorch (``torch.distributed.pipelining.schedules``).

        PETRA's released code runs two additional forward passes with each backward pass. To model that code, set ``reconstruct``
        to ``2 * forward``. A batch then costs as much as 5 J forward passes of a stage, whereas the PETRA paper counts 4 J.
    """

    runs_live: ClassVar = False
    schedule: str = "petra"
    window: int | str | None = None
    micro_batches: int | None = None
    forward: float = 1.0
    backward: float | None = None
    reconstruct: float | None = None
    turn: float | None = None
    streams: int | None = None
    gossip_every: int | None = None
    feedback_s: float = 0.0

    def __post_init__(self) -> None:
        check_choice("protocol.schedule", self.schedule, SCHEDULES)
        self._check_batch_limits()
        self._check_durations()
        if self.streams is not None:
            check_integer("protocol.streams", self.streams, 1, 2)
        if self.gossip_every is not None:
            check_integer("protocol.gossip_every", self.gossip_every, 1)

    def _check_batch_limits(self) -> None:
        """Check that ``window`` and ``micro_batches`` are valid and suit the schedule."""
        if self.window is not None:
            if self.schedule not in ("petra", "dfa"):
                raise self._not_applicable("window", "'petra' or 'dfa'")
            if isinstance(self.window, str) and not self._dfa:
                check_choice("protocol.window", self.window, ("unlimited",))
            else:
                check_integer("protocol.window", self.window, 1, MAX_WINDOW)
        flushes = self.schedule in ("gpipe", "1f1b") or (self._dfa and self.micro_batches is not None)
        if flushes and self.micro_batches is None:
            raise Conflict(
                "protocol.micro_batches",
                f"The schedule {self.schedule!r} flushes (drains) the pipeline after a fixed number of batches, but this number "
                "is not set. Set protocol.micro_batches to the number of batches per update, which is algorithm.accumulate.",
            )
        if flushes:
            check_integer("protocol.micro_batches", self.micro_batches, 1)
        elif self.micro_batches is not None:
            raise self._not_applicable("micro_batches", "'gpipe', '1f1b' or 'dfa'")

    def _check_durations(self) -> None:
        """Check that the durations of the passes are in range and apply to the schedule."""
        for name in ("forward", "backward", "turn"):
            value = getattr(self, name)
            if name == "forward" or value is not None:
                check_number(f"protocol.{name}", value, 0, math.inf, above=True)
        if self._dfa and self.turn is not None:
            raise Conflict(
                "protocol.turn",
                "In the schedule 'dfa', the last stage has no combined forward and backward pass, so this setting does not "
                "apply. Remove it, and set protocol.forward and protocol.backward instead.",
                got=self.turn,
            )
        check_number("protocol.feedback_s", self.feedback_s, 0, math.inf)
        if self.feedback_s and not self._dfa:
            raise self._not_applicable("feedback_s", "'dfa'")
        if self.reconstruct is not None:
            check_number("protocol.reconstruct", self.reconstruct, 0, math.inf)

    def _not_applicable(self, name: str, schedules: str) -> Conflict:
        """Return the error for a setting that only other ``schedules`` use."""
        return Conflict(
            f"protocol.{name}",
            f"This setting applies only to the schedule {schedules}, but protocol.schedule is {self.schedule!r}. "
            "Remove the setting, or change the schedule.",
            got=getattr(self, name),
        )

    @property
    def _dfa(self) -> bool:
        return self.schedule == "dfa"

    @property
    def costs(self) -> tuple[float, float, float]:
        """The durations ``(forward, backward, combined)`` of the passes of one batch through one pipeline stage.

        They are multiples of the compute time that the cluster gives for the stage's worker. ``backward`` includes the time to
        reconstruct or recompute the stage's input, if the input was not stored. ``combined`` applies only to the last stage,
        which runs the forward and the backward pass of a batch as a single pass.
        """
        backward = self.backward
        if backward is None:
            backward = 1.0 if self._dfa else 2.0
        reconstruct = self.reconstruct
        if reconstruct is None:
            reconstruct = self.forward if self.schedule == "petra" else 0.0
        turn = self.forward + backward if self.turn is None else self.turn
        return self.forward, backward + reconstruct, turn

    def _costs_with_optimizer(self, optimizer_share: float) -> tuple[float, float, float]:
        """Return :attr:`costs` with a learned optimizer's step added to the backward passes."""
        forward, backward, turn = self.costs
        # optimizer_share is relative to a whole gradient, which counts as three forward passes.
        optimizer = 3 * self.forward * optimizer_share
        return forward, backward + optimizer, turn + optimizer

    @property
    def _two_streams(self) -> bool:
        return (self.schedule == "petra") if self.streams is None else self.streams == 2

    @property
    def occupancy(self) -> float:
        """The time for which one batch occupies the busiest stage, as a multiple of the cluster's compute time."""
        forward, backward, turn = self.costs
        passes = max(forward, backward) if self._two_streams else forward + backward
        return passes if self._dfa else max(passes, turn)

    def most_in_flight(self, stages: int) -> int:
        """Return the largest number of batches that may be in flight in a pipeline with this number of stages."""
        if self.window is not None:
            return _NEVER if self.window == "unlimited" else int(self.window)
        if self.micro_batches is not None:
            return stages if self.schedule == "1f1b" else self.micro_batches
        if self.schedule == "backprop":
            return 1
        return stages + 1 if self._dfa else 2 * stages - 1

    def throughput(self, stages: int, optimizer_share: float = 0.0) -> float:
        """Return the long-run number of batches that one pipeline completes per unit of the cluster's compute time.

        The estimate assumes equally fast stages, constant compute times and instant messages. It uses two durations:

        * R is the time that one batch needs to go forward and backward through all stages.
        * P is the time for which one batch occupies the busiest stage. An ordinary stage is occupied for its forward plus its
          backward pass, or for the longer of the two if it can run both at once. The last stage is occupied for its combined
          forward and backward pass.

        The throughput depends on whether the schedule flushes (drains) the pipeline:

        * Without flushes, it is ``min(1 / P, window / R)``, where ``window`` is the limit on the number of batches in flight.
        * With a flush after every m batches (the setting ``micro_batches``), it is ``m / (R + (m - 1) P)``.
        * For direct feedback alignment (``dfa``) with flushes, the time for m batches is instead computed by
          :func:`decentral.workload.step.pipeline.dfa_times`.

        Args:
            stages: The number of stages.
            optimizer_share: The time that a learned optimizer adds to each backward pass, as a fraction of the time of a
                gradient by backpropagation.
        """
        forward, backward, turn = self._costs_with_optimizer(optimizer_share)
        if self._dfa:
            streams = 2 if self._two_streams else 1
            longest = max(forward, backward) if streams == 2 else forward + backward
            if self.micro_batches is not None:
                longest = dfa_times(self.micro_batches, stages, forward, backward, streams=streams).period
                longest /= self.micro_batches
            return min(1 / longest, self.most_in_flight(stages) / (stages * forward + backward))
        round_trip = (stages - 1) * (forward + backward) + turn
        longest = max(forward, backward, turn) if self._two_streams else max(forward + backward, turn)
        if self.micro_batches is not None:
            return self.micro_batches / (round_trip + (self.micro_batches - 1) * longest)
        return min(1 / longest, self.most_in_flight(stages) / round_trip)

    def environment(
        self,
        topology: Topology | DirectedTopology,
        requirements: Requirements,
        cluster: Cluster | None = None,
        costs: StepCosts = StepCosts(),
    ) -> Environment:
        """Check that the model and the graph form pipelines, and return the run's ``Environment`` with the expected rates.

        Each batch counts as one gradient. The gradient rate per worker is thus the number of batches per second in all pipelines,
        divided by the number of workers. The run's time unit is the inverse of this rate. The rate is an estimate from
        :meth:`throughput` that assumes equally fast stages, so the real rate can be lower.

        The algorithm and the graph must meet these conditions:

        * The algorithm trains a model that is split into stages, and each stage's input matches the previous stage's output.
        * If the protocol sets ``micro_batches``, the algorithm has the same number of batches per update.
        * The number of workers is a multiple of the number of stages.
        * The graph is undirected, and has an edge between any two stages that communicate.

        Args:
            topology: The communication graph.
            requirements: The communication that the algorithm needs, such as gossip or all-reduce.
            cluster: The compute times, links and faults, or None for the default cluster. There, a gradient takes one second,
                messages are instant and nothing fails.
            costs: The message sizes and the additional durations of the algorithm's steps.

        Raises:
            InvalidInput: One of these conditions is not met, or the cluster has faults, which would stall a pipeline permanently.
        """
        pattern = "feedback" if self._dfa else "stages"
        requirements.choose("pipeline", (pattern,), f"with schedule = {self.schedule!r}")
        check_stages(costs.stages)
        stages = len(costs.stages)
        if self.micro_batches not in (None, requirements.local_steps):
            raise Conflict(
                "protocol.micro_batches",
                f"{requirements.algorithm_name} must update once per flush of the pipeline, that is, after every "
                "protocol.micro_batches batches. However, algorithm.accumulate (the number of batches per update) is "
                f"{requirements.local_steps} and protocol.micro_batches is {self.micro_batches}. Set both to the same number.",
                got=self.micro_batches,
            )
        self._check_graph(topology, stages)
        cluster = cluster or Cluster()
        if cluster.faults != Faults():
            raise Conflict(
                "cluster.faults",
                "The protocol 'pipeline' does not support faults, because a lost batch would stall its pipeline permanently. "
                "Remove cluster.faults.",
                got=cluster.faults,
            )
        rate = self._batches_per_s(cluster, costs, topology.n) / stages
        # The number of batches per update does not affect the timing. Resetting it lets more algorithms share a trace.
        requirements = dataclasses.replace(requirements, local_steps=1)
        return Environment(topology, rate, 1 / rate, requirements, cluster, costs)

    def _check_graph(self, topology: Topology | DirectedTopology, stages: int) -> None:
        """Check that the workers form whole pipelines with all the edges that they need."""
        if not isinstance(topology, Topology):
            raise Conflict(
                "topology",
                f"A pipeline sends activations forward and gradients backward, but the graph {topology.name!r} is directed. "
                "Use an undirected graph, such as 'pipelines'.",
                got=topology.name,
            )
        n = topology.n
        if n % stages:
            advice = "Each worker holds one stage of one pipeline."
            raise InvalidInput("topology.n", n, f"a multiple of {stages}, the number of stages", advice)
        edges = set(map(tuple, topology.edges.tolist()))
        # Each pipeline has consecutive ranks, and all its workers but the last send activations forward.
        for worker in _forwarding_workers(n, stages).tolist():
            stage = worker % stages
            if (worker, worker + 1) not in edges:
                raise Conflict(
                    "topology",
                    f"Workers {worker} and {worker + 1} hold the consecutive stages {stage} and {stage + 1}, "
                    "but the graph has no edge between them. "
                    f"Use the topology 'pipelines' with stages = {stages}.",
                )
            first_worker = worker - stage
            last_worker = first_worker + stages - 1
            if self._dfa and (worker, last_worker) not in edges:
                raise Conflict(
                    "topology",
                    "In the schedule 'dfa', the last stage sends its error directly to every other stage, but the graph has "
                    f"no edge between worker {worker} (stage {stage}) "
                    f"and worker {last_worker} (stage {stages - 1}). "
                    f"Use the topology 'pipelines' with stages = {stages} and broadcast = true, or 'complete'.",
                )

    def _batches_per_s(self, cluster: Cluster, costs: StepCosts, n: int) -> float:
        """Estimate the throughput of one pipeline, which a stage or a projection device limits."""
        return min(self._stage_batches_per_s(cluster, costs, n), self._projections_per_s(cluster, costs))

    def _stage_batches_per_s(self, cluster: Cluster, costs: StepCosts, n: int) -> float:
        """Return the rate at which the stages compute batches, including any steps of a learned optimizer."""
        batches_per_compute_time = self.throughput(len(costs.stages), costs.optimizer_share)
        compute_times_per_s = cluster.gradient_rate(n)
        batches_per_s = batches_per_compute_time * compute_times_per_s
        if costs.stage_scales:
            batches_per_s *= self._speed_relative_to_equal_stages(costs)
        return batches_per_s

    def _speed_relative_to_equal_stages(self, costs: StepCosts) -> float:
        """Return the factor by which the unequal compute times of the stages change the throughput."""
        stages = len(costs.stages)
        if self.micro_batches is not None:
            batches_until_drained = self.micro_batches
        elif self.most_in_flight(stages) == 1:
            batches_until_drained = 1
        else:  # The pipeline stays full until the run ends.
            batches_until_drained = _LONG_RUN_BATCHES
        # The first batch passes through all stages, and the others follow at the pace of the slowest stage.
        following_batches = batches_until_drained - 1
        time_with_equal_stages = stages + following_batches
        actual_time = sum(costs.stage_scales) + following_batches * max(costs.stage_scales)
        return time_with_equal_stages / actual_time

    def _projections_per_s(self, cluster: Cluster, costs: StepCosts) -> float:
        """Return the rate at which separate devices can project one pipeline's errors, or infinity if none do."""
        rates_per_s = []
        if self.feedback_s:
            rates_per_s.append(1 / self.feedback_s)
        optical_request = costs.service
        if optical_request is not None:
            # Each optical processing unit divides its time among the pipelines that are its clients.
            loads = optical_loads(optical_request, cluster)
            rates_per_s.extend(1 / (len(load.clients) * load.cost.bottleneck_s) for load in loads)
        return min(rates_per_s, default=math.inf)

    def background_s(self, environment: Environment) -> float:
        """Return the seconds of a stage's two messages per batch, divided among its passes."""
        return 2 * super().background_s(environment) / self.occupancy

    def events_per_gradient(self, environment: Environment) -> float:
        """Return the expected number of trace events per batch, which is used to estimate memory.

        The events are the forward and backward passes of all stages, and the gossip exchanges between pipelines.
        """
        stages = len(environment.costs.stages)
        gossip = stages / self.gossip_every if self.gossip_every else 0
        return 2 * stages + (1 if self._dfa else -1) + gossip

    def ops(self, environment: Environment) -> tuple[Op, ...]:
        """Return the event types (ops) that the run's trace can contain, such as forward and backward passes.

        There is one set of event types for each kind of stage. Two stages are of the same kind if they compute the same function.
        """
        return (feedback_ops if self._dfa else pipeline_ops)(environment.costs.stages)

    def banks(self, environment: Environment) -> tuple[tuple[str, int], ...]:
        """Return the name and size of each array that stores the states of pipeline stages.

        Stages that compute the same function (stages of one kind) share an array named ``"stage:KIND"``. Its size is the
        number of such stages in all pipelines together.
        """
        pipelines = environment.topology.n // len(environment.costs.stages)
        kinds = Counter(stage.kind for stage in environment.costs.stages)
        return tuple((f"stage:{kind}", pipelines * count) for kind, count in kinds.items())

    def links(self, environment: Environment, seed: int) -> LinkTable:
        """Return the links that carry activations forward, followed by those that carry gradients or errors back."""
        costs = environment.costs
        n = environment.topology.n
        stages = len(costs.stages)
        forward_senders = _forwarding_workers(n, stages)  # all but the last stage of each pipeline
        stage = forward_senders % stages
        # Each boundary between two stages has a pair (bytes forward, bytes backward).
        boundary_bytes = costs.activation_bytes or [(costs.message_bytes, costs.message_bytes)] * (stages - 1)
        forward_bytes, backward_bytes = np.array(boundary_bytes, float)[stage].T
        if self._dfa:  # In direct feedback alignment, the last stage sends its error to all others.
            first_of_pipeline = forward_senders - stage
            backward_senders = first_of_pipeline + stages - 1
            backward_bytes[:] = costs.error_bytes or costs.message_bytes
        else:
            backward_senders = forward_senders + 1
        source = np.concatenate([forward_senders, backward_senders])
        target = np.concatenate([forward_senders + 1, forward_senders])
        sizes_bytes = np.concatenate([forward_bytes, backward_bytes])
        return LinkTable.between(environment.cluster_or_default.links, source, target, sizes_bytes, seed)

    def nodes(self, environment: Environment, seed: int) -> Mapping[int, Callable[[Context], Node]]:
        """Return a dictionary from each worker's rank to the function that creates its node, which runs one pipeline stage."""
        n = environment.topology.n
        stages = len(environment.costs.stages)
        if self.schedule == "1f1b":
            limits = list(range(stages, 0, -1))
        elif self._dfa:
            limits = [self.most_in_flight(stages)] * stages
        else:
            limits = [self.most_in_flight(stages)] + [_NEVER] * (stages - 1)
        plan = StagePlan(
            ops={op.name: op for op in self.ops(environment)},
            compute_times=ComputeTimes(environment.cluster_or_default, n, seed),
            costs=self._costs_with_optimizer(environment.costs.optimizer_share),
            two_streams=self._two_streams,
            batches_per_flush=self.micro_batches or _NEVER,
            forwards_first=self.schedule == "gpipe",
            most_in_flight=limits,
            feedback_ns=to_ns("protocol.feedback_s", self.feedback_s),
        )
        stage_class = FeedbackStage if self._dfa else BackpropagationStage
        return dict.fromkeys(range(n), partial(stage_class, plan=plan))
