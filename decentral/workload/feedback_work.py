"""The work of feedback alignment, from the matrix products of a model's stages.

Feedback replaces the gradient at the output of each stage, so no stage computes the gradient of its
input. That saves a third of the work of a stage that is one matrix. It saves nothing in a block of
a transformer, which must backpropagate through all its matrices to reach its first normalization.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import numpy as np

from decentral.model.losses import sample_count
from decentral.optical.feedback import Feedback
from decentral.problem import Problem
from decentral.problem.pipelining import required_stages
from decentral.protocol.optical_requests import OpticalTask, Service
from decentral.workload.models import Division, ProjectionSize, ResNet, Transformer, Workload


class FeedbackWork(NamedTuple):
    """The FLOPs per sample of each stage, as arrays of shape ``(stages,)``.

    Attributes:
        forward: The forward pass.
        backward: The backward pass of backpropagation.
        update: The backward pass with feedback, without the random projection.
    """

    forward: np.ndarray
    backward: np.ndarray
    update: np.ndarray

    def service(self, task: OpticalTask | None, projection_flops: float = 0.0) -> Service:
        """Return the work before and after the projection, as shares of backpropagation."""
        total = self.forward.sum() + self.backward.sum()
        after = self.update.sum() + projection_flops
        return Service(task, float(self.forward.sum() / total), float(after / total))

    def update_shares(self, backward: np.ndarray) -> np.ndarray:
        """Return each stage's update over the FLOPs ``backward``, or 1 where those are 0."""
        return np.divide(self.update, backward, out=np.ones(len(backward)), where=backward > 0)


def feedback_work(
    feedback: Feedback, model: Workload | None, problem: Problem, division: Division
) -> FeedbackWork:
    """Return the work of the cluster's ``model``, or of the problem if no model is named.

    ``division`` is 0 outside a pipeline, where each block of a named model is a stage.
    """
    if model is None:
        work = _of_problem(feedback, problem)
    elif isinstance(model, ResNet):
        work = _of_resnet(model, division)
    else:
        forward = np.array([model.forward_flops], float)
        if isinstance(model, Transformer):
            head = float(model.logits.flops)
            forward = np.append(forward - head, head) * model.sequence
        else:  # The layers are unknown, so the last one is taken to be negligible.
            forward = np.append(forward, 0.0)
        if division:
            shares = [stage.share for stage in model.stages(division)]
            forward = forward.sum() * np.array(shares)
        backward = forward * (model.gradient_flops / forward.sum() - 1)
        work = FeedbackWork(forward, backward, backward)
    if feedback.kind == "shallow":  # Only the last stage learns.
        return work._replace(update=np.append(0 * work.update[:-1], work.update[-1]))
    return work


def digital_projection(feedback: Feedback, size: ProjectionSize | None) -> ProjectionSize | None:
    """Return the random projection that a worker computes itself, if there is one."""
    if size is None or feedback.is_optical or not feedback.is_random:
        return None
    outputs = size.widest if feedback.shares_projection else size.outputs
    # An intensity needs a real and an imaginary part.
    return size._replace(outputs=2 * outputs if feedback.kind == "intensity" else outputs)


def _of_problem(feedback: Feedback, problem: Problem) -> FeedbackWork:
    stages = required_stages(problem, f"The feedback {feedback.kind!r}")
    without_input = {}
    rows = []
    follows_parameters = False
    for stage, arguments, kind, whole in zip(
        stages.stages, stages.arguments, stages.kinds, stages.operations, strict=True
    ):
        if kind not in without_input:
            without_input[kind] = stage.operations(*arguments, input_gradient=False)
        forward = sum(product.flops for product in whole.products) + whole.attention_flops
        backward, update = (
            max(operations.flops - operations.redundant_flops - forward, 0.0)
            for operations in (whole, without_input[kind])
        )
        # Backpropagation ends at the first parameters, so it also omits that input's gradient.
        backward = backward if follows_parameters else update
        # A stage without products, such as an embedding, gets the usual proportions.
        rows.append((forward, backward, update) if forward else (1.0, 2.0, 2.0))
        follows_parameters |= bool(jax.tree.leaves(arguments[0]))
    return FeedbackWork(*np.transpose(rows) / sample_count(stages.batch))


def _of_resnet(model: ResNet, division: Division) -> FeedbackWork:
    flops = np.array([product.flops for product in model.products])
    if division:
        stages = np.array_split(flops, division)
        omitted = [stage[0] for stage in stages]
    else:
        classifier = model.forward_flops - flops.sum()
        stages = np.split(np.append(flops, classifier), model.block_ends)
        branch_length = len(stages[-2])  # The last block has no convolution in its shortcut.
        omitted = [stage[0] + stage[branch_length:].sum() for stage in stages]
    forward = np.array([stage.sum() for stage in stages])
    # Backpropagation omits the gradient of the images too.
    return FeedbackWork(forward, 2 * forward, 2 * forward - [0.0, *omitted[1:]])
