"""The numerical part of meta-training with PES. Specs and run folders are handled in ``decentral.apps.meta_training.run``."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from decentral.apps.meta_training.pes import by_pair, pes_gradient
from decentral.apps.meta_training.task import Task
from decentral.arrays import is_key, unwrap_keys
from decentral.errors import InvalidInput, RunFailed, check_integer, check_number
from decentral.optimizer.meta_parameters import MetaParameters

PyTree = Any


@dataclasses.dataclass(frozen=True)
class PES:
    """The settings for meta-training a learned optimizer with persistent evolution strategies (PES).

    Meta-training fits the weights of a learned optimizer, which are called the meta-parameters. PES estimates their gradient (the
    meta-gradient) from episodes, which are training runs with the learned optimizer. Each episode runs twice, as an antithetic
    pair. A random perturbation is added to the meta-parameters in one run, and subtracted in the other. Each training task has
    ``perturbations / 2`` such pairs.

    A step of an episode is called an inner step, and an update of the meta-parameters is called an outer step. One outer step
    does the following:

    - It advances all episodes by ``truncation`` inner steps.
    - It estimates the meta-gradient from the losses of these steps, and clips it.
    - It updates the meta-parameters with AdamW.

    The length of each episode is drawn from a log-uniform distribution. The first episode of each pair is shortened by a random
    number of up to ``truncation`` steps, so that the episodes do not all end together.

    The defaults are a scaled-down version of the settings of `µLO <https://arxiv.org/abs/2406.00153>`__. That paper uses 16
    perturbations, a truncation of 50, episodes of 100 to 1,000 steps, 5,000 outer steps and 100 warmup steps.

    Args:
        outer_steps: The number of updates of the meta-parameters.
        perturbations: The number of perturbations per task, which must be even.
        std: The standard deviation of the perturbations.
        truncation: The number of inner steps per outer step.
        episode_steps: The shortest and the longest episode length in inner steps. Both must be at least ``truncation``.
        learning_rate: The learning rate of AdamW at the end of the warmup.
        final_learning_rate: The learning rate at the end of the cosine decay that follows the warmup.
        warmup_steps: The number of outer steps over which the learning rate rises from 0. It must be less than ``outer_steps``.
        clip: The largest norm of a meta-gradient. Larger ones are clipped before AdamW is applied.
        weight_decay: The weight decay of AdamW.

    Raises:
        InvalidInput: ``perturbations`` is odd, an episode length is below ``truncation``, or a value is out of range.
    """

    outer_steps: int = 400
    perturbations: int = 12
    std: float = 0.01
    truncation: int = 25
    episode_steps: tuple[int, int] = (50, 200)
    learning_rate: float = 3e-3
    final_learning_rate: float = 1e-3
    warmup_steps: int = 10
    clip: float = 1.0
    weight_decay: float = 1e-4

    def __post_init__(self) -> None:
        for name in ("outer_steps", "truncation"):
            check_integer(name, getattr(self, name))
        check_integer("warmup_steps", self.warmup_steps, minimum=0)
        if self.warmup_steps >= self.outer_steps:
            raise InvalidInput(
                "warmup_steps", self.warmup_steps, f"fewer than outer_steps = {self.outer_steps}"
            )
        for name in ("std", "learning_rate", "clip"):
            check_number(name, getattr(self, name), above=True)
        for name in ("final_learning_rate", "weight_decay"):
            check_number(name, getattr(self, name))
        if check_integer("perturbations", self.perturbations) % 2:
            raise InvalidInput(
                "perturbations", self.perturbations, "an even number",
                "Perturbations come in antithetic pairs: each is both added to and subtracted from the meta-parameters.",
            )  # fmt: skip
        lengths = self.episode_steps
        if isinstance(lengths, Sequence) and not isinstance(lengths, str):
            lengths = tuple(check_integer("episode_steps", steps) for steps in lengths)
        if (
            not isinstance(lengths, tuple)
            or len(lengths) != 2
            or not self.truncation <= lengths[0] <= lengths[1]
        ):
            allowed = (
                f"a pair (shortest, longest) of episode lengths, both at least truncation = {self.truncation}"
            )
            raise InvalidInput("episode_steps", lengths, allowed, "For example, (50, 200).")
        object.__setattr__(self, "episode_steps", lengths)

    @property
    def pairs(self) -> int:
        """The number of antithetic pairs (a perturbation and its negative) per task, which is half of ``perturbations``."""
        return self.perturbations // 2

    def schedule(self) -> optax.Schedule:
        """Return the learning rate schedule of the meta-training: a linear warmup followed by a cosine decay.

        The schedule is a function of the outer step, which counts the updates of the learned optimizer's meta-parameters.
        """
        return optax.warmup_cosine_decay_schedule(
            0.0, self.learning_rate, self.warmup_steps, self.outer_steps, self.final_learning_rate
        )

    def transformation(self) -> optax.GradientTransformation:
        """Return the optax transformation that is applied to the meta-gradients: clipping followed by AdamW."""
        # The released code of µLO clips after AdamW. That has no effect, as AdamW's updates are of the learning rate's size.
        return optax.chain(
            optax.clip_by_global_norm(self.clip), optax.adamw(self.schedule(), weight_decay=self.weight_decay)
        )


class Episodes(NamedTuple):
    """The training runs in progress that measure how well a learned optimizer works on one task.

    Such a run is called an episode. Evolution strategies run every episode as a pair of copies. One copy adds a random
    perturbation to the learned optimizer's weights, and the other subtracts it. When a pair finishes its episode, it starts a
    new one. Every array below has a leading axis with one entry per pair.

    Attributes:
        ends: The current training states of the two copies, with the leading axes ``(pairs, 2)``. The copy that adds the
            perturbation comes first.
        accumulated: The sum of all perturbations that were drawn during the current episode.
        number: The number of episodes that the pair has started.
        age: The number of steps that the current episode has completed.
        length: The total number of steps of the current episode.
        key: The random key from which the pair's perturbations and episodes are drawn.
    """

    ends: PyTree
    accumulated: PyTree
    number: jax.Array
    age: jax.Array
    length: jax.Array
    key: jax.Array


class MetaState(NamedTuple):
    """The state of a learned optimizer's meta-training between two updates of its weights.

    Attributes:
        meta: The weights (meta-parameters) of the learned optimizer.
        optimizer: The state of the outer optimizer, which updates these weights.
        step: The number of updates (outer steps) so far.
        episodes: For each task, the training runs with the learned optimizer that are in progress.
    """

    meta: PyTree
    optimizer: PyTree
    step: jax.Array
    episodes: tuple[Episodes, ...]


@dataclasses.dataclass(frozen=True, eq=False)
class MetaTrained:
    """The result of meta-training a learned optimizer: its trained meta-parameters and the training history.

    Attributes:
        meta_parameters: The trained weights of the learned optimizer.
        history: A dictionary of arrays with one entry per outer step (update of the meta-parameters). The key ``"losses"`` holds
            the mean training loss of each task, with shape ``(steps, tasks)``. ``"gradient_norm"`` and ``"learning_rate"`` have
            shape ``(steps,)``.
        tasks: The names of the tasks.
        wall_s: A dictionary with two wall-clock times in seconds. ``"compile"`` covers the compilation and the first outer step,
            and ``"train"`` covers the remaining steps.
        folder: The output folder if the meta-training was run from a spec (a TOML file of settings), and otherwise None. It
            contains ``spec.toml``, ``manifest.json``, ``history.npz``, ``meta_parameters.npz`` and ``meta_loss.png``.
    """

    meta_parameters: MetaParameters
    history: dict[str, np.ndarray]
    tasks: tuple[str, ...]
    wall_s: dict[str, float]
    folder: Path | None = None


class MetaTrainingFailed(RunFailed):
    """The error that stops the training of a learned optimizer if the gradient of its weights is NaN or infinite.

    Attributes:
        step: The number of the failed update of the weights (outer step), counted from 1.
        so_far: The result before that update, with the last valid weights and the training history.
    """

    def __init__(self, step: int, losses: Mapping[str, float], so_far: MetaTrained) -> None:
        bad = [name for name, loss in losses.items() if not np.isfinite(loss)]
        where = (
            f"the losses of {', '.join(bad)} are"
            if bad
            else "the losses are finite, but the meta-gradient is"
        )
        super().__init__(
            f"outer step {step}: {where} NaN or infinite. The meta-parameters of the previous step are kept. "
            f"Try a smaller optimizer.step_multiplier to keep episodes stable, shorter episodes (pes.episode_steps), or a "
            "smaller pes.learning_rate or pes.std."
        )
        self.step, self.so_far = step, so_far


class MetaTraining:
    """The meta-training of a learned optimizer with persistent evolution strategies (PES), while it is in progress.

    It advances by one outer step (update of the meta-parameters) at a time, and can be checkpointed like a simulation.

    Args:
        tasks: The tasks on which the optimizer is trained. They have equal weights.
        pes: The settings of PES and of the outer optimizer.
        meta: The initial meta-parameters.
        seed: The seed of the perturbations and the episodes.
        devices: The number of JAX devices among which the antithetic pairs of perturbations are divided equally. The default is
            the largest available number that divides the number of pairs.

    Raises:
        InvalidInput: There is no task, an episode is longer than a task allows, or ``devices`` exceeds the available devices or
            does not divide the number of pairs.
    """

    name = "state"
    """The name under which the checkpoint is stored."""

    def __init__(
        self, tasks: Sequence[Task], pes: PES, meta: PyTree, seed: int, devices: int | None = None
    ) -> None:
        if not tasks:
            raise InvalidInput("tasks", tasks, "at least one task")
        for task in tasks:
            if not (all(hasattr(task, part) for part in ("name", "max_steps", "start", "step"))):
                raise InvalidInput(
                    "tasks",
                    task,
                    "objects that implement Task",
                    "For example, use ProblemTask(problem, optimizer).",
                )
            if task.max_steps is not None and task.max_steps < pes.episode_steps[1]:
                allowed = f"lengths of at most {task.max_steps} steps, the limit of the task {task.name}"
                advice = "Shorten the episodes (inner training runs), or create the task with more steps."
                raise InvalidInput("episode_steps", list(pes.episode_steps), allowed, advice)
        if isinstance(meta, MetaParameters):
            used = {getattr(task, "parametrization", None) for task in tasks}
            meta = dataclasses.replace(meta, parametrization=used.pop() if len(used) == 1 else None)
        available = jax.devices()
        if devices is None:
            devices = max(k for k in range(1, len(available) + 1) if pes.pairs % k == 0)
        elif check_integer("devices", devices) > len(available) or pes.pairs % devices:
            allowed = f"a divisor of {pes.pairs} that is at most the number of JAX devices ({len(available)})"
            advice = f"The {pes.pairs} antithetic pairs (perturbations / 2) must be divided equally among the devices."
            raise InvalidInput("devices", devices, allowed, advice)
        self.names, self.pes, self.devices = tuple(task.name for task in tasks), pes, devices
        mesh = Mesh(np.array(available[:devices]), ("pairs",))
        whole, shared = PartitionSpec(), PartitionSpec("pairs")
        everywhere, by_pair = NamedSharding(mesh, whole), NamedSharding(mesh, shared)
        self._shardings: Any = MetaState(everywhere, everywhere, everywhere, by_pair)  # type: ignore[arg-type]
        self._tasks = jax.device_put(tuple(tasks), everywhere)
        self._windows_on_devices = jax.shard_map(
            self._windows, mesh=mesh, in_specs=(whole, whole, whole, shared), out_specs=(whole, whole, shared), check_vma=False
        )  # fmt: skip
        self._step = jax.jit(self._stepped, out_shardings=(self._shardings, everywhere, everywhere))
        self.state = self._placed(self._begin(meta, seed))
        self.losses = np.zeros((0, len(tasks)), np.float32)
        self.gradient_norm = np.zeros(0, np.float32)
        self.wall_s, self._stage = {"compile": 0.0, "train": 0.0}, "compile"

    @property
    def done(self) -> bool:
        """Whether all outer steps have been completed."""
        return len(self.losses) >= self.pes.outer_steps

    def step(self) -> None:
        """Run one outer step, which estimates the meta-gradient and updates the meta-parameters once.

        Raises:
            MetaTrainingFailed: The meta-gradient is NaN or infinite. The state is left as it was before the step.
        """
        began = time.perf_counter()
        state, *found = self._step(self._tasks, self.state)
        losses, norm = map(np.asarray, found)
        self.wall_s[self._stage] += time.perf_counter() - began
        self._stage = "train"
        if not np.isfinite(norm):
            by_task = dict(zip(self.names, losses.tolist(), strict=True))
            raise MetaTrainingFailed(len(self.losses) + 1, by_task, self.result())
        history = np.append(self.losses, losses[None], 0), np.append(self.gradient_norm, norm)
        # Assign both without a call in between, so that Ctrl-C cannot leave the state and the history inconsistent.
        self.state, (self.losses, self.gradient_norm) = state, history

    def result(self) -> MetaTrained:
        """Return the current meta-parameters and the history so far."""
        rates = np.array(self.pes.schedule()(jnp.arange(len(self.losses))), np.float32)
        history = {"losses": self.losses, "gradient_norm": self.gradient_norm, "learning_rate": rates}
        return MetaTrained(jax.tree.map(np.asarray, self.state.meta), history, self.names, dict(self.wall_s))

    def snapshot(self) -> dict[str, np.ndarray]:
        """Return the state and the history as named arrays for a checkpoint."""
        leaves = enumerate(jax.tree.leaves(self.state))
        state = {f"state_{index:04d}": np.asarray(unwrap_keys(leaf)) for index, leaf in leaves}
        return state | {"losses": self.losses, "gradient_norm": self.gradient_norm}

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Restore the state and the history from the output of :meth:`snapshot`.

        Raises:
            ValueError, KeyError: The snapshot belongs to a meta-training with other tasks or settings.
        """
        leaves, structure = jax.tree.flatten(self.state)
        given = [jnp.asarray(arrays[f"state_{index:04d}"]) for index in range(len(leaves))]
        for index, leaf in enumerate(leaves):
            like = unwrap_keys(leaf)
            if (given[index].shape, given[index].dtype) != (like.shape, like.dtype):
                raise ValueError(
                    f"The state array {index} has shape {given[index].shape} and type {given[index].dtype}, "
                    f"but {like.shape} and {like.dtype} are expected."
                )
            if like is not leaf:
                given[index] = jax.random.wrap_key_data(given[index])
        self.state = self._placed(jax.tree.unflatten(structure, given))
        self.losses, self.gradient_norm = arrays["losses"], arrays["gradient_norm"]

    def _begin(self, meta: PyTree, seed: int) -> MetaState:
        """Return the initial state for meta-training a learned optimizer whose weights start at ``meta``.

        The training runs (episodes) that evaluate the optimizer are only placeholders in this state. They have a length of 0
        steps, so the first step of the meta-training treats them as finished and starts real ones.
        """
        pairs, episodes = self.pes.pairs, []
        for number, task in enumerate(self._tasks):
            start = jax.eval_shape(task.start, meta, jax.random.key(0))
            ends = jax.tree.map(partial(_blank, (pairs, 2)), start)
            accumulated = jax.tree.map(partial(_blank, (pairs,)), meta)
            places = number * pairs + jnp.arange(pairs)
            keys = jax.vmap(partial(jax.random.fold_in, jax.random.key(seed)))(places)
            none = jnp.zeros(pairs, jnp.int32)
            episodes.append(Episodes(ends, accumulated, none.astype(jnp.uint32), none, none, keys))
        return MetaState(
            meta, self.pes.transformation().init(meta), jnp.zeros((), jnp.int32), tuple(episodes)
        )

    def _placed(self, state: MetaState) -> MetaState:
        """Place the meta-training's state on the JAX devices. The episodes are sharded, and everything else is replicated."""
        return MetaState(*map(jax.device_put, state, self._shardings))

    # -- compiled ------------------------------------------------------------------------------------------------------

    def _stepped(self, tasks: tuple[Task, ...], state: MetaState) -> tuple[MetaState, jax.Array, jax.Array]:
        gradient, losses, episodes = self._windows_on_devices(tasks, state.meta, state.step, state.episodes)
        # Losses in float64 give a float64 gradient, but the optimizer's state must keep its dtype.
        gradient = jax.tree.map(lambda leaf, own: leaf.astype(own.dtype), gradient, state.meta)
        norm = jnp.sqrt(sum(jnp.vdot(leaf, leaf) for leaf in jax.tree.leaves(gradient)))
        updates, optimizer = self.pes.transformation().update(gradient, state.optimizer, state.meta)
        meta = optax.apply_updates(state.meta, updates)
        return MetaState(meta, optimizer, state.step + 1, episodes), losses, norm

    def _windows(
        self, tasks: tuple[Task, ...], meta: PyTree, step: jax.Array, episodes: tuple[Episodes, ...]
    ) -> tuple[PyTree, jax.Array, tuple[Episodes, ...]]:
        """Estimate the meta-gradient, which is the gradient of the loss with respect to the learned optimizer's weights.

        The estimate comes from advancing the training runs (episodes) of every task by ``pes.truncation`` steps. The episodes are
        divided among the JAX devices. Each device calls this method with its own share.

        Returns:
            A tuple of three values:

            - The meta-gradient, averaged over all tasks and devices.
            - The mean loss of each task, averaged over all devices.
            - This device's updated episodes, with one entry per task.
        """
        gradients, losses, after = zip(
            *map(_alone(partial(self._window, meta, step)), tasks, episodes), strict=True
        )
        gradient = jax.tree.map(lambda *parts: jnp.mean(jnp.stack(parts), axis=0), *gradients)
        return *jax.lax.pmean((gradient, jnp.stack(losses)), "pairs"), after

    def _window(
        self, meta: PyTree, step: jax.Array, task: Task, episodes: Episodes
    ) -> tuple[PyTree, jax.Array, Episodes]:
        """Estimate, on one task, the gradient of the loss with respect to the learned optimizer's weights ``meta``.

        This method draws random perturbations of ``meta``. It then advances the task's training runs (``episodes``) by
        ``pes.truncation`` steps with the perturbed weights, and compares their losses.

        Returns:
            The estimated gradient, the mean loss over these steps, and the updated episodes.
        """
        std = self.pes.std
        perturbation = jax.vmap(lambda key: _perturbation(key, step, meta, std))(episodes.key)
        both = jax.tree.map(
            lambda own, shift: jnp.stack([own + shift, own - shift], axis=1), meta, perturbation
        )
        # At most one episode ends within a window, so the start of the next one is computed once and not at every step.
        length, age, start = jax.vmap(self._drawn)(episodes.key, episodes.number)
        following = jax.vmap(jax.vmap(task.start, (0, None)))(both, start), age, length
        advance = jax.vmap(jax.vmap(task.step))

        def one(carry: tuple, _: None) -> tuple[tuple, tuple]:
            over = carry[1] >= carry[2]
            ends, age, length = jax.tree.map(partial(by_pair, over), following, carry)
            ends, losses = advance(both, ends)
            return (ends, age + 1, length), (losses, over)

        carry = episodes.ends, episodes.age, episodes.length
        (ends, age, length), (losses, restarted) = jax.lax.scan(one, carry, None, self.pes.truncation)
        gradient, accumulated = pes_gradient(
            losses[..., 0], losses[..., 1], restarted, episodes.accumulated, perturbation, std
        )
        number = episodes.number + restarted.any(axis=0)
        return gradient, jnp.mean(losses), Episodes(ends, accumulated, number, age, length, episodes.key)

    def _drawn(self, key: jax.Array, number: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Draw the random settings of a new episode, which is one training run with the learned optimizer.

        Meta-training runs several sequences of episodes in parallel. In each sequence, an episode starts when the last one ends.

        Args:
            key: The random key of the sequence.
            number: The number of episodes that the sequence has started before.

        Returns:
            A tuple of three values:

            - The episode's length in steps, an int32 from a log-uniform distribution.
            - The initial value of its step counter, an int32. It is 0, except in the first episode of a sequence. There it is
              random, so that the sequences do not all restart at the same time.
            - The random key with which the episode is initialized.
        """
        length, offset, start = jax.random.split(jax.random.fold_in(key, 2 * number), 3)
        low, high = self.pes.episode_steps
        share = jax.random.uniform(length, dtype=jnp.float32)
        steps = (low * jnp.exp(share * np.float32(np.log((high + 1) / low)))).astype(jnp.int32)
        steps = jnp.minimum(steps, high)
        age = jax.random.randint(offset, (), 0, self.pes.truncation, jnp.int32)
        # Leave at least one window. Otherwise the episode would end in its first window and restart from the same state.
        age = jnp.minimum(age, steps - self.pes.truncation)
        return steps, jnp.where(number == 0, age, 0), start


def _alone(window: Callable) -> Callable:
    """Return an equivalent of the function ``window`` that runs inside a ``jax.vmap`` over a batch of size one.

    The ``vmap`` only changes floating-point rounding. It is kept because the learned optimizers that ship with this package were
    trained with it, and their training should remain exactly reproducible.
    """

    def one(*arguments: PyTree) -> PyTree:
        found = jax.vmap(window)(*jax.tree.map(lambda leaf: leaf[None], arguments))
        return jax.tree.map(lambda leaf: leaf[0], found)

    return one


def _perturbation(key: jax.Array, step: jax.Array, meta: PyTree, std: float) -> PyTree:
    """Draw an independent N(0, std^2) perturbation for every element of the meta-parameters."""
    flat, unravel = ravel_pytree(meta)  # Use a single draw, because random generators are slow to compile.
    # Odd counters are used here, because the even ones generate the episodes.
    return unravel(std * jax.random.normal(jax.random.fold_in(key, 2 * step + 1), flat.shape, flat.dtype))


def _blank(lead: tuple[int, ...], leaf: Any) -> jax.Array:
    """Return a placeholder for a stack of arrays like ``leaf``, with the shape ``(*lead, *leaf.shape)`` and the same dtype.

    The placeholder is overwritten later, so its values do not matter.
    """
    if is_key(leaf):
        return jnp.broadcast_to(jax.random.key(0), (*lead, *leaf.shape))
    return jnp.zeros((*lead, *leaf.shape), leaf.dtype)
