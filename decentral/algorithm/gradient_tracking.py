"""Gradient tracking, in which workers also gossip an estimate of the mean gradient."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import leafwise, pytree
from decentral.algorithm.corrected import Corrected
from decentral.protocol.base import Environment, Requirements


class GradientTrackingState(NamedTuple):
    """The state of a worker of :class:`GradientTracking`.

    Attributes:
        x: The worker's parameters.
        tracker: The worker's estimate of the mean gradient over all workers.
        gradient: The most recent gradient.
        half: The parameters after the gradient step and before mixing.
    """

    x: PyTree
    tracker: PyTree
    gradient: PyTree
    half: PyTree


@pytree
class GradientTracking(Corrected):
    r"""Gradient tracking, in which each worker descends along its own estimate y of the mean gradient over all workers.

    Let :math:`x^k` stack the workers' models in round k, and let :math:`\nabla F(x^k)` stack their gradients. With the mixing
    matrix W, the method starts with :math:`y^0 = \nabla F(x^0)` and continues with

    .. math:: y^k = W y^{k-1} + \nabla F(x^k) - \nabla F(x^{k-1}), \qquad x^{k+1} = W (x^k - \alpha y^k)

    The mean of y over the workers always equals the mean gradient. Each message holds two vectors, the parameters and y. W may
    change from round to round.

    Our version differs from two published algorithms:

    - DIGing, the original algorithm, has the same update of y. However, it applies the gradient step after mixing,
      :math:`x^{k+1} = W x^k - \alpha y^k`, whereas we apply it before.
    - DIGing-ATC (adapt-then-combine) has the same update of x. However, its update of y also mixes the new gradients:
      :math:`y^k = W (y^{k-1} + \nabla F(x^k) - \nabla F(x^{k-1}))`.

    Args:
        learning_rate: The step size :math:`\alpha`. It must be given, because the step sizes from theory are far too conservative
            to serve as a default.

    References:
        Nedić, Olshevsky, Shi: Achieving geometric convergence for distributed optimization over time-varying graphs, SIAM J.
        Optim. 2017. The recursions of DIGing and DIGing-ATC are checked against the implementation by Li, Shi and Yan,
        https://github.com/mingyan08/NIDS (``fcns/NIDS.m``).

        Qu, Li: Harnessing smoothness to accelerate distributed optimization, IEEE TCNS 2018.
    """

    def requirements(self, environment: Environment) -> Requirements:
        return Requirements(patterns=("mix",), exact_rounds=True)

    def init(self, params, key) -> GradientTrackingState:
        zero = jax.tree.map(jnp.zeros_like, params)
        return GradientTrackingState(params, zero, zero, params)

    def update(self, state, gradient, key) -> GradientTrackingState:
        def leaf(x, tracker, old, new):
            tracker = tracker + new - old
            return tracker, x - self.learning_rate * tracker

        tracker, half = leafwise(leaf, state.x, state.tracker, state.gradient, gradient)
        return GradientTrackingState(state.x, tracker, gradient, half)

    def message(self, state, local, key):
        return (state.half, state.tracker), state

    def receive(self, state, message, mine, weight) -> GradientTrackingState:
        x, tracker = jax.tree.map(lambda ours, mean: ours + weight * (mean - ours), mine, message)
        return GradientTrackingState(x, tracker, state.gradient, x)

    def conserved(self, state):
        return state.half, state.tracker
