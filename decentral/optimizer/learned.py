"""A learned optimizer as an optax transformation. A small network maps each parameter's gradient history to its update.

The architecture is small_fc_lopt (Metz et al. 2022, "Practical tradeoffs between memory, compute, and performance in learned
optimizers"), which µLO (https://arxiv.org/abs/2406.00153) meta-trains under the maximal update parametrization (µP).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral.errors import Conflict
from decentral.optimizer.blocks import Blocks, as_blocks, from_blocks
from decentral.optimizer.meta_parameters import MetaParameters

__all__ = ["LearnedState", "learned"]

MOMENTUM = (0.9, 0.99, 0.999)
RMS = (0.999,)
ADAFACTOR = (0.9, 0.99, 0.999)
N_FEATURES = 28
ELEMENTWISE = np.array([*range(13), 25, 26, 27])
"""The indices of the input features that have a separate value for every parameter of a tensor.

They are the gradient, the parameter, the momenta (3), the second moment, the momenta divided by the root of the second moment
(3), the inverse of that root, the preconditioned gradients (3) and the preconditioned momenta (3).
"""
BY_ROW = np.array([13, 14, 15, 19, 20, 21])
BY_COLUMN = np.array([16, 17, 18, 22, 23, 24])
"""The indices of the input features that a row or a column shares, which are Adafactor's factors and their inverse roots.

For a vector, the row features and the column features are equal.
"""
TIMES = (1, 3, 10, 30, 100, 300, 1000, 3000, 10_000, 30_000, 100_000)
"""The scales, in steps, of the time features ``tanh(t / scale - 1)``. The released code has the -1, but the paper omits it."""


class LearnedState(NamedTuple):
    """The state of the learned optimizer, which consists only of arrays.

    Except for ``count``, each attribute is a pytree like the parameters. The shapes below are for a tensor of shape S.

    Attributes:
        count: The number of steps so far.
        momentum: Three moving averages of the gradient, shape ``(3, *S)``.
        rms: The moving average of the squared gradient, shape S.
        adafactor: A tuple of further moving averages of the squared gradient, as in Adafactor. Each array has a leading axis of
            length 3, for three decay rates. For a vector or a scalar, the tuple has one array of shape ``(3, *S)``. For a tensor
            with two or more axes, it has two arrays. They hold the squared gradient averaged over the tensor's largest axis and
            over its second-largest axis.
    """

    count: Any
    momentum: Any
    rms: Any
    adafactor: Any


class Epsilons(NamedTuple):
    """The small constants that prevent divisions by zero in the learned optimizer. :func:`learned` describes each of them."""

    feature: Any
    rms: Any
    factor: Any
    preconditioner: Any
    square: Any


def learned(
    meta_parameters: MetaParameters,
    *,
    step_multiplier: float | Callable | None = None,
    exponent_multiplier: float = 0.001,
    feature_epsilon: float = 1e-5,
    rms_epsilon: float = 1e-6,
    factor_epsilon: float = 1e-8,
    preconditioner_epsilon: float = 1e-9,
    square_epsilon: float = 1e-30,
) -> optax.GradientTransformation:
    """Return the learned optimizer with the given meta-parameters as an optax transformation.

    A small neural network computes the update of each scalar parameter. From the network's two outputs, a direction d and a
    log-magnitude m, the update is ``-step_multiplier * d * exp(exponent_multiplier * m)``. The network has 39 inputs:

    - 11 features of the step count.
    - 28 features of the parameter, its gradient, and moving averages of the gradient and its square. As in Adafactor, some of
      them use the averages of the squared gradient over the rows and the columns of the tensor.

    Each of the 28 features is divided by its root mean square over the tensor. The update is therefore nearly independent of the
    scale of the gradients. This independence holds for gradients above about 3e-3, if the arguments ending in ``_epsilon`` have
    their defaults. These defaults are those of the authors' code.

    Args:
        meta_parameters: The weights of the neural network and the decay rates of the moving averages.
        step_multiplier: The factor on every update, or a function that maps the step count to this factor. The default is 0.001.
            The authors' code has the same default, except that it uses 0.01 under the maximal update parametrization (µP).
        exponent_multiplier: The factor on the log-magnitude m.
        feature_epsilon: The constant that is added to the mean square of each feature before the normalization.
        rms_epsilon: The constant that is added to the second moment before the momentum is divided by its square root.
        factor_epsilon: The constant that is added to the row and column averages before their inverse roots become features.
        preconditioner_epsilon: The constant that keeps the denominators of Adafactor's preconditioner positive. This
            preconditioner is built from a row factor and a column factor, and the constant is a lower limit on both. It is also
            added to the denominator of the row factor, which is the mean of the row averages.
        square_epsilon: The constant that is added to the squared gradient before it is averaged over rows and columns.

    Returns:
        An optax transformation whose state is a :class:`LearnedState`. Its ``update`` raises ``InvalidInput`` unless ``params``
        is passed.

    References:
        Metz et al. 2022, "Practical tradeoffs between memory, compute, and performance in learned optimizers". Thérien et al.,
        µLO, https://arxiv.org/abs/2406.00153.
    """
    epsilons = Epsilons(feature_epsilon, rms_epsilon, factor_epsilon, preconditioner_epsilon, square_epsilon)
    multiplier = 0.001 if step_multiplier is None else step_multiplier

    def init(params: Any) -> LearnedState:
        leaves, structure = jax.tree.flatten(params)
        zeros = [jnp.zeros_like(leaf) for leaf in leaves]
        tripled = [jnp.zeros((3, *jnp.shape(leaf)), jnp.result_type(leaf)) for leaf in leaves]
        factors = [_initial_factors(leaf) for leaf in leaves]
        of_params = structure.unflatten
        return LearnedState(
            jnp.zeros((), jnp.int32), of_params(tripled), of_params(zeros), of_params(factors)
        )

    def update(updates: Any, state: LearnedState, params: Any = None) -> tuple[Any, LearnedState]:
        if params is None:
            message = "A learned optimizer needs the current parameters, but params is None. Call update(updates, state, params)."
            raise Conflict("params", message)
        gradients, structure = jax.tree.flatten(updates)
        others = [structure.flatten_up_to(tree) for tree in (params, *state[1:])]
        size = multiplier(state.count) if callable(multiplier) else multiplier
        moved = [
            _update_of_tensor(meta_parameters, epsilons, exponent_multiplier, size, state.count, *tensor)
            for tensor in zip(gradients, *others, strict=True)
        ]
        steps, *memory = (structure.unflatten(column) for column in zip(*moved, strict=True))
        return steps, LearnedState(state.count + 1, *memory)

    return optax.GradientTransformation(init, update)


def _decays(offsets: Any, bases: tuple[float, ...]) -> Any:
    """Return the decay rates of the learned optimizer's moving averages.

    Each rate is a fixed default from ``bases``, such as 0.9, adjusted by a meta-learned value from ``offsets``. The formula is
    ``1 - (1 - base) * exp(10 * offset)``, so an offset of 0 gives the default.
    """
    return 1 - (1 - np.asarray(bases)).astype(offsets.dtype) * jnp.exp(10 * offsets)


def factored_axes(shape: tuple[int, ...]) -> tuple[int, int] | None:
    """Return the largest and the second-largest axis of a shape, or None if it has fewer than two. Later axes win ties.

    As in Adafactor, the learned optimizer averages a tensor's squared gradient over each of these two axes.
    """
    if len(shape) < 2:
        return None
    order = np.argsort(shape, kind="stable")
    return int(order[-1]), int(order[-2])


def _initial_factors(leaf: Any) -> tuple[Any, ...]:
    shape, axes = jnp.shape(leaf), factored_axes(jnp.shape(leaf))
    shapes = [shape] if axes is None else [(*shape[:axis], *shape[axis + 1 :]) for axis in axes]
    return tuple(jnp.zeros((3, *one), jnp.result_type(leaf)) for one in shapes)


def _average(decays: Any, before: Any, now: Any) -> Any:
    """Return several exponential moving averages of one quantity, each with its own decay rate, after a new value.

    Args:
        decays: The k decay rates, shape ``(k,)``.
        before: The previous averages, shape ``(k, *now.shape)``.
        now: The new value.
    """
    decays = decays.reshape(decays.shape + (1,) * now.ndim)
    return decays * before + (1 - decays) * now


def _update_of_tensor(
    meta: MetaParameters,
    epsilons: Epsilons,
    exponent_multiplier: Any,
    step_multiplier: Any,
    count: Any,
    gradient: Any,
    params: Any,
    momentum: Any,
    rms: Any,
    adafactor: tuple[Any, ...],
) -> tuple[Any, Any, Any, tuple[Any, ...]]:
    """Compute the learned optimizer's update for one parameter tensor.

    The optimizer keeps moving averages of the gradient and of its square. From these, it computes a vector of features for each
    entry of the tensor. A small neural network with the weights ``meta`` maps each vector to the update of that entry.

    Returns:
        A tuple ``(update, momentum, rms, adafactor)``, all in the tensor's dtype. ``update`` is to be added to the tensor. The
        others are the new moving averages: of the gradient, of its square, and of the square's row and column means.
    """
    dtype = params.dtype
    meta, epsilons = jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), (meta, epsilons))
    gradient = gradient.astype(dtype)
    momentum = _average(_decays(meta.momentum_decays, MOMENTUM), momentum, gradient)
    rms = _average(jnp.clip(_decays(meta.rms_decays, RMS), 0, 1), rms[None], gradient**2)[0]
    decays = jnp.clip(_decays(meta.adafactor_decays, ADAFACTOR), 0, 1)
    axes, floor = factored_axes(params.shape), epsilons.preconditioner
    # Two shortcuts save work in the first layer. A feature that a whole row or column of the tensor shares is processed only
    # once. The features are normalized by rescaling the layer's weights instead of the features themselves.
    (first, bias), *rest = meta.layers
    time = time_features(count, dtype) @ first[N_FEATURES:]
    added = [(bias + time).reshape(-1, 1, 1, 1)]
    inputs = [gradient[None], params[None], momentum, rms[None]]
    if axes is None:
        (diagonal,) = adafactor = (_average(decays, adafactor[0], gradient**2),)
        by_gradient = jax.lax.rsqrt(jnp.maximum(diagonal + floor, floor))
        inputs += [
            by_gradient,
            jax.lax.rsqrt(diagonal + epsilons.rms),
            *_and_inverse_root(diagonal, epsilons),
        ]
        first = jnp.concatenate([first[ELEMENTWISE], first[BY_ROW] + first[BY_COLUMN]])
    else:
        square = gradient**2 + epsilons.square
        row, column = adafactor = tuple(
            _average(decays, before, square.mean(axis)) for before, axis in zip(adafactor, axes, strict=True)
        )
        row, column = (jnp.expand_dims(one, 1 + axis) for one, axis in zip(adafactor, axes, strict=True))
        share = row / (row.mean(1 + axes[1], keepdims=True) + floor)
        inputs += [jax.lax.rsqrt(jnp.maximum(factor, floor)) for factor in (share, column)]
        for values, places in ((row, BY_ROW), (column, BY_COLUMN)):
            values = as_blocks(jnp.concatenate(_and_inverse_root(values, epsilons)), axes)
            mean_square = (values**2).mean((1, 2, 3))
            added.append(jnp.tensordot(_scaled(first[places], mean_square, epsilons).T, values, 1))
        first = first[ELEMENTWISE]
    inputs = [as_blocks(values, axes) for values in inputs]
    blocks = Blocks(inputs[0].shape[1:])

    def features(block: Any) -> Any:
        gradient, params, momentum, rms, *more = (blocks.cut(values, block) for values in inputs)
        inverse = jax.lax.rsqrt(rms + epsilons.rms)
        if axes is None:
            by_gradient, by_momentum, *more = more
        else:
            by_gradient = by_momentum = more.pop() * more.pop()
        values = [
            gradient,
            params,
            momentum,
            rms,
            momentum * inverse,
            inverse,
            by_gradient * gradient,
            by_momentum * momentum,
        ]
        return values + more

    def squares(block: Any, totals: Any) -> Any:
        new = blocks.new(block)
        return [
            total + jnp.where(new, part**2, 0) for total, part in zip(totals, features(block), strict=True)
        ]

    if blocks.count == 1:
        mean_square = (jnp.concatenate(features(None)) ** 2).mean((1, 2, 3))
    else:
        shapes = jax.eval_shape(features, jnp.int32(0))
        totals = blocks.fold(squares, [jnp.zeros(part.shape, dtype) for part in shapes])
        mean_square = jnp.concatenate([total.sum((1, 2, 3)) for total in totals]) / params.size
    first = _scaled(first, mean_square, epsilons).T

    def stepped(block: Any, steps: Any) -> Any:
        # Reshape to matrices, because products of arrays with more axes are slower.
        values = first @ jnp.concatenate(features(block)).reshape(first.shape[1], -1)
        values = values.reshape(-1, *blocks.size)
        values = (values + sum(blocks.cut(part, block) for part in added)).reshape(len(values), -1)
        for weight, bias in rest:
            values = weight.T @ jax.nn.relu(values) + bias[:, None]
        direction, magnitude = values
        step = -direction * jnp.exp(magnitude * exponent_multiplier) * step_multiplier
        return blocks.put(steps, step.astype(dtype).reshape(blocks.size), block)

    steps = blocks.fold(stepped, jnp.zeros(inputs[0].shape[1:], dtype))
    return from_blocks(steps, params.shape, axes), momentum, rms, adafactor


def _and_inverse_root(values: Any, epsilons: Epsilons) -> list[Any]:
    return [values, jax.lax.rsqrt(values + epsilons.factor)]


def _scaled(weights: Any, mean_square: Any, epsilons: Epsilons) -> Any:
    """Fold the normalization of a neural network's input features into the weights of its first layer.

    Applying the returned weights to the raw features is the same as applying ``weights`` to features with a root mean square of
    1. ``weights`` has the shape ``(features, hidden width)``, and ``mean_square`` holds the mean square of each feature.
    """
    return weights * jax.lax.rsqrt(mean_square + epsilons.feature)[:, None]


def time_features(count: Any, dtype: Any) -> Any:
    """Encode the step count as 11 input features for the learned optimizer's neural network, shape ``(11,)``.

    The features are ``tanh(count / t - 1)`` for time scales t from 1 to 100,000 steps.
    """
    return jnp.tanh(jnp.asarray(count, dtype) / jnp.asarray(TIMES, dtype) - 1)
