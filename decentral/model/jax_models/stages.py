"""Stages that JAX differentiates, and their link to a model's parameters and loss."""

from __future__ import annotations

import copy
import hashlib
import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Var, jaxpr_as_fun
from jax.extend.random import define_prng_impl, threefry_prng_impl
from jax.interpreters.partial_eval import dce_jaxpr

from decentral._internal.arrays import is_inexact, zero_if_weightless
from decentral._internal.gpu_code import without_fused_kernels
from decentral._internal.jaxpr.external import needed_equations, rewired
from decentral._internal.jaxpr.kernel import QUICK_COMPILATION
from decentral._internal.memoization import SameObject
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, InvalidInput
from decentral.model.flops import Operations, count_operations
from decentral.model.jax_models.adapter import JaxModel
from decentral.model.losses import sample_count, weighted
from decentral.model.stages.base import (
    AbstractStage,
    OutputError,
    Partition,
    StageGradient,
    StageOutput,
    Stages,
    among_zeros,
    check_inverses,
    check_same_loss,
    floats,
    key_shape,
    relative_error,
    reporting_errors,
    shown,
    warn_of_stale_state,
)
from decentral.problem.base import fresh_traces

_INPUT_NAMES = ("x", "inputs", "input_ids", "features", "image", "images", "tokens")
_UNSPLITTABLE = define_prng_impl(
    key_shape=threefry_prng_impl.key_shape,
    seed=threefry_prng_impl.seed,
    split=lambda key, shape: jnp.broadcast_to(key, (*shape, *key.shape)),
    random_bits=threefry_prng_impl.random_bits,
    fold_in=lambda key, data: key,
    name="unsplittable",
)
"""A generator whose derived keys all equal their parent.

Dropout masks then do not depend on how a program splits its key.
"""


class JaxStage(AbstractStage):
    """A stage that is given as pure JAX functions.

    Only stages with the same function may share a name. Unnamed stages are compared by their
    programs. The keyword ``train`` of ``forward`` is True by default, and False in an evaluation.
    """

    def __init__(self, forward: Callable, inverse: Callable | None = None, name: str = "") -> None:
        self._forward = forward
        self._inverse = inverse or super().inverse
        self.is_reversible = inverse is not None
        self.name = name

    def forward(self, params, state, x, key, **mode) -> StageOutput:
        with fresh_traces():
            y, auxiliary_loss, new_state = self._forward(params, state, x, key, **mode)
        pairs = zip(jax.tree.leaves(new_state), jax.tree.leaves(state), strict=True)
        stored = [jnp.asarray(new, old.dtype) if is_inexact(old) else new for new, old in pairs]
        return StageOutput(y, auxiliary_loss, jax.tree.structure(state).unflatten(stored))

    def backward(self, params, state, x, key, cotangent, auxiliary_weight) -> StageGradient:
        def differentiable(params, floating):
            inputs = jax.tree.map(
                lambda fixed, varied: fixed if varied is None else varied, x, floating
            )
            y, auxiliary_loss, new_state = self.forward(params, state, inputs, key)
            return (floats(y), 1.0 * auxiliary_weight * auxiliary_loss), new_state

        (_, auxiliary_loss), pull_back, new_state = jax.vjp(
            differentiable, params, floats(x), has_aux=True
        )
        gradient, input_gradient = pull_back((cotangent, jnp.ones_like(auxiliary_loss)))
        return StageGradient(gradient, input_gradient, new_state)

    def inverse(self, params, state, y, key):
        with fresh_traces():
            return self._inverse(params, state, y, key)

    @without_fused_kernels()
    def operations(self, params, state, x, input_gradient=True) -> Operations:
        def backward(params, state, x, key, cotangent):
            return self.backward(params, state, x, key, cotangent, 1.0)

        arguments = (params, state, x, key_shape())
        forward, shapes = jax.make_jaxpr(self.forward, return_shape=True)(*arguments)
        operations = count_operations(forward.jaxpr, [True] * len(jax.tree.leaves(x)) + [False])
        forward_flops = operations.flops
        both = jax.make_jaxpr(backward)(*arguments, floats(shapes.output))
        operations.flops = count_operations(both.jaxpr).flops
        if not input_gradient:
            outputs = range(len(both.jaxpr.outvars))
            n_params = len(jax.tree.leaves(params))
            with_inputs, _ = dce_jaxpr(both.jaxpr, [True for _ in outputs])
            without_inputs, _ = dce_jaxpr(both.jaxpr, [index < n_params for index in outputs])
            omitted_flops = (
                count_operations(with_inputs).flops - count_operations(without_inputs).flops
            )
            operations.flops = max(operations.flops - omitted_flops, forward_flops)
        return operations

    def program(self, params, state, x) -> Hashable:
        if self.name or self.has_frozen_parameters:
            return self.name or SameObject(self)

        def passes(params, state, x, key):
            y = self.forward(params, state, x, key).output
            inputs = self.inverse(params, state, y, key) if self.is_reversible else None
            return y, inputs, self.backward(params, state, x, key, floats(y), 1.0)

        # Unlike a jaxpr, the lowered program shows all constants and custom derivatives.
        text = jax.jit(passes, keep_unused=True).lower(params, state, x, key_shape()).as_text()
        return hashlib.sha256(text.encode()).digest()


def output_error(loss: Callable, output: jax.Array, batch: PyTree) -> OutputError:
    """Differentiate ``loss(output, batch)`` with respect to the output."""

    def value_and_weight(output):
        mean = weighted(loss(output, batch), sample_count(batch))
        return mean.value, mean.weight

    (value, weight), error = jax.value_and_grad(value_and_weight, has_aux=True)(output)
    value, error = zero_if_weightless((value, error), weight)
    return OutputError(
        value, jnp.asarray(weight, jnp.promote_types(value.dtype, jnp.float32)), error
    )


def traced_stages(
    model: JaxModel,
    functions: Sequence[JaxStage],
    batch: PyTree,
    output_loss: Callable | None = None,
) -> Stages:
    """Turn functions of a whole model's parameters and state into stages, and check them.

    Tracing shows which arrays each function uses. The first function receives the entry of the
    batch, or else the whole batch, with which the stages reproduce the model.

    ``output_loss(output, batch)`` defaults to the part of the model's loss after the last stage.
    """
    batch = model.as_input(batch)
    entries: list[Any] = [0] if isinstance(batch, tuple | list) else []
    if isinstance(batch, Mapping):
        entries = sorted(batch, key=lambda name: name not in _INPUT_NAMES)
    errors = []
    for entry in (*entries, None):
        try:
            return _traced_stages(model, functions, batch, entry, output_loss)
        except InvalidInput as error:
            errors.append(error)

    def progress(error: InvalidInput) -> float:
        position = re.fullmatch(r"stages\[(\d+)\]", error.name)
        return int(position[1]) if position else np.inf

    raise max(errors, key=progress)  # This attempt got through the most stages.


def _traced_stages(
    model: JaxModel,
    functions: Sequence[JaxStage],
    batch: PyTree,
    entry: Any,
    output_loss: Callable | None,
) -> Stages:
    """Build and check the stages for the input ``batch[entry]``, or for the whole batch.

    Each of ``functions`` takes the whole model's parameters and state. Tracing it on shapes shows
    which arrays belong to its stage. ``output_loss(output, batch)`` is the loss of the
    last stage's output.
    """

    def cast(tree: PyTree) -> PyTree:
        dtype = model.compute_dtype or model.dtype
        return jax.tree.map(lambda leaf: leaf.astype(dtype) if is_inexact(leaf) else leaf, tree)

    def inputs(batch: PyTree) -> PyTree:
        return cast(batch if entry is None else batch[entry])

    params = jax.eval_shape(model.initial_params, key_shape())
    state = jax.eval_shape(model.initial_state)
    x = jax.eval_shape(inputs, batch)
    parts = []
    for j, function in enumerate(functions):
        with reporting_errors(f"stages[{j}]", f"The stage failed for the input {shown(x)}"):
            parts.append(_ModelPart(function, params, state, x, cast))
        x = parts[j].output_shapes

    def with_loss(loss: Any) -> Stages:
        return Stages(
            parts,
            Partition(params, [part.param_indices for part in parts]),
            Partition(state, [part.state_indices for part in parts]),
            batch,
            inputs,
            partial(output_error, loss),
            evaluated_through=partial(evaluated_through, model, batch),
        )

    # The check runs the stages, and derives output_loss if it is None. They are
    # therefore built twice.
    unchecked = with_loss(output_loss)
    return with_loss(_checked_loss(model, unchecked, batch, output_loss))


class _ModelPart(JaxStage):
    """A function of a whole model's arrays, as a stage that takes only those that it uses."""

    def __init__(
        self, whole: JaxStage, params: PyTree, state: PyTree, x: PyTree, cast: Callable
    ) -> None:
        """Wrap ``whole``, given the shapes of the model's arrays and of the stage's input ``x``.

        ``cast`` converts parameters to the dtype of the computation.
        """
        # This sets param_indices and state_indices, which index the leaves of params and state.
        self._find_used_arrays(whole, params, state, x, cast)

        def whole_model_arrays(stage_params, stage_state):
            """Return the whole model's arrays, with zeros for those that the stage does not use."""
            all_params = cast(among_zeros(params, self.param_indices, stage_params))
            all_state = among_zeros(state, self.state_indices, stage_state)
            return all_params, all_state

        def forward(stage_params, stage_state, x, key, **mode):
            y, auxiliary_loss, new_state = whole.forward(
                *whole_model_arrays(stage_params, stage_state), x, key, **mode
            )
            leaves = jax.tree.leaves(new_state)
            return y, auxiliary_loss, tuple(leaves[index] for index in self.state_indices)

        def inverse(stage_params, stage_state, y, key):
            return whole.inverse(*whole_model_arrays(stage_params, stage_state), y, key)

        super().__init__(forward, inverse if whole.is_reversible else None, whole.name)

    def _find_used_arrays(
        self, whole: JaxStage, params: PyTree, state: PyTree, x: PyTree, cast: Callable
    ) -> None:
        """Trace the function to find its output shapes and the arrays that it uses."""

        def traced(params, state, x, key):
            y, auxiliary_loss, new_state = whole.forward(cast(params), state, x, key)
            return new_state, y, auxiliary_loss

        closed_jaxpr, shapes = jax.make_jaxpr(traced, return_shape=True)(
            params, state, x, key_shape()
        )
        _, self.output_shapes, _ = shapes
        jaxpr = closed_jaxpr.jaxpr
        n_params = len(jax.tree.leaves(params))
        all_state_indices = range(len(jax.tree.leaves(state)))
        # The inputs begin with (params, state), and the outputs with the state. An output is
        # computed unless it is an array of the state that is merely passed through.
        is_computed = [
            index not in all_state_indices or var is not jaxpr.invars[n_params + index]
            for index, var in enumerate(jaxpr.outvars)
        ]
        # Dead-code elimination tells which inputs (the parameters, then the state)
        # those outputs need.
        _, is_read = dce_jaxpr(jaxpr, is_computed)
        self.param_indices = tuple(index for index in range(n_params) if is_read[index])
        self.state_indices = tuple(
            index for index in all_state_indices if is_read[n_params + index] or is_computed[index]
        )
        # Frozen parameters appear as constants of the traced function.
        self.has_frozen_parameters = not self.param_indices and any(
            map(is_inexact, closed_jaxpr.consts)
        )


def evaluated_output(
    stages: Stages, received: Callable, params: PyTree, state: PyTree, batch: PyTree
) -> jax.Array:
    """Return the output in evaluation mode, with ``received`` applied between the stages."""
    x = stages.inputs(batch)
    for j, parts in enumerate(stages.parts(params, state)):
        x = received(x) if j else x
        for part, part_params, part_state in parts:
            x = part.forward(part_params, part_state, x, jax.random.key(0), train=False).output
    return x


def evaluated_through(
    model: JaxModel, example: PyTree, stages: Stages, received: Callable
) -> JaxModel:
    """Return a copy of a model whose metrics continue from :func:`evaluated_output`."""

    def plain_metrics(params, state, batch, key):
        return model._metrics(params, state, batch, model.frozen)

    arrays = (_noisy_params(model), model.initial_state(), example)
    expected = _run(partial(evaluated_output, stages, lambda x: x), *arrays)
    _, candidates = _output_candidates(plain_metrics, (*arrays, None), expected.size)
    tolerance = float(jnp.finfo(model.compute_dtype or model.dtype).eps) ** 0.5
    index = _matching_index(_run(candidates, *arrays), expected, tolerance)

    def metrics(params, state, batch, frozen):
        output = evaluated_output(stages, received, params, state, batch)
        tails, _ = _output_candidates(plain_metrics, (params, state, batch, None), output.size)
        return tails[index](output, batch)

    evaluated = copy.copy(model)
    evaluated.independent_samples = False  # A compressor sees whole batches.
    evaluated.traced_metrics = jax.jit(metrics)
    evaluated.has_replaced_metrics = True
    return evaluated


def _noisy_params(model: JaxModel) -> PyTree:
    """Return the initial parameters with noise, because zero weights could hide a mistake."""
    generator = np.random.default_rng(0)
    return jax.tree.map(
        lambda leaf: (np.asarray(leaf) + generator.normal(0, 0.01, leaf.shape)).astype(leaf.dtype),
        model.initial_params(jax.random.key(0)),
    )


def _checked_loss(
    model: JaxModel, stages: Stages, batch: PyTree, output_loss: Callable | None
) -> Callable:
    """Compare the stages with the model, and return the loss of ``(output, batch)``.

    Without ``output_loss``, this is the part of the model's loss that follows the
    last stage's output.
    """
    params = _noisy_params(model)

    def loss(params, state, batch, key):
        return weighted(
            model._training_loss(params, state, batch, key, model.frozen)[0], sample_count(batch)
        )

    state = model.initial_state()
    key = jax.random.key(0)
    jaxpr_text = str(jax.make_jaxpr(loss)(params, state, batch, key))
    # With a key that splitting leaves unchanged, the stages and the model draw the same dropout
    # masks. Rejection sampling, however, would never end without fresh keys.
    may_use_rejection_sampling = "while[" in jaxpr_text or "random_gamma" in jaxpr_text
    if not may_use_rejection_sampling:
        key = jax.random.key(0, impl=_UNSPLITTABLE)
    arguments = (params, state, batch, key)
    output_size = stages.scores.size
    activations, auxiliary_loss, new_state = _run(stages.forward, *arguments)
    dtype = model.compute_dtype or model.dtype
    tolerance = float(jnp.finfo(dtype).eps) ** 0.5
    check_inverses(stages, activations, arguments, tolerance, _run)
    if output_loss is None:
        # Cut the model's loss at the intermediate array whose value equals the last stage's output.
        tails, candidates = _output_candidates(loss, arguments, output_size)
        output_loss = tails[
            _matching_index(_run(candidates, *arguments), activations[-1], tolerance)
        ]
    with reporting_errors(
        "output_loss", "output_loss(output, batch) must return the mean loss, but it failed"
    ):
        staged_loss = _run(partial(output_error, output_loss), activations[-1], batch).loss
    model_loss, expected_state = _run(model._training_loss, *arguments, model.frozen)
    advice = (
        "List every step of the forward pass in stages, in order, including activation functions "
        "and skip connections."
    )
    check_same_loss(staged_loss + auxiliary_loss, model_loss.value, dtype, advice)
    warn_of_stale_state(model.initial_state(), new_state, expected_state)
    return output_loss


def _matching_index(candidates: Sequence[jax.Array], output: jax.Array, tolerance: float) -> int:
    """Return the index of the candidate that equals the last stage's output."""
    errors = [relative_error(value.ravel(), output.ravel()) for value in candidates]
    if not min(errors, default=np.inf) <= tolerance:
        raise Conflict(
            "stages",
            "The stages do not reproduce the model's loss on a batch. List every step of the "
            "forward pass in stages, in order. The loss must depend on the parameters only through "
            "the output of the last stage, so move a penalty on the weights to the "
            "optimizer's weight decay.",
        )
    return int(np.argmin(errors))


def _output_candidates(
    loss: Callable, arguments: tuple, size: int
) -> tuple[list[Callable], Callable]:
    """Find the intermediate arrays of a loss function that could be the model's output.

    A candidate has ``size`` entries, and the loss follows from it and the batch alone. The results
    are their *tails*, the functions ``(output, batch) -> loss``, and the function that computes all
    candidates from ``arguments``.
    """
    with jax.disable_jit():  # This inlines nested programs.
        # The lambda is a new function, so JAX cannot reuse an earlier trace that was not inlined.
        closed_jaxpr, loss_shapes = jax.make_jaxpr(
            lambda *values: loss(*values), return_shape=True
        )(*arguments)
    jaxpr = closed_jaxpr.jaxpr
    _params, _state, batch_inputs, _key = jax.tree.structure(arguments).unflatten(jaxpr.invars)
    batch_variables = jax.tree.leaves(batch_inputs)

    def evaluate(inputs, equations, outputs, *values):
        """Run some equations of the loss, with ``values`` for the variables ``inputs``."""
        subprogram = ClosedJaxpr(rewired(jaxpr, inputs, equations, outputs), closed_jaxpr.consts)
        return jaxpr_as_fun(subprogram)(*jax.tree.leaves(values))

    def tail(variable, equations, output, batch):
        """Compute the rest of the loss, with ``output`` as the value of ``variable``."""
        output = output.reshape(variable.aval.shape).astype(variable.aval.dtype)
        return jax.tree.structure(loss_shapes).unflatten(
            evaluate([variable, *batch_variables], equations, jaxpr.outvars, output, batch)
        )

    tails = {}
    for producer in jaxpr.eqns:
        for variable in producer.outvars:
            if variable.aval.size != size or not is_inexact(variable.aval):
                continue
            # Without its producer, the variable becomes an input of the remaining program.
            other_equations = [equation for equation in jaxpr.eqns if equation is not producer]
            equations = needed_equations(other_equations, jaxpr.outvars, keep_effects=False)
            read_variables = {
                atom for equation in equations for atom in equation.invars if isinstance(atom, Var)
            }
            needed_inputs = read_variables.intersection([*jaxpr.invars, *producer.outvars])
            if needed_inputs.difference(batch_variables) == {variable}:
                tails[variable] = partial(tail, variable, equations)
    return list(tails.values()), partial(evaluate, jaxpr.invars, jaxpr.eqns, list(tails))


def _run(function: Callable, *arguments: Any) -> Any:
    return jax.jit(function, compiler_options=QUICK_COMPILATION)(*arguments)
