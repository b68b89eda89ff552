"""Meta-training with PES: the numbers. Its specs and folders are in ``decentral.apps.meta_training.run``."""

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
from decentral.engine.arrays import is_key, unwrap_keys
from decentral.errors import InvalidInput, RunFailed, check_integer, check_number
from decentral.learned.meta_parameters import MetaParameters

PyTree = Any


@dataclasses.dataclass(frozen=True)
class PES:
    """How meta-parameters are trained: antithetic PES, the gradient clipped, then AdamW.

    Each task has ``perturbations / 2`` pairs, an episode each at any time. An outer step moves all episodes on by a window of
    ``truncation`` steps. Episodes have log-uniform lengths; the first ones begin as if up to a window old, so that they
    do not all end together. Defaults are those of the mini recipe for µLO (arXiv 2406.00153 has 16, 50, (100, 1000), 5000, 100).

    Args:
        outer_steps: updates of the meta-parameters.
        perturbations: of each task, an even number.
        std: of the perturbations.
        truncation: steps of a window.
        episode_steps: the shortest and the longest episode, at least a window.
        learning_rate: of AdamW at the end of the warm-up.
        final_learning_rate: at the end of the half cosine that follows.
        warmup_steps: outer steps from 0 to ``learning_rate``, fewer than there are.
        clip: the largest norm of a meta-gradient; longer ones are shortened before AdamW sees them.
        weight_decay: of AdamW.

    Raises:
        InvalidInput: an odd number of perturbations, episodes shorter than a window, numbers out of range.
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
                "They come in antithetic pairs: one added to the meta-parameters, the same one subtracted.",
            )  # fmt: skip
        lengths = self.episode_steps
        if isinstance(lengths, Sequence) and not isinstance(lengths, str):
            lengths = tuple(check_integer("episode_steps", steps) for steps in lengths)
        if (
            not isinstance(lengths, tuple)
            or len(lengths) != 2
            or not self.truncation <= lengths[0] <= lengths[1]
        ):
            allowed = f"the shortest and the longest length, both at least a window (truncation = {self.truncation})"
            raise InvalidInput("episode_steps", lengths, allowed, "E.g. (50, 200).")
        object.__setattr__(self, "episode_steps", lengths)

    @property
    def pairs(self) -> int:
        """Antithetic pairs of each task."""
        return self.perturbations // 2

    def schedule(self) -> optax.Schedule:
        """Learning rate by outer step."""
        return optax.warmup_cosine_decay_schedule(
            0.0, self.learning_rate, self.warmup_steps, self.outer_steps, self.final_learning_rate
        )

    def transformation(self) -> optax.GradientTransformation:
        """Of meta-gradients."""
        # after AdamW, as in the released code of µLO, a clip never acts: its updates are all of the learning rate's size
        return optax.chain(
            optax.clip_by_global_norm(self.clip), optax.adamw(self.schedule(), weight_decay=self.weight_decay)
        )


class Episodes(NamedTuple):
    """The episodes under way of a task; leaves ``(pairs, ...)``.

    Attributes:
        ends: the task's states at both ends of each pair: ``(pairs, 2, ...)``.
        accumulated: sum of the perturbations that the episode saw.
        number: episodes begun in this place.
        age: its steps so far.
        length: its steps in all.
        key: what is random in this place, perturbations and episodes.
    """

    ends: PyTree
    accumulated: PyTree
    number: jax.Array
    age: jax.Array
    length: jax.Array
    key: jax.Array


class MetaState(NamedTuple):
    """Everything that changes in meta-training; ``episodes`` by task."""

    meta: PyTree
    optimizer: PyTree
    step: jax.Array
    episodes: tuple[Episodes, ...]


@dataclasses.dataclass(frozen=True, eq=False)
class MetaTrained:
    """Meta-parameters, and how they came about.

    Attributes:
        meta_parameters: as the last outer step left them.
        history: "losses" ``(steps, tasks)``, the mean loss of each window; "gradient_norm" and "learning_rate" ``(steps,)``.
        tasks: their names.
        wall_s: wall time by stage: compile (with the first outer step), train.
        folder: where it all lies, of a meta-training from a spec: spec.toml, manifest.json, history.npz, meta_parameters.npz,
            meta_loss.png.
    """

    meta_parameters: MetaParameters
    history: dict[str, np.ndarray]
    tasks: tuple[str, ...]
    wall_s: dict[str, float]
    folder: Path | None = None


class MetaTrainingFailed(RunFailed):
    """A meta-gradient was NaN or infinite.

    Attributes:
        step: the outer step, counted from 1.
        so_far: what there was before it: the meta-parameters that are still good, and the history.
    """

    def __init__(self, step: int, losses: Mapping[str, float], so_far: MetaTrained) -> None:
        bad = [name for name, loss in losses.items() if not np.isfinite(loss)]
        where = f"the losses of {', '.join(bad)} are" if bad else "losses are finite, the gradient is"
        super().__init__(
            f"outer step {step}: {where} NaN or infinite. The meta-parameters of the step before are kept. "
            f"Try a smaller optimizer.step_multiplier (episodes that do not diverge), shorter episodes (pes.episode_steps), or a "
            "smaller pes.learning_rate or pes.std."
        )
        self.step, self.so_far = step, so_far


class MetaTraining:
    """Meta-training on some tasks, outer step after outer step; as a simulation's, its state goes to a checkpoint and comes back.

    Args:
        tasks: what the optimizer is to be good at; each counts the same.
        pes: how.
        meta: where the meta-parameters start.
        seed: drives perturbations and episodes.
        devices: over which the pairs are shared out, in equal parts; by default as many of JAX's as divide them.

    Raises:
        InvalidInput: no task, episodes longer than a task has steps, devices that do not divide the pairs or are not there.
    """

    name = "state"
    """Of its checkpoint."""

    def __init__(
        self, tasks: Sequence[Task], pes: PES, meta: PyTree, seed: int, devices: int | None = None
    ) -> None:
        if not tasks:
            raise InvalidInput("tasks", "none", "at least one task to be good at")
        for task in tasks:
            if not (all(hasattr(task, part) for part in ("name", "max_steps", "start", "step"))):
                raise InvalidInput("tasks", task, "tasks", "E.g. ProblemTask(problem, optimizer).")
            if task.max_steps is not None and task.max_steps < pes.episode_steps[1]:
                allowed = f"at most the {task.max_steps} steps of {task.name}"
                raise InvalidInput("episode_steps", list(pes.episode_steps), allowed)
        there = jax.devices()
        if devices is None:
            devices = max(k for k in range(1, len(there) + 1) if pes.pairs % k == 0)
        elif check_integer("devices", devices) > len(there) or pes.pairs % devices:
            allowed = f"a divisor of the {pes.pairs} pairs of a task, at most {len(there)}, which JAX has"
            raise InvalidInput("devices", devices, allowed)
        self.names, self.pes, self.devices = tuple(task.name for task in tasks), pes, devices
        mesh = Mesh(np.array(there[:devices]), ("pairs",))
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
        """All outer steps are taken."""
        return len(self.losses) >= self.pes.outer_steps

    def step(self) -> None:
        """Take one outer step.

        Raises:
            MetaTrainingFailed: the meta-gradient is NaN or infinite; the state is that before the step.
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
        # Together: Ctrl-C is heard between two calls, and what is there then is kept.
        self.state, (self.losses, self.gradient_norm) = state, history

    def result(self) -> MetaTrained:
        """What there is now."""
        rates = np.array(self.pes.schedule()(jnp.arange(len(self.losses))), np.float32)
        history = {"losses": self.losses, "gradient_norm": self.gradient_norm, "learning_rate": rates}
        return MetaTrained(jax.tree.map(np.asarray, self.state.meta), history, self.names, dict(self.wall_s))

    def snapshot(self) -> dict[str, np.ndarray]:
        """The state and the history, as arrays."""
        leaves = enumerate(jax.tree.leaves(self.state))
        state = {f"state_{index:04d}": np.asarray(unwrap_keys(leaf)) for index, leaf in leaves}
        return state | {"losses": self.losses, "gradient_norm": self.gradient_norm}

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Go on from a snapshot.

        Raises:
            ValueError, KeyError: it is not one of these tasks.
        """
        leaves, structure = jax.tree.flatten(self.state)
        given = [jnp.asarray(arrays[f"state_{index:04d}"]) for index in range(len(leaves))]
        for index, leaf in enumerate(leaves):
            like = unwrap_keys(leaf)
            if (given[index].shape, given[index].dtype) != (like.shape, like.dtype):
                raise ValueError(f"state {index}: {given[index].shape} instead of {like.shape}")
            if like is not leaf:
                given[index] = jax.random.wrap_key_data(given[index])
        self.state = self._placed(jax.tree.unflatten(structure, given))
        self.losses, self.gradient_norm = arrays["losses"], arrays["gradient_norm"]

    def _begin(self, meta: PyTree, seed: int) -> MetaState:
        """The state before the first outer step: all episodes are over, so that it starts new ones."""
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
        """On the devices."""
        return MetaState(*map(jax.device_put, state, self._shardings))

    # -- compiled ------------------------------------------------------------------------------------------------------

    def _stepped(self, tasks: tuple[Task, ...], state: MetaState) -> tuple[MetaState, jax.Array, jax.Array]:
        gradient, losses, episodes = self._windows_on_devices(tasks, state.meta, state.step, state.episodes)
        # of losses in float64 it is float64; the optimizer's state has to stay of one kind
        gradient = jax.tree.map(lambda leaf, own: leaf.astype(own.dtype), gradient, state.meta)
        norm = jnp.sqrt(sum(jnp.vdot(leaf, leaf) for leaf in jax.tree.leaves(gradient)))
        updates, optimizer = self.pes.transformation().update(gradient, state.optimizer, state.meta)
        meta = optax.apply_updates(state.meta, updates)
        return MetaState(meta, optimizer, state.step + 1, episodes), losses, norm

    def _windows(
        self, tasks: tuple[Task, ...], meta: PyTree, step: jax.Array, episodes: tuple[Episodes, ...]
    ) -> tuple[PyTree, jax.Array, tuple[Episodes, ...]]:
        """One window of every episode on this device; the gradient and the losses by task are the means over all devices."""
        gradients, losses, after = zip(
            *map(_alone(partial(self._window, meta, step)), tasks, episodes), strict=True
        )
        gradient = jax.tree.map(lambda *parts: jnp.mean(jnp.stack(parts), axis=0), *gradients)
        return *jax.lax.pmean((gradient, jnp.stack(losses)), "pairs"), after

    def _window(
        self, meta: PyTree, step: jax.Array, task: Task, episodes: Episodes
    ) -> tuple[PyTree, jax.Array, Episodes]:
        """A window of one task: its meta-gradient and mean loss."""
        std = self.pes.std
        perturbation = jax.vmap(lambda key: _perturbation(key, step, meta, std))(episodes.key)
        both = jax.tree.map(
            lambda own, shift: jnp.stack([own + shift, own - shift], axis=1), meta, perturbation
        )
        # a window meets the end of one episode at most: where the next begins is computed once, not in every step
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
        """Of episode ``number``: its length, log-uniform; its age at its first step, int32 both; and the key it starts from."""
        length, offset, start = jax.random.split(jax.random.fold_in(key, 2 * number), 3)
        low, high = self.pes.episode_steps
        share = jax.random.uniform(length, dtype=jnp.float32)
        steps = (low * jnp.exp(share * np.float32(np.log((high + 1) / low)))).astype(jnp.int32)
        steps = jnp.minimum(steps, high)
        age = jax.random.randint(offset, (), 0, self.pes.truncation, jnp.int32)
        # no older than leaves it a window: what ends inside its first window would begin there once more
        age = jnp.minimum(age, steps - self.pes.truncation)
        return steps, jnp.where(number == 0, age, 0), start


def _alone(window: Callable) -> Callable:
    """The same under vmap, where XLA rounds as it did when the shipped meta-parameters were trained."""

    def one(*arguments: PyTree) -> PyTree:
        found = jax.vmap(window)(*jax.tree.map(lambda leaf: leaf[None], arguments))
        return jax.tree.map(lambda leaf: leaf[0], found)

    return one


def _perturbation(key: jax.Array, step: jax.Array, meta: PyTree, std: float) -> PyTree:
    """N(0, std^2) in every number of the meta-parameters."""
    flat, unravel = ravel_pytree(meta)  # one draw: generators take long to compile
    # even counts are those of episodes
    return unravel(std * jax.random.normal(jax.random.fold_in(key, 2 * step + 1), flat.shape, flat.dtype))


def _blank(lead: tuple[int, ...], leaf: Any) -> jax.Array:
    """Zeros, or keys, for a state that is never looked at."""
    if is_key(leaf):
        return jnp.broadcast_to(jax.random.key(0), (*lead, *leaf.shape))
    return jnp.zeros((*lead, *leaf.shape), leaf.dtype)
