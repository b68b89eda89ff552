"""FedBuff, which is federated learning with buffered asynchronous aggregation."""

from __future__ import annotations

import dataclasses

import jax

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import choose, pytree, static
from decentral.algorithm.pseudo_gradients import (
    Buffered,
    ServerState,
    zero_weight,
)
from decentral.errors import check_flag


@pytree
class FedBuff(Buffered):
    r"""FedBuff, whose server buffers N pseudo-gradients before it updates its model.

    .. math:: \theta \leftarrow \theta - \frac\epsilon N \sum_{k \le N} (1 + \tau_k)^{-p} g_k

    Here :math:`\theta` is the server's model, and :math:`g_k` is a pseudo-gradient (a worker's
    starting parameters minus those after its local steps). The staleness :math:`\tau_k` is the
    number of server updates since the worker got its starting parameters. With ``outer_momentum``,
    the server takes a momentum step instead of this plain step.

    By default, all workers train all the time. To train only a random subset at a time, use the
    protocol ``Federated(concurrency=...)``.

    The authors' simulator, FLSim, sums the N pseudo-gradients instead of averaging them. It also
    normalizes the factor :math:`(1 + \tau)^{-p}` to be 1 at a given average staleness. To reproduce
    a run with the FLSim settings ``lr``, ``buffer_size`` and ``avg_staleness``,
    set ``outer_learning_rate = lr * buffer_size * (1 + avg_staleness)**discount``.

    Args:
        optimizer: The inner optimizer, as an :class:`~decentral.Optimizer`, a dict of its arguments
            or an optax transformation. Its learning rate must be given.
        outer_learning_rate: The server's learning rate :math:`\epsilon`.
        outer_momentum: The server's momentum. By default there is none, as in FLSim.
        buffer: The buffer size N. The default is 10, or the number of workers if there are fewer.
            As far as we know, the paper uses 10 (not checked against the paper).
        nesterov: Whether the server uses Nesterov momentum. With ``False``, it uses heavy-ball
            momentum, as FLSim does.
        local_steps: H, the number of local steps between two messages to the server. A protocol may
            give slow workers fewer.
        discount: The staleness exponent p.
        compressor: The compressor of the pseudo-gradients, as a name in
            ``decentral.algorithm.COMPRESSORS`` or a dict such as
            ``{"kind": "top_k", "fraction": 0.1}``. By default there is none. There is no error
            feedback, and the server's replies are not compressed.
        accumulators: ``"local"`` keeps the inner optimizer's state, and ``"reset"`` starts a new
            optimizer at every reply of the server.

    Example:
        >>> import decentral
        >>> problem = decentral.problem.quadratic(n=20, d=3)
        >>> fedbuff = decentral.FedBuff(
        ...     {"kind": "sgd", "learning_rate": 0.05}, local_steps=5, buffer=2
        ... )
        >>> graph = decentral.topology.named("complete", n=20)
        >>> # At most 4 of the 20 clients train at a time.
        >>> protocol = decentral.Federated(concurrency=4)
        >>> result = decentral.simulate(
        ...     problem, graph, fedbuff, protocol, stop=decentral.StopAtGradients(200)
        ... )
        >>> result.trace.counts["deliver"]  # The server has received 200 / 5 pseudo-gradients.
        40

    References:
        Nguyen et al.: Federated learning with buffered asynchronous aggregation, AISTATS 2022,
        https://arxiv.org/abs/2106.06639. The aggregation is checked against recorded runs of
        https://github.com/facebookresearch/FLSim (commit 7311f2d).
    """

    outer_learning_rate: float = 1.0
    outer_momentum: float = 0.0
    discount: float = dataclasses.field(default=0.5, kw_only=True)
    nesterov: bool = static(default=True, kw_only=True)

    def init_server(self, params: PyTree, key: jax.Array) -> ServerState:
        return super().init_server(params, key)._replace(weight=zero_weight(params))

    def collect(self, server: ServerState, message: PyTree, key: jax.Array) -> ServerState:
        n = self.buffer
        change = self._discounted(message.value, server.version // n - message.version // n)
        buffer = jax.tree.map(lambda total, g: total + g / n, server.buffer, self._weighted(change))
        weight = server.weight + self.client_weight
        server = server._replace(buffer=buffer, weight=weight, version=server.version + 1)
        mean = jax.tree.map(lambda leaf: (n / weight).astype(leaf.dtype) * leaf, buffer)
        stepped = self._nesterov(server, mean)._replace(weight=0 * weight)
        if not self.nesterov:
            x = jax.tree.map(
                lambda x, m: x - self.outer_learning_rate * m, server.x, stepped.momentum
            )
            stepped = stepped._replace(x=x)
        return choose(server.version % n == 0, stepped, server)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_flag("algorithm.nesterov", self.nesterov)

    def _can_weight_rounds(self, clients: int, n_workers: int) -> bool:
        # The buffer is divided by its own weights. That would cancel the weight of a single upload.
        return self.buffer % clients == 0 and clients > 1

    def _default_buffer(self, n_workers: int) -> int:
        return min(10, n_workers)
