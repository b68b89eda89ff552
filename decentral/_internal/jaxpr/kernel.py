"""JAX functions with a record of which inputs each output depends on.

The sequential executor uses this record to compute and copy only the arrays that change.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, Literal, jaxpr_as_fun
from jax.sharding import make_single_device_sharding

from decentral._internal.arrays import is_inexact, size_in_bytes
from decentral._internal.debugging import unobserved
from decentral._internal.jaxpr.external import Cut, cut_at_calls, needed_equations, rewired
from decentral._internal.jaxpr.fusion import fuse_tensors

QUICK_COMPILATION: dict[str, Any] = {"xla_backend_optimization_level": 0}
"""The compiler options for tiny programs, whose optimization would outlast all their calls."""
_TINY_SIZE = 64


def shapes_like(tree: Any, sharding: jax.sharding.Sharding | None = None) -> Any:
    """Return a pytree with a ``jax.ShapeDtypeStruct`` in place of every array."""
    return jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding), tree
    )


class Call(NamedTuple):
    """A compiled function that computes some of the outputs of a :class:`Kernel`.

    Attributes:
        outputs: The indices of the outputs that are computed.
        inputs: The indices of the input arrays that these outputs depend on.
        donated: The number of inputs, at the start of ``inputs``, whose memory is reused for
            the first outputs.
        function: The function from those inputs to those outputs.
        executables: The compiled function for each device on which it has been used.
        temporary_bytes: The bytes of working memory that the compiled function needs, by device.
    """

    outputs: tuple[int, ...]
    inputs: tuple[int, ...]
    donated: int
    function: Callable
    has_effects: bool
    output_shapes: list[jax.ShapeDtypeStruct]
    output_bytes: list[int]
    executables: dict[jax.Device, jax.stages.Compiled]
    temporary_bytes: dict[jax.Device, int]


class Kernel:
    """A traced function, with the inputs on which each output depends.

    The sequential executor uses this record to compute and copy only the arrays that
    an event changes.

    An *input* is one array (pytree leaf) of the arguments, and an *output* is one array of the
    results. Both are numbered consecutively. A set of inputs is stored as a bit mask.

    Args:
        function: A function of pytrees that returns a tuple of pytrees.
        *arguments: The shapes and dtypes of its arguments.
        cut: Whether to remove the function's external calls. Their results and arguments then
            follow the function's own inputs and outputs.
        gpu_options: Further options of the compiler for a GPU.

    Attributes:
        cuts: The external calls that were removed, in the order in which they must run.
        argument_inputs: For each argument, the range of its input indices.
        result_outputs: For each result, the range of its output indices.
        result_shapes: The shapes and dtypes of the results.
        dependencies: For each output, the set of inputs that it depends on.
        forwarded: For each output that is an unchanged input, the index of that input.
        first_equal: For each output, the first output that is the same array.
        effect_inputs: The set of inputs that side effects, such as ``jax.debug.print``, depend on.
    """

    def __init__(
        self,
        function: Callable,
        *arguments: Any,
        cut: bool = False,
        gpu_options: Mapping[str, Any] | None = None,
    ) -> None:
        self._gpu_options = gpu_options or {}
        with unobserved():
            closed_jaxpr, self.result_shapes = jax.make_jaxpr(function, return_shape=True)(
                *arguments
            )
        self.argument_inputs = _ranges(arguments)
        self.result_outputs = _ranges(self.result_shapes)
        jaxpr = closed_jaxpr.jaxpr
        self.cuts: list[Cut] = []
        if cut:
            # Fusion turns operations on the single tensors of a flat buffer into
            # operations on all of it.
            jaxpr, self.cuts = cut_at_calls(fuse_tensors(jaxpr))
        self._closed = ClosedJaxpr(jaxpr, closed_jaxpr.consts)
        self.input_shapes = shapes_like(self._closed.in_avals)
        self.output_shapes = shapes_like(self._closed.out_avals)
        self._calls: dict[Any, Call] = {}  # The cache of call().
        self._find_dependencies()

    def _find_dependencies(self) -> None:
        """Record which inputs are needed, and which outputs are mere copies."""
        jaxpr = self._closed.jaxpr
        # Each input depends on itself, and the results of an equation on all that its
        # operands depend on.
        input_masks = {variable: 1 << k for k, variable in enumerate(jaxpr.invars)}
        # Side effects such as jax.debug.print run in every call that computes results, which thus
        # needs their inputs.
        self.effect_inputs = 0
        for equation in jaxpr.eqns:
            mask = union(
                input_masks.get(operand, 0)
                for operand in equation.invars
                if not isinstance(operand, Literal)
            )
            input_masks |= dict.fromkeys(equation.outvars, mask)
            if equation.effects:
                self.effect_inputs |= mask

        # Literals are not hashable, so each gets a key of its own.
        output_keys: list[Any] = [
            object() if isinstance(variable, Literal) else variable for variable in jaxpr.outvars
        ]
        input_index = {variable: k for k, variable in enumerate(jaxpr.invars)}
        first_output_by_key = {}
        self.dependencies = [input_masks.get(key, 0) for key in output_keys]
        self.forwarded = {
            k: input_index[key] for k, key in enumerate(output_keys) if key in input_index
        }
        self.first_equal = [
            first_output_by_key.setdefault(key, k) for k, key in enumerate(output_keys)
        ]

    def inputs_of(self, outputs: Iterable[int]) -> int:
        """Return the inputs on which any of the outputs depends, as a bit mask."""
        return union(self.dependencies[output] for output in outputs)

    def reads(self, argument: int) -> bool:
        """Return whether any output depends on the argument at a position."""
        return bool(union(self.dependencies) & mask_of(self.argument_inputs[argument]))

    def forwards(self, result: int) -> bool:
        """Return whether the result with the given position consists only of unchanged inputs."""
        return all(output in self.forwarded for output in self.result_outputs[result])

    def computed(self, outputs: Iterable[int]) -> tuple[int, ...]:
        """Return the outputs that need a computation, without unchanged inputs and duplicates."""
        return tuple(
            sorted({self.first_equal[output] for output in outputs if output not in self.forwarded})
        )

    def call(
        self,
        outputs: tuple[int, ...],
        donors: Sequence[tuple[int, int]] = (),
        *,
        effects: bool = True,
    ) -> Call:
        """Return the cached call that computes some outputs, which must come from :meth:`computed`.

        ``donors`` has pairs ``(output, input)`` in which the output may overwrite the input.
        ``effects`` runs the side effects.
        """
        key = outputs, tuple(donors), effects
        if key not in self._calls:
            self._calls[key] = self._new_call(outputs, donors, effects)
        return self._calls[key]

    def _new_call(
        self, outputs: tuple[int, ...], donors: Sequence[tuple[int, int]], effects: bool
    ) -> Call:
        """Build the function that computes ``outputs``, and the side effects if ``effects`` is set.

        ``donors`` has pairs ``(output, input)`` in which the output may overwrite the input.
        """
        input_mask = self.inputs_of(outputs) | (self.effect_inputs if effects else 0)
        requested_outputs = set(outputs)
        donor_of = {}
        # Only the first of equal outputs is computed. It takes the first donor that the call reads.
        for output, donor in donors:
            is_donor_read = (input_mask >> donor) & 1
            if self.first_equal[output] in requested_outputs and is_donor_read:
                donor_of.setdefault(self.first_equal[output], donor)
        # JAX pairs donated arguments with results of the same shape in order, so both lists
        # begin with the pairs.
        donated = set(donor_of.values())
        outputs = (*donor_of, *(output for output in outputs if output not in donor_of))
        inputs = (*donor_of.values(), *(k for k in members(input_mask) if k not in donated))

        def compute(*values: Any) -> list[jax.Array]:
            jaxpr = self._closed.jaxpr
            results = [jaxpr.outvars[k] for k in outputs]
            equations = needed_equations(jaxpr.eqns, results, keep_effects=effects)
            pruned_jaxpr = rewired(jaxpr, [jaxpr.invars[k] for k in inputs], equations, results)
            return jaxpr_as_fun(ClosedJaxpr(pruned_jaxpr, self._closed.consts))(*values)

        has_effects = effects and any(equation.effects for equation in self._closed.jaxpr.eqns)
        shapes = [self.output_shapes[k] for k in outputs]
        sizes = list(map(size_in_bytes, shapes))
        return Call(
            outputs,
            inputs,
            len(donated),
            compute,
            has_effects,
            shapes,
            sizes,
            executables={},
            temporary_bytes={},
        )

    def executable(self, call: Call, device: jax.Device) -> jax.stages.Compiled:
        """Compile ``call``, which computes some outputs of the traced function, for one device.

        The result is cached.
        """
        if device not in call.executables:
            sharding = make_single_device_sharding(device)
            jitted = jax.jit(
                call.function, donate_argnums=range(call.donated), out_shardings=sharding
            )
            shapes = shapes_like([self.input_shapes[k] for k in call.inputs], sharding)
            # Floating-point results are always fully optimized, so that their rounding does not
            # depend on their size.
            is_tiny = all(
                shape.size <= _TINY_SIZE and not is_inexact(shape) for shape in call.output_shapes
            )
            options = QUICK_COMPILATION if is_tiny else {}
            if device.platform == "gpu":
                options = {**options, **self._gpu_options}
            call.executables[device] = jitted.lower(*shapes).compile(options or None)
            analysis = call.executables[device].memory_analysis()
            call.temporary_bytes[device] = 0 if analysis is None else analysis.temp_size_in_bytes
        return call.executables[device]


def union(masks: Iterable[int]) -> int:
    """Return the union of sets that are given as bit masks."""
    total = 0
    for mask in masks:
        total |= mask
    return total


def mask_of(numbers: Iterable[int]) -> int:
    """Return the bit mask in which the bits with the given indices are set."""
    return union(1 << number for number in numbers)


def members(mask: int) -> list[int]:
    """Return the indices of the bits that are set in a mask, in ascending order."""
    return [k for k, bit in enumerate(reversed(bin(mask))) if bit == "1"]


def _ranges(trees: Sequence[Any]) -> list[range]:
    ends = itertools.accumulate((len(jax.tree.leaves(tree)) for tree in trees), initial=0)
    return [range(first, end) for first, end in itertools.pairwise(ends)]
