"""DeMo, which sends the largest frequency components of each worker's momentum."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

from decentral._internal.pytrees import PyTree, converted
from decentral.algorithm.base import pytree, static
from decentral.algorithm.compression.registry import as_compressor
from decentral.algorithm.compression.sparsifiers import BlockTopK
from decentral.algorithm.diloco import DiLoCoState
from decentral.algorithm.search_space import SearchSpace, StepSize
from decentral.algorithm.sparse_loco import SparseLoCo
from decentral.optimizer.base import Optimizer, as_optimizer


@pytree
class DeMo(SparseLoCo):
    r"""DeMo (decoupled momentum), whose workers send only a part of their momentum.

    After every gradient, a worker sends the largest components of the momentum's cosine transform.

    Worker i adds its gradient :math:`g_i` to its momentum :math:`m_i`. It sends a compressed part
    :math:`q_i` of the momentum and keeps the rest. All workers then update the shared
    parameters :math:`\theta`:

    .. math::

        m_i \leftarrow \beta m_i + g_i, \quad q_i = C(m_i), \quad m_i \leftarrow m_i - q_i, \quad
        \theta \leftarrow \theta - \eta\, \mathrm{sign}\, \bar q

    The compressor C keeps the largest components of a discrete cosine transform (DCT).
    :math:`\bar q` combines the messages by averaging each component over the workers that sent it.

    DeMo is implemented as a special case of :class:`SparseLoCo`, so its arguments refer to an inner
    and an outer optimizer. The inner optimizer only supplies :math:`g_i`, by taking one SGD step
    with learning rate 1. The outer optimizer is sign SGD, which updates :math:`\theta`.

    The authors' code adds :math:`\eta g_i` instead of :math:`g_i` to the momentum. This makes a
    difference only if :math:`\eta` follows a schedule. To reproduce the authors' code in that case,
    give the same schedule to ``optimizer`` and ``outer_optimizer``.

    Args:
        optimizer: The inner optimizer. The default, SGD with learning rate 1, adds the plain
            gradient to the momentum.
        local_steps: The number of gradients between two outer steps, which is 1 in the paper.
        outer_optimizer: The outer optimizer, ``{"kind": "sign_sgd", "learning_rate": ...}``. Its
            learning rate :math:`\eta` must be given. Its ``weight_decay`` is decoupled, as in the
            authors' code. Leave the arguments ``outer_learning_rate`` and ``outer_momentum`` of
            :class:`SparseLoCo` unset.
        compressor: A compressor of kind ``block_top_k``. The default sends the 32 largest DCT
            components of each block of up to 64 x 64 entries. It stores their indices in fewer
            bytes than the authors' code does. To get the authors' message size, give the
            compressor ``packed = false``.
        error_feedback: The momentum decay :math:`\beta`.

    References:
        Peng, Quesnelle, Kingma: DeMo: Decoupled momentum optimization, 2024,
        https://arxiv.org/abs/2411.19870. The updates are checked against recorded runs of the
        authors' code, https://github.com/bloc97/DeMo (commit 0e48145).
    """

    _needs_plain_sgd: ClassVar[bool] = True
    optimizer: Optimizer = converted(
        converter=as_optimizer,
        is_static=False,
        default_factory=lambda: Optimizer("sgd", learning_rate=1.0),
    )
    local_steps: int = static(default=1)
    outer_optimizer: Any = dataclasses.field(default_factory=lambda: Optimizer("sign_sgd"))
    compressor: Any = converted(converter=as_compressor, default=BlockTopK(k=32, transform="dct"))
    error_feedback: float | None = 0.999

    def query_point(self, state: DiLoCoState) -> PyTree:
        # Until the outer step, x differs from the global parameters by an unscaled gradient.
        return state.anchor

    def eval_params(self, state: DiLoCoState) -> PyTree:
        return self._outer.eval_params(state.anchor, state.outer)

    def search_space(self, gradients: float) -> SearchSpace:
        """Return the outer learning rate and the decay. The sign cancels the inner rate."""
        rate = as_optimizer(self.outer_optimizer).arguments.get("learning_rate")
        decay = {
            key: axis
            for key, axis in super().search_space(gradients).items()
            if key == "error_feedback"
        }
        return {"outer_optimizer.learning_rate": StepSize(rate or 0.001), **decay}
