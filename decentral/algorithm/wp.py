"""Weight prediction (WP), which computes delayed gradients at predicted parameters."""

from __future__ import annotations

from typing import NamedTuple

import jax

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import pytree
from decentral.algorithm.overlapping import Overlapping


class WPState(NamedTuple):
    """The state of :class:`WP` (weight prediction) between two all-reduces.

    Attributes:
        x: The global parameters.
        ahead: The predicted value of ``x`` after the next update. Gradients are
            computed at this point.
        optimizer: The optimizer's state.
    """

    x: PyTree
    ahead: PyTree
    optimizer: PyTree


@pytree
class WP(Overlapping[WPState]):
    r"""WP (weight prediction), which hides all-reduces by using gradients at predicted weights.

    It is a variant of :class:`DPU` (delayed parameter update). Let Opt be one optimizer step, let
    g(q) be a worker's gradient at the point q, and take all means over the workers. After each
    all-reduce, WP applies the same mean gradient twice. The first step updates the parameters
    :math:`\theta`. The second gives a prediction q of their next value, at which the workers
    compute gradients:

    .. math::

        \theta_{t+1} &= \mathrm{Opt}(\theta_t, \operatorname{mean}(g(q_{t-1}))) \\
        q_{t+1} &= \mathrm{Opt}(\theta_{t+1}, \operatorname{mean}(g(q_{t-1})))

    The second step does not change the optimizer's state, so a learning-rate schedule advances
    once per all-reduce.

    With SGD on a quadratic, let a be the learning rate times the curvature. The update has the
    characteristic polynomial :math:`z^3 - z^2 + 2az - a`, so WP is stable for a < 0.618.

    Args:
        optimizer: The optimizer of the global model, as an :class:`~decentral.Optimizer`, a dict of
            its arguments or an optax transformation. Its learning rate must be given.

    References:
        Chen et al.: Efficient and robust parallel DNN training through model parallelism on
        multi-GPU platform, 2018. We follow the description of this baseline in the ACCO paper,
        https://arxiv.org/abs/2406.02613. It is not checked against the paper of Chen et al.
    """

    def init(self, params: PyTree, key: jax.Array) -> WPState:
        return WPState(params, params, self.optimizer.transformation().init(params))

    def reduce(self, state: WPState, gradient: PyTree, count: jax.Array, key: jax.Array) -> WPState:
        x, optimizer = self.optimizer.descend(state.x, gradient, state.optimizer)
        ahead, _ = self.optimizer.descend(x, gradient, optimizer)
        return WPState(x, ahead, optimizer)

    def query_point(self, state: WPState) -> PyTree:
        return state.ahead

    @property
    def optimizer_steps(self) -> int:
        """The number of optimizer steps per all-reduce, which is 2.

        The first step updates the parameters, and the second predicts their next value.
        """
        return 2
