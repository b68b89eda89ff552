"""Models that are split into stages for pipeline parallelism. A stage processes a whole mini-batch and may be reversible."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.data.checks import check_dtype
from decentral.data.stacked import in_chunks, signature
from decentral.engine.ops import StageShape
from decentral.errors import Conflict, InvalidInput, check_choice, check_flag, check_integer
from decentral.model.zoo.layers import accuracy, cross_entropy, with_loss
from decentral.problem.finite_sum import FiniteSum, check_scalar, data_fields, shapes_of
from decentral.pytrees import PyTree


@dataclass(frozen=True, eq=False)
class Stage:
    """The definition of a pipeline stage, such as a layer or a residual block, as a set of pure functions.

    Attributes:
        init: The function ``key -> params``, which returns a pytree of floating-point arrays.
        apply: The forward pass ``(params, x) -> y`` on a mini-batch. ``x`` and ``y`` are arrays with a leading batch axis, or
            pytrees of such arrays.
        inverse: The function ``(params, y) -> x`` that inverts ``apply`` up to rounding, or None if the stage is not reversible.
        inside: A function ``(params, x) -> {name: array}`` that returns intermediate values, such as pre-activations, with a
            leading batch axis. It may be None.
        apply_with_loss: A function ``(params, x) -> (y, losses)`` for a stage with an auxiliary loss, such as the load-balancing
            loss of a router, or None. ``losses`` has shape ``(samples,)``.
        roles: A pytree like the parameters with each tensor's :class:`Role` in the maximal update parametrization (µP), or None.
        is_proven: Whether ``inverse`` is known to be correct and need not be tested. By default, it is tested once on random
            inputs.
    """

    init: Callable[[jax.Array], PyTree]
    apply: Callable[[PyTree, PyTree], PyTree]
    inverse: Callable[[PyTree, PyTree], PyTree] | None = None
    inside: Callable[[PyTree, PyTree], dict[str, jax.Array]] | None = None
    apply_with_loss: Callable[[PyTree, PyTree], tuple[PyTree, jax.Array]] | None = None
    roles: PyTree | None = None
    is_proven: bool = False

    def apply_for_training(self, params: PyTree, x: PyTree) -> PyTree:
        """Apply the stage to ``x`` in such a way that backpropagation also accounts for the stage's auxiliary loss.

        An auxiliary loss is an extra term of the objective, such as the load-balancing loss of a mixture of experts. This method
        returns the same output as ``apply``. Only the backward pass differs: it adds the gradient of the batch's mean auxiliary
        loss.

        Args:
            params: The stage's parameters.
            x: The stage's input for one mini-batch.
        """
        if self.apply_with_loss is None:
            return self.apply(params, x)
        y, losses = self.apply_with_loss(params, x)
        (first, *others), structure = jax.tree.flatten(y)
        return structure.unflatten([with_loss(first, losses.mean()), *others])


def residual(
    init: Callable[[jax.Array], PyTree],
    branch: Callable[[PyTree, jax.Array], jax.Array],
    *,
    reversible: bool = False,
    inside: Callable[[PyTree, jax.Array], dict[str, jax.Array]] | None = None,
    branch_with_loss: Callable[[PyTree, jax.Array], tuple[jax.Array, jax.Array]] | None = None,
) -> Stage:
    """Create a pipeline stage for a residual block ``x -> x + F(x)``, or for its reversible form on a pair of arrays.

    The reversible form maps the pair ``(x1, x2)`` to ``(y1, y2) = (x2 + F(x1), x1)``. Its input can be reconstructed from its
    output as ``(y2, y1 - F(y2))``, so the input need not be stored. This form follows the code of the pipeline-parallel method
    PETRA (Rivaud et al., ICLR 2025, https://arxiv.org/abs/2406.02052).

    Args:
        init: The function ``key -> params`` that initializes ``F``.
        branch: The residual branch ``F(params, x)``, which returns an array with the shape of ``x``.
        reversible: Whether to use the reversible form, whose input and output are pairs of arrays.
        inside: A function ``(params, x) -> {name: array}`` that returns intermediate values of the branch, or None.
        branch_with_loss: A function ``(params, x) -> (F(x), losses)`` for a branch with auxiliary losses of shape
            ``(samples,)``, or None.
    """

    def first(x: PyTree) -> jax.Array:
        return x[0] if reversible else x

    def changed(x: PyTree, change: jax.Array) -> PyTree:
        return (x[1] + change, x[0]) if reversible else x + change

    def apply_with_loss(params: PyTree, x: PyTree) -> tuple[PyTree, jax.Array]:
        change, losses = branch_with_loss(params, first(x))  # type: ignore[misc]
        return changed(x, change), losses

    return Stage(
        init,
        lambda p, x: changed(x, branch(p, first(x))),
        (lambda p, y: (y[1], y[0] - branch(p, y[1]))) if reversible else None,
        inside=(lambda p, x: inside(p, first(x))) if inside else None,
        apply_with_loss=apply_with_loss if branch_with_loss else None,
        is_proven=reversible,
    )


@dataclass(frozen=True, eq=False)
class Stages:
    """A model that consists of a sequence of pipeline stages.

    Each stage is a layer or a block, and is defined by a :class:`Stage`. Several stages may use the same definition, as the
    repeated blocks of a transformer do. Such stages are of the same *kind*. They have separate parameters, but must have the same
    input and output shapes.

    The methods accept the model's parameters in two forms:

    - A list with one entry per stage. This form is used if one worker holds the whole model.
    - A dict that maps the name of each kind to the parameters of all stages of that kind, stacked along a new first axis. This
      form is used in pipeline-parallel training.

    If a stage is reversible, the constructor tests its inverse on random inputs and parameters, unless ``Stage.is_proven`` is
    set.

    Attributes:
        kinds: A dict that maps the name of each kind of stage to its definition, a :class:`Stage`.
        order: The name of each stage's kind, from input to output, such as ``("stem", "block", "block", "head")``.
        inputs: The input of the first stage for one mini-batch, as a pytree of ``jax.ShapeDtypeStruct`` or of arrays.
        loss: The function ``(scores, labels) -> scalar`` that returns the mean loss of a batch. ``scores`` is the model's output.
        dtype: The dtype of the parameters, ``"float32"`` or ``"float64"``.

    Raises:
        InvalidInput: A stage does not accept the output of the previous one, an inverse does not reconstruct the input, or the
            last stage does not return a single floating-point array.
    """

    kinds: dict[str, Stage]
    order: tuple[str, ...]
    inputs: PyTree
    loss: Callable[[jax.Array, jax.Array], jax.Array] = cross_entropy
    dtype: Any = "float32"

    def __post_init__(self) -> None:
        object.__setattr__(self, "dtype", check_dtype(self.dtype))
        object.__setattr__(self, "order", tuple(self.order))
        if not self.order:
            raise InvalidInput("stages", self.order, "a sequence of at least one stage")
        for kind in self.order:
            if not isinstance(self.kinds[check_choice("stages", kind, self.kinds)], Stage):
                raise InvalidInput(f"kinds[{kind!r}]", self.kinds[kind], "a decentral.problem.Stage")
        _ = self.shapes
        scores = jax.tree.leaves(self._passes[-1])
        if len(scores) != 1 or not jnp.issubdtype(scores[0].dtype, jnp.floating):
            raise Conflict(
                f"stages[{len(self) - 1}] ({self.order[-1]!r})",
                f"The last stage must return a single floating-point array, but it returns {_shown(self._passes[-1])}.",
            )
        for kind in dict.fromkeys(self.order):
            self._check_inverse(kind)

    def __len__(self) -> int:
        """Return the number of stages."""
        return len(self.order)

    # -- shapes --------------------------------------------------------------------------------------------------------

    @property
    def boundaries(self) -> tuple[PyTree, ...]:
        """The shapes of the activations between consecutive stages, as one ``jax.ShapeDtypeStruct`` pytree per boundary."""
        return self._passes[1:-1]

    @property
    def scores(self) -> Any:
        """The shape and dtype of the model's output, such as its logits, for one mini-batch, as a ``jax.ShapeDtypeStruct``."""
        return jax.tree.leaves(self._passes[-1])[0]

    @property
    def widths(self) -> list[int]:
        """The width of each hidden layer, which is also the length of the feedback signal that the layer receives."""
        lead = len(self.scores.shape[:-1] or self.scores.shape)
        return [
            sum(math.prod(leaf.shape[lead:]) for leaf in jax.tree.leaves(outputs))
            for outputs in self.boundaries
        ]

    @cached_property
    def _passes(self) -> tuple[PyTree, ...]:
        """The shapes of the model's input and of every stage's output, as a tuple of ``jax.ShapeDtypeStruct`` pytrees.

        The first access raises ``InvalidInput`` if a stage does not accept the output of the previous stage.
        """
        passes = [jax.eval_shape(lambda x: x, self.inputs)]
        batch = {leaf.shape[:1] for leaf in jax.tree.leaves(passes[0])}
        for j, kind in enumerate(self.order):
            inputs, stage = passes[-1], self.kinds[kind]
            where = f"stages[{j}] ({kind!r})"
            first = self.order.index(kind)
            if signature(inputs) != signature(passes[first]):
                raise Conflict(
                    where,
                    f"This stage receives {_shown(inputs)}, but stages[{first}] has the same definition and receives "
                    f"{_shown(passes[first])}. Stages that share a definition need equal input shapes. Add a separate "
                    "definition to the argument kinds for each shape.",
                    got=_shown(inputs),
                )
            with _reporting_errors(where, "init(key) must return a pytree of arrays, but it failed"):
                params = jax.eval_shape(partial(_params, stage, self.dtype), jax.random.key(0))
            with _reporting_errors(
                where,
                f"The stage's apply failed for the input {_shown(inputs)} and the parameters {_shown(params)}",
            ):
                outputs = jax.eval_shape(stage.apply, params, inputs)
            if {leaf.shape[:1] for leaf in jax.tree.leaves(outputs)} != batch:
                raise Conflict(
                    where,
                    f"A stage must keep the leading batch axis, but this one maps {_shown(inputs)} to {_shown(outputs)}.",
                )
            if stage.inverse is not None and signature(outputs) != signature(inputs):
                raise Conflict(
                    where,
                    f"A reversible stage must keep the shape of its input, but this one maps {_shown(inputs)} to "
                    f"{_shown(outputs)}. Change the stage, or set inverse = None.",
                )
            passes.append(outputs)
        return tuple(passes)

    @cached_property
    def shapes(self) -> tuple[StageShape, ...]:
        """The input and output shapes of each stage, which the simulator uses to schedule pipeline-parallel training.

        There is one ``StageShape`` tuple per stage, with three strings:

        - ``kind`` is the type of the stage, such as ``"block"``. Several stages can have the same type.
        - ``takes`` is the shape of the stage's input for one sample, such as ``"8x8x4"``, or ``"8x8x4+8x8x4"`` for a pair of
          arrays. It is empty for the first stage.
        - ``gives`` is the shape of the stage's output, in the same format. It is empty for the last stage.
        """
        names: dict[tuple, str] = {}
        for passes in self.boundaries:
            if signature(passes) not in names:
                name = "+".join("x".join(map(str, leaf.shape[1:])) or "1" for leaf in jax.tree.leaves(passes))
                while name in names.values():  # The same shape occurs with another dtype or pytree structure.
                    name += "'"
                names[signature(passes)] = name
        named = ["", *(names[signature(passes)] for passes in self.boundaries), ""]
        shapes = tuple(map(StageShape, self.order, named, named[1:]))
        for j, shape in enumerate(shapes):
            first = shapes[self.order.index(shape.kind)]
            if shape != first:  # Only the first and the last stage can differ here.
                raise Conflict(
                    f"stages[{j}] ({shape.kind!r})",
                    f"The stage definition {shape.kind!r} is used more than once, but the first and the last stage of a model "
                    "cannot share their definition with another stage. Give each of them its own entry in the argument kinds.",
                )
        return shapes

    def _check_inverse(self, kind: str) -> None:
        stage, j = self.kinds[kind], self.order.index(kind)
        if stage.inverse is None or stage.is_proven:
            return
        where, limit = f"stages[{j}] ({kind!r})", np.finfo(self.dtype).eps ** 0.5
        with _reporting_errors(
            where, "inverse(params, outputs) must return the stage's inputs, but it failed"
        ):
            error = _inversion_error(stage, *signature(self._passes[j]), self.dtype)
        if not error <= limit:  # The negation also catches NaN.
            raise Conflict(
                where,
                f"The stage's inverse reconstructs a random input with a relative error of {error:.2g}, but at most "
                f"{limit:.2g} is allowed in {self.dtype}. Correct the inverse, or remove it so that the stage stores its "
                "inputs instead of reconstructing them.",
            )

    # -- the model -----------------------------------------------------------------------------------------------------

    def place(self, j: int) -> tuple[str, int]:
        """Return where the parameters of stage ``j`` are stored during pipeline-parallel training.

        In such training, the model's parameters are a dict. Stages that have the same definition, such as repeated blocks, share
        one entry of this dict, in which their parameters are stacked along a new first axis.

        Args:
            j: The position of the stage in the model, counted from 0.

        Returns:
            A pair ``(name, index)``. The stage's parameters are at position ``index`` in the arrays of ``params[name]``.
        """
        return self.order[j], self.order[:j].count(self.order[j])

    def initial(self, key: jax.Array) -> list[PyTree]:
        """Return random initial parameters of the model, as a list with one entry per stage.

        Args:
            key: A JAX random key. Each stage derives its own key from it and from its position, independently of other stages.
        """
        stacked = self.initial_of_kinds(key)
        return [self.of_stage(stacked, j) for j in range(len(self))]

    @cached_property
    def initial_of_kinds(self) -> Callable[[jax.Array], PyTree]:
        """A function ``key -> params`` that draws the model's initial parameters for pipeline-parallel training.

        The function draws the same values as :meth:`initial`, but returns a dict instead of a list with one entry per stage.
        Stages that have the same definition, such as repeated blocks, share one entry of this dict, in which their parameters are
        stacked along a new first axis.
        """

        def draw(key: jax.Array) -> PyTree:
            indices = {
                kind: [j for j, other in enumerate(self.order) if other == kind] for kind in self.order
            }
            return {
                kind: jax.vmap(
                    lambda j, kind=kind: _params(self.kinds[kind], self.dtype, jax.random.fold_in(key, j))
                )(jnp.array(of_kind))
                for kind, of_kind in indices.items()
            }

        return jax.jit(draw)

    def of_stage(self, params: PyTree, j: int) -> PyTree:
        """Extract the parameters of one stage from those of the whole model.

        Args:
            params: The model's parameters, as a list with one entry per stage (layer or block). The dict form that
                pipeline-parallel training uses is also accepted (see :class:`Stages`).
            j: The position of the stage in the model, counted from 0.
        """
        if isinstance(params, list):
            return params[j]
        kind, row = self.place(j)
        return jax.tree.map(lambda leaf: leaf[row], params[kind])

    def each(self, params: PyTree) -> Iterator[tuple[Stage, PyTree]]:
        """Iterate over the pairs ``(stage, parameters of the stage)`` from input to output.

        Args:
            params: The model's parameters, as a list with one entry per stage (layer or block). The dict form that
                pipeline-parallel training uses is also accepted (see :class:`Stages`).
        """
        return ((self.kinds[kind], self.of_stage(params, j)) for j, kind in enumerate(self.order))

    def apply(self, params: PyTree, x: PyTree) -> jax.Array:
        """Run a mini-batch through all stages, and return the model's output.

        If ``params`` is in the dict form described below, a sequence of repeated blocks runs as a loop. The block is then
        compiled only once.

        Args:
            params: The model's parameters, as a list with one entry per stage (layer or block). The dict form that
                pipeline-parallel training uses is also accepted (see :class:`Stages`).
            x: The model's input for one mini-batch.
        """
        if isinstance(params, list):
            for kind, stage_params in zip(self.order, params, strict=True):
                x = self.kinds[kind].apply(stage_params, x)
            return x
        j = 0
        for kind, run in itertools.groupby(self.order):
            length, (_, first), stage = len(list(run)), self.place(j), self.kinds[kind]
            stacked = jax.tree.map(lambda leaf, at=slice(first, first + length): leaf[at], params[kind])
            if length == 1:
                x = stage.apply(jax.tree.map(lambda leaf: leaf[0], stacked), x)
            else:
                x = jax.lax.scan(lambda x, p, apply=stage.apply: (apply(p, x), None), x, stacked, length)[0]
            j += length
        return x

    def apply_with_losses(self, params: PyTree, x: PyTree) -> tuple[jax.Array, jax.Array]:
        """Run a mini-batch through the model, and return both its output and its auxiliary losses.

        An auxiliary loss is a term that a stage adds to the objective, such as the load-balancing loss of a mixture of experts.

        Args:
            params: The model's parameters, as a list with one entry per stage (layer or block). The dict form that
                pipeline-parallel training uses is also accepted (see :class:`Stages`).
            x: The model's input for one mini-batch.

        Returns:
            A pair ``(output, losses)``. ``losses`` has shape ``(samples,)`` and is summed over the stages. It is a scalar 0 if no
            stage has an auxiliary loss.
        """
        total = jnp.zeros((), self.dtype)
        if not self.has_losses:
            return self.apply(params, x), total
        for stage, stage_params in self.each(params):
            if stage.apply_with_loss:
                x, losses = stage.apply_with_loss(stage_params, x)
                total = total + losses
            else:
                x = stage.apply(stage_params, x)
        return x, total

    @property
    def has_losses(self) -> bool:
        """Whether any stage adds an auxiliary loss to the objective, such as the load-balancing loss of a mixture of experts."""
        return any(self.kinds[kind].apply_with_loss for kind in self.order)

    def objective(self, params: PyTree, x: PyTree, labels: PyTree) -> jax.Array:
        """Return the mean loss of a mini-batch, including the auxiliary losses of the stages.

        Args:
            params: The model's parameters, as a list with one entry per stage (layer or block). The dict form that
                pipeline-parallel training uses is also accepted (see :class:`Stages`).
            x: The model's input for one mini-batch.
            labels: The labels of the mini-batch.
        """
        scores, losses = self.apply_with_losses(params, x)
        return self.loss(scores, labels) + losses.mean()

    def inside(self, params: PyTree, x: PyTree) -> dict[str, jax.Array]:
        """Run a mini-batch through the model, and return intermediate values of its stages, such as pre-activations.

        Each stage chooses these values with its function ``Stage.inside``.

        Args:
            params: The model's parameters, as a list with one entry per stage (layer or block). The dict form that
                pipeline-parallel training uses is also accepted (see :class:`Stages`).
            x: The model's input for one mini-batch.

        Returns:
            A dict of arrays by name. A name that several stages use is numbered, as in ``"layer 1"`` and ``"layer 2"``.
        """
        intermediates: dict[str, list[jax.Array]] = {}
        for stage, stage_params in self.each(params):
            for name, value in (stage.inside(stage_params, x) if stage.inside else {}).items():
                intermediates.setdefault(name, []).append(value)
            x = stage.apply(stage_params, x)
        return {
            f"{name} {number}" if len(values) > 1 else name: value
            for name, values in intermediates.items()
            for number, value in enumerate(values, 1)
        }


@lru_cache(maxsize=128)  # The problems of many seeds share their stages.
def _inversion_error(stage: Stage, structure: Any, shapes: tuple, dtype: np.dtype) -> float:
    """Return the relative error of a stage's inverse for a random input and random parameters.

    The error is ``max(abs(x - inverse(apply(x)))) / max(abs(x))``, maximized over the arrays of ``x``.
    """
    rng = np.random.default_rng(0)

    def drawn(tree: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: rng.normal(size=leaf.shape).astype(leaf.dtype), tree)

    @jax.jit
    def relative_error(params: PyTree, x: PyTree) -> jax.Array:
        # The caller has checked that the stage has an inverse.
        back = stage.inverse(params, stage.apply(params, x))  # type: ignore[misc]
        if signature(back) != signature(x):
            return jnp.array(jnp.inf)
        pairs = zip(jax.tree.leaves(back), jax.tree.leaves(x), strict=True)
        return jnp.stack([jnp.max(jnp.abs(u - v)) / jnp.max(jnp.abs(v)) for u, v in pairs]).max()

    params = _params(stage, dtype, jax.random.key(0))
    # Perturb the parameters, because weights that are initialized to zero could hide a wrong inverse.
    params = jax.tree.map(lambda leaf, noise: leaf + 0.01 * noise, params, drawn(params))
    x = drawn(structure.unflatten(jax.ShapeDtypeStruct(*shape) for shape in shapes))
    return float(relative_error(params, x))


@contextmanager
def _reporting_errors(name: str, message: str) -> Iterator[None]:
    """Return a context manager that reports any exception from a user's function as invalid input.

    It raises a ``Conflict`` for the argument ``name``, whose text is ``message`` followed by the original error.
    """
    try:
        yield
    except Exception as error:
        raise Conflict(name, f"{message}: {error}") from error


def _params(stage: Stage, dtype: np.dtype, key: jax.Array) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), stage.init(key))


def _shown(tree: PyTree) -> str:
    leaves = jax.tree.leaves(tree)
    return ", ".join(f"{leaf.dtype}[{','.join(map(str, leaf.shape))}]" for leaf in leaves) or "nothing"


@dataclass(frozen=True, eq=False)
class StagedProblem(FiniteSum):
    """A finite-sum problem whose model is a sequence of stages (layers or blocks). Create it with :func:`from_stages`.

    The ``n`` workers hold several complete copies of the model, called *replicas*. Without pipeline parallelism, each worker
    holds one replica. With it, each replica is spread over the workers of one pipeline. The training data are split among the
    replicas, so the methods ``gradient`` and ``batch`` take the index of a replica instead of that of a worker.

    Each stage processes a whole mini-batch at once, so it may use batch statistics, as batch normalization does. No running
    statistics are kept, so such a stage also uses batch statistics during evaluation. For evaluation, the data are cut into
    equally sized batches of at most 256 samples, and the last batch is padded with copies of the last sample.

    Attributes:
        stages: The model.
        workers_per_model: The number of workers per replica. It is 1 if each worker holds the whole model. In a pipeline it is
            the number of stages ``J``, and worker ``d * J + j`` holds stage ``j`` of replica ``d``.
        recorded: The name of an intermediate value of the model to report as metrics, or None. An example is the load of each
            expert in a mixture of experts. Stages return their intermediate values by name from the function ``Stage.inside``.
            The recorded value must have the shape ``(samples, k)``. Each of the ``k`` columns becomes one metric:
            ``<recorded>_0``, ``<recorded>_1`` and so on. If several stages return the value, their columns are numbered
            consecutively.
    """

    stages: Stages = field(kw_only=True)
    workers_per_model: int = field(default=1, kw_only=True)
    recorded: str | None = field(default=None, kw_only=True)
    sample_loss: Callable[[PyTree, PyTree], jax.Array] = field(init=False)
    sample_scores: Callable[[PyTree, PyTree], dict[str, jax.Array]] | None = field(init=False)

    def __post_init__(self) -> None:
        # These functions take a whole batch instead of one sample, so only ``_each`` has to differ from ``FiniteSum``.
        stages, is_class = self.stages, self.has_classes

        def each(function: Callable, outputs: jax.Array, samples: PyTree) -> jax.Array:
            return jax.vmap(lambda s, y: function(s[None], y[None]))(outputs, samples["target"])

        def loss(params: PyTree, samples: PyTree) -> jax.Array:
            outputs, auxiliary = stages.apply_with_losses(params, samples["features"])
            return each(stages.loss, outputs, samples) + auxiliary

        def scores(params: PyTree, samples: PyTree) -> dict[str, jax.Array]:
            outputs = stages.apply(params, samples["features"])
            found = {"accuracy": each(accuracy, outputs, samples)} if is_class else {}
            if stages.has_losses:
                found["prediction_loss"] = each(stages.loss, outputs, samples)
            if self.recorded:
                intermediates = stages.inside(params, samples["features"])
                shown = [
                    value for name, value in intermediates.items() if name.partition(" ")[0] == self.recorded
                ]
                columns = jnp.concatenate(shown, axis=1).T
                found |= {f"{self.recorded}_{k}": column for k, column in enumerate(columns)}
            return found

        def inside(params: PyTree, sample: PyTree) -> dict[str, jax.Array]:
            x = jax.tree.map(lambda leaf: leaf[None], sample["features"])
            return {name: value[0] for name, value in stages.inside(params, x).items()}

        object.__setattr__(self, "sample_loss", loss)
        has_scores = is_class or stages.has_losses or self.recorded
        object.__setattr__(self, "sample_scores", scores if has_scores else None)
        if any(stages.kinds[kind].inside for kind in stages.order):
            object.__setattr__(self, "activations", inside)

    @property
    def n_workers(self) -> int:
        """The total number of workers.

        With pipeline parallelism, this is the number of pipelines times the number of stages in each.
        """
        return self.workers_per_model * super().n_workers

    @property
    def has_classes(self) -> bool:
        """Whether the labels are integer class indices."""
        labels = self.measured(self.shards)["samples"]["target"]
        return isinstance(labels, jax.Array) and jnp.issubdtype(labels.dtype, jnp.integer)

    def batch(
        self, shards: PyTree, shard: jax.Array, key: jax.Array, count: jax.Array
    ) -> tuple[PyTree, jax.Array]:
        """Return the mini-batch ``(inputs, labels)`` on which one gradient is computed.

        Args:
            shards: The training data, as in the problem's attribute ``shards``.
            shard: The index that selects whose data in ``shards`` are used. It is the index of a worker or, with pipeline
                parallelism, the index of a pipeline.
            key: The JAX random key of that worker or pipeline, as passed to ``gradient``.
            count: The number of gradients that the worker or pipeline has computed before.
        """
        drawn = self._drawn(shards, shard, key, count)
        return drawn["features"], drawn["target"]

    def _sampled(self, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array) -> Callable:
        """Draw the mini-batch for a worker's next gradient, and return the function ``params -> loss`` on that mini-batch.

        The model processes all samples of the mini-batch together, so layers such as batch normalization work as usual.

        Args:
            shards: The data of all workers.
            worker: The index of the worker. With pipeline parallelism, the workers of one pipeline share their data, and this is
                the index of the pipeline.
            key: The worker's random key.
            count: The number of gradients that the worker has computed before.
        """
        if self.batch_size is None:
            return super()._sampled(shards, worker, key, count)
        x, labels = self.batch(shards, worker, key, count)
        return lambda params: self.stages.objective(params, x, labels)

    def _each(self, function: Callable[[PyTree, PyTree], Any], params: PyTree, samples: PyTree) -> Any:
        """Evaluate the model with the parameters ``params`` on all samples, and return one result per sample.

        ``function(params, batch)`` computes the results for one batch. The samples are cut into such batches to limit memory.
        """
        return in_chunks(partial(function, params), samples)


def from_stages(
    kinds: dict[str, Stage],
    order: Sequence[str],
    data: PyTree | list[PyTree],
    *,
    n: int,
    pipeline: bool = False,
    batch_size: int | None = None,
    loss: Callable[[jax.Array, jax.Array], jax.Array] = cross_entropy,
    validation: PyTree | None = None,
    recorded: str | None = None,
    derived: Callable[[dict[str, jax.Array]], dict[str, jax.Array]] = lambda means: {},
    weights: str = "workers",
    sampling: str = "replacement",
    best_loss: float | None = None,
    initial_per_worker: bool = False,
    dtype: Any = "float32",
    name: str = "stages",
) -> StagedProblem:
    """Create a problem from your own sequence of stages, for pipeline parallelism or direct feedback alignment.

    Each stage is a layer or a block. Several stages may use the same definition, as the repeated blocks of a transformer do. Such
    stages are of the same *kind*, but have separate parameters.

    The training data are split among the complete copies of the model, called *replicas*. There is one replica per worker or,
    with pipeline parallelism, one per pipeline.

    Args:
        kinds: A dict that maps the name of each kind of stage to its definition, a :class:`Stage`.
        order: The name of each stage's kind, from input to output, such as ``["stem", "block", "block", "head"]``.
        data: The training data, as a pair ``(x, labels)`` of arrays ``(replicas, samples, ...)``. It may also be a *list* with
            one such pair per replica, whose arrays have the shape ``(samples, ...)``. ``x`` may be a pytree. If data are given
            for only one replica, all replicas share them.
        n: The number of workers.
        pipeline: Whether each worker holds one stage. With ``J`` stages, the workers then form ``n / J`` pipelines. Otherwise
            each worker holds the whole model, as gossip and all-reduce algorithms require.
        batch_size: The number of samples per gradient. None uses all of a worker's samples, which pipelines and feedback
            alignment do not support.
        loss: The function ``(model output, labels) -> scalar`` that returns the mean loss of a batch. During training it is
            applied to the whole batch. During evaluation it is applied to each sample, and the results are averaged.
        validation: The test data, as a pair ``(x, labels)``.
        recorded: The name of an intermediate value of the model to report as metrics, such as the load of each expert. A stage
            must return a value of this name from its function ``Stage.inside`` (see :class:`StagedProblem`).
        derived: A function that takes the dict of mean metrics on the test data, and computes further metrics from it.
        weights: ``"workers"`` weights all replicas equally in the objective. ``"samples"`` weights all samples equally, and is
            not supported in pipelines.
        sampling: ``"replacement"`` draws each mini-batch with replacement, and ``"shuffle"`` reshuffles in every epoch.
        best_loss: The expected loss of the best possible predictor, if it is known.
        initial_per_worker: Whether each worker draws its own initial parameters.
        dtype: ``"float32"``, or ``"float64"`` if JAX's x64 mode is enabled.
        name: The name of the problem in tables and file names.

    Raises:
        InvalidInput: The stages do not fit together (see :class:`Stages`), ``n`` is not a multiple of the number of stages in a
            pipeline, ``data`` does not match the number of replicas, or the loss is not a scalar.
    """
    models = models_of(n, len(order), pipeline)
    dtype = check_dtype(dtype)
    data = [*map(_named, data)] if isinstance(data, list) else _named(data)
    validation = None if validation is None else _named(validation)
    fields = data_fields(data, validation, dtype, batch_size, weights, sampling)
    shards = fields["shards"]
    if len(shards["count"]) not in (1, models):
        raise Conflict(
            "data",
            f"The data are split into {len(shards['count'])} shards, but the workers hold {models} copies of the model (one per "
            "worker, or one per pipeline). Pass one shard for each copy, or a single shard that all copies share.",
        )
    if pipeline:
        check_integer("problem.batch_size", batch_size)
        if weights == "samples":
            message = (
                "Pipeline parallelism does not support weights = 'samples', because each stage updates its parameters "
                "independently. Set weights to 'workers'."
            )
            raise Conflict("problem.weights", message, got=weights)
    batch = shapes_of(shards, batch_size or jax.tree.leaves(shards["samples"])[0].shape[1])
    stages = Stages(kinds, tuple(order), batch["features"], loss, dtype)
    roles = [stages.kinds[kind].roles for kind in stages.order]
    problem = StagedProblem(
        **fields,
        name=name,
        start=stages.initial_of_kinds if pipeline else stages.initial,
        initial_per_worker=initial_per_worker,
        sharing=models if len(shards["count"]) < models else None,
        best_loss=best_loss,
        derived=derived,
        is_deep=True,
        roles=None if pipeline or None in roles else roles,
        stages=stages,
        workers_per_model=n // models,
        recorded=recorded,
    )
    with _reporting_errors("loss", "loss(scores, labels) must return one scalar per batch, but it failed"):
        found = jax.eval_shape(loss, stages._passes[-1], batch["target"])
    check_scalar("loss", found, "batch")
    return problem


def models_of(n: int, stages: int, pipeline: bool) -> int:
    """Return the number of complete copies of the model that ``n`` workers hold.

    This is ``n / stages`` with pipeline parallelism, where each worker holds one stage, and ``n`` otherwise.

    Raises:
        InvalidInput: A pipeline has only one stage, or ``n`` is not a multiple of ``stages``.
    """
    check_integer("problem.n", n)
    check_flag("problem.pipeline", pipeline)
    if not pipeline:
        return n
    if stages < 2:
        message = "A pipeline needs at least two stages, but the model has one. Add layers, or set pipeline = false."
        raise Conflict("problem.pipeline", message, got=True)
    if n % stages:
        raise Conflict(
            "problem.n",
            f"Each pipeline needs {stages} workers, one per stage, but n = {n} is not a multiple of {stages}. "
            "Change n, or set pipeline = false so that each worker holds the whole model.",
            got=n,
        )
    return n // stages


def _named(pair: PyTree) -> dict[str, PyTree]:
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise InvalidInput("data", type(pair).__name__, "a pair (x, labels), or a list of such pairs")
    features, target = pair
    return {"features": features, "target": target}
