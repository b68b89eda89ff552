"""The base classes of methods that average models after local steps.

The argument ``accumulators`` determines what happens to the state of the local optimizers, such as
momentum and second moments. If the state stays local, it reflects only the worker's gradients, and
not the model that the worker has after averaging. If it is averaged, it follows the models, but
messages are twice as large with momentum and three times as large with Adam. If it is reset, it
starts from zero in every round, as on the stateless clients of FedAvg.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import (
    Local,
    OptimizedT,
    State,
    WithOptimizer,
    choose,
    pytree,
    require_positive,
    static,
)
from decentral.errors import Needs, check_choice
from decentral.optimizer.base import Optimizer, as_optimizer, given_optimizer
from decentral.optimizer.support import check_accumulators, check_no_noise
from decentral.problem.base import Problem

Accumulators = Literal["local", "average", "reset"]
ACCUMULATORS = get_args(Accumulators)


class Sent(NamedTuple):
    """A message that contains a model and, optionally, optimizer state.

    Attributes:
        x: The model, or a quantity derived from it, such as a compressed model or
            a pseudo-gradient.
        accumulators: The floating-point arrays of the optimizer's state. The list is empty unless
            they are averaged.
    """

    x: PyTree
    accumulators: PyTree


@pytree
class LocalOptimizers(WithOptimizer[OptimizedT]):
    """The base class of algorithms in which every worker has its own optimizer.

    Args:
        accumulators: The treatment of the optimizer's state (momentum, second moments) when a
            worker receives a model. ``"local"`` keeps it. ``"average"`` sends it with the model and
            averages it, except for step counts. ``"reset"`` starts a new optimizer, including
            Adam's bias correction, but continues the learning-rate schedule.
    """

    needs: ClassVar[Needs] = {
        "accumulators": (
            "the optimizer has no momentum or other state",
            lambda self, _: _has_accumulators(self.optimizer),
        )
    }
    _accumulator_choices: ClassVar[tuple[str, ...]] = ACCUMULATORS
    accumulators: Accumulators = static(default="local", kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("algorithm.accumulators", self.accumulators, self._accumulator_choices)

    def _check_optimizer_state(self, state: PyTree, problem: Problem) -> None:
        check_accumulators(state, self.accumulators)
        super()._check_optimizer_state(state, problem)

    def _sent_accumulators(self, state: OptimizedT) -> list[jax.Array]:
        return accumulators_of(state.optimizer) if self.accumulators == "average" else []

    def _next_round(
        self, state: OptimizedT, received: Sequence[jax.Array] = (), rate: float | jax.Array = 1.0
    ) -> OptimizedT:
        """Keep or reset the optimizer's state, or move it toward ``received`` by ``rate``."""
        if self.accumulators == "reset":
            return state._replace(optimizer=self.optimizer.reset(state.x, state.optimizer))
        return state._replace(optimizer=mixed(state.optimizer, received, rate))

    def _next_cycle(self, state: OptimizedT, is_last_fragment: jax.Array) -> OptimizedT:
        """Reset the optimizer, if so configured, once the model's last fragment is synchronized."""
        if self.accumulators == "local":
            return state
        # The optimizer has one step count for the whole model, so it cannot be reset separately
        # for each fragment.
        return state._replace(
            optimizer=choose(is_last_fragment, self._next_round(state).optimizer, state.optimizer)
        )


@pytree
class Averaging(LocalOptimizers[OptimizedT]):
    r"""The base class of algorithms whose workers take local steps and average models.

    .. math:: x_i \leftarrow x_i + \alpha (x_j - x_i)

    Here :math:`x_j` is the model of one neighbor, or the weighted mean of several.

    Args:
        optimizer: The optimizer of each worker, as an :class:`~decentral.Optimizer`, a dict of its
            arguments or an optax transformation. Its learning rate must be given.
        rescale: ``"none"``, or ``"realized_rate"`` to divide each worker's steps by its relative
            speed :math:`r_i` (its gradient rate over the mean rate of all workers). Workers of
            unequal speeds then minimize :math:`\sum_i f_i` instead of :math:`\sum_i r_i f_i`.
    """

    alpha = 1.0
    """The fraction of the distance to the received model that a worker moves."""

    def message(self, state: OptimizedT, local: Local, key: jax.Array) -> tuple[PyTree, OptimizedT]:
        return Sent(state.x, self._sent_accumulators(state)), state

    def receive(
        self, state: OptimizedT, message: PyTree, mine: PyTree, weight: jax.Array
    ) -> OptimizedT:
        # ``state.x`` may have changed since ``mine`` was sent. Using the difference of the two
        # messages conserves the sum.
        rate = self.alpha * weight
        x = jax.tree.map(
            lambda x, theirs, ours: x + rate * (theirs - ours), state.x, message.x, mine.x
        )
        return self._next_round(State(x, state.optimizer), message.accumulators, rate)  # type: ignore[arg-type]

    @property
    def averaging_step(self) -> float:
        return self.alpha

    def _bypasses_optimizer(self, problem: Problem) -> bool:
        is_alone = problem.n_workers == 1 and self.accumulators == "local"
        return self.accumulators != "average" and not is_alone

    def conserved(self, state: OptimizedT) -> PyTree:
        return state.x, self._sent_accumulators(state)


def theory_learning_rate(
    optimizer: Optimizer, problem: Problem | None, chi: float | None
) -> Optimizer:
    """Fill in a missing learning rate with ``1 / (16 L (1 + chi))``, for a graph constant chi."""
    if not optimizer.needs_learning_rate:
        return optimizer
    smoothness = require_positive(
        "problem.L",
        None if problem is None else problem.L,
        "The default learning rate depends on this smoothness constant. "
        "Set optimizer.learning_rate.",
    )
    chi = require_positive(
        "chi",
        chi,
        "The default learning rate depends on this graph constant. Pass a topology, or "
        "set optimizer.learning_rate.",
    )
    return optimizer.with_learning_rate(1.0 / (16.0 * smoothness * (1.0 + chi)))


def accumulators_of(optimizer: PyTree) -> list[jax.Array]:
    """Return the floating-point arrays of an optimizer's state, such as its momentum.

    Step counts are excluded, because Adam's bias correction must count the steps that the worker
    itself has taken.
    """
    return list(filter(_is_floating, jax.tree.leaves(optimizer)))


def mixed(optimizer: PyTree, accumulators: Sequence[jax.Array], rate: float | jax.Array) -> PyTree:
    """Move the floating-point arrays of an optimizer's state toward ``accumulators``, if any."""
    leaves, structure = jax.tree.flatten(optimizer)
    received = iter(accumulators)

    def move(leaf: jax.Array) -> jax.Array:
        part = jnp.asarray(rate, leaf.dtype)
        # This form keeps second moments nonnegative. It conserves their sum over the workers only
        # if the exchange takes no time. At rate 1, this is exactly the received value.
        return (1 - part) * leaf + part * next(received)

    moved = [move(leaf) if accumulators and _is_floating(leaf) else leaf for leaf in leaves]
    return structure.unflatten(moved)


def _is_floating(leaf: jax.Array) -> bool:
    return jnp.issubdtype(jnp.result_type(leaf), jnp.floating)


def _has_accumulators(optimizer: Optimizer) -> bool:
    optimizer = as_optimizer(optimizer)
    if optimizer.has_groups:
        return True  # Its state cannot be created without the model.
    if optimizer.needs_learning_rate:
        optimizer = optimizer.with_learning_rate(0.0)
    return bool(accumulators_of(optimizer.transformation().init(jnp.zeros((2, 2)))))


def checked_outer_optimizer(optimizer: object, problem: Problem | None) -> Optimizer:
    """Return the optimizer that a user gives for the step on the mean pseudo-gradient."""
    outer = given_optimizer(optimizer, "outer_optimizer")
    if problem is not None:
        outer = outer.matched_to(problem)
        check_no_noise(outer.checked_state(problem, "outer_optimizer"))
    return outer
