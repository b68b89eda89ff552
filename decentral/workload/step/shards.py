"""The number of model parameters that one device holds, with and without ZeRO sharding."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decentral._internal.units import Numeric
from decentral.workload.models import StageWorkload, Transformer, Workload
from decentral.workload.step.layout import Layout


class Held(NamedTuple):
    """The parameter counts of the part of a model that one device computes with.

    With data or context parallelism, several devices of a worker compute with the same parameters.
    ZeRO sharding can divide the storage of these parameters among them. The counts here are those
    before that division.

    Attributes:
        dense: The number of parameters in the device's layers, excluding the experts of a
            mixture of experts.
        experts: The number of parameters in the device's experts.
        ends: The number of parameters in the device's part of the embedding, plus those of the
            output matrix if it has both.
        ranks: The number of devices of the worker that compute with the same ``dense`` parameters.
        expert_ranks: The number of devices of the worker that compute with the same experts.
        trainable_share: The fraction of the parameters that is not frozen.
    """

    dense: Numeric
    experts: Numeric
    ends: Numeric
    ranks: Numeric
    expert_ranks: Numeric
    trainable_share: Numeric = 1.0

    def expert_ranks_per_node(self, ranks_per_node: Numeric) -> Numeric:
        """Return how many of the ``expert_ranks`` share a node, given how many ``ranks`` do."""
        return np.clip(ranks_per_node * self.expert_ranks / self.ranks, 1, self.expert_ranks)

    @property
    def trainable(self) -> Held:
        """The counts of the trainable parameters, assumed to be spread evenly."""
        share = self.trainable_share
        return Held(
            share * self.dense,
            share * self.experts,
            share * self.ends,
            self.ranks,
            self.expert_ranks,
        )

    @property
    def whole(self) -> Numeric:
        """The number of parameters that one device holds without ZeRO sharding."""
        return self.dense + self.experts + self.ends

    @property
    def shard(self) -> Numeric:
        """The number of parameters that one device holds under full ZeRO sharding (FSDP)."""
        return (self.dense + self.ends) / self.ranks + self.experts / self.expert_ranks


def most_stage_layers(model: Transformer, layout: Layout) -> Numeric:
    """Return the number of layers of the fullest pipeline stage.

    If the embedding and the output even the stages out, the result is the mean.
    """
    layers = np.asarray(model.layers, float)
    is_even_with_ends = np.mod(layers + 2, layout.pp) == 0
    return np.where(is_even_with_ends, layers / layout.pp, np.ceil(layers / layout.pp))


def largest_stage(model: Workload, layout: Layout) -> StageWorkload:
    """Return the largest share, parameters and output among the stages of a generic model."""
    pp = int(np.max(layout.pp))  # The search does not vary it for such a model.
    return (
        StageWorkload(*np.max(model.stages(pp), axis=0))
        if pp > 1
        else StageWorkload(1.0, model.parameters, 0.0)  # type: ignore[arg-type]
    )


def held(model: Workload, layout: Layout) -> Held:
    """Count the parameters of one device of the first or last stage, before ZeRO sharding.

    Tensor (``tp``), pipeline (``pp``) and expert parallelism (``ep``, ``etp``) split the
    parameters. Data-parallel replicas and context parallelism (``cp``) copy them. The *ends* are
    the embedding and the output matrix.
    """
    copies = layout.replicas * layout.cp
    trainable_share = model.trainable_parameters / model.parameters
    if not isinstance(model, Transformer):
        zero = np.zeros(())
        return Held(
            dense=np.asarray(largest_stage(model, layout).parameters, float),
            experts=zero,
            ends=zero,
            ranks=copies,
            expert_ranks=copies,
            trainable_share=trainable_share,
        )
    tp = np.asarray(layout.tp, float)
    pp = np.asarray(layout.pp, float)
    expert_devices = np.asarray(layout.ep, float) * layout.etp
    # The output matrix counts only if it is on the embedding's stage and does not
    # share its weights.
    has_both_ends = (pp == 1) & ~np.asarray(model.tied, bool)
    output_parameters = np.where(has_both_ends, np.asarray(model.vocab, float) * model.hidden, 0.0)
    stage_share = most_stage_layers(model, layout) / model.layers
    return Held(
        dense=stage_share * (model.layer_parameters - model.expert_parameters) / tp,
        experts=stage_share * model.expert_parameters / expert_devices,
        ends=(model.embedding_parameters + output_parameters) / tp,
        ranks=copies,
        # A stage has copies * tp devices, and each set of expert_devices holds one
        # copy of the experts.
        expert_ranks=copies * tp / expert_devices,
        trainable_share=trainable_share,
    )
