"""Separately compiled functions (kernels) that compute each event type of a live run.

The processes of the run and the replay that verifies it execute the same kernels. The kernels are
serialized with ``jax.export``, so an algorithm that is defined in a notebook needs no module and no
pickle. What JAX cannot trace, such as a PyTorch model, is pickled and runs between the compiled
parts of a kernel.

``elements`` maps each bank to the shapes of one entry.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, reduce

import jax
import numpy as np

from decentral._internal.arrays import as_inexact, as_stored, unwrap_keys, wrap_keys
from decentral._internal.jaxpr.kernel import Kernel
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict
from decentral.executor.instructions import (
    INSTRUCTIONS,
    Actor,
    apply_live_gradient,
    merge,
    step,
    summand,
)
from decentral.executor.program import ExecutionContext, Program
from decentral.experiment.packing import pack, unpack
from decentral.live.job import Code, Function, Part, Tensors
from decentral.problem.model_state import as_summand, state_leaves
from decentral.trace.ops import EVALUATE, GRADIENT_COMMIT, PULL, PUSH, RESET, SEND, Op, Operand

_DECODED = Operand("decoded", writes=False)
DECODE = Op(
    "decode",
    (
        Operand("worker", False, False),
        Operand("message", writes=False),
        Operand("decoded", reads=False),
    ),
)
COMBINE = Op("meet", (Operand("worker"), _DECODED, _DECODED))
"""The op with which one worker applies the combined messages of a collective.

It follows the worker's ``send`` op.
"""
APPLY_MEAN = Op("apply_mean", PUSH.operands)
"""The op that updates the global model with the mean gradient of a step."""
_EXTERNAL_CALLS = threading.Lock()
"""External calls take turns, because they share a module and the global random generators."""


def _apply_mean(worker: Actor, server: Actor, mean):
    return None, step(lambda point: mean, server), None


def _decode(worker: Actor, message, slot: None):
    return None, None, summand(worker, message)


def _combine(worker: Actor, theirs, mine):
    return merge(worker, worker.state, theirs, mine), None, None


# The evaluate kernel computes a gradient in another thread, so the commit receives the gradient and
# not the query point.
_LIVE_INSTRUCTIONS = {
    DECODE.name: _decode,
    COMBINE.name: _combine,
    GRADIENT_COMMIT.name: apply_live_gradient,
    APPLY_MEAN.name: _apply_mean,
}


def parts_of(op: Op) -> tuple[Op, ...]:
    """Return the ops that the processes compute for an event. A collective has several."""
    if op.is_group:
        return (PULL, APPLY_MEAN) if op.is_reduction else (SEND, DECODE, COMBINE)
    return () if op.is_mark or op.discards or op == RESET else (op,)


def export(program: Program, context: ExecutionContext, elements: Mapping[str, PyTree]) -> Code:
    """Serialize the kernels of a program. ``elements`` has the shapes of an entry of each bank."""
    # Without its gradient function, the context holds only data, random keys and hyperparameters.
    arrays = unwrap_keys(context._replace(gradient=None))
    constants = [np.asarray(leaf) for leaf in jax.tree.leaves(arrays)]
    # Every run evaluates gradients. A collective is split into the ops that each process computes.
    ops = {EVALUATE, *itertools.chain(*map(parts_of, program.ops))}
    if DECODE in ops:
        # Live collectives store decoded messages, so they need the shapes of one more bank.
        decode = program.algorithm_of(context._replace(gradient=None), 0, 0).decode
        dtype = program.problem.dtype
        decoded_shapes = jax.eval_shape(
            lambda message: as_inexact(as_summand(decode(message), dtype), dtype),
            elements["message"],
        )
        elements = {**elements, "decoded": decoded_shapes}

    kernels = {op.name: _traced(op, program, context, constants, elements) for op in ops}
    try:
        # A kernel is cut at each call that JAX cannot trace. The called functions are pickled.
        pickled_calls = pack(
            {name: [cut.callee for cut in kernel.cuts] for name, kernel in kernels.items()}
        )
    except Conflict as error:
        raise Conflict(
            "problem",
            "A live run sends the model and its data to every process, but they cannot be pickled "
            f"({error.__cause__}). Create open files, locks and connections inside the "
            "methods that use them.",
        ) from error
    return Code(
        functions={name: _serialized(kernel) for name, kernel in kernels.items()},
        calls=pickled_calls,
        constants=constants,
        model_state=state_leaves(elements["gradient"]),
        dtype=np.dtype(program.problem.dtype),
        x64=bool(jax.config.read("jax_enable_x64")),
    )


def _traced(
    op: Op,
    program: Program,
    context: ExecutionContext,
    constants: Tensors,
    elements: Mapping[str, PyTree],
) -> Kernel:
    """Trace an op as a function of flat lists of arrays.

    ``constants`` are the arrays of ``context``.
    """
    # The gradient function is not an array, so the kernel closes over it instead of
    # taking it as an input.
    context_arrays = context._replace(gradient=None)

    def unflattened(leaves: Sequence, like: PyTree) -> PyTree:
        """Rebuild a pytree, and turn the raw data of its random keys back into keys."""
        return wrap_keys(jax.tree.structure(like).unflatten(leaves), like)

    def kernel(constants, worker, elapsed, count, values):
        """Map the leaves of each operand that the op reads to the leaves of each that it writes."""
        traced_context = unflattened(constants, context_arrays)._replace(gradient=context.gradient)
        remaining_inputs = iter(values)
        arguments = []
        for operand in op.operands:
            argument = (
                unflattened(next(remaining_inputs), elements[operand.bank])
                if operand.reads
                else None
            )
            if operand.bank in program.persistent:
                # A worker or server is passed as an actor, which bundles its state
                # and the algorithm.
                argument = program.actor(traced_context, argument, worker, elapsed, count)
            arguments.append(argument)
        # An instruction is the function that implements an op. It returns one result per operand.
        instruction = (INSTRUCTIONS | _LIVE_INSTRUCTIONS)[op.name]
        written = []
        for operand, result in zip(op.operands, instruction(*arguments), strict=True):
            if operand.writes:
                stored = as_stored(result, elements[operand.bank], op.name, operand.bank)
                written.append(jax.tree.leaves(unwrap_keys(stored)))
        return written

    read_shapes = [
        jax.tree.leaves(jax.eval_shape(unwrap_keys, elements[operand.bank]))
        for operand in op.operands
        if operand.reads
    ]
    # These stand for the worker, the time since its last write, and its earlier events of this op.
    scalars = np.int32(0), np.zeros((), program.problem.dtype), np.uint32(0)
    # With cut, the kernel is split at each call that JAX cannot trace.
    return Kernel(kernel, constants, *scalars, read_shapes, cut=True)


def _serialized(kernel: Kernel) -> Function:
    def part(carried: Sequence[int], arguments: Sequence[int], *, is_last: bool) -> Part:
        call = kernel.call((*carried, *arguments), effects=is_last)
        exported = jax.export.export(jax.jit(call.function))(
            *(kernel.input_shapes[k] for k in call.inputs)
        )
        return Part(bytes(exported.serialize()), call.inputs, len(carried))

    parts = [part(cut.carried, cut.arguments, is_last=False) for cut in kernel.cuts]
    parts.append(part(list(itertools.chain(*kernel.result_outputs)), (), is_last=True))
    read = [kernel.input_shapes[k] for k in kernel.argument_inputs[-1]]
    return Function(parts, [(leaf.shape, leaf.dtype) for leaf in read], kernel.result_outputs)


@lru_cache(maxsize=32)  # One process is reused for successive seeds.
def _loaded(function: bytes) -> Callable:
    """Deserialize a function that ``jax.export`` has serialized, and return it jitted."""
    return jax.jit(jax.export.deserialize(bytearray(function)).call)


class Kernels:
    """The compiled kernels of one process.

    They are warmed up, so that no event waits for compilation.
    """

    def __init__(self, code: Code) -> None:
        # Otherwise an exchange would queue behind the gradient that another thread computes.
        jax.config.update("jax_cpu_enable_async_dispatch", False)
        self._code = code
        with jax.enable_x64(code.x64):
            self._constants = jax.device_put(code.constants)
            self._calls = unpack(code.calls)
            parts = itertools.chain(*(function.parts for function in code.functions.values()))
            self._compiled = {part.code: _loaded(part.code) for part in parts}
        for name, function in code.functions.items():
            # A user's model may reject parameters that are all zero. Any other error
            # recurs in the run.
            with contextlib.suppress(Exception) if self._calls[name] else contextlib.nullcontext():
                self._run(name, 0, 0.0, 0, [[np.zeros(*shape) for shape in function.shapes]])

    def __call__(
        self, op: Op, worker: int, count: int, *values: Tensors, elapsed: float = 0.0
    ) -> list[Tensors]:
        """Run a kernel on the elements that its op reads, and return those that it writes.

        ``count`` is the worker's number of earlier events of this op, and selects the random draws.
        ``elapsed`` is the time since the state was last written, in the algorithm's unit of time.
        """
        return self._run(op.name, worker, elapsed, count, list(values))

    def _run(
        self, name: str, worker: int, elapsed: float, count: int, values: list
    ) -> list[Tensors]:
        """Run a kernel's compiled parts and the external calls between them.

        Each part selects its inputs by index from a list of arrays, to which earlier parts
        and calls append.
        """
        function = self._code.functions[name]
        scalars = np.int32(worker), np.asarray(elapsed, self._code.dtype), np.uint32(count)
        arrays = [*self._constants, *scalars, *itertools.chain(*values)]

        def compute(part: Part) -> list:
            return self._compiled[part.code](*(arrays[k] for k in part.inputs))

        with jax.enable_x64(self._code.x64):
            for part, call in zip(function.parts[:-1], self._calls[name], strict=True):
                results = compute(part)
                for_later_parts = results[: part.carried]
                call_arguments = results[part.carried :]
                with _EXTERNAL_CALLS:
                    arrays += for_later_parts + call(call_arguments)
            results = compute(function.parts[-1])
        return [[np.asarray(results[k]) for k in indices] for indices in function.results]

    def with_model_state(self, value: Tensors, gradient: Tensors) -> Tensors:
        """Return a point or a gradient with the model state that ``gradient`` has left."""
        value = list(value)
        value[self._code.model_state] = gradient[self._code.model_state]
        return value

    def mean_gradient(
        self, senders: Sequence[int], weights: Sequence[float], gradients: Sequence[Tensors]
    ) -> Tensors:
        """Return the weighted sum of a step's gradients, with each worker's last model state."""
        last = dict(zip(senders, gradients, strict=True))
        pairs = zip(senders, gradients, strict=True)
        return weighted_sum(
            senders,
            weights,
            [self.with_model_state(gradient, last[sender]) for sender, gradient in pairs],
        )


def _is_counter(tensor: np.ndarray) -> bool:
    return tensor.dtype.kind in "iub"


def total(values: Iterable[Tensors]) -> Tensors:
    """Return the elementwise sum of several lists of tensors, adding the lists from left to right.

    Because the order is fixed, an all-reduce that sums the tensors slice by slice gives the same
    bits as a sum of the whole tensors. Integer tensors, which are the counters of a model, are
    combined by their maximum.
    """
    with np.errstate(all="ignore"):  # The replay reports divergence.
        return [
            np.asarray(reduce(np.maximum if _is_counter(tensors[0]) else np.add, tensors))
            for tensors in zip(*values, strict=True)
        ]


def weighted_sum(
    senders: Sequence[int], weights: Sequence[float], values: Sequence[Tensors]
) -> Tensors:
    """Return a weighted sum that rounds as real workers do, by adding each sender's part first."""
    entries = zip(senders, weights, values, strict=True)
    by_sender = itertools.groupby(entries, lambda entry: entry[0])
    partial_sums = (
        total(_scaled(value, weight) for _, weight, value in group) for _, group in by_sender
    )
    return total(partial_sums)


def _scaled(tensors: Tensors, weight: float) -> Tensors:
    return [x if _is_counter(x) else x * np.asarray(weight).astype(x.dtype) for x in tensors]
