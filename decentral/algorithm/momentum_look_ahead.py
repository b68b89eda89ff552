"""Asynchronous local SGD with a momentum look-ahead at the server."""

from __future__ import annotations

import jax

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import pytree
from decentral.algorithm.pseudo_gradients import (
    PseudoGradients,
    ServerState,
)


@pytree
class MomentumLookAhead(PseudoGradients):
    r"""Momentum look-ahead, an asynchronous local SGD whose server extrapolates its model.

    The extrapolation follows a moving average of the pseudo-gradients.

    A pseudo-gradient g is a worker's starting parameters minus those after its local steps. The
    server takes one outer step for every g that it receives:

    .. math::

        m \leftarrow \beta m + (1 - \beta) g, \qquad \theta \leftarrow \theta -
        \epsilon\, (\beta m + g)

    Here m is the moving average, and :math:`\theta` is the server's model, at which the metrics are
    evaluated. The term :math:`\beta m` in the step is the extrapolation (look-ahead).
    Pseudo-gradients are not divided by the number of workers, so more workers need a
    smaller :math:`\epsilon`.

    Args:
        optimizer: The inner optimizer, as an :class:`~decentral.Optimizer`, a dict of its arguments
            or an optax transformation. Its learning rate must be given.
        outer_learning_rate: The server's learning rate :math:`\epsilon`.
        outer_momentum: The decay :math:`\beta` of the moving average.
        local_steps: H, the number of local steps between two messages to the server. A protocol may
            give slow workers fewer.
        compressor: The compressor of the pseudo-gradients, as a name in
            ``decentral.algorithm.COMPRESSORS`` or a dict such as
            ``{"kind": "top_k", "fraction": 0.1}``. By default there is none. There is no error
            feedback, and the server's replies are not compressed.
        accumulators: ``"local"`` keeps the inner optimizer's state, and ``"reset"`` starts a new
            optimizer at every reply of the server.

    References:
        Ajanthan et al.: Momentum look-ahead for asynchronous distributed low-communication
        training, ICLR 2025 workshop MCDC. We took the update rule from two third-party
        implementations. As far as we know, it is equation 7 of the paper (not checked
        against the paper).
    """

    def collect(self, server: ServerState, message: PyTree, key: jax.Array) -> ServerState:
        stepped = self._nesterov(server, self._weighted(message.value), 1 - self.outer_momentum)
        return stepped._replace(version=server.version + 1)
