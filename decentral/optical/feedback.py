r"""Direct feedback alignment: every layer is taught by the output's error through a fixed random matrix of its own.

Backpropagation hands the error down from layer to layer. Here layer l of a chain gets

.. math:: \delta_l = B_l e, \quad e = \partial L / \partial \text{scores}

at its output, with :math:`B_l` drawn once and never trained, and makes of it the gradient of its own parameters. So all layers
can be updated at once, and no activation's gradient is ever computed; the last layer's gradient is exact. ``B e`` is a random
projection, which an optical unit does in a frame or a few.

References:
    Nøkland: Direct feedback alignment provides learning in deep neural networks, NeurIPS 2016; Launay, Poli, Krzakala:
    Principled training of neural networks with direct feedback alignment, 2019; Launay, Poli, Boniface, Krzakala: Direct
    feedback alignment scales to modern deep learning tasks and architectures, NeurIPS 2020 (all recalled).
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from decentral.cost.optical import RandomProjection
from decentral.errors import InvalidInput, check_choice, check_integer, check_number, made
from decentral.hardware import optical_unit
from decentral.optical.projection import Dense, fold, words_of
from decentral.optical.unit import OpticalUnit
from decentral.problem import Problem, StagedProblem, Stages
from decentral.protocol.service import Service

__all__ = ["FEEDBACKS", "Feedback"]

PyTree = Any

KINDS = ("dfa", "shallow", "backprop", "intensity")
MATRICES = ("gaussian", "shared_slice", "uniform", "optical")
REGION = 2**16
"""Pixels of an optical unit that are a layer's own."""
PRECISION = 6
"""Bits of an error that is not ternary, on an optical unit."""
NOISE = 0xFEEDBAC5
"""Keeps draws of noise apart from those of mini-batches, which count from 0."""


@dataclasses.dataclass(frozen=True)
class Feedback:
    r"""What teaches the layers of a chain in place of the gradient that comes down it.

    Args:
        kind: ``"dfa"``; ``"shallow"``, no feedback: only the last layer learns, the control without which no accuracy of
            the others means anything; ``"backprop"``, the exact gradient; ``"intensity"``, a control too: :math:`|B_l e|^2`,
            what a camera sees of a field without a reference. It does not know the error's sign and teaches nothing.
        matrix: ``"gaussian"``: each layer its own, entries N(0, 1/C) for C scores; ``"shared_slice"``: the first rows of one
            such matrix for all layers; ``"uniform"``: those of one with entries of (-1, 1), over the root of the layer's
            width (TinyDFA divides by the root of the widest layer's); ``"optical"``: the rows of a simulated optical unit, in
            units where they are those of ``"gaussian"``. One unit serves all layers: each looks at pixels of its own. What it
            projects is binary: a ternary error in two planes of light, others in 2 ``PRECISION``, two frames each.
        units: ``"shared"``, all workers of a run project on one unit, that is have the same matrices; ``"private"``, each
            has a unit of its own. Two units never have the same matrix. Where gradients queue for the optical units of a
            topology it is those that count: workers share the matrix of their unit.
        error: what of a sample's error is sent: ``"full"``; ``"top_k"``, its k largest numbers; ``"ternary"``, the signs of
            those beyond ``threshold``, times their mean magnitude.
        k: numbers of an error that ``"top_k"`` sends; of equal ones the first.
        threshold: of ``"ternary"``. For classes it has to exceed 1/C: at first all scores are alike, and every wrong class
            has an error of 1/C, which would drown the right one's.
        snr: of the feedback: root mean square of the signal over that of Gaussian noise added to it, for each sample. None:
            no noise.

    Raises:
        InvalidInput: unknown words, or an argument that means nothing with the others.
    """

    kind: str = "dfa"
    matrix: str = "gaussian"
    units: str = "shared"
    error: str = "full"
    k: int | None = None
    threshold: float | None = None
    snr: float | None = None

    def __post_init__(self) -> None:
        check_choice("feedback.kind", self.kind, KINDS)
        check_choice("feedback.matrix", self.matrix, MATRICES)
        check_choice("feedback.units", self.units, ("shared", "private"))
        check_choice("feedback.error", self.error, ("full", "top_k", "ternary"))
        for name, error in (("k", "top_k"), ("threshold", "ternary")):
            value = getattr(self, name)
            if (value is None) == (self.error == error):
                allowed = f"a number with error = {error!r}, and nothing without"
                raise InvalidInput(f"feedback.{name}", value, allowed)
        if self.k is not None:
            check_integer("feedback.k", self.k)
        for name in ("threshold", "snr"):
            if getattr(self, name) is not None:
                check_number(f"feedback.{name}", getattr(self, name), above=True)
        if self.kind == "intensity" and self.matrix == "optical":
            told = "A control needs no unit: leave the matrix out."
            raise InvalidInput("feedback.matrix", self.matrix, "a digital one with kind = 'intensity'", told)
        if not self.is_random and dataclasses.replace(self, kind="dfa") != Feedback():
            told = "There is no random feedback that it could describe."
            raise InvalidInput("feedback", self.as_dict(), f"nothing but kind with {self.kind!r}", told)

    @property
    def is_random(self) -> bool:
        """Whether some layers learn from random projections."""
        return self.kind in ("dfa", "intensity")

    def as_dict(self) -> dict[str, Any]:
        """The spec table that makes this."""
        return {name: value for name, value in dataclasses.asdict(self).items() if value is not None}

    # -- the feedback of one layer -------------------------------------------------------------------------------------

    def signal(
        self, error: jax.Array, width: int, layer: Any, unit_key: jax.Array, noise_key: jax.Array
    ) -> jax.Array:
        """The cotangent at the output of a layer, in the place of the one that backpropagation brings.

        Args:
            error: ``(..., C)``, the derivative of a batch's mean loss with respect to its scores.
            width: numbers of the layer's output that belong to one row of ``error``.
            layer: 0, 1, ...; may be traced.
            unit_key: JAX key of the unit: the same key, the same matrices.
            noise_key: JAX key of this projection's noise.

        Returns:
            ``(..., width)``, of the error's dtype.

        Raises:
            InvalidInput: k above C; backpropagation, which has no such signal.
        """
        if self.kind == "backprop":
            raise InvalidInput("feedback", self.kind, "a feedback that is projected")
        if self.kind == "shallow":
            return jnp.zeros((*error.shape[:-1], width), error.dtype)
        # A mean over rows has divided their errors; what is sent of a row must not depend on how many there are.
        rows = jnp.maximum(jnp.sum(jnp.any(error != 0, -1)), 1).astype(error.dtype)
        signal = self._projected(self._sent(error * rows), width, layer, words_of(unit_key))
        if self.snr is not None:
            size = jnp.sqrt(jnp.mean(signal**2, -1, keepdims=True))
            noise = jax.random.normal(jax.random.fold_in(noise_key, 0), signal.shape, signal.dtype)
            signal += size / self.snr * noise
        return signal / rows

    def _sent(self, error: jax.Array) -> jax.Array:
        """What of the rows' errors goes to the projector."""
        size = jnp.abs(error)
        if self.k is not None:
            if self.k > error.shape[-1]:
                raise InvalidInput("feedback.k", self.k, f"at most {error.shape[-1]}, the scores")
            largest = jax.lax.top_k(size, self.k)[1]
            return error * jax.nn.one_hot(largest, error.shape[-1], dtype=error.dtype).sum(-2)
        if self.threshold is not None:
            kept = size > self.threshold
            mean = jnp.sum(size * kept, -1, keepdims=True) / jnp.maximum(jnp.sum(kept, -1, keepdims=True), 1)
            return jnp.sign(error) * kept * mean
        return error

    def _projected(self, sent: jax.Array, width: int, layer: Any, unit: jax.Array) -> jax.Array:
        """B_l e; more width adds rows and changes none, but for their scale where entries are uniform."""
        scores = sent.shape[-1]
        root = math.sqrt(width / scores)  # projections have a variance of 1 / width
        if self.matrix == "optical":
            first = jnp.asarray(layer) * REGION
            return root * OpticalUnit(unit, scores, width, first=first, precision=self._precision).apply(sent)
        if self.matrix == "uniform":
            return Dense(unit, scores, width, entries="uniform").apply(sent) / math.sqrt(3)
        own = fold(unit, layer if self.matrix == "gaussian" else 0)
        signal = root * Dense(own, scores, width).apply(sent)
        if self.kind == "intensity":
            return (signal**2 + (root * Dense(fold(own, 1), scores, width).apply(sent)) ** 2) / 2
        return signal

    @property
    def _precision(self) -> int:
        return 1 if self.error == "ternary" else PRECISION

    # -- what it costs -------------------------------------------------------------------------------------------------

    def service(self, problem: Problem) -> Service | None:
        """What a gradient asks of an optical unit, and what of backpropagation's time is left to the worker.

        Of three parts, forward pass, gradients of activations, gradients of weights, ``"dfa"`` leaves out the second, and
        ``"shallow"`` the third too, but for the last layer's, which is not counted here. ``"backprop"`` leaves out nothing: None.
        """
        if self.kind == "backprop":
            return None
        if self.kind == "shallow":
            return Service(None, 1 / 3, 0.0)
        return Service(self.projection(problem), 1 / 3, 1 / 3)

    def projection(self, problem: Problem) -> RandomProjection | None:
        """What an optical unit projects for a gradient; None: its matrix is a digital one.

        Each row of the batch's errors is a vector, in bit planes of two frames each; its pixels are those of all layers together.
        Which unit does it, with which frame rate, the topology says.
        """
        if not self.is_random or self.matrix != "optical":
            return None
        problem = _teachable(self, problem)
        scores = problem.stages.scores.shape
        batch = round(problem.samples_per_gradient * math.prod(scores[1:-1]))
        inputs, outputs = scores[-1] if len(scores) > 1 else 1, sum(_widths(problem.stages))
        return RandomProjection(inputs, outputs, batch, "anchor", bits=self._precision, signed=True)

    # -- gradients -----------------------------------------------------------------------------------------------------

    def oracle(self, problem: Problem) -> Callable:
        """``(params, shards, worker, key, count, unit=None) -> slopes``, in the place of ``problem.gradient``.

        ``unit`` is the JAX key of the worker's projection unit; a default stands for it where only shapes matter.

        Raises:
            InvalidInput: the problem has no layers, or its errors no such ternary form.
        """
        problem = _teachable(self, problem)

        def slopes(params, shards, worker, key, count, unit=None):
            x, labels = problem.batch(shards, worker, key, count)
            noise = self.noise_key(key, count)
            unit = jax.random.key(0) if unit is None else unit
            return self.slopes(problem.stages, params, x, labels, unit, noise)

        return slopes

    def slopes(
        self,
        stages: Stages,
        params: PyTree,
        x: PyTree,
        labels: PyTree,
        unit_key: jax.Array,
        noise_key: jax.Array,
    ) -> PyTree:
        """What stands for the gradient of a mini-batch's loss with respect to the parameters of all stages.

        Args:
            stages: the chain.
            params: of all its stages.
            x: inputs of the batch.
            labels: of the batch.
            unit_key: of the unit.
            noise_key: of this batch's noise.
        """
        if self.kind == "backprop":
            return jax.grad(stages.objective)(params, x, labels)

        def taught(params: PyTree) -> jax.Array:
            """Of each layer the inner product of its output and what it is taught by, as if nothing came before it."""
            outputs, own_losses = [x], jnp.zeros(())
            for stage, own in stages.each(params):
                came = jax.lax.stop_gradient(outputs[-1])
                if stage.apply_with_loss and self.kind != "shallow":
                    given, losses = stage.apply_with_loss(own, came)
                    own_losses += losses.mean()
                else:
                    given = stage.apply(own, came)
                outputs.append(given)
            *inner, scores = outputs[1:]
            error = jax.grad(stages.loss)(jax.lax.stop_gradient(scores), labels)
            slopes = [self.cotangent(error, one, j, unit_key, noise_key) for j, one in enumerate(inner)]
            pairs = zip(jax.tree.leaves([*inner, scores]), jax.tree.leaves([*slopes, error]), strict=True)
            return sum((jnp.vdot(one, slope) for one, slope in pairs), own_losses)

        return jax.grad(taught)(params)

    def noise_key(self, key: jax.Array, count: jax.Array) -> jax.Array:
        """JAX key of the noise of a worker's ``count``-th projection; ``key`` is that of its mini-batches."""
        return jax.random.fold_in(jax.random.fold_in(key, NOISE), count)

    def cotangent(
        self, error: jax.Array, outputs: PyTree, layer: Any, unit_key: jax.Array, noise_key: jax.Array
    ) -> PyTree:
        """The signal in the shape of a layer's output, which is a tree of arrays: ``(rows of the error, its own axes)``."""
        error = error[:, None] if error.ndim == 1 else error
        lead = error.ndim - 1
        leaves, structure = jax.tree.flatten(outputs)
        widths = [math.prod(leaf.shape[lead:]) for leaf in leaves]
        noise = jax.random.fold_in(noise_key, layer)
        signal = self.signal(error, sum(widths), layer, unit_key, noise)
        cuts = list(itertools.accumulate(widths))[:-1]
        parts = zip(jnp.split(signal, cuts, axis=-1), leaves, strict=True)
        return structure.unflatten(part.reshape(leaf.shape).astype(leaf.dtype) for part, leaf in parts)

    def alignment(
        self, stages: Stages, params: PyTree, x: PyTree, labels: PyTree, unit_key: jax.Array
    ) -> jax.Array:
        """``(J - 1,)``: for each layer but the last, the cosine of its slopes and the exact gradient; 0 where one vanishes."""
        ours = self.slopes(stages, params, x, labels, unit_key, jax.random.fold_in(unit_key, NOISE))
        exact = jax.grad(stages.objective)(params, x, labels)

        def cosine(ours: PyTree, exact: PyTree) -> jax.Array:
            one, other = ravel_pytree(ours)[0], ravel_pytree(exact)[0]
            size = jnp.linalg.norm(one) * jnp.linalg.norm(other)
            return jnp.where(size > 0, one @ other / jnp.where(size > 0, size, 1), 0)

        return jnp.stack([*map(cosine, ours[:-1], exact[:-1])])


FEEDBACKS = {kind: partial(Feedback, kind) for kind in KINDS}
"""By the names a spec uses."""


def as_feedback(value: Any) -> Feedback | None:
    """Accept a :class:`Feedback`, a kind, a table ``{"kind": "dfa", ...}``, or None for none.

    Raises:
        InvalidInput: no such feedback or argument.
    """
    if isinstance(value, Mapping):
        value = {"kind": "dfa", **value}
    return None if value is None else made("feedback", value, FEEDBACKS, Feedback)


def check_feedback(feedback: Feedback, oracle: Any, algorithm: str, problem: Problem) -> None:
    """Refuse a feedback that the algorithm of this name and oracle cannot use on a problem.

    Raises:
        InvalidInput: the algorithm's oracle is another, the problem has no layers, or its errors no such ternary form.
    """
    if oracle != feedback:
        raise InvalidInput(
            "feedback", feedback.kind, f"none for {algorithm}, whose oracle is {oracle!r}",
            "A feedback stands for the gradient, and there is none.",
        )  # fmt: skip
    _teachable(feedback, problem)


def _teachable(feedback: Feedback, problem: Problem) -> StagedProblem:
    if not isinstance(problem, StagedProblem) or len(problem.stages) < 2:
        raise InvalidInput(
            "problem", problem.name, "a model made of layers where there is a feedback",
            "Take mlp with hidden layers or another network, or your own with from_stages.",
        )  # fmt: skip
    # The errors of a mini-batch are what is projected.
    check_integer("problem.batch_size", problem.batch_size)
    stages = problem.stages
    classes = stages.scores.shape[-1]
    if feedback.threshold is not None and problem.has_classes and feedback.threshold <= 1 / classes:
        raise InvalidInput(
            "feedback.threshold", feedback.threshold, f"above 1/C = {1 / classes:g} for {classes} classes",
            "At first all scores are alike, and the error of every wrong class is 1/C: below it they all are sent, and push "
            "the layers the same way for every sample.",
        )  # fmt: skip
    lead = stages.scores.shape[:-1] or stages.scores.shape
    widths = _widths(stages)
    if feedback.matrix == "optical":
        unit = optical_unit(OpticalUnit.hardware)
        room = unit.max_outputs
        if max(widths) > REGION or REGION * (len(widths) - 1) + widths[-1] > room:
            told = f"Each layer has {REGION:,} of the {room:,} outputs of {unit.name} for itself."
            raise InvalidInput("problem", f"layers of {widths} numbers", "layers that one unit serves", told)
    for j, outputs in enumerate(stages.boundaries):
        for leaf in jax.tree.leaves(outputs):
            if not jnp.issubdtype(leaf.dtype, jnp.inexact) or leaf.shape[: len(lead)] != lead:
                raise InvalidInput(
                    f"stages[{j}] ({stages.order[j]!r})", f"an output {leaf.dtype}{list(leaf.shape)}",
                    f"floats with the leading axes {list(lead)} of the scores, where there is a feedback",
                )  # fmt: skip
    return problem


def _widths(stages: Stages) -> list[int]:
    """Numbers of each layer's output, the last layer left out, that belong to one row of the error."""
    lead = len(stages.scores.shape[:-1] or stages.scores.shape)
    return [
        sum(math.prod(leaf.shape[lead:]) for leaf in jax.tree.leaves(outputs))
        for outputs in stages.boundaries
    ]
