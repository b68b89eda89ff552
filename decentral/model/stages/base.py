"""A model as a sequence of stages, which pipelines and direct feedback alignment train."""

from __future__ import annotations

import abc
import dataclasses
import itertools
import math
import operator
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from decentral._internal.arrays import is_inexact, unwrap_keys
from decentral._internal.jaxpr.kernel import shapes_like
from decentral._internal.memoization import SameObject
from decentral._internal.partition import balanced_starts
from decentral._internal.pytrees import PyTree
from decentral._internal.random_keys import stage_key
from decentral.algorithm.cuts import Cuts
from decentral.errors import Conflict, InvalidInput, warn
from decentral.model.flops import Operations
from decentral.trace.ops import StageShape


class StageOutput(NamedTuple):
    """The result of a stage's forward pass.

    Attributes:
        output: The activations for the next stage, as a pytree of arrays.
        auxiliary_loss: A scalar that is added to the training objective, such as the load-balancing
            loss of a router.
        state: The stage's new non-trainable state.
    """

    output: PyTree
    auxiliary_loss: float | jax.Array = 0.0
    state: PyTree = None


class StageGradient(NamedTuple):
    """The result of a stage's backward pass.

    Attributes:
        params: The gradient with respect to the stage's parameters.
        inputs: The gradient with respect to its input, with None in place of integer
            and boolean arrays.
        state: The non-trainable state that the recomputed forward pass leaves.
    """

    params: PyTree
    inputs: PyTree
    state: PyTree


class OutputError(NamedTuple):
    """The loss of a batch as a function of the model's output.

    Attributes:
        loss: The mean loss, without auxiliary losses.
        weight: The weight of this mean, such as the number of labeled tokens. If it is 0, so are
            the loss and the error.
        error: The gradient of the loss with respect to the output.
    """

    loss: jax.Array
    weight: jax.Array
    error: jax.Array


class AbstractStage(abc.ABC):
    """A layer or a block of a model in any framework. It processes a whole batch in training mode.

    The methods take the stage's own parameters and non-trainable state, and must be callable while
    JAX traces. Equal random keys give equal dropout masks.

    Attributes:
        name: The name in traces and messages, or ``""``. Stages with different names do not share a
            compiled program.
        is_reversible: Whether the stage implements :meth:`inverse`.
        has_frozen_parameters: Whether the stage has parameters that are not trained.
    """

    name: str = ""
    is_reversible: bool = False
    has_frozen_parameters: bool = False

    @abc.abstractmethod
    def forward(self, params: PyTree, state: PyTree, x: PyTree, key: jax.Array) -> StageOutput:
        """Apply the stage to the input ``x``."""

    @abc.abstractmethod
    def backward(
        self,
        params: PyTree,
        state: PyTree,
        x: PyTree,
        key: jax.Array,
        cotangent: PyTree,
        auxiliary_weight: Any,
    ) -> StageGradient:
        """Repeat the forward pass, and differentiate the output along ``cotangent``.

        The differentiated value is ``<cotangent, output> + auxiliary_weight * auxiliary_loss``.

        ``cotangent`` is like the output, with None in place of integer and boolean arrays.
        """

    def inverse(self, params: PyTree, state: PyTree, y: PyTree, key: jax.Array) -> PyTree:
        """Reconstruct the input of a reversible stage from its output ``y``."""
        raise Conflict(
            "stages", "This stage is not reversible, so the algorithm must store its inputs."
        )

    def parts(self, params: PyTree, state: PyTree) -> list[tuple[Any, PyTree, PyTree]]:
        """Return the model's own stages within this one, with their parameters and states."""
        return [(self, params, state)]

    @abc.abstractmethod
    def operations(
        self, params: PyTree, state: PyTree, x: PyTree, input_gradient: bool = True
    ) -> Operations:
        """Return the operations of one forward and one backward pass.

        The arguments hold ``jax.ShapeDtypeStruct`` objects. Without ``input_gradient``, the
        backward pass computes only what the gradient of the parameters needs.
        """

    def program(self, params: PyTree, state: PyTree, x: PyTree) -> Hashable:
        """Return a value that is equal only for stages that compute the same function."""
        return SameObject(self)


class _Group(AbstractStage):
    """Consecutive stages that act as one.

    Its parameters, its state and its key are lists with one entry per member.
    """

    def __init__(self, members: Sequence[AbstractStage], inputs: Sequence[PyTree]) -> None:
        self._members = members
        self._input_shapes = inputs
        self.name = members[0].name
        self.is_reversible = all(member.is_reversible for member in members)

    def forward(self, params, state, x, key):
        total = 0.0
        states = []
        for j, member in enumerate(self._members):
            x, auxiliary_loss, new_state = member.forward(params[j], state[j], x, key[j])
            total += auxiliary_loss
            states.append(new_state)
        return StageOutput(x, total, states)

    def backward(self, params, state, x, key, cotangent, auxiliary_weight):
        inputs = [x]
        for j, member in enumerate(self._members[:-1]):
            inputs.append(member.forward(params[j], state[j], inputs[j], key[j])[0])
        gradients = []
        states = []
        for j in reversed(range(len(inputs))):
            gradient, cotangent, new_state = self._members[j].backward(
                params[j], state[j], inputs[j], key[j], cotangent, auxiliary_weight
            )
            gradients.append(gradient)
            states.append(new_state)
        return StageGradient(gradients[::-1], cotangent, states[::-1])

    def inverse(self, params, state, y, key):
        for j in reversed(range(len(self._members))):
            y = self._members[j].inverse(params[j], state[j], y, key[j])
        return y

    def parts(self, params, state):
        return [
            part
            for j, member in enumerate(self._members)
            for part in member.parts(params[j], state[j])
        ]

    def operations(self, params, state, x, input_gradient=True):
        total = Operations()
        for j, member in enumerate(self._members):
            total.add(member.operations(params[j], state[j], self._input_shapes[j], input_gradient))
            # The gradient must flow back to the first member that has parameters.
            input_gradient |= bool(jax.tree.leaves(params[j]))
        return total

    def program(self, params, state, x):
        return tuple(
            member.program(params[j], state[j], self._input_shapes[j])
            for j, member in enumerate(self._members)
        )


class _Cut(AbstractStage):
    """A stage whose output and returning gradient pass through the compressors of ``cuts``."""

    def __init__(self, stage: AbstractStage, cuts: Cuts) -> None:
        self._stage = stage
        self._cuts = cuts
        self.name = stage.name
        self.is_reversible = stage.is_reversible and cuts.compressor is None

    def forward(self, params, state, x, key):
        output, auxiliary_loss, new_state = self._stage.forward(params, state, x, key)
        return StageOutput(self._cuts.received_activations(output, key), auxiliary_loss, new_state)

    def backward(self, params, state, x, key, cotangent, auxiliary_weight):
        received = self._cuts.received_gradients(cotangent, key)
        return self._stage.backward(params, state, x, key, received, auxiliary_weight)

    def inverse(self, params, state, y, key):
        return self._stage.inverse(params, state, y, key)

    def parts(self, params, state):
        return self._stage.parts(params, state)

    def operations(self, params, state, x, input_gradient=True):
        return self._stage.operations(params, state, x, input_gradient)

    def program(self, params, state, x):
        return self._stage.program(params, state, x)


@dataclasses.dataclass(frozen=True, eq=False)
class Partition:
    """The assignment of the arrays of a model's parameters, or of its state, to stages.

    Attributes:
        shapes: The whole model's pytree, with ``jax.ShapeDtypeStruct`` leaves.
        indices: For each stage, its own pytree, whose leaves are indices into the
            flattened ``shapes``.
    """

    shapes: PyTree
    indices: Sequence[PyTree]

    @classmethod
    def of(cls, tree: PyTree, split: Callable[[PyTree], Sequence[PyTree]]) -> Partition:
        """Create a partition from a function that arranges the leaves of ``tree`` by stage."""
        structure = jax.tree.structure(tree)
        return cls(shapes_like(tree), list(split(structure.unflatten(range(structure.num_leaves)))))

    def split(self, tree: PyTree) -> list[PyTree]:
        """Return each stage's part of a pytree with the model's structure."""
        leaves = jax.tree.structure(self.shapes).flatten_up_to(tree)
        return jax.tree.map(leaves.__getitem__, list(self.indices))

    def part(self, j: int, tree: PyTree) -> PyTree:
        """Return stage ``j``'s part of a pytree with the model's structure."""
        return self.split(tree)[j]

    def join(self, parts: Sequence[PyTree], rest: PyTree = None, *, add: bool = False) -> PyTree:
        """Assemble the stages' parts into the model's structure, with other arrays from ``rest``.

        An array of several stages gets the last of their values, or with ``add`` their sum.
        """
        values = {}
        for index, leaf in zip(jax.tree.leaves(self.indices), jax.tree.leaves(parts), strict=True):
            values[index] = values[index] + leaf if add and index in values else leaf
        values = dict(enumerate(jax.tree.leaves(rest))) | values
        return jax.tree.structure(self.shapes).unflatten(
            values[index] for index in range(len(values))
        )

    @cached_property
    def tied(self) -> dict[int, jax.ShapeDtypeStruct]:
        """The shapes of the arrays that several stages use, by their indices."""
        shapes = jax.tree.leaves(self.shapes)
        uses = Counter(jax.tree.leaves(self.indices))
        return {index: shapes[index] for index, count in uses.items() if count > 1}

    def owners(self) -> dict[str, list[int]]:
        """Return the stages that use each array, by the array's dotted name."""
        paths = [path for path, _ in jax.tree.leaves_with_path(self.shapes)]
        names = [jax.tree_util.keystr(path, simple=True, separator=".") for path in paths]
        owners: dict[str, list[int]] = {name: [] for name in names}
        for j, indices in enumerate(self.indices):
            for index in jax.tree.leaves(indices):
                owners[names[index]].append(j)
        return owners


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Stages:
    """A model as a sequence of stages, followed by a loss.

    Stages that compute the same function, such as the blocks of a transformer, are of one *kind*. A
    pipeline compiles each kind once.

    Attributes:
        stages: The stages, from input to output.
        params: The assignment of the trainable parameters to the stages.
        state: The assignment of the non-trainable state.
        batch: An example batch, whose shapes and dtypes all batches have.
        inputs: The function ``batch -> x`` that selects the input of the first stage.
        error: The function ``(output, batch) -> OutputError``.
        streams: For each stage, the number that is folded into a batch's random key, or a list of
            them for a group of stages. The default is the stage's position.
        labels: For each stage, a value that stages of one kind must share, such as their µP roles.
        takes_any_batch_size: Whether the stages and the loss also accept batches of other sizes
            than the example.
        transposed: Whether the activations have their first two axes in the opposite order to the
            model's output, or None if the user has not said so.
        evaluated_through: The function ``(stages, received) -> Model`` that returns a copy of the
            model whose evaluation applies ``received`` to the activations between the given groups
            of these stages.

    Raises:
        InvalidInput: A trainable parameter belongs to no stage.
    """

    stages: Sequence[AbstractStage]
    params: Partition
    state: Partition
    batch: PyTree
    inputs: Callable[[PyTree], PyTree]
    error: Callable[[jax.Array, PyTree], OutputError]
    streams: Sequence[PyTree] = ()
    labels: Sequence[Hashable] = ()
    takes_any_batch_size: bool = False
    transposed: bool | None = None
    evaluated_through: Callable[[Stages, Callable], Any] | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "batch", jax.eval_shape(lambda batch: batch, self.batch))
        object.__setattr__(self, "streams", list(self.streams or range(len(self))))
        unused = [name for name, owners in self.params.owners().items() if not owners]
        if unused:
            raise Conflict(
                "stages",
                f"No stage uses the trainable parameters {', '.join(unused[:5])}. Add their layers "
                "to stages, or freeze them.",
            )

    def __len__(self) -> int:
        """Return the number of stages."""
        return len(self.stages)

    def __getitem__(self, j: int) -> AbstractStage:
        """Return stage ``j``, counted from 0."""
        return self.stages[j]

    def __repr__(self) -> str:
        return f"<Stages: {len(self)} stages>"

    def forward(self, params: PyTree, state: PyTree, batch: PyTree, key: jax.Array) -> StageOutput:
        """Run a batch through all stages in training mode.

        Returns:
            The list of the model's input and every stage's output, the sum of the auxiliary losses,
            and the model's new state.
        """
        activations = [self.inputs(batch)]
        total_auxiliary_loss = 0.0
        stage_params = self.params.split(params)
        states = self.state.split(state)
        for j, stage in enumerate(self.stages):
            x = activations[j]
            with reporting_errors(f"stages[{j}]", f"The stage failed for the input {shown(x)}"):
                y, auxiliary_loss, states[j] = stage.forward(
                    stage_params[j], states[j], x, stage_key(key, self.streams[j])
                )
            activations.append(y)
            total_auxiliary_loss += auxiliary_loss
        return StageOutput(activations, total_auxiliary_loss, self.state.join(states, state))

    def parts(self, params: PyTree, state: PyTree) -> list[list[tuple[Any, PyTree, PyTree]]]:
        """Return the ``parts`` of every stage, given the whole model's ``params`` and ``state``."""
        return [
            stage.parts(self.params.part(j, params), self.state.part(j, state))
            for j, stage in enumerate(self.stages)
        ]

    def objective(self, params: PyTree, state: PyTree, batch: PyTree, key: jax.Array) -> jax.Array:
        """Return the training loss of a batch, including the auxiliary losses."""
        activations, auxiliary_loss, _ = self.forward(params, state, batch, key)
        return self.error(activations[-1], batch)[0] + auxiliary_loss

    @cached_property
    def activations(self) -> list[PyTree]:
        """The shapes of the model's input and of every stage's output."""
        shapes = jax.eval_shape(
            self.forward, self.params.shapes, self.state.shapes, self.batch, key_shape()
        ).output
        if not isinstance(shapes[-1], jax.ShapeDtypeStruct) or not (
            shapes[-1].ndim and is_inexact(shapes[-1])
        ):
            raise Conflict(
                "stages",
                "The last stage must return one floating-point array, such as logits, but it "
                f"returns {shown(shapes[-1])}.",
            )
        return shapes_like(shapes)

    @property
    def boundaries(self) -> list[PyTree]:
        """The shapes of the activations between consecutive stages."""
        return self.activations[1:-1]

    @property
    def scores(self) -> jax.ShapeDtypeStruct:
        """The shape of the model's output, such as its logits."""
        return self.activations[-1]

    @property
    def widths(self) -> list[int]:
        """The length of the feedback signal per error vector, for each stage but the last."""
        return [
            sum(feedback_widths(jax.eval_shape(self.like_scores, output), self.scores))
            for output in self.boundaries
        ]

    def like_scores(self, activations: PyTree) -> PyTree:
        """Bring the axes of activations into the order of the model's output, or back."""
        return jax.tree.map(
            lambda leaf: leaf.swapaxes(0, 1) if self.transposed and leaf.ndim > 1 else leaf,
            activations,
        )

    @cached_property
    def arguments(self) -> list[tuple[PyTree, PyTree, PyTree]]:
        """The shapes of each stage's parameters, state and input."""
        params = self.params.split(self.params.shapes)
        return list(
            zip(params, self.state.split(self.state.shapes), self.activations[:-1], strict=True)
        )

    @cached_property
    def operations(self) -> list[Operations]:
        """The operations of each stage's forward and backward pass on one batch."""
        first = {kind: self.kinds.index(kind) for kind in self.kinds}
        counted = {kind: self[j].operations(*self.arguments[j]) for kind, j in first.items()}
        return [counted[kind] for kind in self.kinds]

    @cached_property
    def kinds(self) -> list[str]:
        """The name of each stage's kind.

        The first and the last stage read data, so each is the only one of its kind.
        """
        name_by_identity: dict[Hashable, str] = {}
        kinds = []
        for j, (stage, arguments) in enumerate(zip(self.stages, self.arguments, strict=True)):
            # Stages with equal identities share a kind. Its position gives the first or last
            # stage a unique one.
            identity: Hashable = j
            if 0 < j < len(self) - 1:
                identity = (
                    stage.name,
                    *self.labels[j : j + 1],  # The slice is empty if there are no labels.
                    _signature(arguments),
                    stage.program(*arguments),
                )
            if identity not in name_by_identity:
                name = stage.name or f"stage{j}"
                # Different kinds need different names, even if their stages have the same name.
                while name in name_by_identity.values():
                    name += f"_{j}"
                name_by_identity[identity] = name
            kinds.append(name_by_identity[identity])
        return kinds

    @cached_property
    def shapes(self) -> tuple[StageShape, ...]:
        """Each stage's kind, with its input and output shape per sample, such as ``"8x8x4"``."""
        names: dict[Hashable, str] = {}
        for boundary in self.boundaries:
            if _signature(boundary) not in names:
                name = "+".join(
                    "x".join(map(str, leaf.shape[1:])) or "1" for leaf in jax.tree.leaves(boundary)
                )
                while name in names.values():
                    # The same shape occurs with another dtype or pytree structure.
                    name += "'"
                names[_signature(boundary)] = name
        named = ["", *(names[_signature(boundary)] for boundary in self.boundaries), ""]
        return tuple(map(StageShape, self.kinds, named, named[1:]))

    def grouped(self, starts: Sequence[int]) -> Stages:
        """Return the model with consecutive stages merged.

        ``starts`` holds the first stage of each group, beginning with 0.
        """
        if len(starts) == len(self):
            return self
        spans = list(itertools.pairwise([*starts, len(self)]))

        def group(items: Sequence[Any]) -> list[Any]:
            return [
                list(items[start:end]) if end - start > 1 else items[start] for start, end in spans
            ]

        stages = [
            _Group(members, inputs) if isinstance(members, list) else members
            for members, inputs in zip(group(self.stages), group(self.activations), strict=True)
        ]
        return dataclasses.replace(
            self,
            stages=stages,
            params=Partition(self.params.shapes, group(self.params.indices)),
            state=Partition(self.state.shapes, group(self.state.indices)),
            streams=group(self.streams),
        )

    def without_parameter_free(self) -> Stages:
        """Return the model with each stage that has no parameters merged into a neighbor."""
        layers = [
            j
            for j, stage in enumerate(self.stages)
            if stage.has_frozen_parameters or jax.tree.leaves(self.params.indices[j])
        ]
        # An activation function belongs to the layer before it, unless that layer would
        # lose its inverse.
        starts = [
            left + 1 if self[left].is_reversible else right
            for left, right in itertools.pairwise(layers)
        ]
        return self.grouped([0, *starts])

    def balanced(self, count: int) -> Stages:
        """Return the model in ``count`` groups of stages with FLOPs as equal as possible."""
        if count == len(self):
            return self
        # One extra FLOP per stage also spreads the stages that have no products.
        flops = [operations.flops + 1 for operations in self.operations]
        return self.grouped(balanced_starts(flops, [1] * count))

    def with_cuts(self, cuts: Cuts) -> Stages:
        """Return the model in the balanced stages of ``cuts``, with compressors between them."""
        balanced = self.balanced(cuts.stages)
        *earlier, last = balanced.stages
        return dataclasses.replace(
            balanced, stages=[*(_Cut(stage, cuts) for stage in earlier), last]
        )


def check_same_loss(
    of_stages: jax.Array, of_model: float | jax.Array, compute_dtype: DTypeLike, advice: str
) -> None:
    """Check that the stages' loss equals the model's, up to rounding in ``compute_dtype``."""
    tolerance = max(1e-5, 2 * float(jnp.finfo(compute_dtype).eps))
    if not math.isclose(float(of_stages), float(of_model), rel_tol=tolerance, abs_tol=1e-7):
        raise Conflict(
            "stages",
            f"The stages give the loss {float(of_stages):.7g} on a batch, but the model gives "
            f"{float(of_model):.7g}. {advice}",
        )


def check_inverses(
    stages: Stages,
    activations: list[PyTree],
    arguments: tuple,
    tolerance: float,
    run: Callable = operator.call,
) -> None:
    """Check each inverse on the results of ``stages.forward(*arguments)``.

    ``run(function, *values)`` may compile it.
    """
    params, state, _, key = arguments
    for j, arrays in enumerate(
        zip(stages.params.split(params), stages.state.split(state), strict=True)
    ):
        if not stages[j].is_reversible:
            continue
        with reporting_errors(
            f"stages[{j}]", "The inverse must return the stage's input, but it failed"
        ):
            inputs = run(
                stages[j].inverse, *arrays, activations[j + 1], stage_key(key, stages.streams[j])
            )
            error = np.max(jax.tree.leaves(jax.tree.map(relative_error, inputs, activations[j])))
        if not error <= tolerance:  # The negation also catches NaN.
            raise Conflict(
                "stages",
                f"The inverse of stage {j} reconstructs its input with a relative error of "
                f"{error:.2g}, but at most {tolerance:.2g} is allowed. Correct the inverse, or "
                "remove it so that the stage stores its inputs.",
            )


def relative_error(actual: Any, expected: Any) -> float:
    """Return the largest difference of two arrays, relative to the largest expected magnitude."""
    actual = np.nan_to_num(np.asarray(actual, float), nan=np.inf)
    expected = np.nan_to_num(np.asarray(expected, float))
    return float(np.abs(actual - expected).max() / (np.abs(expected).max() or 1))


def warn_of_stale_state(initial: PyTree, of_stages: PyTree, of_model: PyTree) -> None:
    """Warn about arrays of the state that a batch changes in the model but not in its stages."""
    arrays = zip(
        jax.tree.leaves_with_path(unwrap_keys(initial)),
        jax.tree.leaves(unwrap_keys(of_stages)),
        jax.tree.leaves(unwrap_keys(of_model)),
        strict=True,
    )
    stale = [
        jax.tree_util.keystr(path, simple=True, separator=".") or "state"
        for (path, before), actual, expected in arrays
        if np.array_equal(actual, before) and not np.allclose(expected, before, atol=1e-6)
    ]
    if stale:
        warn(
            f"The model updates {', '.join(stale[:5])}, but no stage does, so pipelines and "
            "feedback alignment keep the initial values. Update this state in a stage."
        )


def feedback_widths(
    output: PyTree, scores: jax.Array | np.ndarray | jax.ShapeDtypeStruct
) -> list[int]:
    """Return the values per error vector in each array of a stage's output, or 0 for masks."""
    rows = scores.shape[:-1] or scores.shape
    return [
        math.prod(leaf.shape[len(rows) :])
        if is_inexact(leaf) and leaf.shape[: len(rows)] == rows
        else 0
        for leaf in jax.tree.leaves(output)
    ]


def among_zeros(shapes: PyTree, indices: PyTree, values: PyTree) -> PyTree:
    """Return a pytree like ``shapes`` with ``values`` at the flat ``indices``.

    The compiler removes the zeros elsewhere.
    """
    by_index = dict(zip(jax.tree.leaves(indices), jax.tree.leaves(values), strict=True))
    leaves, structure = jax.tree.flatten(shapes)
    return structure.unflatten(
        by_index[index] if index in by_index else jnp.zeros(leaf.shape, leaf.dtype)
        for index, leaf in enumerate(leaves)
    )


def key_shape() -> jax.ShapeDtypeStruct:
    """Return the shape and dtype of a random key."""
    return jax.eval_shape(jax.random.key, 0)


def floats(tree: PyTree) -> PyTree:
    """Return a pytree with None in place of the arrays that have no gradient."""
    return jax.tree.map(lambda leaf: leaf if is_inexact(leaf) else None, tree)


def shown(tree: PyTree) -> str:
    """Describe the arrays of a pytree for a message."""
    leaves = jax.tree.leaves(tree)
    return (
        ", ".join(f"{leaf.dtype}[{','.join(map(str, leaf.shape))}]" for leaf in leaves) or "nothing"
    )


@contextmanager
def reporting_errors(name: str, message: str) -> Iterator[None]:
    """Report an exception from a user's function as invalid input for the argument ``name``."""
    try:
        yield
    except InvalidInput:
        raise
    except Exception as error:
        raise Conflict(name, f"{message}: {error}") from error


def _signature(shapes: PyTree) -> Hashable:
    leaves, structure = jax.tree.flatten(shapes)
    return structure, tuple(leaves)
