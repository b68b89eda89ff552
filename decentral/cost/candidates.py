"""The training methods and settings among which a plan chooses. A *candidate* is a method with one choice of its settings."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from decentral.errors import InvalidInput, check_choice, check_integer

GRAPHS = {
    "ring": "each worker has two neighbors",
    "exponential": "the neighbors of a worker are the workers at distances 1, 2, 4, ... on a ring",
    "complete": "every worker is a neighbor of every other worker",
}
BATCHES = (0.5, 1.0, 2.0, 4.0)
"""The batch sizes that a plan tries, as multiples of the reference batch size."""
FRAGMENTS = 4
"""The number of fragments into which streaming DiLoCo divides the model."""


class CandidateMethod(NamedTuple):
    """A training method that a plan can recommend, as an entry of :data:`METHODS`.

    Attributes:
        title: The name of the method in the report.
        description: A one-line explanation for readers who do not know the method.
        kind: The name of the algorithm, as in the key ``algorithm.kind`` of a spec.
        steps: The values that a plan tries for the number of local steps between two synchronizations.
        int8: Whether the messages can be quantized to 8 bits.
        gossips: Whether the method communicates over a graph.
    """

    title: str
    description: str
    kind: str
    steps: tuple[int, ...] = (1,)
    int8: bool = False
    gossips: bool = False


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
    ),
    "diloco": CandidateMethod(
        "DiLoCo",
        "workers take many local steps and then apply their average update with momentum",
        "diloco",
        steps=(30, 100, 300, 1000),
        int8=True,
    ),
    "streaming_diloco": CandidateMethod(
        "streaming DiLoCo",
        "DiLoCo that sends a quarter of the model at a time while training continues",
        "streaming_diloco",
        steps=(32, 100, 300, 1000),
        int8=True,
    ),
    "sparse_loco": CandidateMethod(
        "SparseLoCo",
        "workers take several local steps and then send the largest 3% of the entries of their updates",
        "sparse_loco",
        steps=(16, 64, 256),
    ),
    "dpsgd": CandidateMethod(
        "synchronous gossip",
        "in synchronous rounds, each worker averages its model with one neighbor at a time (D-PSGD)",
        "dpsgd",
        steps=(1, 16, 64),
        gossips=True,
    ),
    "gossip": CandidateMethod(
        "asynchronous gossip",
        "each worker averages its model with random neighbors, and no worker waits (AD-PSGD)",
        "gossip",
        steps=(1, 4, 16, 64),
        int8=True,
        gossips=True,
    ),
    "a2cid2": CandidateMethod(
        "A2CiD2",
        "asynchronous gossip with a momentum term that speeds up consensus",
        "a2cid2",
        steps=(1, 4, 16, 64),
        int8=True,
        gossips=True,
    ),
}
"""The methods that a plan compares."""


@dataclass(frozen=True, order=True)
class Candidate:
    """A training method with one choice of its settings.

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
