"""SparseLoCo, which is DiLoCo with sparse pseudo-gradients and error feedback."""

from __future__ import annotations

from typing import Any, ClassVar

import jax
import jax.numpy as jnp

from decentral._internal.pytrees import PyTree, converted
from decentral.algorithm.base import pytree, static
from decentral.algorithm.compression.base import Encoded
from decentral.algorithm.compression.registry import as_compressor
from decentral.algorithm.compression.sparsifiers import BlockTopK
from decentral.algorithm.diloco import DiLoCo, DiLoCoState
from decentral.algorithm.search_space import Choices, SearchSpace
from decentral.errors import InvalidInput
from decentral.problem.layouts import layouts_like


@pytree
class SparseLoCo(DiLoCo):
    r"""SparseLoCo, a variant of DiLoCo with sparse 2-bit pseudo-gradients.

    Error feedback takes the place of the outer momentum.

    After H local steps, each worker adds its pseudo-gradient (the global parameters minus its own)
    to an error-feedback buffer. It sends the largest entries of the buffer and keeps the rest. The
    buffer decays slowly, so it acts as a momentum.

    The outer step on the global parameters is :math:`\theta \leftarrow \theta - \eta \Delta`. Each
    entry of :math:`\Delta` is the mean over only those workers that sent that entry. To average
    over all workers instead, use :class:`DiLoCo` with the same arguments.

    To reproduce a run of the authors' code, change two settings:

    - Set ``outer_learning_rate = lr**2``, where ``lr`` is the outer learning rate in the authors'
      code. That code multiplies the outer step by ``lr`` twice, which has no effect with its
      default ``lr = 1``.
    - Give the compressor ``packed = false``. Each index and value then takes more bytes, as it does
      in the authors' code.

    Args:
        optimizer: The inner optimizer, as an :class:`~decentral.Optimizer`, a dict of its arguments
            or an optax transformation. Its learning rate must be given.
        outer_learning_rate: The outer learning rate :math:`\eta`. The default is 1.
        outer_momentum: The momentum of an outer Nesterov step. The default is 0.
        local_steps: H, the number of local steps between two outer steps.
        outer_optimizer: An optimizer that replaces the outer step, as in :class:`DiLoCo`.
        compressor: A compressor of kind ``block_top_k``. The default sends the largest 1/32 of each
            block's entries in 2 bits.
        error_feedback: The decay :math:`\beta` of the error-feedback buffer, from 0 to 1.
        accumulators: The treatment of the optimizer's state (momentum, second moments) at each
            synchronization. ``"local"`` keeps it, ``"average"`` sends it with the model and
            averages it, and ``"reset"`` starts a new optimizer.
        rescale: ``"none"``, or ``"realized_rate"`` to divide each worker's steps by its relative
            speed (its gradient rate without outages, over the mean rate of all workers). This
            removes the bias toward the data of fast workers.

    References:
        Sarfi, Thérien, Lidin, Belilovsky: Communication efficient LLM pre-training with SparseLoCo,
        2025, https://arxiv.org/abs/2508.15706. The equations and defaults are checked against the
        authors' first commit, 276fa59, in the fork https://github.com/QErywan/RobustDiLoCo. Our
        averaging rule is that of this code. As far as we know, the paper averages over all workers
        (not checked against the paper).
    """

    outer_defaults: ClassVar = {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
    local_steps: int = static(default=15)
    compressor: Any = converted(converter=as_compressor, default=BlockTopK(1 / 32, bits=2))
    error_feedback: float | None = 0.95

    def decode(self, message: PyTree) -> PyTree:
        def blocks(leaf):
            if not isinstance(leaf, Encoded):  # An empty tensor.
                return leaf
            return self.compressor.blocks(leaf.sent, leaf.layout.standard_shape)

        return message._replace(
            x=jax.tree.map(blocks, message.x, is_leaf=lambda node: isinstance(node, Encoded))
        )

    def receive(
        self, state: DiLoCoState, message: PyTree, mine: PyTree, weight: jax.Array
    ) -> DiLoCoState:
        def over_senders(means, layout):
            if not means.size:
                return means
            values, sent = means
            return layout.restore(
                self.compressor.joined(values / jnp.where(sent > 0, sent, 1), layout.standard_shape)
            )

        change = jax.tree.map(
            over_senders, message.x, layouts_like(self.compressor.layouts, state.anchor)
        )
        return super().receive(state, message._replace(x=change), mine, weight)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.compressor, BlockTopK):
            raise InvalidInput(
                "algorithm.compressor",
                self.compressor,
                "a compressor of kind block_top_k",
                "For other compressors, use the algorithm diloco.",
            )

    def search_space(self, gradients: float) -> SearchSpace:
        """Return DiLoCo's space, with the decay of the error in place of the outer momentum."""
        space = super().search_space(gradients)
        if self.error_feedback is None:
            return space
        space.pop("outer_momentum", None)
        return space | {
            "error_feedback": Choices((0.8, 0.9, 0.95, 0.99, 0.999), self.error_feedback)
        }
