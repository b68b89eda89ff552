"""The input of the planner, and how it is scaled down to the proxy models.

The *baseline* is all-reduce training on a given number of tokens, and the *target* is its final loss. A *proxy model* is a
small neural network that is trained in place of the user's model, with the timing of the real cluster.
"""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from decentral.cluster import Cluster, ClusterSpec, read_cluster
from decentral.cost.pricing import Price, price
from decentral.cost.step.search import TooLarge
from decentral.cost.workload.config import COUNTS, amount, expand_model, is_config_path
from decentral.cost.workload.models import Workload
from decentral.errors import Conflict, InvalidInput, check_integer

TIMES = {"s": 1, "min": 60, "h": 3600, "d": 86400}
TOKENS_PER_PARAMETER = 20
"""The default number of training tokens per model parameter.

The value is from `Hoffmann et al. 2022 <https://arxiv.org/abs/2203.15556>`__. It is checked against Table 3 of the paper, which
gives 20 to 22 tokens per parameter.
"""
REFERENCE_BATCH = 0.2
"""The reference batch size, as a fraction of the critical batch size. It needs 20% more tokens than a very small batch."""
DEFAULT_WORKERS = 16
"""The approximate number of workers into which nodes are grouped, unless the user sets ``workers``."""
MOST_WORKERS = 64
"""The largest number of workers. More would take too long to simulate."""
# The limits of a proxy run at the reference batch size.
FEWEST_STEPS = 100
MOST_STEPS = 3000
MOST_GRADIENTS = 24_000
NOISE = 3e-4
"""The variance of the label noise of a proxy model, after averaging over all gradients of a run.

This value and the scales of the proxy model were chosen by hand, so that DiLoCo needs about as many additional tokens as in
table 4 of https://arxiv.org/abs/2503.09799.
"""
# The widths of the two proxy models.
SMALL = 16
LARGE = 32
PROXY_FEWEST_STEPS = 150
"""The number of steps that a proxy model needs to reach the target, even with an arbitrarily large batch.

``validation/plans.py proxy`` measures about 175 steps for the small proxy model and 130 for the large one.
"""


@dataclass(frozen=True, eq=False)
class Question:
    """The input of the planner: a model, a cluster and a training target.

    Attributes:
        table: The ``[cluster]`` table of a spec, including the model, the number of workers and the baseline's batch size.
        tokens: The number of tokens (or samples) that defines the target. The target is the loss that the baseline, which is
            all-reduce training, reaches after this much data.
        budget_s: The available training time in seconds, or None if the user gave no budget.
    """

    table: dict[str, Any]
    tokens: float
    budget_s: float | None = None

    @cached_property
    def description(self) -> ClusterSpec:
        """The validated contents of ``table``."""
        return read_cluster(self.table)

    @cached_property
    def cluster(self) -> Cluster:
        """The cluster with the baseline's batch size."""
        return self.description.cluster()

    @cached_property
    def baseline(self) -> Price:
        """The price of all-reduce training."""
        return price("all_reduce", self.cluster)

    @property
    def model(self) -> Workload:
        """The model that is to be trained."""
        assert self.description.job.model is not None
        return self.description.job.model

    @property
    def baseline_s(self) -> float:
        """The time in seconds that all-reduce needs to reach the target."""
        return self.steps * self.baseline.step_s

    def __getstate__(self) -> dict[str, Any]:
        # The cached objects are large, and a child process can build them again.
        return dataclasses.asdict(self)

    def but(self, **changes: Any) -> Question:
        """Return a copy in which some keys of the ``[cluster]`` table are replaced."""
        return dataclasses.replace(self, table=self.table | changes)

    @property
    def workers(self) -> int:
        """The number of workers. Each holds one replica of the model."""
        return self.table["workers"]

    @property
    def unit(self) -> str:
        """The unit of the training data: ``"tokens"`` for a transformer and ``"samples"`` for any other model."""
        return "tokens" if self.model.tokens_per_sample else "samples"

    @property
    def steps(self) -> float:
        """The number of steps of the baseline."""
        return self.tokens / (self.table["batch"] * (self.model.tokens_per_sample or 1) * self.workers)

    @property
    def ideal_s(self) -> float:
        """The time in seconds that all-reduce would need to reach the target if no worker ever waited."""
        return self.steps * self.baseline.compute_s

    @property
    def fewest_steps(self) -> float:
        """An estimate of the number of steps that the user's model needs to reach the target loss with an unlimited batch size.

        For a transformer that is trained on D tokens, the estimate is D / B. Here B is the critical batch size, above which
        larger batches save few steps. B is taken to be 0.0471 D^0.462 sequences of 2,048 tokens (`Bergsma et al. 2025
        <https://arxiv.org/abs/2505.13738>`__, not checked against the paper).

        For any other model, the estimate is 2,500 steps, which is the value for ResNet-50 on ImageNet
        (`Shallue et al. <https://arxiv.org/abs/1811.03600>`__, not checked against the paper).
        """
        return self.tokens / (0.0471 * 2048 * self.tokens**0.462) if self.unit == "tokens" else 2500.0

    @cached_property
    def stride(self) -> float:
        """The number of real steps that one step of a proxy run represents."""
        # With this many steps, the ratio of the batch size to the critical batch size is the same as for the real model. The
        # number is then clipped, so that the simulated run is neither too short nor too long.
        matched = self.steps * PROXY_FEWEST_STEPS / self.fewest_steps
        proxy_steps = min(max(matched, FEWEST_STEPS), self.steps, MOST_STEPS, MOST_GRADIENTS / self.workers)
        return self.steps / proxy_steps


def ask(
    cluster: Mapping[str, Any],
    budget: str | float | None = None,
    target: str | float | None = None,
    batch: int | None = None,
) -> Question:
    """Validate a ``[cluster]`` table and the arguments of ``plan``, and fill in the defaults.

    ``budget`` is the available time, ``target`` a number of tokens, and ``batch`` the global batch size.
    """
    table = dict(cluster)
    cluster_spec = read_cluster(table)
    workload = cluster_spec.job.model
    if workload is None:
        raise Conflict("cluster.model", "The planner needs a named model, for example --model 1b.")
    _make_portable(table)
    # The table gets a batch size per worker instead, in question_for.
    table.pop("global_batch", None)
    if batch is None:
        batch = cluster_spec.job.global_batch
    if target is None and budget is None:
        target = cluster_spec.job.tokens
    if cluster_spec.job.failures is not None:
        message = (
            "The planner simulates runs, which never restart from a checkpoint. Use cluster.faults instead."
        )
        raise Conflict("cluster.failures", message)
    budget_s = None if budget is None else amount("--budget", budget, TIMES)
    if target is None and budget is None and not workload.tokens_per_sample:
        raise Conflict(
            "--target",
            "The model is not a transformer, so there is no default target. Give the number of training samples with "
            "--target, or the available time with --budget.",
        )
    if target is None:
        tokens = TOKENS_PER_PARAMETER * float(workload.parameters)
    else:
        tokens = amount("--target", target, COUNTS)

    def question_for(workers: int, tokens: float) -> Question:
        workers = check_integer("cluster.workers", workers, 2, MOST_WORKERS)
        question = Question(table | {"workers": workers}, tokens, budget_s)
        return question.but(batch=_worker_batch(question, cluster_spec, batch))

    # Take the first number of workers with which the model fits, or else the last.
    *preferred_counts, last_count = _worker_counts(cluster_spec)
    workers = next((count for count in preferred_counts if _fits(question_for(count, tokens))), last_count)
    question = question_for(workers, tokens)
    if target is None and budget_s is not None:
        # Scale the tokens so that the baseline's compute time (ideal_s) equals the budget. This changes the
        # batch size and thus the speed, so they are scaled once more with the batch size fixed.
        question = question_for(workers, tokens * budget_s / question.ideal_s)
        question = dataclasses.replace(question, tokens=question.tokens * budget_s / question.ideal_s)
    _check(question, budget if target is None else None)
    return question


def _make_portable(table: dict[str, Any]) -> None:
    """Remove relative paths, because the specs of a plan must work from any folder."""
    if is_config_path(table.get("model")) or isinstance(table.get("model"), Mapping):
        table["model"] = expand_model(table["model"])
    if os.path.isfile(table.get("file", "")):
        table["file"] = os.path.abspath(table["file"])


def _worker_counts(description: ClusterSpec) -> list[int]:
    """Return the numbers of workers to try, in order, until the model fits."""
    counts = description.worker_counts()
    if description.workers:
        return [description.workers]
    grouped = [count for count in counts if 1 < count <= counts[0]] or counts[:1]
    nearest = min(grouped, key=lambda count: abs(math.log(count / DEFAULT_WORKERS)))
    return [count for count in grouped if count <= nearest]


def _worker_batch(question: Question, description: ClusterSpec, global_batch: int | None) -> int:
    """Return the baseline's sequences per worker: the user's choice, or else the reference batch."""
    workers = question.workers
    if global_batch is not None:
        if check_integer("--batch", global_batch) % workers:
            advice = "The global batch is divided equally among the workers."
            raise InvalidInput("--batch", global_batch, f"a multiple of the {workers} workers", advice)
        return global_batch // workers
    if description.job.batch is not None:
        return description.job.batch
    # The reference is a fraction of the critical batch size (tokens / fewest steps), rounded to a power of
    # two per device.
    batch_tokens = REFERENCE_BATCH * question.tokens / question.fewest_steps
    sequences = batch_tokens / (question.model.tokens_per_sample or 1)
    sequences_per_device = 2 ** max(round(math.log2(sequences / description.total_devices)), 0)
    # Workers of different sizes get the same batch, which each of them must be able to divide among its devices.
    batch_multiple = math.lcm(*(hardware.devices for hardware in description.hardware_of(workers)))
    return batch_multiple * max(
        round(sequences_per_device * description.total_devices / workers / batch_multiple), 1
    )


def _check(question: Question, budget: str | float | None) -> None:
    """Reject a question that cannot be planned. ``budget`` is given if it determined the target."""
    if question.steps < FEWEST_STEPS:
        name = "--budget" if budget else "--target"
        got = budget or f"{question.tokens:.3g} {question.unit}"
        message = (
            f"With {got}, the run would have only {question.steps:.3g} steps, but the planner needs at least {FEWEST_STEPS}. "
            f"Increase {name}, and check its unit: --budget is a duration, such as 3h, and --target is an amount of training "
            "data, such as 20b for 20 billion tokens, not a loss."
        )
        raise Conflict(name, message, got)
    if question.cluster.faults.on_return == "reset":
        raise InvalidInput(
            "faults.on_return",
            "reset",
            "'keep' or 'copy'",
            "The planner cannot reset a worker after an outage, because that would also restart its learning rate schedule.",
        )


def _fits(question: Question) -> bool:
    try:
        return question.baseline_s < math.inf
    except TooLarge:
        return False
