"""The rewriting of a traced program, so that it computes on whole buffers where it treats all tensors alike.

An optimizer's step applies the same elementwise operations to every tensor. XLA would compile them once per
tensor and concatenate the results. On whole buffers, they are one loop that can overwrite its input.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from decentral.jaxpr.external import needed_equations, rewired
from decentral.jaxpr.packing import join_p, split_p

_ARITHMETIC = {"add", "sub", "mul", "div", "neg", "abs", "sign", "max", "min", "clamp", "floor", "round"}
_FUNCTIONS = {"square", "sqrt", "rsqrt", "pow", "integer_pow", "exp", "expm1", "log", "log1p", "tanh"}
_LOGIC = {"eq", "ne", "lt", "le", "gt", "ge", "and", "or", "not", "is_finite", "select_n"}
_ELEMENTWISE = _ARITHMETIC | _FUNCTIONS | _LOGIC | {"convert_element_type", "stop_gradient"}
_BROADCAST = "broadcast_in_dim"
_LONGEST_CHAIN = 100
"""The number of consecutive operations that are fused, which keeps the recursion within Python's limit."""

Atom = Var | Literal


def fuse_tensors(jaxpr: Jaxpr) -> Jaxpr:
    """Return an equivalent program that splits and joins buffers only where it needs the single tensors.

    In particular, a buffer whose tensors are all unchanged is returned itself.
    """
    if not any(equation.primitive is join_p for equation in jaxpr.eqns):
        return jaxpr
    fusion = _Fusion()
    renamed: dict[Var, Atom] = {}
    for equation in _inlined(jaxpr, renamed):
        if equation.primitive is join_p:
            renamed[equation.outvars[0]] = fusion.buffer_of(equation.invars, equation).variable
        else:
            fusion.add(equation)
    outputs = _substituted(jaxpr.outvars, renamed)
    equations = needed_equations(fusion.equations, outputs, keep_effects=True)
    return rewired(jaxpr, jaxpr.invars, equations, outputs)


class _Fused(NamedTuple):
    """A variable that holds a whole buffer, and the concatenations that are needed to compute it."""

    variable: Atom
    joins: frozenset[Var] = frozenset()


class _Fusion:
    """A program under construction, to which equations on whole buffers are added on demand."""

    def __init__(self) -> None:
        self.equations: list[JaxprEqn] = []
        self._producers: dict[Hashable, JaxprEqn] = {}
        self._buffers: dict[tuple[Hashable, ...], _Fused] = {}
        self._scalars: dict[Hashable, Var] = {}
        self._first_equal: dict[Var, Var] = {}

    def add(self, equation: JaxprEqn) -> None:
        """Append an equation of the original program."""
        self.equations.append(equation)
        if equation.primitive is split_p:
            self._buffers[tuple(equation.outvars)] = _Fused(equation.invars[0])
        elif _is_elementwise(equation):
            (output,) = equation.outvars
            self._producers[output] = equation
            # A scalar such as 1 - beta is often computed again for each tensor.
            if not _shape(output):
                expression = (_operation(equation), self._identities(equation.invars))
                self._first_equal[output] = self._scalars.setdefault(expression, output)

    def buffer_of(self, tensors: Sequence[Atom], join: JaxprEqn, depth: int = 0) -> _Fused:
        """Return the concatenation of tensors that have the shapes of the inputs of ``join``."""
        key = self._identities(tensors)
        if key not in self._buffers:
            fused = self._fuse(tensors, join, depth) if depth < _LONGEST_CHAIN else None
            # Concatenating the results is cheaper than concatenating several operands.
            if fused is None or len(fused.joins) > 1:
                variable = _buffer_variable(tensors[0], join)
                self.equations.append(join.replace(invars=list(tensors), outvars=[variable]))
                fused = _Fused(variable, frozenset([variable]))
            self._buffers[key] = fused
        return self._buffers[key]

    def _fuse(self, tensors: Sequence[Atom], join: JaxprEqn, depth: int) -> _Fused | None:
        """Apply the operation that produces all the tensors to whole buffers, if there is such an operation."""
        producers = [self._producers[key] for key in self._identities(tensors) if key in self._producers]
        if len(producers) < len(tensors) or len(set(map(_operation, producers))) > 1:
            return None
        operands = []
        for atoms in zip(*(producer.invars for producer in producers), strict=True):
            if not _shape(atoms[0]) and len(set(self._identities(atoms))) == 1:
                operands.append(_Fused(atoms[0]))
            elif list(map(_shape, atoms)) == list(map(_shape, tensors)):
                operands.append(self.buffer_of(atoms, join, depth + 1))
            else:
                return None
        variable = _buffer_variable(tensors[0], join)
        equation = producers[0].replace(invars=[operand.variable for operand in operands], outvars=[variable])
        if equation.primitive.name == _BROADCAST:
            equation = equation.replace(
                params=equation.params | {"shape": _shape(variable), "sharding": None}
            )
        self.equations.append(equation)
        return _Fused(variable, frozenset().union(*(operand.joins for operand in operands)))

    def _identities(self, atoms: Iterable[Atom]) -> tuple[Hashable, ...]:
        """Return keys that are equal only for equal values."""
        return tuple(
            (atom.aval, np.asarray(atom.val).tobytes())
            if isinstance(atom, Literal)
            else self._first_equal.get(atom, atom)
            for atom in atoms
        )


def _inlined(jaxpr: Jaxpr, renamed: dict[Var, Atom]) -> Iterator[JaxprEqn]:
    """Yield the equations with renamed inputs, and with functions such as ``jnp.where`` expanded in place."""
    for equation in jaxpr.eqns:
        inputs = _substituted(equation.invars, renamed)
        if not _is_elementwise_call(equation):
            outputs = _substituted(equation.outvars, renamed)
            yield equation.replace(invars=inputs, outvars=outputs)
            continue
        body = equation.params["jaxpr"].jaxpr
        # Several calls share one body, so each needs variables of its own.
        local = dict(zip(body.invars, inputs, strict=True))
        local |= {output: Var(output.aval) for inner in body.eqns for output in inner.outvars}
        yield from _inlined(body, local)
        renamed.update(zip(equation.outvars, _substituted(body.outvars, local), strict=True))


def _is_elementwise_call(equation: JaxprEqn) -> bool:
    if equation.primitive.name not in ("jit", "pjit") or equation.params["jaxpr"].consts:
        return False
    return all(
        _is_elementwise(inner) or _is_elementwise_call(inner) for inner in equation.params["jaxpr"].eqns
    )


def _is_elementwise(equation: JaxprEqn) -> bool:
    if equation.primitive.name == _BROADCAST:
        return not _shape(equation.invars[0])
    return equation.primitive.name in _ELEMENTWISE


def _operation(equation: JaxprEqn) -> Hashable:
    """Return what an elementwise equation computes, regardless of the shapes."""
    parameters = [item for item in equation.params.items() if item[0] not in ("shape", "sharding")]
    return equation.primitive, *parameters, *(_array_type(atom).dtype for atom in equation.invars)


def _substituted(atoms: Iterable[Atom], renamed: dict[Var, Atom]) -> list[Any]:
    return [renamed.get(atom, atom) if isinstance(atom, Var) else atom for atom in atoms]


def _buffer_variable(tensor: Atom, join: JaxprEqn) -> Var:
    return Var(ShapedArray(_shape(join.outvars[0]), _array_type(tensor).dtype))


def _array_type(atom: Atom) -> ShapedArray:
    assert isinstance(atom.aval, ShapedArray)
    return atom.aval


def _shape(atom: Atom) -> tuple[int, ...]:
    return _array_type(atom).shape
