"""The coordinate check, which measures how the updates of each layer scale with the width.

In µP, the change after a few steps does not depend on the width. If it grows with the width, a
learning rate that suits a narrow network is too large for a wide one. See Tensor Programs V (Yang
et al. 2022, appendix D) and figure 2 of `µLO <https://arxiv.org/abs/2406.00153>`__. The criterion
is checked against the README of https://github.com/microsoft/mup, which applies it to the outputs
themselves instead of their change. The appendix number is not checked against the paper.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.arrays import default_device
from decentral._internal.pytrees import PyTree
from decentral.data.prefetch import Prefetcher
from decentral.errors import Conflict, InvalidInput, check_integer
from decentral.optimizer.base import Optimizer, as_optimizer
from decentral.plotting.coordinate_check import CoordinateCheck
from decentral.problem.base import Problem
from decentral.problem.model_state import ModelTensors

__all__ = ["CoordinateCheck", "coordinate_check"]


def coordinate_check(
    build: Callable[[int], Problem],
    widths: Sequence[int],
    optimizer: Optimizer,
    *,
    steps: Sequence[int] = (1, 3, 10),
    seeds: int = 3,
) -> CoordinateCheck:
    """Train a model briefly at several widths, and measure how each layer's outputs change.

    This is the standard test of the maximal update parametrization (µP), in which the change must
    not depend on the width. Each model is trained by a single worker, and its outputs before and
    after training are compared on a fixed set of samples.

    Args:
        build: A function that returns the problem for a given width. Any neural network works, and
            its layers are named after their weights. A problem from ``Problem.from_sample_loss``
            needs the argument ``activations``.
        widths: At least two widths, in increasing order.
        optimizer: A ``decentral.Optimizer`` with a learning rate, in either the standard
            parametrization or µP.
        steps: The numbers of steps after which the change is measured, in increasing order.
        seeds: The number of seeds. Each draws its own mini-batches, and its own initial parameters
            unless these are fixed.

    Returns:
        A ``CoordinateCheck``. It holds the standard deviation of the change in each layer's
        outputs, in an array of shape ``(widths, steps, seeds, layers)``. It also holds the widths,
        the steps and the names of the layers.

    Raises:
        InvalidInput: The problem does not expose the outputs of its layers, the optimizer has no
            learning rate, or ``widths`` or ``steps`` is not increasing. It is also an error to use
            a µP optimizer on a problem without µP.

    Example:
        >>> from decentral import Optimizer, problem
        >>> from decentral.experiment.coordinate_check import coordinate_check
        >>> def build(width):
        ...     return problem.mlp(
        ...         1, data="teacher", hidden=(width, width), batch_size=64, parametrization="mup"
        ...     )
        >>> check = coordinate_check(
        ...     build,
        ...     (16, 64),
        ...     Optimizer("adam", learning_rate=0.01, parametrization="mup"),
        ...     seeds=1,
        ... )
        >>> check.layers
        ('layer 1', 'layer 2', 'logits')
    """
    widths = _increasing("widths", widths, 2)
    steps = _increasing("steps", steps, 1)
    check_integer("seeds", seeds)
    optimizer = as_optimizer(optimizer)
    if optimizer.needs_learning_rate:
        raise InvalidInput(
            "optimizer.learning_rate",
            None,
            "a finite number >= 0",
            "The coordinate check needs an explicit learning rate.",
        )
    layers, changes = zip(
        *(_changes(build(width), optimizer, steps, seeds) for width in widths), strict=True
    )
    if len(set(layers)) > 1:
        raise Conflict(
            "build",
            "The function build returns models with different layers for different widths. "
            "Change it so that the models differ only in their width.",
        )
    return CoordinateCheck(layers[0], widths, steps, np.array(changes))


def _changes(
    problem: Problem, optimizer: Optimizer, steps: Sequence[int], seeds: int
) -> tuple[tuple[str, ...], np.ndarray]:
    """Return how far each layer's outputs have moved after each of ``steps``, for each seed.

    Return the layers' names and the standard deviations of the changes,
    shape ``(steps, seeds, layers)``.
    """
    optimizer = optimizer.bound_to(problem)
    descend = jax.jit(optimizer.descend)
    gradient = _gradient_of(problem)
    changes = []
    initial_outputs = {}
    for seed in range(seeds):
        init_key, batch_key = jax.random.split(jax.random.key(seed))
        params = problem.initial(init_key)
        optimizer_state = optimizer.transformation().init(params)
        initial_outputs = problem.layer_outputs(params)
        if not initial_outputs:
            raise Conflict(
                "build",
                f"The problem {problem.name} does not provide the outputs of its layers. Use a "
                "neural network, or pass activations to Problem.from_sample_loss.",
            )
        for step in range(steps[-1]):
            params, optimizer_state = descend(
                params, gradient(params, batch_key, np.uint32(step)), optimizer_state
            )
            if step + 1 in steps:
                outputs = problem.layer_outputs(params)
                changes.append(
                    [
                        _spread(initial_outputs[layer], outputs.get(layer))
                        for layer in initial_outputs
                    ]
                )
    return tuple(initial_outputs), np.array(changes).reshape(seeds, len(steps), -1).swapaxes(0, 1)


def _gradient_of(problem: Any) -> Callable:
    """Return the first worker's gradient as a function of parameters, stream and step."""
    if problem.model is None:
        return jax.jit(
            lambda params, key, step: problem.gradient(
                params, problem.shards, jnp.int32(0), key, step
            )
        )

    Prefetcher.invalidate_all()

    def gradient(params: PyTree, key: jax.Array, step: int) -> PyTree:
        point = ModelTensors(params, problem.model.initial_state(), None, None)
        return problem.oracles.eager_gradient(point, 0, key, step, default_device()).tensors

    return gradient


def _spread(before: jax.Array, after: Any) -> float:
    """Return the standard deviation of a change, or NaN if the shape has changed."""
    if np.shape(before) != np.shape(after):
        return math.nan
    return float(np.std(np.asarray(after, float) - np.asarray(before, float)))


def _increasing(name: str, values: Sequence[int], least: int) -> tuple[int, ...]:
    if not isinstance(values, Sequence):
        raise InvalidInput(name, values, "a list of integers", f"For example, {name}=(10, 30).")
    values = tuple(check_integer(name, value) for value in values)
    if len(values) < least or any(a >= b for a, b in itertools.pairwise(values)):
        raise InvalidInput(
            name, list(values), f"a strictly increasing list of length at least {least}"
        )
    return values
