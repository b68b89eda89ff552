"""A wrapper that anneals the learning rate in simulated time."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

import jax
import jax.numpy as jnp

from decentral.algorithm.base import Algorithm, known, pytree
from decentral.algorithm.wrapper import Wrapper, WrapperState
from decentral.errors import InvalidInput, check_number
from decentral.optimizer.base import as_optimizer
from decentral.protocol.base import Environment


@pytree
class Annealed(Wrapper):
    """A wrapper that anneals an algorithm's learning rate linearly to 0 as a function of simulated time instead of steps.

    Fast and slow workers thus reach 0 at the same time, and the number of steps need not be known in advance.

    Args:
        inner: The wrapped algorithm, as an object, a name such as ``"gossip"``, or a dict with the name under ``"kind"`` and the
            arguments. It must have an optimizer with a learning rate. It may be decentralized, or it may train a single global
            model, like ``SGD``. Pipeline algorithms and algorithms that define their own server step, such as FedBuff, are not
            supported.
        until_s: The simulated time at which the learning rate reaches 0, in seconds.
        unit_s: The length of the simulator's time unit in seconds, which the wrapper needs to convert elapsed time to seconds. By
            default it is taken from the run.
    """

    watches_messages: ClassVar[bool] = False
    until_s: float = 100.0
    unit_s: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("algorithm.until_s", self.until_s, above=True)
        optimizer = getattr(self.inner, "optimizer", None)
        if optimizer is None or "learning_rate" not in as_optimizer(optimizer).arguments:
            raise InvalidInput(
                "algorithm.inner",
                type(self.inner).__name__,
                "an algorithm whose optimizer has a learning rate",
            )

    def resolve(self, problem: Any, environment: Environment | None) -> Annealed:
        """Return a copy in which the wrapped algorithm's unset hyperparameters have their default values.

        If ``unit_s`` is unset, it becomes the length of the run's time unit in seconds.

        Args:
            problem: The optimization problem of the run.
            environment: The run's communication graph and rates, or None if they are unknown.
        """
        unit_s = known(
            "unit_s",
            self.unit_s or (environment and environment.time_unit_s),
            "It is the length of the run's time unit in seconds. Pass a topology and a protocol, or set algorithm.unit_s.",
        )
        return dataclasses.replace(super().resolve(problem, environment), unit_s=unit_s)

    def with_learning_rate(self, learning_rate: Any) -> Annealed:
        """Return a copy of the algorithm with another initial learning rate, from which the rate falls linearly to 0.

        Call :meth:`resolve` first, and call this method on the result. ``learning_rate`` may be a traced JAX value.
        """
        other = jax.tree.map(lambda leaf: leaf, self)  # This also copies the optimizer's arguments.
        other.inner.optimizer.arguments["learning_rate"] = learning_rate
        return other

    def _at(self, state: WrapperState) -> Algorithm:
        initial_rate = self.inner.optimizer.arguments["learning_rate"]
        return self.with_learning_rate(initial_rate * jnp.maximum(1 - state.own, 0)).inner

    def init(self, params, key) -> WrapperState:
        return WrapperState(self.inner.init(params, key), jnp.zeros((), jax.tree.leaves(params)[0].dtype))

    def flow(self, state, dt):
        return WrapperState(self.inner.flow(state.inner, dt), state.own + dt * self.unit_s / self.until_s)

    def update(self, state, gradient, key):
        return state._replace(inner=self._at(state).update(state.inner, gradient, key))

    def reduce(self, state, gradient, count, key):
        return state._replace(inner=self._at(state).reduce(state.inner, gradient, count, key))

    def local_optimizer(self, state):
        return self._at(state).local_optimizer(state.inner)

    def message(self, state, local, key):
        has_global_model = type(self.inner).message is Algorithm.message
        return (None, state) if has_global_model else super().message(state, local, key)
