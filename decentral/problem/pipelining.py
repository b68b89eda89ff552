"""What pipelines and direct feedback alignment need from a problem."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict

Stages = Any
"""A model as a sequence of stages, which ``Problem.stages`` provides.

``decentral.problem.Stages`` describes it.
"""


def required_stages(problem: Any, method: str) -> Stages:
    """Return a problem's stages, or raise an error that names the ``method`` that needs them."""
    if problem.model is None:
        reason = (
            "is not a neural network. Use one such as mlp, or pass your own to from_loss or "
            "from_torch with stages=[...]."
        )
    elif problem.stages is None and problem.stages_error:
        reason = (
            "could not be split into stages. Pass stages=[...] when you create "
            f"it. {problem.stages_error}"
        )
    elif problem.stages is None:
        reason = (
            "does not expose its layers. Pass stages=[...] when you create it, or use a "
            "Sequential model."
        )
    elif len(problem.stages) < 2:
        reason = (
            "has only one stage with parameters. Add hidden layers, or list smaller parts "
            "in stages=[...]."
        )
    elif problem.batches.has_unequal_batches:
        message = (
            f"{method} needs batches of one size, but those of the workers differ. Give all "
            f"workers one batch size of at most {problem.shard_sizes.min()}."
        )
        got = "full" if problem.is_full_batch else problem.batch_size
        raise Conflict("problem.batch_size", message, got)
    else:
        return problem.stages
    message = (
        f"{method} needs a model of at least two stages, but the problem {problem.name!r} {reason}"
    )
    raise Conflict("problem", message, problem.name)


def pipeline_lengths(problem: Any) -> list[int]:
    """List the numbers of stages with which a problem's workers form whole pipelines."""
    count = len(required_stages(problem, "A pipeline"))
    n = problem.n_workers
    lengths = [length for length in range(2, count + 1) if n % length == 0]
    if not lengths:
        message = (
            f"A pipeline of this model has at least 2 and at most {count} stages, each on its own "
            f"worker, so n = {n} workers cannot form pipelines of equal length. Change n, for "
            f"example to {count}."
        )
        raise Conflict("problem.n", message, n)
    return lengths


def pipeline_stages(problem: Any, *, distinct: bool) -> Stages:
    """Group the stages of a pipelined problem into one stage for each worker of a pipeline.

    Equal stages share their compiled code unless their ``labels`` differ. With ``distinct`` or tied
    weights, none do.
    """
    # The stages depend on the shape of a batch, and a full batch grows with pooled data.
    layers = required_stages(
        problem if problem.is_full_batch else problem._unpipelined, "A pipeline"
    )
    count = problem.workers_per_model
    for name, owners in layers.state.owners().items():
        if len(owners) > 1:
            message = (
                f"The stages {owners[0]} and {owners[-1]} both update {name}. Give each "
                "stage its own layer."
            )
            raise Conflict("stages", message)
    stages = layers.balanced(count)
    if distinct or stages.params.tied:
        return dataclasses.replace(stages, labels=range(count))
    if problem.roles is None:
        return stages
    # The µP roles of a stage's tensors scale its updates, so stages with other roles
    # need their own code.
    roles_by_stage = [tuple(jax.tree.leaves(roles)) for roles in stages.params.split(problem.roles)]
    return dataclasses.replace(stages, labels=roles_by_stage)


def check_same_stages(problems: Sequence[Any]) -> None:
    """Check that the first problem's stages, which all seeds use, compute the others' losses."""
    first, *others = dict.fromkeys(problems)
    key = jax.random.key(0)

    def settings(problem: Any) -> Any:
        return (
            problem.stages.batch,
            problem.stages.shapes,
            problem.accumulate,
            len(problem.shards["count"]),
        )

    def loss(problem: Any) -> jax.Array:
        return problem.stages.objective(
            first.initial(key), first.model.initial_state(), example_batch(first), key
        )

    for other in others:
        if settings(other) != settings(first) or (
            other.model is not first.model and not np.isclose(loss(other), loss(first))
        ):
            raise Conflict(
                "problem",
                "With a pipeline or feedback alignment, the problems of the seeds may differ only "
                "in their data and their trainable parameters. Simulate them in separate runs.",
            )


def example_batch(problem: Any, samples: int | None = None) -> PyTree:
    """Return a fixed batch for a problem's stages.

    If they take any size, it has about ``samples`` samples from all workers.
    """
    batch = problem.batches.example
    if samples and problem.stages.takes_any_batch_size:
        shards = dict.fromkeys(problem.data)
        per_shard = math.ceil(samples / len(shards))
        parts = [shard.read(np.arange(min(len(shard), per_shard))) for shard in shards]
        batch = jax.tree.map(lambda *leaves: np.concatenate(leaves), *parts)
    return jax.tree.map(
        lambda leaf, shape: jnp.asarray(leaf, shape.dtype), batch, problem.stages.batch
    )
