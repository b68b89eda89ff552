"""Event-triggered CHOCO-SGD, in which a worker sends only if its model has changed enough."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm.base import known, pytree, static
from decentral.algorithm.choco import CHOCO, undirected
from decentral.errors import Needs, check_number
from decentral.protocol.base import Environment, Requirements
from decentral.pytrees import PyTree


class EventTriggeredState(NamedTuple):
    """The state of a worker of :class:`EventTriggered`.

    Attributes:
        x: The worker's parameters.
        x_hat: The public copy of the parameters, which the neighbors can reconstruct from the messages sent so far.
        s: The sum of the worker's and its neighbors' public copies, weighted by the mixing matrix.
        optimizer: The state of the worker's optimizer.
        rounds: The number of rounds so far, int32.
        broadcasts: The number of rounds in which the worker has sent, int32.
        messages: The number of messages sent, counted once per neighbor.
    """

    x: PyTree
    x_hat: PyTree
    s: PyTree
    optimizer: PyTree
    rounds: jax.Array
    broadcasts: jax.Array
    messages: jax.Array


@pytree
class EventTriggered(CHOCO):
    r"""Event-triggered CHOCO-SGD (SPARQ-SGD), in which a worker sends only after its model has changed by more than a threshold.

    As in :class:`CHOCO`, worker i has parameters :math:`x_i` and a public copy :math:`\hat x_i`, which is the approximation of
    :math:`x_i` that its messages have conveyed so far. In round t, it sends only if

    .. math:: \|x_i - \hat x_i\| > c\, (1 + t)^{-a}

    Otherwise, it skips its message. This is equivalent to sending 0, so :math:`\hat x_i` is unchanged. Communication conserves
    the mean of x in both cases. With c = 0, the method is CHOCO-SGD.

    A skipped message is simulated as a message of size 0, which takes only the link's latency. The metrics ``messages`` and
    ``bytes`` do not count it, but it still appears in the trace (the run's log of events).

    The simulation is slower if c > 0 and the links have finite bandwidth. The times of events then depend on the parameters, so
    the simulator must process events one at a time, and it evaluates every gradient twice (see :doc:`/write_a_protocol`).

    Args:
        optimizer: The optimizer of each worker, as an :class:`~decentral.Optimizer`, a dict of its arguments or an optax
            transformation. Its learning rate must be given.
        compressor: The compressor of the differences, as a name in ``decentral.algorithm.COMPRESSORS`` or a dict such as
            ``{"kind": "top_k", "fraction": 0.1}``. By default there is none.
        gamma: The consensus step size. The default is the small theoretical value of :class:`CHOCO`. As far as we know, the
            theory of SPARQ-SGD prescribes an even smaller value (not checked against the paper).
        threshold: The threshold c on the Euclidean norm of the difference.
        decay: The exponent a with which the threshold decays. With a = 0, the workers agree only up to a distance of about c. The
            SPARQ-SGD paper instead uses the threshold :math:`\sqrt{c_t} \eta_t` with a coefficient :math:`c_t`, so that it decays
            with the learning rate :math:`\eta_t`.
        neighbors: The number of neighbors to which a worker sends, either one number for all workers or one per worker. It is
            used only to count messages. By default it is read from the mixing matrix, or from the topology if the run has no
            mixing matrix.
        order: ``"send_first"`` or ``"mix_first"``, the order of sending and of the consensus step (see :class:`CHOCO`).
        warm_start: Whether the public copies start at the common initial model instead of 0 (see :class:`CHOCO`).

    References:
        Singh, Data, George, Diggavi: SPARQ-SGD: Event-triggered and compressed communication in decentralized optimization, IEEE
        TAC 2023, https://arxiv.org/abs/1910.14280 (not checked against the paper).

        Heemels, Johansson, Tabuada: An introduction to event-triggered and self-triggered control, CDC 2012.
    """

    needs: ClassVar[Needs] = {
        "decay": ("it applies only if threshold is above 0", lambda self, _: self.threshold)
    }
    compressor: Any = static(default=None)
    threshold: float = 0.0
    decay: float = 0.0
    neighbors: Any = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("algorithm.threshold", self.threshold)
        check_number("algorithm.decay", self.decay)

    def requirements(self, environment: Environment) -> Requirements:
        """Return the communication that the algorithm needs, which is synchronous mixing with a fixed matrix, as for CHOCO-SGD.

        If ``threshold`` is positive, the requirements also declare that a worker may skip its message in a round.

        Args:
            environment: The run's communication graph, rates and delays. The result does not depend on them.
        """
        return dataclasses.replace(
            super().requirements(environment), may_stay_silent=bool(self.threshold > 0)
        )

    def resolve(self, problem: Any, environment: Environment | None) -> EventTriggered:
        """Return a copy in which unset hyperparameters have their defaults, which are computed from the communication graph.

        Two hyperparameters have such defaults. ``gamma`` is the consensus step size, and ``neighbors`` is the number of neighbors
        to which each worker sends.

        Args:
            problem: The optimization problem of the run.
            environment: The run's communication graph and rates, or None if they are unknown.
        """
        resolved = super().resolve(problem, environment)
        topology = undirected(environment)
        if self.neighbors is not None:
            return resolved
        if environment is None or topology is None:
            # `known` raises the error for an unknown constant.
            return dataclasses.replace(
                resolved, neighbors=known("neighbors", None, "Pass a topology, or set algorithm.neighbors.")
            )
        degrees = topology.degrees
        if environment.schedule is not None:
            # A worker's receivers are the off-diagonal entries in its column of the first mixing matrix.
            links = environment.schedule.rounds[0].tocoo()
            degrees = np.bincount(links.col[links.row != links.col], minlength=topology.n)
        is_regular = np.ptp(degrees) == 0
        neighbors = float(degrees[0]) if is_regular else np.asarray(degrees, float)
        return dataclasses.replace(resolved, neighbors=neighbors)

    def init(self, params, key) -> EventTriggeredState:
        zero = jnp.zeros((), jnp.int32)
        messages = jnp.zeros((), jax.tree.leaves(params)[0].dtype)
        return EventTriggeredState(
            *super().init(params, key), rounds=zero, broadcasts=zero, messages=messages
        )

    def will_send(self, state):
        state = self._consensus_step(state, "mix_first")
        difference = jax.tree.map(jnp.subtract, state.x, state.x_hat)
        distance = jnp.sqrt(sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(difference)))
        return distance > self.threshold * (1 + state.rounds.astype(distance.dtype)) ** -self.decay

    def message(self, state, local, key):
        sends = self.will_send(state)
        neighbors = jnp.asarray(self.neighbors, state.messages.dtype)
        state = self._consensus_step(state, "mix_first")
        # Every compressor maps zeros to zeros, so a silent worker's message needs no flag.
        difference = jax.tree.map(lambda x, x_hat: jnp.where(sends, x - x_hat, 0), state.x, state.x_hat)
        state = state._replace(
            rounds=state.rounds + 1,
            broadcasts=state.broadcasts + sends.astype(jnp.int32),
            messages=state.messages + sends * (neighbors[local.worker] if neighbors.ndim else neighbors),
        )
        return self._encode(state, difference, key)

    def messages_sent(self, state):
        """Return the number of messages that this worker has sent, counting one per neighbor in each round in which it sent."""
        return state.messages
