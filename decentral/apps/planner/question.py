"""The input of the planner (model, cluster and training target), and how it is scaled down to the small proxy models."""

from __future__ import annotations

import dataclasses
import math
import os
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from decentral import files
from decentral.config.overrides import overridden
from decentral.cost.cluster_config import TooLarge, with_model
from decentral.cost.cluster_description import ClusterDescription, describe
from decentral.cost.model_config import COUNTS, amount, expand_model, is_config_path, model_from
from decentral.cost.simulated_cluster import CostModelCluster
from decentral.cost.workload.models import Transformer
from decentral.errors import Conflict, InvalidInput, check_integer

TIMES = {"s": 1, "min": 60, "h": 3600, "d": 86400}
TOKENS_PER_PARAMETER = 20
"""The default number of training tokens per model parameter.

The value is from `Hoffmann et al. 2022 <https://arxiv.org/abs/2203.15556>`__. It is checked against Table 3 of the paper, which
gives 20 to 22 tokens per parameter.
"""
REFERENCE_BATCH = 0.2
"""The reference batch size, as a fraction of the critical batch size. It needs 20% more tokens than a very small batch."""
DEFAULT_WORKERS, MOST_WORKERS = 16, 64
"""The default and the largest number of workers.

Unless the user sets ``workers``, nodes are grouped into about ``DEFAULT_WORKERS`` workers. More than ``MOST_WORKERS`` would take
too long to simulate.
"""
FEWEST_STEPS, MOST_STEPS, MOST_GRADIENTS = 100, 3000, 24_000
"""The minimum and maximum number of steps, and the maximum total number of gradients, in a run of a proxy model.

The limits refer to the reference batch size.
"""
NOISE = 3e-4
"""The variance of the label noise of a proxy model, after averaging over all gradients of a run.

This value and the scales of the proxy model were chosen by hand, so that DiLoCo needs about as many additional tokens as in
table 4 of https://arxiv.org/abs/2503.09799.
"""
SMALL, LARGE = 16, 32
"""The widths of the small and the large proxy model."""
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

    def cluster(self, **changes: Any) -> CostModelCluster:
        """Return the user's cluster as a simulated cluster, with the compute times and message sizes of the user's model.

        Keyword arguments override the user's cluster settings, as in ``cluster(batch=64)``.
        """
        return with_model(describe(self.table | changes)) if changes else self._cluster

    @cached_property
    def description(self) -> ClusterDescription:
        """The contents of the cluster file, with the user's overrides applied."""
        return describe(self.table)

    @cached_property
    def _cluster(self) -> CostModelCluster:
        return with_model(self.description)

    def but(self, **changes: Any) -> Question:
        """Return a copy of the planner's input (model, cluster and target) in which some cluster settings are changed.

        Each keyword argument replaces one key of the ``[cluster]`` table.
        """
        return dataclasses.replace(self, table=self.table | changes)

    @property
    def workers(self) -> int:
        """The number of workers. Each holds one replica of the model."""
        return self.table["workers"]

    @property
    def unit(self) -> str:
        """The unit of the training data: ``"tokens"`` for a transformer and ``"samples"`` for any other model."""
        return "tokens" if isinstance(model_from(self.table["model"]), Transformer) else "samples"

    @property
    def steps(self) -> float:
        """The number of steps that all-reduce training takes to process ``self.tokens`` tokens and reach the target loss."""
        return self.tokens / (self.cluster().tokens * self.workers)

    @property
    def ideal_s(self) -> float:
        """The time in seconds that all-reduce would need to reach the target if no worker ever waited."""
        return self.steps / self.cluster().gradient_rate(self.workers)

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
        """The factor by which the planner's simulated runs have fewer steps than the real training.

        Simulating the real training would take too long, so the planner trains a small stand-in model for fewer steps. With a
        stride of 100, one simulated step represents 100 real steps.
        """
        # With this many steps, the ratio of the batch size to the critical batch size is the same as for the real model. The
        # number is then clipped, so that the simulated run is neither too short nor too long.
        matched = self.steps * PROXY_FEWEST_STEPS / self.fewest_steps
        return self.steps / min(
            max(matched, FEWEST_STEPS), self.steps, MOST_STEPS, MOST_GRADIENTS / self.workers
        )


def ask(
    cluster: str | os.PathLike | Mapping, model: str | Mapping, budget: str | float | None, target: str | float | None,
    batch: int | None, settings: Mapping[str, Any],
) -> Question:  # fmt: skip
    """Validate the arguments of :func:`~decentral.apps.planner.plan`, fill in the defaults and return them as a ``Question``."""
    if isinstance(model, str) and model.endswith(".toml"):
        model = files.read_toml(model, "--model").get("model", {})
    if is_config_path(model) or isinstance(model, Mapping):  # The runs of a plan must not depend on the file.
        model = expand_model(model)
    for key in {"batch", "kind", "extra_bytes_per_parameter"} & settings.keys():
        raise Conflict(
            f"--set {key}",
            f"The planner chooses {key} itself, so it cannot be set to {settings[key]!r}. Use --batch for the batch size, "
            "--only to select methods, and --set speeds=[...] for the speeds of the workers.",
            settings[key],
        )
    if not isinstance(cluster, Mapping):  # The plan's specs must work from any folder.
        cluster = {"file": os.path.abspath(cluster) if os.path.isfile(cluster) else os.fspath(cluster)}
    table = overridden(cluster, settings)
    description = describe(table)
    table = overridden({**cluster, "model": model}, settings)
    workload = model_from(table["model"])
    budget_s = None if budget is None else amount("--budget", budget, TIMES)
    if target is None and budget is None and not isinstance(workload, Transformer):
        raise Conflict(
            "--target",
            "The model is not a transformer, so there is no default target. Give the number of training samples with "
            "--target, or the available time with --budget.",
        )
    tokens = (
        TOKENS_PER_PARAMETER * float(workload.parameters)
        if target is None
        else amount("--target", target, COUNTS)
    )
    counts = description.worker_counts()
    grouped = [count for count in counts if 1 < count <= counts[0]] or counts[:1]
    nearest = min(grouped, key=lambda count: abs(math.log(count / DEFAULT_WORKERS)))
    default_counts = [count for count in grouped if count <= nearest]

    def on(workers: int, tokens: float) -> Question:
        question = Question(
            table | {"workers": check_integer("workers", workers, 2, MOST_WORKERS)}, tokens, budget_s
        )
        if batch is not None:
            if check_integer("--batch", batch) % workers:
                raise InvalidInput(
                    "--batch",
                    batch,
                    f"a multiple of the {workers} workers",
                    "The global batch is divided equally among the workers.",
                )
            return question.but(batch=batch // workers)
        sequences = REFERENCE_BATCH * tokens / question.fewest_steps / getattr(workload, "sequence", 1)
        each = 2 ** max(round(math.log2(sequences / description.devices)), 0)
        # Workers of different sizes get the same batch, which each of them must be able to divide among its devices.
        unit = math.lcm(*(one.devices for one in description.hardware_of(workers)))
        return question.but(batch=unit * max(round(each * description.devices / workers / unit), 1))

    *smaller, largest = [description.tables["workers"]] if "workers" in description.tables else default_counts
    workers = next((count for count in smaller if _fits(on(count, tokens))), largest)
    question = on(workers, tokens)
    if target is None and budget_s is not None:
        question = on(workers, tokens * budget_s / question.ideal_s)
        question = dataclasses.replace(question, tokens=question.tokens * budget_s / question.ideal_s)
    if question.steps < FEWEST_STEPS:
        name, got = (
            ("--budget", budget)
            if target is None and budget
            else ("--target", f"{question.tokens:.3g} {question.unit}")
        )
        message = (
            f"With {got}, the run would have only {question.steps:.3g} steps, but the planner needs at least {FEWEST_STEPS}. "
            f"Increase {name}, and check its unit: --budget is a duration, such as 3h, and --target is an amount of training "
            "data, such as 20b for 20 billion tokens, not a loss."
        )
        raise Conflict(name, message, got)
    if question.cluster().faults.on_return == "reset":
        raise InvalidInput(
            "faults.on_return",
            "reset",
            "'keep' or 'copy'",
            "The planner cannot reset a worker after an outage, because that would also restart its learning rate schedule.",
        )
    unused = description.unused("plan", question.workers)
    for message in (*question.cluster().warnings, *unused):
        warnings.warn(message, stacklevel=3)
    return question


def _fits(question: Question) -> bool:
    try:
        question.cluster()
    except TooLarge:
        return False
    return True
