"""The connection between an algorithm that trains one stage and a whole pipeline.

The stages of one kind share a state array (bank). Each element is a ``TrainingState`` with the
stage's own parameters and running statistics. Evaluation and results see a pipeline as one
``TrainingState`` of the user's model.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral._internal.arrays import (
    WithLoss,
    default_platform,
    is_floating,
    leading_size,
    share_of,
    tree_index,
    tree_stack,
    tree_zeros_like,
    zero_if_weightless,
)
from decentral._internal.jaxpr.external import external_call
from decentral._internal.pytrees import PyTree
from decentral._internal.random_keys import micro_batch_key, stage_key
from decentral.problem.model_state import BatchLog, TrainingState
from decentral.problem.pipelining import Stages
from decentral.problem.sampling import model_key

MOST_UNROLLED = 16
"""The most micro-batches of a convolutional network that are unrolled in a program."""


class JointGradient(NamedTuple):
    """What the stages of a pipeline add up before they update together.

    Attributes:
        tied: The gradients of the tied weights, by their indices among the model's arrays.
        squared_norm: The squared norm of all other gradients.
    """

    tied: dict[int, jax.Array]
    squared_norm: jax.Array


def scan_batches(
    function: Callable, carry: PyTree, inputs: PyTree, *, is_traceable: bool
) -> tuple[PyTree, PyTree]:
    """Scan over micro-batches, with a Python loop if the function makes external calls."""
    count = leading_size(inputs)
    if is_traceable and count > 1:
        # On a CPU, XLA has no fast kernel for the derivative of a convolution within a loop.
        may_unroll = count <= MOST_UNROLLED and default_platform() == "cpu"
        unrolls = may_unroll and "conv_general_dilated" in str(
            jax.make_jaxpr(function)(carry, tree_index(inputs, 0))
        )
        return jax.lax.scan(function, carry, inputs, unroll=unrolls)
    outputs = []
    for index in range(count):
        carry, output = function(carry, tree_index(inputs, index))
        outputs.append(output)
    return carry, tree_stack(outputs)


def read_batches(
    problems: Sequence[Any],
    shards: PyTree,
    row: int | jax.Array,
    stream: jax.Array,
    step: jax.Array,
) -> PyTree:
    """Return the stacked micro-batches of one gradient.

    Data that are not on the device are read by an external call.

    ``row`` counts the shards of all ``problems``, of which there is one for all seeds
    or one per seed.
    """
    problem = problems[0]
    if shards is not None and not problem.untraceable_reason:
        return problem.oracles.traced_batches(shards, row, stream, step)[0]

    rows = len(problem.shards["count"])
    # A live run sends the function to other processes, so it gets readers without cached batches.
    readers = [dataclasses.replace(other.batches) for other in problems]

    def read(row, stream, step):
        seed, shard = divmod(int(row), rows)
        return readers[seed].read_with_jax_key(shard, stream, step)[0]

    batches = external_call(read, [problem.stages.batch] * problem.accumulate, row, stream, step)
    return tree_stack(batches)


class StagePass:
    """One stage of a pipeline while it processes one batch.

    This is the argument ``stage`` of a ``StageAlgorithm``.

    It supplies the data, the running statistics and the dropout key, which is the same in all
    passes of the batch. Activations and their gradients have a leading axis over the
    ``problem.accumulate`` micro-batches. The first stage takes None as its input, and reads
    the batch instead.

    Attributes:
        index: The stage's position in its pipeline, counted from 0. Equal stages share their
            compiled code, so JAX traces the index. Select a setting with
            ``jnp.array(values)[stage.index]``, and not with an ``if`` statement.
        is_first: Whether this is the first stage.
        is_reversible: Whether :meth:`inverse` is available.
        has_reversible_stages: Whether any stage of the pipeline is reversible.
        count: The index of the batch.
    """

    def __init__(
        self,
        problem: Any,
        kind: str,
        index: int | jax.Array,
        state: TrainingState,
        read: Callable,
        worker_key: jax.Array,
        count: jax.Array,
        feedback_key: jax.Array | None,
    ) -> None:
        """Prepare the pass. The simulator calls this constructor.

        Args:
            problem: The pipelined ``ModelProblem``.
            kind: The name that all stages which compute the same function share.
            index: The stage's position in its pipeline.
            state: What the stage stores before this pass.
            read: The function ``(worker_key, count) -> stacked micro-batches``.
            worker_key: The worker's random key for all gradients of the run.
            count: The index of the batch.
            feedback_key: The random key of the matrices of direct feedback
                alignment, if it is used.
        """
        self._stages = problem.stages
        self._first_of_kind = self._stages.kinds.index(kind)
        self._stage = self._stages[self._first_of_kind]
        self.is_first = self._first_of_kind == 0  # The first stage is the only one of its kind.
        self.is_reversible = self._stage.is_reversible and not self.is_first
        self.has_reversible_stages = any(stage.is_reversible for stage in self._stages.stages[1:-1])
        self.count = count
        self.index = index
        self._state = state
        self._read = read
        self._worker_key = worker_key
        self._feedback_key = feedback_key
        self._scan = partial(scan_batches, is_traceable=problem.model.is_traceable)
        # The micro-batches count equally until the last stage has computed their losses.
        self._loss_weights = jnp.ones(problem.accumulate, problem.dtype)
        self._micro_batch_indices = jnp.arange(problem.accumulate, dtype=jnp.uint32)
        self._dropout_keys = self._derive_dropout_keys(kind)

    def _derive_dropout_keys(self, kind: str) -> PyTree:
        """Return this stage's random keys, stacked over the micro-batches."""
        # A traced position needs a table whose entries have one structure, so other
        # kinds get a filler.
        filler = self._stages.streams[self._first_of_kind]
        table = [
            self._stages.streams[j] if other == kind else filler
            for j, other in enumerate(self._stages.kinds)
        ]
        streams = jax.tree.map(lambda *numbers: jnp.array(numbers)[self.index], *table)
        batch_key = model_key(self._worker_key, self.count)

        def keys_of(index):
            return stage_key(micro_batch_key(batch_key, index), streams)

        return jax.vmap(keys_of)(self._micro_batch_indices)

    @property
    def weight(self) -> jax.Array:
        """The weight of the batch's loss, such as its number of labeled tokens.

        It is known once the error has been computed.
        """
        return self._loss_weights.sum()

    def forward(self, params: PyTree, inputs: PyTree) -> PyTree:
        """Return the stage's output. The running statistics do not change."""

        def step(state, row):
            output, _, state = self._stage.forward(params, state, *row)
            return state, output

        return self._scan(
            step, self._state.model_state, (self._inputs(inputs), self._dropout_keys)
        )[1]

    def inverse(self, params: PyTree, outputs: PyTree) -> PyTree:
        """Reconstruct the input of a reversible stage from its output."""
        return self._map(
            partial(self._stage.inverse, params, self._state.model_state),
            outputs,
            self._dropout_keys,
        )

    def error(self, outputs: jax.Array) -> jax.Array:
        """Return the gradient of the loss with respect to the output of the last stage."""
        losses, weights, error = self._map(self._stages.error, outputs, self._batches)
        self._loss_weights = weights.astype(self._loss_weights.dtype)
        self._log(loss=jnp.vdot(share_of(self._loss_weights, self.weight), losses))
        return error

    def project(self, feedback: Any, error: jax.Array) -> PyTree:
        """Return the projected error that replaces the gradient at this stage's output."""
        if self._first_of_kind == len(self._stages) - 1:
            return error
        noise_key = feedback.noise_key(self._worker_key, self.count)
        shapes = jax.eval_shape(
            self._stages.like_scores, self._stages.boundaries[self._first_of_kind]
        )

        def project(error, index):
            signal = feedback.cotangent(
                error, shapes, self.index, self._feedback_key, micro_batch_key(noise_key, index)
            )
            return self._stages.like_scores(signal)

        return self._map(project, error, self._micro_batch_indices)

    def backward(
        self, params: PyTree, inputs: PyTree, cotangent: PyTree, auxiliary_weight: float = 1.0
    ) -> tuple[PyTree, PyTree]:
        """Return the gradients of the parameters and the input, and advance the statistics.

        ``cotangent`` is the gradient at the output, and ``auxiliary_weight`` multiplies the
        stage's auxiliary loss.
        """

        def step(carry, micro_batch):
            gradient_sum, state = carry
            weight_fraction, x, key, output_gradient = micro_batch
            gradient, input_gradient, state = self._stage.backward(
                params, state, x, key, output_gradient, auxiliary_weight
            )
            return (add_weighted(gradient_sum, gradient, weight_fraction), state), input_gradient

        initial_carry = (tree_zeros_like(params), self._state.model_state)
        micro_batches = (
            share_of(self._loss_weights, self.weight),
            self._inputs(inputs),
            self._dropout_keys,
            cotangent,
        )
        (gradient, model_state), input_gradient = self._scan(step, initial_carry, micro_batches)
        self._state = self._state._replace(model_state=model_state)
        self._log(
            gradient_norm=jnp.sqrt(sum(jnp.vdot(leaf, leaf) for leaf in jax.tree.leaves(gradient))),
            is_set=True,
        )
        return gradient, input_gradient

    def send(self, message: Any) -> WithLoss:
        """Attach the loss weights to a message for earlier stages.

        The simulator calls this method.
        """
        return WithLoss(message, self._loss_weights, self._state.log.loss)

    def receive(self, sent: WithLoss) -> Any:
        """Undo :meth:`send` at an earlier stage. The simulator calls this method."""
        self._loss_weights = sent.weights
        self._log(loss=sent.loss)
        return sent.message

    def report(self, total: PyTree, joint: JointGradient | None) -> JointGradient:
        """Add the stage's gradient to those of the earlier stages, if there are any.

        The simulator calls this method.
        """
        zeros = JointGradient(tree_zeros_like(self._stages.params.tied), 0 * self.weight)
        tied, squared_norm = joint or zeros
        for index, leaf in zip(self._indices, jax.tree.leaves(total), strict=True):
            if index in tied:
                tied = tied | {index: tied[index] + leaf}
            else:
                squared_norm += jnp.vdot(leaf, leaf)
        return JointGradient(tied, squared_norm)

    def joined(self, total: PyTree, joint: JointGradient) -> tuple[PyTree, jax.Array]:
        """Return the stage's gradient with its tied weights summed, and the model's norm."""
        leaves, structure = jax.tree.flatten(total)
        squared_norm = joint.squared_norm + sum(
            jnp.vdot(leaf, leaf) for leaf in joint.tied.values()
        )
        return structure.unflatten(map(joint.tied.get, self._indices, leaves)), jnp.sqrt(
            squared_norm
        )

    @property
    def _indices(self) -> list[int]:
        return jax.tree.leaves(self._stages.params.indices[self._first_of_kind])

    def finish(self, algorithm_state: Any) -> TrainingState:
        """Return all that the stage stores after this pass. The simulator calls this method."""
        return self._state._replace(algorithm=algorithm_state)

    @cached_property
    def _batches(self) -> PyTree:
        return self._read(self._worker_key, self.count)

    def _inputs(self, inputs: PyTree) -> PyTree:
        return self._map(self._stages.inputs, self._batches) if self.is_first else inputs

    def _map(self, function: Callable, *arguments: PyTree) -> PyTree:
        return self._scan(lambda _, row: (None, function(*row)), None, arguments)[1]

    def _log(self, **values: Any) -> None:
        log = self._state.log
        values = {
            name: jnp.asarray(value, getattr(log, name).dtype) for name, value in values.items()
        }
        self._state = self._state._replace(log=log._replace(**values))


def pooled(ours: TrainingState, theirs: TrainingState) -> TrainingState:
    """Add the gradients of another replica of a stage, and average its statistics and losses."""
    state = ours.algorithm
    if state.weight is None:  # The stage is frozen.
        return ours
    weight = state.weight + theirs.algorithm.weight
    share = share_of(theirs.algorithm.weight, weight)

    def mean(own, other):
        return own + (share * (other - own)).astype(own.dtype) if is_floating(own) else own

    total = jax.tree.map(jnp.add, state.total, theirs.algorithm.total)
    statistics = jax.tree.map(mean, (ours.model_state, ours.log), (theirs.model_state, theirs.log))
    return TrainingState(state._replace(total=total, weight=weight), *statistics)


def add_weighted(total: PyTree, term: PyTree, weight: jax.Array) -> PyTree:
    """Return ``total + weight * term``. A term of weight zero may be NaN."""
    return jax.tree.map(
        lambda old, new: old + (weight * new).astype(old.dtype),
        total,
        zero_if_weightless(term, weight),
    )


@partial(jax.tree_util.register_dataclass, data_fields=["inner"], meta_fields=["stages"])
@dataclasses.dataclass(frozen=True)
class WholePipeline:
    """A ``StageAlgorithm`` as an algorithm for the user's whole model.

    Its state holds the stages' states, stacked by kind.
    """

    inner: Any
    stages: Stages

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def of_kind(self, kind: str) -> Any:
        """Return the algorithm whose optimizer trains the stages of one kind."""
        return self.inner._for_kind(partial(self.stages.params.part, self.stages.kinds.index(kind)))

    def init(self, params, key):
        stages = self.stages
        parts = stages.params.split(params)
        return _by_kind(
            stages,
            [
                self.of_kind(kind).init(parts[j], jax.random.fold_in(key, j))
                for j, kind in enumerate(stages.kinds)
            ],
        )

    def eval_params(self, state):
        pairs = zip(self.stages.kinds, in_order(self.stages, state), strict=True)
        return self.stages.params.join(
            [self.of_kind(kind).eval_params(stage_state) for kind, stage_state in pairs]
        )

    def query_point(self, state):
        return self.eval_params(state)

    def message(self, state, local, key):
        return self.eval_params(state), state


def for_problem(algorithm: Any, problem: Any, kind: str = "") -> Any:
    """Return the algorithm that acts on a problem's whole model, or on its stages of one kind."""
    if problem.workers_per_model == 1:
        return algorithm
    pipeline = WholePipeline(algorithm, problem.stages)
    return pipeline.of_kind(kind) if kind else pipeline


def stage_banks(stages: Stages, state: TrainingState) -> dict[str, TrainingState]:
    """Split the state of one pipeline into the stacked elements of each bank."""
    model_states = _by_kind(stages, stages.state.split(state.model_state))
    logs = _by_kind(stages, [state.log] * len(stages))
    return {
        f"stage:{kind}": TrainingState(state.algorithm[kind], model_states[kind], logs[kind])
        for kind in logs
    }


def pipeline_state(
    stages: Stages, initial_model_state: PyTree, banks: dict[str, TrainingState]
) -> TrainingState:
    """Invert :func:`stage_banks`.

    Arrays of the model's state that no stage uses have their initial values.
    """
    stacked = {kind: banks[f"stage:{kind}"] for kind in stages.kinds}
    parts = in_order(
        stages, {kind: (state.model_state, state.log) for kind, state in stacked.items()}
    )
    model_states, logs = zip(*parts, strict=True)
    norm = jnp.sqrt(sum(log.gradient_norm**2 for log in logs))
    return TrainingState(
        {kind: state.algorithm for kind, state in stacked.items()},
        stages.state.join(model_states, initial_model_state),
        BatchLog(logs[-1].loss, norm, logs[0].is_set),
    )


def in_order(stages: Stages, stacked: dict[str, PyTree]) -> list[PyTree]:
    """Convert pytrees that are stacked by kind to a list with one entry per stage."""
    return [
        tree_index(stacked[kind], stages.kinds[:j].count(kind))
        for j, kind in enumerate(stages.kinds)
    ]


def _by_kind(stages: Stages, parts: Sequence[PyTree]) -> dict[str, PyTree]:
    return {
        kind: tree_stack(
            [part for part, other in zip(parts, stages.kinds, strict=True) if other == kind]
        )
        for kind in dict.fromkeys(stages.kinds)
    }
