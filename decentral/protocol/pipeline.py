"""Pipelines: the stages of a model on a row of workers; activations go up, gradients come down."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import numpy as np

from decentral.cost.step_time.pipeline import dfa_times
from decentral.engine.ops import Op, StageShape, feedback_ops, pipeline_ops
from decentral.errors import InvalidInput, check_choice, check_integer, check_number
from decentral.protocol.base import Environment, Requirements
from decentral.protocol.context import Context
from decentral.protocol.node import Node, NodeProtocol
from decentral.protocol.stage import BackpropagationStage, FeedbackStage, StagePlan
from decentral.timing import Cluster, Faults
from decentral.timing.compute import to_ns
from decentral.timing.durations import ComputeTimes
from decentral.timing.transport import LinkTable
from decentral.topology import DirectedTopology, Topology

SCHEDULES = ("petra", "gpipe", "1f1b", "backprop", "dfa")
MOST_ON_THEIR_WAY = 1_000_000_000
"""A larger window is none."""
_NEVER = 1 << 62
"""More batches than there are."""


def check_stages(stages: Sequence[StageShape]) -> None:
    """Refuse stages that do not make a pipeline.

    Raises:
        InvalidInput: fewer than two, a stage that does not take what the one before gives, or a kind with two shapes.
    """
    if len(stages) < 2:
        raise InvalidInput("stages", f"{len(stages)} stages", "at least 2")
    befores = ("", *(stage.gives for stage in stages))
    for j, (stage, before) in enumerate(zip(stages, befores, strict=False)):
        if stage.takes != before:
            what = f"what stage {j - 1} gives: {before!r}" if j else "samples: an empty name"
            raise InvalidInput(f"stages[{j}].takes", stage.takes, what)
        if bool(stage.gives) == (j == len(stages) - 1):
            raise InvalidInput(f"stages[{j}].gives", stage.gives, "a name, except in the last stage")
    shapes = dict.fromkeys(stages)
    for j, stage in enumerate(shapes):
        if stage.kind in [other.kind for other in list(shapes)[:j]]:
            raise InvalidInput("stages", f"kind {stage.kind!r} twice", "a kind for each pair of shapes")


@dataclass(frozen=True)
class Pipeline(NodeProtocol):
    """One or several pipelines; worker d J + j holds stage j (from 0) of pipeline d, of J stages.

    A batch goes forward through all stages but the last, which does forward and backward at once (``turn``), and comes
    back; whoever has it next begins when it is there and a stream is free, oldest batch first. ``forward`` is an event at
    its start, where it reads the parameters; ``turn`` and ``backward`` are events at their end, where they update them.
    At one instant what arrives comes first, then passes end, then passes start. Draw b of a worker's compute times is for
    batch b, forward and backward: each takes its multiple of it.

    Schedules:

    * ``petra``: no flush. Stage 0 begins a batch when fewer than ``window`` are on their way. Without a window
      (``"unlimited"``) it runs ahead of the others, and delays grow without bound.
    * ``gpipe``, ``1f1b``: a flush after ``micro_batches``: stage 0 begins no batch before all of the flush before have come
      back, so all passes of a batch see the same parameters, if these change once in a flush. In gpipe a stage begins
      to go backward when it has gone forward with all of them (the last stage, whose turn is one pass, need not wait,
      which changes nothing of when a flush ends). In 1f1b stage j has at most J - j batches.
    * ``backprop``: one batch at a time, i.e. model parallelism without a pipeline.
    * ``dfa``: no backward pass. The last stage's forward pass ends with the error of the batch, which it sends to every other
      stage in one hop: the topology joins it to all of them (``pipelines`` with ``broadcast = true``, or ``complete``). A stage
      updates itself when it has the error, in whatever order the others do. With ``micro_batches`` a stage begins no batch
      before it has done all its updates for those before: parameters of a batch are the same in all its passes, though
      stages begin the next flush at different times. Without, updates are late, and no stage has more than ``window``
      batches.

    A forward pass counts its message at its start. Each link transmits its messages in order, and concurrent messages
    share links and NICs max-min fairly. Their sizes are the demand's ``activation_bytes``, or ``message_bytes`` if it has none.

    Gossip: a stage meets the same stage of other pipelines, where the topology joins the two workers. Exchanges are
    *atomic*, at the end of a pass, and take no time; the sum of what the algorithm conserves is conserved.

    Args:
        schedule: a name of above.
        window: of ``petra``: most batches on their way, at least 1, or ``"unlimited"``; 2 J - 1 by default, the least that
            keeps equal stages in lock-step busy. Of ``dfa``: most batches at any one stage, by default J + 1 for the same
            reason, or a flush.
        micro_batches: of ``gpipe``, ``1f1b`` and, if wanted, ``dfa``: batches in a flush; an algorithm has to update once for
            so many.
        forward: multiple of the compute time that a forward pass takes.
        backward: of a backward pass, by default 2; of an update in ``dfa``, by default 1, as it has no gradient of inputs.
        reconstruct: what every backward pass but the last stage's takes more, to make its input again; by default
            ``forward`` in ``petra`` and 0 elsewhere. Stages that are not reversible take it too: they compute again what
            they did not keep; delayed gradients that keep all need none: set 0 for them. PETRA's code does two more
            forwards (5 J FLOPs in units of a forward pass, where the paper counts 4 J): ``reconstruct = 2 forward``.
        turn: of the last stage's two passes together; ``forward + backward`` by default. Nothing in ``dfa``.
        streams: 2: a stage does a forward and a backward pass at the same time; 1: one after the other, forward first
            where both are ready (the window bounds how far that runs ahead; with backward first, stages above wait for
            tokens: a fifth fewer batches). By default 2 in ``petra`` and 1 elsewhere.
        gossip_every: after each g-th backward pass a stage meets the next of its equals in turn; None: never.
        feedback_s: of ``dfa``: seconds for which each batch's error occupies a unit that projects it for all stages of a pipeline
            but the last, before it is sent to them, first come first served: of an optical unit frames of a batch over
            its rate (``decentral.cost.optical``). 0: none.

    Raises:
        InvalidInput: from ``environment``: the number of workers is no multiple of the stages, an edge between two stages is
            missing, or something goes wrong in the cluster (a pipeline stops for good where one stage does).

    References:
        Rivaud, Fournier, Pumir, Belilovsky, Eickenberg, Oyallon: PETRA (ICLR 2025); Huang et al.: GPipe (NeurIPS 2019);
        Narayanan et al.: PipeDream (SOSP 2019), the last two recalled.
    """

    serves_optical_units: ClassVar = False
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
        flushes = self.schedule in ("gpipe", "1f1b") or (self._dfa and self.micro_batches is not None)
        if self.window is not None:
            if self.schedule not in ("petra", "dfa"):
                raise InvalidInput("protocol.window", self.window, f"nothing in {self.schedule}")
            if isinstance(self.window, str) and not self._dfa:
                check_choice("protocol.window", self.window, ("unlimited",))
            else:
                check_integer("protocol.window", self.window, 1, MOST_ON_THEIR_WAY)
        if flushes:
            check_integer("protocol.micro_batches", self.micro_batches, 1)
        elif self.micro_batches is not None:
            raise InvalidInput("protocol.micro_batches", self.micro_batches, f"nothing in {self.schedule}")
        for name in ("forward", "backward", "turn"):
            value = getattr(self, name)
            if name == "forward" or value is not None:
                check_number(f"protocol.{name}", value, 0, math.inf, above=True)
        if self._dfa and self.turn is not None:
            advice = "Its last stage goes forward and updates like any other."
            raise InvalidInput("protocol.turn", self.turn, "nothing in dfa", advice)
        check_number("protocol.feedback_s", self.feedback_s, 0, math.inf)
        if self.feedback_s and not self._dfa:
            raise InvalidInput("protocol.feedback_s", self.feedback_s, f"nothing in {self.schedule}")
        if self.reconstruct is not None:
            check_number("protocol.reconstruct", self.reconstruct, 0, math.inf)
        if self.streams is not None:
            check_integer("protocol.streams", self.streams, 1, 2)
        if self.gossip_every is not None:
            check_integer("protocol.gossip_every", self.gossip_every, 1)

    @property
    def _dfa(self) -> bool:
        return self.schedule == "dfa"

    @property
    def costs(self) -> tuple[float, float, float]:
        """Multiples of the compute time: of a forward pass, a backward pass with its reconstruction, and the turn."""
        again = self.forward if self.schedule == "petra" else 0.0
        backward = (1.0 if self._dfa else 2.0) if self.backward is None else self.backward
        turn = self.forward + backward if self.turn is None else self.turn
        return self.forward, backward + (again if self.reconstruct is None else self.reconstruct), turn

    def _charged(self, requirements: Requirements) -> tuple[float, float, float]:
        """:attr:`costs`, and the stage's own learned optimizer: a gradient by backpropagation takes three forward passes."""
        forward, backward, turn = self.costs
        own = 3 * self.forward * requirements.optimizer_share
        return forward, backward + own, turn + own

    @property
    def _two_streams(self) -> bool:
        return (self.schedule == "petra") if self.streams is None else self.streams == 2

    def _window(self, stages: int) -> int:
        """Batches on their way at most."""
        if self.window is not None:
            return _NEVER if self.window == "unlimited" else int(self.window)
        if self.micro_batches is not None:
            return stages if self.schedule == "1f1b" else self.micro_batches
        if self.schedule == "backprop":
            return 1
        return stages + 1 if self._dfa else 2 * stages - 1

    def batches_per_unit(self, stages: int, requirements: Requirements = Requirements()) -> float:  # noqa: B008  frozen
        """Batches of a pipeline in a compute time, in the long run: equal stages, constant times, instant messages.

        Where two streams do not wait for each other it is the least of one by the longest pass and a window by a batch's
        way up and down; a flush takes a batch's way and the longest pass for each further batch. Of ``dfa``
        :func:`decentral.cost.step_time.pipeline.dfa_times` says it.
        """
        forward, backward, turn = self._charged(requirements)
        if self._dfa:
            streams = 2 if self._two_streams else 1
            longest = max(forward, backward) if streams == 2 else forward + backward
            if self.micro_batches is not None:
                longest = dfa_times(self.micro_batches, stages, forward, backward, streams=streams).period
                longest /= self.micro_batches
            return min(1 / longest, self._window(stages) / (stages * forward + backward))
        way = (stages - 1) * (forward + backward) + turn
        longest = max(forward, backward, turn) if self._two_streams else max(forward + backward, turn)
        if self.micro_batches is not None:
            return self.micro_batches / (way + (self.micro_batches - 1) * longest)
        return min(1 / longest, self._window(stages) / way)

    def environment(
        self,
        topology: Topology | DirectedTopology,
        requirements: Requirements,
        cluster: Cluster | None = None,
    ) -> Environment:
        """The clocks: batches of all pipelines per worker, as :meth:`batches_per_unit`; slower stages make it fewer.

        A time unit is the mean time between two batches, per worker.

        Raises:
            InvalidInput: see the class; the algorithm's model is no pipeline; its stages do not fit each other.
        """
        if self._dfa:
            requirements.choose("pipeline, schedule dfa", ("feedback",))
        else:
            requirements.choose("pipeline", ("stages",))
        check_stages(requirements.stages)
        stages, n = len(requirements.stages), topology.n
        if self.micro_batches not in (None, requirements.local_steps):
            raise InvalidInput(
                "protocol.micro_batches", self.micro_batches, f"{requirements.local_steps}, the algorithm's batches to an update",
                "A flush is one update: set the algorithm's accumulate to as many.",
            )  # fmt: skip
        if not isinstance(topology, Topology):
            raise InvalidInput("topology", topology.name, "an undirected graph", "Gradients come back.")
        if n % stages:
            advice = "Each worker holds a stage of one pipeline."
            raise InvalidInput("topology.n", n, f"a multiple of the {stages} stages", advice)
        worker = np.arange(n)
        ends = worker[worker % stages < stages - 1]
        joined = set(map(tuple, topology.edges.tolist()))
        for i in ends.tolist():
            if (i, i + 1) not in joined:
                advice = f"Use topology 'pipelines' with stages = {stages}."
                got = f"no edge between {i} and {i + 1}, which hold stages {i % stages} and {i % stages + 1}"
                raise InvalidInput("topology", got, "an edge between stages that follow each other", advice)
            last = i - i % stages + stages - 1
            if self._dfa and (i, last) not in joined:
                advice = (
                    f"Use topology 'pipelines' with stages = {stages} and broadcast = true, or 'complete'."
                )
                got = f"no edge between {i} and {last}, which hold stages {i % stages} and {stages - 1}, the last"
                raise InvalidInput("topology", got, "an edge between the last stage and every other", advice)
        cluster = Cluster() if cluster is None else cluster
        if cluster.faults != Faults():
            advice = "A batch that is lost stops its pipeline for good."
            raise InvalidInput("cluster.faults", cluster.faults, "none with protocol pipeline", advice)
        batches_per_s = self.batches_per_unit(stages, requirements) * cluster.gradient_rate(n)
        if self.feedback_s:
            batches_per_s = min(batches_per_s, 1 / self.feedback_s)
        rate = batches_per_s / stages
        # When updates are due decides nothing here: algorithms that differ in it share their events.
        return Environment(
            topology, rate, 1 / rate, dataclasses.replace(requirements, local_steps=1), cluster
        )

    def events_per_gradient(self, environment: Environment) -> float:
        """A pass up and down through all stages, and gossip."""
        stages = len(environment.requirements.stages)
        gossip = stages / self.gossip_every if self.gossip_every else 0
        return 2 * stages + (1 if self._dfa else -1) + gossip

    def ops(self, environment: Environment) -> tuple[Op, ...]:
        """Return the ops of each kind of stage."""
        return (feedback_ops if self._dfa else pipeline_ops)(environment.requirements.stages)

    def banks(self, environment: Environment) -> tuple[tuple[str, int], ...]:
        """Return the number of stages of each kind in all pipelines together."""
        pipelines = environment.topology.n // len(environment.requirements.stages)
        kinds = Counter(stage.kind for stage in environment.requirements.stages)
        return tuple((f"stage:{kind}", pipelines * count) for kind, count in kinds.items())

    def links(self, environment: Environment, seed: int) -> LinkTable:
        """Return the links that carry activations forward, followed by those that carry gradients or errors back."""
        requirements, n = environment.requirements, environment.topology.n
        stages = len(requirements.stages)
        below = np.flatnonzero(np.arange(n) % stages < stages - 1)
        sizes = np.array(
            requirements.activation_bytes or [(requirements.message_bytes,) * 2] * (stages - 1), float
        )[below % stages]
        above = below + 1
        if self._dfa:
            above, sizes[:, 1] = (
                below - below % stages + stages - 1,
                requirements.error_bytes or requirements.message_bytes,
            )
        ends = np.concatenate([below, above]), np.concatenate([below + 1, below])
        return LinkTable.between(environment.cluster_or_default.links, *ends, sizes.T.ravel(), seed)

    def nodes(self, environment: Environment, seed: int) -> Mapping[int, Callable[[Context], Node]]:
        """Return one node for each stage of each pipeline."""
        n, stages = environment.topology.n, len(environment.requirements.stages)
        limits = [self._window(stages) if self._dfa or stage == 0 else _NEVER for stage in range(stages)]
        plan = StagePlan(
            ops={op.name: op for op in self.ops(environment)},
            compute_times=ComputeTimes(environment.cluster_or_default, n, seed),
            costs=self._charged(environment.requirements),
            two_streams=self._two_streams,
            flush=self.micro_batches or _NEVER,
            fills=self.schedule == "gpipe",
            limits=list(range(stages, 0, -1)) if self.schedule == "1f1b" else limits,
            feedback_ns=to_ns("protocol.feedback_s", self.feedback_s),
        )
        return dict.fromkeys(
            range(n), partial(FeedbackStage if self._dfa else BackpropagationStage, plan=plan)
        )
