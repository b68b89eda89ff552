"""Any PyTorch optimizer as an optax transformation, whose update calls its own ``step``.

One working copy of the optimizer serves all workers. It gets a worker's parameters, gradient and
state for each step. A trial on random numbers sizes that state, and shows what cannot work.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import optax
import torch

from decentral._internal import compat
from decentral._internal.arrays import default_device
from decentral._internal.global_generators import global_states
from decentral._internal.jaxpr.external import external_call
from decentral.errors import InvalidInput
from decentral.model.torch_models.arrays import is_missing, seeded, to_jax, to_numpy, to_torch
from decentral.model.torch_models.devices import borrowed
from decentral.model.torch_models.optimizer_states import Buffers, StateLayout, UnforeseenState
from decentral.optimizer.schedules import LearningRateSchedule
from decentral.optimizer.tables import Setting
from decentral.optimizer.torch_copies import parameters_of, refusal
from decentral.optimizer.torch_groups import TorchGroups

TRIAL_STEPS = 12
"""The steps within which an optimizer must begin to create its state."""
_MOST_TRIAL_STEPS = 40
_COMPARED_STEPS = 4


class TorchState(NamedTuple):
    """A worker's optimizer, of which only ``floats`` is ever averaged.

    Attributes:
        clock: The number of updates, which a reset keeps.
        noise: The key of an optimizer that draws random numbers, or None.
        floats: The floating-point tensors.
        raw: The bytes of everything else.
    """

    clock: optax.ScaleByScheduleState
    noise: optax.AddNoiseState | None
    floats: jax.Array
    raw: jax.Array


class TorchIterateState(TorchState):
    """The state of an optimizer that would undo a change of the parameters."""


def transformation_of(
    groups: TorchGroups, learning_rate: float | jax.Array, schedule: LearningRateSchedule | None
) -> optax.GradientTransformation:
    """Return the optimizers of matched groups, with a new leading learning rate."""
    assert groups.saved is not None
    saved = groups.saved

    def machine_for(params: Mapping[str, Any]) -> tuple[_Machine, list[str]]:
        # Frozen parameters are absent, and those of other stages are placeholders.
        is_held = tuple(
            hasattr(params.get(member.name or ""), "shape") for member in groups.members
        )
        names = [str(member.name) for member in itertools.compress(groups.members, is_held)]
        key = is_held, params[names[0]].dtype.name if names else "float32"
        if key not in saved.machines:
            with jax.core.eval_context():
                saved.machines[key] = _Machine(saved.rebuilt(), groups, *key)
        return saved.machines[key], names

    def init(params):
        machine, _ = machine_for(params)
        zero = jnp.zeros((), jnp.int32)
        noise = optax.AddNoiseState(zero, jax.random.key(0)) if machine.is_random else None
        cls = TorchIterateState if machine.has_iterate else TorchState
        return cls(optax.ScaleByScheduleState(zero), noise, *machine.initial_arrays())

    def update(gradient, state, params: Any = None):
        machine, names = machine_for(params)
        steps: Any = optax.tree.zeros_like(gradient)
        if not names:
            return steps, state
        count = state.clock.count
        settings = groups.settings_at(count, learning_rate, schedule)
        seed = state.noise and jax.random.bits(jax.random.fold_in(state.noise.rng_key, count))
        gradient = groups.with_missing_marked(gradient)
        x, g = (jnp.concatenate([tree[k].ravel() for k in names]) for tree in (params, gradient))

        def step(x, g, values, seed, *arrays):
            given = dict(zip(settings, np.asarray(values).tolist(), strict=True))
            return machine.step(x, g, given, arrays, seed, is_scheduled=schedule is not None)

        values = jnp.array(list(settings.values()), x.dtype)
        new, *arrays = external_call(step, (x, *state[2:]), x, g, values, seed, *state[2:])
        parts = jnp.split(new - x, np.cumsum(machine.sizes)[:-1])
        steps |= {k: part.reshape(params[k].shape) for k, part in zip(names, parts, strict=True)}
        return steps, type(state)(optax.ScaleByScheduleState(count + 1), state.noise, *arrays)

    return optax.GradientTransformation(init, update)


class _Machine:
    """A working copy of the optimizers, for the parameters that are held.

    Attributes:
        sizes: The sizes of the held parameters, which are concatenated in this order.
        is_random: Whether a step draws random numbers.
        has_iterate: Whether the steps would undo a change of the parameters.
    """

    def __init__(
        self,
        optimizers: list[Any],
        groups: TorchGroups,
        is_held: Sequence[bool],
        dtype: str,
    ) -> None:
        self._optimizers = optimizers
        self._groups = [group for each in optimizers for group in each.param_groups]
        for working, group in zip(self._groups, groups.groups, strict=True):
            if (
                group.learning_rate
            ):  # A warm-up may have set it to zero, which would void the trial.
                working["lr"] = group.learning_rate
        shapes = [member.shape for member in groups.members]
        self._dtype: torch.dtype = getattr(torch, dtype)
        every = parameters_of(optimizers)
        # The values of the parameters that are not held are unknown, and take no memory.
        for parameter, shape in zip(every, shapes, strict=True):
            parameter.data = torch.full((), torch.nan, dtype=self._dtype).expand(shape)
        self._holds_all = all(is_held)
        self._params = list(itertools.compress(every, is_held))
        self._shapes = list(itertools.compress(shapes, is_held))
        self.sizes = list(map(math.prod, self._shapes))
        self._starts = np.cumsum([0, *self.sizes[:-1]]).clip(max=sum(self.sizes) - 1)
        self._original = [dict(group) for group in self._groups]
        try:
            self._layout = StateLayout(optimizers, self._dtype)
            with borrowed(default_device()) as device, seeded(0, device):
                self._try_out(device)
        except InvalidInput:
            raise
        except Exception as error:
            cause = f"{type(error).__name__}: {str(error).partition(chr(10))[0].rstrip('.')}"
            raise self._refusal(f"failed in a trial of step() ({cause})") from error

    def initial_arrays(self) -> list[jax.Array]:
        """Return the arrays of a :class:`TorchState` before the first step."""
        arrays = map(to_numpy, self._layout.initial_buffers(torch.device("cpu")))
        # Zeros need not be part of the compiled program.
        return [jnp.asarray(x) if x.any() else jnp.zeros(x.shape, x.dtype) for x in arrays]

    def step(
        self,
        x: jax.Array,
        g: jax.Array,
        settings: Mapping[Setting, float],
        arrays: Sequence[jax.Array],
        seed: jax.Array | None,
        *,
        is_scheduled: bool,
    ) -> list[jax.Array]:
        """Take a worker's step, and return its new flat parameters and the arrays of its state."""
        settings = {
            setting: value
            for setting, value in settings.items()
            if not math.isclose(value, setting.of(self._original) or 0.0, rel_tol=2e-7)
        }
        target = default_device()
        with borrowed(target) as device:
            if any(setting.key == "lr" for setting in settings) and self._ignores_rate:
                raise self._refusal(
                    "ignores the lr of its groups, so no schedule or search sets it"
                )
            # An optimizer changes all of these in place.
            params, gradient, *tensors = (to_torch(each).clone() for each in (x, g, *arrays))
            buffers = Buffers(*tensors)
            try:
                with contextlib.nullcontext() if seed is None else seeded(int(seed), device):
                    self._step(params, gradient, buffers, settings, is_scheduled)
            except UnforeseenState:
                reason = f"enlarges its state after its first {TRIAL_STEPS} steps"
                raise self._refusal(reason) from None
            return [to_jax(each, target) for each in (params, *buffers)]

    def _step(
        self,
        x: torch.Tensor,
        g: torch.Tensor,
        buffers: Buffers,
        settings: Mapping[Setting, float],
        is_scheduled: bool = False,
    ) -> None:
        """Update ``x`` and ``buffers`` in place."""
        layout = self._layout
        changes = layout.load(buffers)
        given = {}
        for (number, key, index), value in settings.items():
            group = self._groups[number]
            if layout.name_of(group, key) not in changes:
                old = group[key]
                group[key] = value if index is None else (*old[:index], value, *old[index + 1 :])
                given[number, key] = group[key]
            elif is_scheduled:
                raise self._refusal(f"changes its own {key}, so it cannot follow a schedule too")
        with self._holding(x, g):
            for optimizer in self._optimizers:
                optimizer.step()
        # What we have set is no part of the state, unless the optimizer has changed it.
        for (number, key), value in given.items():
            if self._groups[number][key] == value:
                self._groups[number][key] = self._original[number][key]
        layout.store(buffers)
        for optimizer in self._optimizers:
            optimizer.state.clear()  # The working copy must not keep the worker's memory.

    @contextlib.contextmanager
    def _holding(self, x: torch.Tensor, g: torch.Tensor) -> Iterator[None]:
        """Let the parameters and their gradients be views of flat tensors."""
        views = self._views(x)
        may_be_missing = (g[self._starts] == 0).tolist() if len(g) else [False] * len(views)
        for parameter, view, gradient, is_suspect in zip(
            self._params, views, self._views(g), may_be_missing, strict=True
        ):
            parameter.data = view
            parameter.grad = None if is_suspect and is_missing(gradient) else gradient
        with torch.inference_mode(False), torch.autocast(x.device.type, enabled=False):
            yield
        nothing = x.new_empty(0)
        for parameter, view in zip(self._params, views, strict=True):
            if parameter.data_ptr() != view.data_ptr():  # The step has assigned parameter.data.
                view.copy_(parameter.data)
            parameter.grad = None
            parameter.data = nothing

    def _views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        return list(map(torch.Tensor.view, flat.split(self.sizes), self._shapes))

    def _refusal(self, reason: str) -> InvalidInput:
        return refusal(self._optimizers[-1], reason)

    # -- the trial ---------------------------------------------------------------------------------

    def _try_out(self, device: torch.device) -> None:
        """Size the state, and check that it holds everything that a worker's steps depend on."""
        layout = self._layout
        start, g = self._examples(device)
        expected, keeps_copy = self._grow_layout(start.clone(), g)
        layout.freeze()
        if not (self._holds_all or expected.isfinite().all()):
            raise self._refusal("reads parameters that are frozen or belong to another stage")
        ours = self._worker(start, g)
        other = self._worker(-start, 3 * g.flip(0))
        *_, (_, actual) = itertools.islice(zip(other, ours, strict=True), _COMPARED_STEPS)
        error = (actual - expected).nan_to_num().norm()
        if error > 1e-3 * (expected - start).nan_to_num().norm():
            raise self._refusal("keeps state outside of its attributes, or in shared views")
        self.has_iterate = keeps_copy and self._undoes_changes(start, g)

    def _examples(self, device: torch.device) -> torch.Tensor:
        """Return flat parameters and a flat gradient."""
        generator = torch.Generator().manual_seed(0)
        return torch.randn(2, sum(self.sizes), generator=generator, dtype=self._dtype).to(device)

    def _grow_layout(self, x: torch.Tensor, g: torch.Tensor) -> tuple[torch.Tensor, bool]:
        """Step without interruption until the state stops growing.

        Return ``x`` after the compared steps, and whether the state has held a copy of it.
        """
        layout = self._layout
        _move(layout.entries()[1].values(), x.device)
        early = x
        largest = max(self._views(x), key=torch.numel, default=x)
        keeps_copy = self.is_random = False
        for step in range(_MOST_TRIAL_STEPS):
            sizes = list(layout.sizes)
            with seeded(step, x.device), self._holding(x, g.roll(step)), _Watch(self) as watch:
                before = repr(global_states()[:2])
                for optimizer in self._optimizers:
                    optimizer.step()
                self.is_random |= watch.has_drawn or before != repr(global_states()[:2])
            keeps_copy |= any(
                tensor.shape == largest.shape and (tensor - largest).norm() < largest.norm() / 4
                for tensor in layout.entries()[1].values()
                if tensor.is_floating_point()
            )
            early = x.clone() if step < _COMPARED_STEPS else early
            if step + 1 >= TRIAL_STEPS and sizes == layout.sizes:
                return early, keeps_copy
        raise self._refusal("has a state that keeps growing")

    def _worker(
        self, start: torch.Tensor, g: torch.Tensor, settings: Mapping[Setting, float] | None = None
    ) -> Iterator[torch.Tensor]:
        """Yield the parameters of an imagined worker after each step."""
        x, buffers = start.clone(), self._layout.initial_buffers(start.device)
        for step in itertools.count():
            with seeded(step, x.device):
                self._step(x, g.roll(step), buffers, settings or {})
            yield x

    def _undoes_changes(self, start: torch.Tensor, g: torch.Tensor) -> bool:
        """Return whether most of a shift of the parameters is lost in the following steps."""
        pairs = zip(self._worker(start, g), self._worker(start, g), strict=True)
        shift = 1e-2 * g.flip(0)
        *_, (x, other) = itertools.islice(pairs, TRIAL_STEPS)
        other += shift
        *_, (x, other) = itertools.islice(pairs, TRIAL_STEPS)
        return bool((other - x) @ shift < 0.7 * (shift @ shift))

    @cached_property
    def _ignores_rate(self) -> bool:
        rates = [group.get("lr") for group in self._original]
        if None in rates:
            return True
        with borrowed(default_device()) as device:
            start, g = self._examples(device)
            ends = []
            for factor in (1.0, 2.0):
                settings = {
                    Setting(k, "lr"): factor * (rate or 1e-3) for k, rate in enumerate(rates)
                }
                *_, x = itertools.islice(self._worker(start, g, settings), _COMPARED_STEPS)
                ends.append(x)
            return torch.equal(*ends) and not torch.equal(ends[0], start)


def _move(tensors: Iterable[torch.Tensor], device: torch.device) -> None:
    """Move tensors to a device in place, so that those which share memory still do."""
    moved = {}
    for tensor in [each for each in tensors if each.device != device]:
        old = tensor.untyped_storage()
        _, new = moved.setdefault(old.data_ptr(), (old, old.to(device=device)))
        view = new, tensor.storage_offset(), tensor.shape, tensor.stride()
        tensor.data = tensor.new_empty(0, device=device).set_(*view)


class _Watch(compat.dispatch_mode_class()):
    """A context that notices random numbers, and rejects operators that reach beyond a worker."""

    def __init__(self, machine: _Machine) -> None:
        super().__init__()
        self._machine = machine
        self._own = set(map(id, parameters_of(machine._optimizers)))
        self.has_drawn = False

    def __torch_dispatch__(self, operator, types, arguments=(), options=None):
        if "c10d" in operator.namespace:
            raise self._machine._refusal("communicates, which is the task of the algorithm")
        tensors = (x for x in jax.tree.leaves(arguments) if isinstance(x, torch.nn.Parameter))
        if not self._own.issuperset(map(id, tensors)):
            raise self._machine._refusal("uses a parameter that is in none of its groups")
        self.has_drawn |= torch.Tag.nondeterministic_seeded in operator.tags
        return operator(*arguments, **(options or {}))
