"""The base class of the algorithms that add a change detector or a fault to AD-PSGD or D-PSGD."""

import dataclasses
from typing import Any, NamedTuple

from decentral import ADPSGD, DPSGD, Algorithm, pytree
from decentral.errors import Conflict, InvalidInput


class WrapperState(NamedTuple):
    """One worker's state of the wrapped algorithm, and that of the wrapper itself."""

    inner: Any
    own: Any


@pytree
class Wrapper(Algorithm):
    """An algorithm whose methods call those of the algorithm ``inner``, unless a subclass overrides them.

    The simulator does not look inside a wrapper. It would miss a compressor, a feedback or weights for unequal speeds, so
    only plain AD-PSGD and D-PSGD can be wrapped.
    """

    inner: Any

    def __post_init__(self) -> None:
        super().__post_init__()
        # A subclass of these algorithms might override methods that are not passed on.
        if type(self.inner) not in (ADPSGD, DPSGD) and not isinstance(self.inner, Wrapper):
            raise InvalidInput("inner", type(self.inner).__name__, "an ADPSGD or DPSGD object")
        if self.feedback is not None or self.inner.feedback is not None:
            raise Conflict("feedback", "A wrapped algorithm must use backpropagation. Remove the feedback.")
        if self.inner.rescale != "none":
            raise InvalidInput("inner.rescale", self.inner.rescale, "'none' in a wrapped algorithm")

    def default_protocol(self, n_workers, cluster=None):
        return self.inner.default_protocol(n_workers, cluster)

    def requirements(self, environment):
        return self.inner.requirements(environment)

    def resolve(self, problem, environment):
        return dataclasses.replace(self, inner=self.inner.resolve(problem, environment))

    def query_point(self, state):
        return self.inner.query_point(state.inner)

    def update(self, state, gradient, key):
        return state._replace(inner=self.inner.update(state.inner, gradient, key))

    def message(self, state, local, key):
        message, inner = self.inner.message(state.inner, local, key)
        return message, state._replace(inner=inner)

    def decode(self, message):
        return self.inner.decode(message)

    def receive(self, state, message, mine, weight):
        return state._replace(inner=self.inner.receive(state.inner, message, mine, weight))

    def eval_params(self, state):
        return self.inner.eval_params(state.inner)

    def metrics(self, state):
        return self.inner.metrics(state.inner)

    def recovery_state(self, state):
        return self.inner.recovery_state(state.inner), state.own

    def conserved(self, state):
        return self.inner.conserved(state.inner)
