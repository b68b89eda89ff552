"""Asynchronous local SGD with the delayed Nesterov update."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import choose, pytree
from decentral.algorithm.pseudo_gradients import (
    Buffered,
    ServerState,
    Versioned,
)
from decentral.errors import check_number


@pytree
class AsyncLocalSGD(Buffered):
    r"""Asynchronous local SGD, whose server applies each pseudo-gradient on arrival.

    The server uses delayed Nesterov momentum.

    After its local steps, a worker sends the pseudo-gradient :math:`g = x^{start} - x`, which is
    its starting parameters minus its current ones. At every message, the server updates its
    parameters :math:`\theta` with g and with its momentum m:

    .. math:: \theta \leftarrow \theta - \epsilon\, (w \beta m + g / N)

    The momentum is *delayed*, which means that it changes only once every N messages. Its weight w
    depends on a constant c (the argument ``activation``):

    - At every N-th message, the server first sets :math:`m \leftarrow \beta m + \bar g`, where
      :math:`\bar g` is the mean of the last N pseudo-gradients. It then
      uses :math:`w = 1 - cN + c`.
    - At all other messages, it uses :math:`w = c`.

    N = 1 gives a Nesterov step at every message, and ``outer_momentum=0`` gives plain
    SGD on the server.

    Two further techniques of the paper are options of the protocol
    :class:`~decentral.protocol.Federated`. ``steps="speed"`` gives slow workers fewer local steps,
    and ``grace_s`` makes the server wait briefly for more workers before it replies. Unlike in the
    paper, each worker always trains on the same data shard.

    The paper's authors released a notebook with a simpler version of the method. It has no delayed
    momentum, and it resets a worker's inner optimizer at every reply. To reproduce the notebook,
    set ``buffer=1`` and ``accumulators="reset"``, and give the protocol ``grace="lookahead"``.

    Args:
        optimizer: The inner optimizer, as an :class:`~decentral.Optimizer`, a dict of its arguments
            or an optax transformation. Its learning rate must be given. The paper uses AdamW.
        outer_learning_rate: The server's learning rate :math:`\epsilon`.
        outer_momentum: The server's momentum :math:`\beta`.
        buffer: N, the number of messages between two updates of the momentum. The default is the
            number of workers.
        activation: The weight c of the momentum in the server steps that do not update the
            momentum. It should be from 0 to 1/N.
        local_steps: H, the number of local steps between two messages to the server. A protocol may
            give slow workers fewer.
        discount: The staleness exponent p. A pseudo-gradient that is :math:`\tau` server steps old
            is multiplied by :math:`(1 + \tau)^{-p}`.
        compressor: The compressor of the pseudo-gradients, as a name in
            ``decentral.algorithm.COMPRESSORS`` or a dict such as
            ``{"kind": "top_k", "fraction": 0.1}``. By default there is none. There is no error
            feedback, and the server's replies are not compressed.
        accumulators: ``"local"`` keeps the inner optimizer's state, and ``"reset"`` starts a new
            optimizer at every reply of the server.

    References:
        Liu et al.: Asynchronous local-SGD training for language modeling, 2024,
        https://arxiv.org/abs/2401.09135. The update rule is checked against Algorithm 3 of the
        paper and against recorded runs (:doc:`/paper_figures`). Our default
        ``accumulators="local"`` follows the implementation of this method that was released with a
        later algorithm, :class:`HALoS`.
    """

    activation: float = 0.0

    def collect(self, server: ServerState, message: PyTree, key: jax.Array) -> ServerState:
        return self._delayed(
            server, message, self.outer_learning_rate, self.outer_momentum, self.buffer
        )

    def _delayed(
        self,
        server: ServerState,
        message: Versioned,
        rate: float | jax.Array,
        beta: float | jax.Array,
        n: Any,
    ) -> ServerState:
        """Apply the delayed Nesterov update, whose momentum changes after every ``n`` messages."""
        c = self.activation
        # Versions count the server's steps, so their difference is the staleness of the message.
        version = server.version + 1
        staleness = server.version - message.version
        pseudo_gradient = self._discounted(self._weighted(message.value), staleness)
        pseudo_gradient_sum = jax.tree.map(jnp.add, server.buffer, pseudo_gradient)
        updates_momentum = version % n == 0
        momentum = jax.tree.map(lambda m, g: beta * m + g / n, server.momentum, pseudo_gradient_sum)
        momentum = choose(updates_momentum, momentum, server.momentum)
        momentum_weight = beta * jnp.where(updates_momentum, 1 - c * n + c, c)
        x = jax.tree.map(
            lambda x, m, g: x - rate * (momentum_weight * m + g / n),
            server.x,
            momentum,
            pseudo_gradient,
        )
        buffer = choose(
            updates_momentum, optax.tree.zeros_like(pseudo_gradient_sum), pseudo_gradient_sum
        )
        return ServerState(x, server.start, version, momentum, buffer)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("algorithm.activation", self.activation, 0.0, 1.0, below=True)
