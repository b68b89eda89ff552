"""A wrapper that runs a change detector on each worker."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral import pytree, static
from decentral.errors import Conflict, InvalidInput
from decentral.optical.newma import Newma
from paper_figures.optical._maps import Direction, Features
from paper_figures.optical._wrapper import Wrapper, WrapperState


class MonitorState(NamedTuple):
    """The state of the change detector with which a worker watches its own training.

    Attributes:
        detector: The detector's internal state.
        statistic: The value of the detector's test statistic after the latest sample.
        threshold: The detector's threshold for that statistic after the latest sample.
        flag: Whether the detector reported a change at the latest sample.
        alarms: The number of alarms so far, int32. An alarm is a switch of ``flag`` from False to True.
        last: The number of the sample that raised the latest alarm, counted from 1, int32. It is 0 before the first alarm.
    """

    detector: Any
    statistic: jax.Array
    threshold: jax.Array
    flag: jax.Array
    alarms: jax.Array
    last: jax.Array


@pytree
class Monitored(Wrapper):
    """A wrapper that runs a change detector on each worker's gradients or messages, to detect data drift or faulty neighbors.

    The detector only observes, so the wrapped algorithm's models, messages and timing do not change. Each *sample*, which is a
    gradient or the difference of two messages, passes through three stages:

    - It is encoded as a short vector (the argument ``code``).
    - This vector is mapped to random features (``features``).
    - The detector compares recent features with older ones, and raises an alarm if they differ too much (``detector``).

    The encoding keeps only the direction of a sample, because norms change all the time as a run converges.
    A change in the data that affects only the norms is therefore not detected.

    The wrapper adds two metrics. ``alarms`` is the number of alarms so far, and ``statistic`` is the detector's current measure
    of change. Both are means over the workers, and ``alarms_worst`` and ``statistic_worst`` are the maxima.

    Args:
        inner: The wrapped algorithm.
        detector: The change detector.
        features: The random feature map.
        code: The encoding of a sample. Optical features need a binary one.
        stream: The samples to monitor. ``"gradient"`` uses the worker's gradients, which reveal drift in its data.
            ``"consensus"`` uses the difference between the received and the sent message of each exchange, which reveals faulty
            neighbors.

    References:
        Keriven, Garreau, Poli: NEWMA, 2020, https://arxiv.org/abs/1805.08061, for the detector. Its use in decentralized training
        is ours.
    """

    detector: Newma = static()
    features: Features = static()
    code: Direction = static()
    stream: str = static(default="gradient")

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(self.inner, Wrapper):
            raise Conflict(
                "inner",
                "Monitored must be the innermost wrapper, or it would not see the messages as they arrive. "
                "Use Faulty(Monitored(...)).",
            )
        if self.stream not in ("gradient", "consensus"):
            raise InvalidInput("stream", self.stream, "'gradient' or 'consensus'")
        if self.features.kind == "optical" and not self.code.levels:
            advice = "An optical processing unit takes only binary inputs."
            raise InvalidInput("code.levels", 0, "at least 1 with optical features", advice)

    def init(self, params, key) -> WrapperState:
        dtype = jnp.result_type(*jax.tree.leaves(params))
        zero_count = jnp.zeros((), jnp.int32)
        zero = jnp.zeros((), dtype)
        detector = self.detector.init(self.features.outputs(self.code.outputs), dtype)
        monitor = MonitorState(detector, zero, zero, jnp.zeros((), bool), zero_count, zero_count)
        return WrapperState(self.inner.init(params, key), monitor)

    def _observe(self, monitor: MonitorState, sample) -> MonitorState:
        leaves = [leaf for leaf in jax.tree.leaves(sample) if jnp.issubdtype(leaf.dtype, jnp.floating)]
        vector = jnp.concatenate([leaf.reshape(-1) for leaf in leaves]).astype(monitor.statistic.dtype)
        detector, detection = self.detector.step(monitor.detector, self.features(self.code(vector)))
        alarm = detection.flag & ~monitor.flag
        alarms = monitor.alarms + alarm.astype(jnp.int32)
        last = jnp.where(alarm, detector.count, monitor.last)
        return MonitorState(detector, detection.statistic, detection.threshold, detection.flag, alarms, last)

    def update(self, state, gradient, key) -> WrapperState:
        state = super().update(state, gradient, key)
        if self.stream != "gradient":
            return state
        return state._replace(own=self._observe(state.own, gradient))

    def receive(self, state, message, mine, weight) -> WrapperState:
        state = super().receive(state, message, mine, weight)
        if self.stream != "consensus":
            return state
        return state._replace(own=self._observe(state.own, jax.tree.map(_difference, message, mine)))

    def metrics(self, state) -> dict[str, Any]:
        return super().metrics(state) | {"alarms": state.own.alarms, "statistic": state.own.statistic}


def _difference(theirs, ours):
    """Return ``theirs - ours``, with entries that are as small as rounding errors set to 0."""
    difference = theirs - ours
    if not jnp.issubdtype(difference.dtype, jnp.floating):
        return difference
    # The detector looks at the direction of the difference, and rounding errors would give it an arbitrary direction.
    rounding = 32 * jnp.finfo(difference.dtype).eps * (jnp.abs(theirs) + jnp.abs(ours))
    return jnp.where(jnp.abs(difference) > rounding, difference, 0)
