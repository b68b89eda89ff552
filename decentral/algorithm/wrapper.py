"""The base class of algorithms that add a behavior to another algorithm."""

from __future__ import annotations

import copy
import dataclasses
from typing import Any, ClassVar, NamedTuple

from decentral.algorithm.adpsgd import ADPSGD
from decentral.algorithm.base import Algorithm, as_algorithm, pytree
from decentral.algorithm.pipeline import StageAlgorithm
from decentral.algorithm.server import ServerAlgorithm
from decentral.errors import Conflict
from decentral.optical.feedback import as_feedback
from decentral.protocol.base import Environment, Requirements
from decentral.pytrees import PyTree


class WrapperState(NamedTuple):
    """The state of one worker under an algorithm that wraps another algorithm.

    Attributes:
        inner: The state of the wrapped algorithm.
        own: The additional state that the wrapper keeps, such as a message counter or a change detector.
    """

    inner: PyTree
    own: PyTree


def _inner(name: str) -> Any:
    return property(lambda self: getattr(self.inner, name))


@pytree
class Wrapper(Algorithm):
    """The base class of algorithms that wrap another (inner) algorithm to add a behavior, such as monitoring or faults.

    Every method calls that of the inner algorithm unless a subclass overrides it.

    Args:
        inner: The wrapped algorithm, as an object, a name such as ``"gossip"``, or a dict with the name under ``"kind"`` and the
            arguments. Its workers must have local models and send messages to each other. Wrapping does not change its pattern of
            computation and communication.
    """

    watches_messages: ClassVar[bool] = True
    inner: Any = dataclasses.field(default_factory=ADPSGD)

    def __post_init__(self) -> None:
        super().__post_init__()
        inner = as_algorithm(self.inner, "algorithm.inner")
        object.__setattr__(self, "inner", inner)
        reason = None
        # An algorithm that does not override `message` sends nothing that the wrapper could act on.
        if self.watches_messages and type(inner).message is Algorithm.message:
            reason = "sends no messages between workers"
        elif isinstance(inner, ServerAlgorithm):
            reason = "synchronizes with a server"
        elif isinstance(inner, StageAlgorithm):
            reason = "trains a pipeline"
        if reason is not None:
            raise Conflict(
                "algorithm.inner",
                f"{type(self).__name__} cannot wrap {type(inner).__name__}, which {reason}. Use an algorithm whose workers "
                "communicate with each other, such as ADPSGD.",
                type(inner).__name__,
            )
        # `feedback` is an optional alternative to backpropagation, such as direct feedback alignment.
        feedback = as_feedback(inner.feedback) if self.feedback is None else self.feedback
        if feedback is not None:
            # The executor reads the wrapper's feedback, and the inner algorithm picks the gradient, so they must agree.
            object.__setattr__(self, "inner", dataclasses.replace(inner, feedback=feedback))
            object.__setattr__(self, "feedback", feedback)

    reads_before_flow = _inner("reads_before_flow")
    oracle = _inner("oracle")
    gradients_per_message = _inner("gradients_per_message")
    events_per_update = _inner("events_per_update")
    optimizer_steps = _inner("optimizer_steps")
    default_protocol = _inner("default_protocol")
    rescale = _inner("rescale")
    step_sizes = _inner("step_sizes")
    exchange_weights = _inner("exchange_weights")
    update_weights = _inner("update_weights")

    def with_update_weight(self, weight) -> Wrapper:
        """Return a copy for one worker, in which the wrapped algorithm scales its updates by that worker's ``weight``."""
        weighted = copy.copy(self)  # The constructor would check values that are traced here.
        object.__setattr__(weighted, "inner", self.inner.with_update_weight(weight))
        return weighted

    def requirements(self, environment: Environment) -> Requirements:
        """Return the communication requirements of the inner algorithm."""
        return self.inner.requirements(environment)

    def resolve(self, problem: Any, environment: Environment | None) -> Any:
        """Return a copy in which the inner algorithm's unset hyperparameters are filled in."""
        return dataclasses.replace(self, inner=self.inner.resolve(problem, environment))  # type: ignore[type-var]

    def flow(self, state, dt):
        return state._replace(inner=self.inner.flow(state.inner, dt))

    def query_point(self, state):
        return self.inner.query_point(state.inner)

    def update(self, state, gradient, key):
        return state._replace(inner=self.inner.update(state.inner, gradient, key))

    def local_optimizer(self, state):
        return self.inner.local_optimizer(state.inner)

    def message(self, state, local, key):
        message, inner = self.inner.message(state.inner, local, key)
        return message, state._replace(inner=inner)

    def decode(self, message):
        return self.inner.decode(message)

    def receive(self, state, message, mine, weight):
        return state._replace(inner=self.inner.receive(state.inner, message, mine, weight))

    def eval_params(self, state):
        return self.inner.eval_params(state.inner)

    def metrics(self, state) -> dict[str, Any]:
        return self.inner.metrics(state.inner)

    def recovery_state(self, state):
        return self.inner.recovery_state(state.inner), state.own

    def conserved(self, state):
        return self.inner.conserved(state.inner)
