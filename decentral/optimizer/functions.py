"""The user's own functions that build an optax optimizer from a learning rate."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral.errors import Conflict, InvalidInput
from decentral.optimizer.iterates import with_plain_params

_ALLOWED = "a function of learning_rate that returns an optax optimizer"
_EXAMPLE_RATE = 0.01


def takes_learning_rate(value: Any) -> bool:
    """Return whether a value is a function with the argument ``learning_rate``."""
    try:
        return "learning_rate" in inspect.signature(value).parameters
    except (TypeError, ValueError):
        return False


@dataclasses.dataclass(frozen=True)
class OptimizerFunction:
    """A function of ``learning_rate`` that takes the place of an optimizer's name.

    Attributes:
        function: The user's function.
        is_traceable: Whether it accepts traced values, so that trials can share a program. For
            example, ``optax.warmup_cosine_decay_schedule`` needs a plain number as its peak.
    """

    function: Callable
    is_traceable: bool = True

    @classmethod
    def of(cls, function: Callable, arguments: Mapping[str, Any]) -> OptimizerFunction:
        """Check a function by calling it with the given arguments."""
        if not takes_learning_rate(function):
            raise InvalidInput("optimizer.kind", function, _ALLOWED)
        kind = cls(function)
        try:
            bound = inspect.signature(function).bind(**kind._example_arguments(arguments))
        except TypeError as error:
            advice = "Pass its arguments as in Optimizer(function, name=value)."
            raise Conflict("optimizer", f"The function {kind} is {error}. {advice}") from None
        kind.example(arguments)
        bound.apply_defaults()
        numbers = {name: value for name, value in bound.arguments.items() if type(value) is float}

        def build(traced: dict[str, jax.Array]) -> None:
            kind(**kind._example_arguments(arguments) | traced)

        try:
            jax.eval_shape(build, numbers)
        except Exception:  # The same call has just worked with numbers.
            return cls(function, is_traceable=False)
        return kind

    @property
    def __signature__(self) -> inspect.Signature:
        return inspect.signature(self.function)

    def __str__(self) -> str:
        return getattr(self.function, "__name__", repr(self))

    def __repr__(self) -> str:
        return repr(self.function)

    def __call__(self, **arguments: Any) -> optax.GradientTransformation:
        """Build the optimizer."""
        built = self.function(**arguments)
        if isinstance(built, optax.MultiSteps):
            built = built.gradient_transformation()
        if not isinstance(built, optax.GradientTransformation):
            advice = f"This function returns a {type(built).__name__}."
            raise InvalidInput("optimizer", self.function, _ALLOWED, advice)
        return with_plain_params(built)

    def _example_arguments(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        names = arguments.keys() & self.__signature__.parameters.keys()
        return {name: arguments[name] for name in names} | {"learning_rate": _EXAMPLE_RATE}

    def example(self, arguments: Mapping[str, Any]) -> optax.GradientTransformation:
        """Build the optimizer with an arbitrary learning rate, in order to examine its parts."""
        return self(**self._example_arguments(arguments))

    def scheduled(
        self, schedule: optax.Schedule, /, learning_rate: jax.Array, **arguments: Any
    ) -> optax.GradientTransformation:
        """Build the optimizer anew at each step, since the function may compute with its rate."""

        def init(params):
            counter = optax.ScaleByScheduleState(jnp.zeros((), jnp.int32))
            return counter, self(learning_rate=learning_rate, **arguments).init(params)

        def update(updates, state, params=None):
            counter, inner = state
            rate = jnp.asarray(
                learning_rate * schedule(counter.count), optax.tree.dtype(updates, "highest")
            )
            optimizer = self(learning_rate=rate, **arguments)
            inner = jax.tree.map(
                _with_hyperparameters, inner, optimizer.init(updates), is_leaf=_is_injected
            )
            steps, inner = optimizer.update(updates, inner, params)
            return steps, (counter._replace(count=optax.safe_increment(counter.count)), inner)

        return optax.GradientTransformation(init, update)


def _is_injected(node: object) -> bool:
    return isinstance(node, optax.InjectStatefulHyperparamsState)


def _with_hyperparameters(node: Any, fresh: Any) -> Any:
    """Renew the learning rate that ``optax.inject_hyperparams`` keeps in its state."""
    return node._replace(hyperparams=fresh.hyperparams) if _is_injected(node) else node
