"""One copy of the parameters, whose all-reduces run while the next gradients are computed: ACCO, DPU and WP."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral.algorithm.base import WithOptimizer, choose, pytree, static
from decentral.errors import check_flag
from decentral.protocol.base import Environment, Requirements


@pytree
class Overlapping(WithOptimizer):
    """Base of algorithms that say what an all-reduce does: ``reduce``.

    There is one copy of the optimizer's accumulators too (sharded over the workers), so there is no choice of keeping them local.
    """

    def requirements(self, environment: Environment) -> Requirements:
        """One copy, and gradients that come while the next ones are computed."""
        return Requirements(patterns=("batches",))

    def update(self, state, gradient, key):
        return self.reduce(state, gradient, 1, key)


class ACCOState(NamedTuple):
    """What is kept between two all-reduces.

    Attributes:
        x: parameters.
        ahead: where gradients are taken: ``x``, or the estimate of what it will be.
        half: mean of the gradients of the estimate that was made last: the first half of the next batch.
        count: how many they are.
        rounds: all-reduces so far.
        optimizer: the optimizer's state.
    """

    x: Any
    ahead: Any
    half: Any
    count: Any
    rounds: Any
    optimizer: Any


@pytree
class ACCO(Overlapping):
    r"""Two all-reduces per update, both overlapped: the first half of a batch estimates where the whole batch will lead to.

    With :math:`\mathrm{Opt}(\theta, g)` a step of any optimizer, and means over the micro-batches of all workers,

    .. math::
        \tilde\theta_{t+1} &= \mathrm{Opt}(\theta_t, \operatorname{mean}(\tilde g_t)) \\
        \theta_{t+1} &= \mathrm{Opt}(\theta_t, \operatorname{mean}(\tilde g_t, g_t))

    where :math:`\tilde g_t` are gradients at :math:`\tilde\theta_t`, taken while :math:`\theta_t` was reduced, and
    :math:`g_t` gradients at :math:`\theta_t`, taken while the estimate :math:`\tilde\theta_{t+1}` was. The optimizer's state
    after an estimate is thrown away. No gradient is older than the step that uses it, but for the error of the estimate.
    With SGD on a curvature a / learning rate it is stable for a < 2, as without overlap; DPU up to 1 and WP up to 0.618.

    A learning-rate schedule advances once per update, that is with every second all-reduce. (The released code gives its
    schedule's length in gradients and advances it in the same way: it is hardly begun when the run ends.)

    Args:
        released: as the authors' code computes: the optimizer's state after the very first estimate is kept (its steps are
            then 1, 2, 2, 3, 3, ... after the all-reduces instead of 0, 1, 1, 2, 2, ...).

    References:
        Nabli et al.: ACCO: Accumulate while you communicate (NeurIPS 2025; arXiv 2406.02613), read, and its released code.
    """

    released: bool = static(default=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_flag("algorithm.released", self.released)

    @property
    def events_per_update(self) -> int:
        """An estimate and an update."""
        return 2

    def init(self, params, key) -> ACCOState:
        none = jax.tree.map(jnp.zeros_like, params)
        zero = jnp.zeros((), jnp.int32)
        return ACCOState(params, params, none, zero, zero, self.optimizer.transformation().init(params))

    def reduce(self, state, gradient, count, key) -> ACCOState:
        estimates = state.rounds % 2 == 0
        # Nothing is left of the first half of the batch before.
        mean, total = together(state.half, jnp.where(estimates, 0, state.count), gradient, count)
        ahead, optimizer = self.optimizer.descend(state.x, mean, state.optimizer)
        discards = estimates & (state.rounds > 0) if self.released else estimates
        return ACCOState(
            choose(estimates, state.x, ahead),
            ahead,
            mean,
            total,
            state.rounds + 1,
            choose(discards, state.optimizer, optimizer),
        )

    def query_point(self, state):
        return state.ahead


class DPUState(NamedTuple):
    """What is kept between two all-reduces.

    Attributes:
        x: parameters.
        mean: of the gradients of the last all-reduce; empty where none is used again.
        count: how many they were.
        rounds: all-reduces so far.
        optimizer: the optimizer's state.
    """

    x: Any
    mean: Any
    count: Any
    rounds: Any
    optimizer: Any


@pytree
class DPU(Overlapping):
    r"""Delayed parameter updates: every all-reduce is one, by gradients at the parameters of one update before.

    .. math:: \theta_{t+1} = \mathrm{Opt}(\theta_t, \operatorname{mean}(g(\theta_{t-1})))

    With SGD on a curvature a / learning rate it is stable for a < 1 (:math:`z^2 - z + a`), half as far as without overlap.
    The schedule of a learning rate advances once per all-reduce. Pipe-SGD with a pipeline of two is the same. For
    ZeRO-Offload's synchronous beginning take ``Overlapped(warm_up=40)``.

    Args:
        released: as ACCO's code computes its baseline: gradients are set to zero after every second all-reduce only, so that
            those of each other one are used again in the next.
        first_twice: the gradients of the first all-reduce count in the second one too, as both are taken at the initial
            parameters (not so after a warm-up): what the recorded runs of the paper's formula do.

    References:
        Ren et al.: ZeRO-Offload (USENIX ATC 2021), recalled; ACCO's released code.
    """

    released: bool = static(default=False)
    first_twice: bool = static(default=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_flag("algorithm.released", self.released)
        check_flag("algorithm.first_twice", self.first_twice)

    def init(self, params, key) -> DPUState:
        zero = jnp.zeros((), jnp.int32)
        mean = jax.tree.map(jnp.zeros_like, params) if self.released or self.first_twice else ()
        return DPUState(params, mean, zero, zero, self.optimizer.transformation().init(params))

    def reduce(self, state, gradient, count, key) -> DPUState:
        mean, kept, total = gradient, (), jnp.asarray(count, jnp.int32)
        if self.released or self.first_twice:
            again = state.rounds % 2 == 1 if self.released else state.rounds == 1
            mean, total = together(state.mean, jnp.where(again, state.count, 0), gradient, count)
            kept = mean
        x, optimizer = self.optimizer.descend(state.x, mean, state.optimizer)
        return DPUState(x, kept, total, state.rounds + 1, optimizer)


class WPState(NamedTuple):
    """``x``: parameters; ``ahead``: where they are expected after the next update; ``optimizer``: the optimizer's state."""

    x: Any
    ahead: Any
    optimizer: Any


@pytree
class WP(Overlapping):
    r"""Weight prediction: DPU with its gradients taken where the parameters would be after one more step along the same one.

    .. math::
        \theta_{t+1} &= \mathrm{Opt}(\theta_t, \operatorname{mean}(g(q_{t-1}))) \\
        q_{t+1} &= \mathrm{Opt}(\theta_{t+1}, \operatorname{mean}(g(q_{t-1})))

    The optimizer's state after the second is thrown away. With SGD on a curvature a / learning rate it is stable for
    a < 0.618 (:math:`z^3 - z^2 + 2az - a`). The schedule of a learning rate advances once per all-reduce.

    References:
        Chen et al.: Efficient and robust parallel DNN training through model parallelism on multi-GPU platform (2018),
        recalled; as ACCO's paper compares with it, read.
    """

    @property
    def optimizer_steps(self) -> int:
        """The update, and the one that is expected."""
        return 2

    def init(self, params, key) -> WPState:
        return WPState(params, params, self.optimizer.transformation().init(params))

    def reduce(self, state, gradient, count, key) -> WPState:
        x, optimizer = self.optimizer.descend(state.x, gradient, state.optimizer)
        ahead, _ = self.optimizer.descend(x, gradient, optimizer)
        return WPState(x, ahead, optimizer)

    def query_point(self, state):
        return state.ahead


def together(mean, count, other, others):
    """``(mean, count)`` of ``count`` gradients of one mean and ``others`` of an ``other``."""
    others = jnp.asarray(others, jnp.int32)
    total = count + others
    share = jnp.asarray(others, float) / total

    def weighted(a, b):
        part = share.astype(a.dtype)
        return (1 - part) * a + part * b

    return jax.tree.map(weighted, mean, other), total
