"""The gradients of a PyTorch module for a whole wave of the batched executor.

A *row* is one gradient of the wave. The rows are *mapped* with ``torch.vmap`` if a trial has shown
that this changes only the rounding, and are otherwise computed one by one.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import jax
import numpy as np
import torch

from decentral._internal import compat
from decentral._internal.arrays import default_device
from decentral._internal.pytrees import PyTree
from decentral.data.batches import WaveBatches
from decentral.model.losses import sample_count, weighted
from decentral.model.torch_models import devices as torch_devices
from decentral.model.torch_models import losses as torch_losses
from decentral.model.torch_models.arrays import dense_gradient, handed_over, seeded, to_torch
from decentral.model.torch_models.mapping import NotMappableError
from decentral.simulation.contents import content_hash

FEWEST_MAPPED_ROWS = 3
"""The rows from which ``torch.vmap`` is faster than a loop."""
TOLERANCE = {"cpu": 1e-4, "cuda": 1e-2}
"""The relative difference between the two routes in a trial. A GPU's convolutions round to TF32."""

Tensors = dict[str, torch.Tensor]


class _Results(NamedTuple):
    """The results of one row, or those of all rows along a leading axis."""

    loss: torch.Tensor
    gradient: Tensors
    state: Tensors


class TorchWaves:
    """The computation of many gradients of a ``TorchModel`` in one call.

    Args:
        model: The model.
        example: The micro-batches of a gradient, on which the trial is made.
    """

    def __init__(self, model: Any, example: list[PyTree]) -> None:
        self._model = model
        self._example = example
        names = {id(parameter): name for name, parameter in model._trainable.items()}
        self._parameter_places = [
            (owner, key, names[id(parameter)])
            for owner in map(compat.own_parameters, model._module.modules())
            for key, parameter in owner.items()
            if id(parameter) in names
        ]
        self._can_map: dict[bool, bool] = {}

    @torch.inference_mode(False)
    def gradients(
        self,
        params: PyTree,
        state: PyTree,
        batches: WaveBatches,
        weights: np.ndarray | None = None,
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Return the loss, the gradient and the new state of each row, along a leading axis.

        ``params`` and ``state`` have that axis too. Padding is computed like the other rows, whose
        rounding would otherwise depend on how many they are.

        With ``weights`` of shape ``(rows,)``, the rows share their ``params``, and the gradient is
        their weighted sum. Neither has a leading axis then.
        """
        device = default_device()
        is_wide = len(batches.seeds) >= FEWEST_MAPPED_ROWS
        may_map = is_wide and self.can_map(is_sum=weights is not None)
        with torch_devices.borrowed(device) as torch_device:
            params, state, factors = jax.tree.map(
                lambda array: to_torch(array).to(torch_device), (params, state or {}, weights)
            )
            results = self._results(params, state, batches, factors, may_map)
            loss, gradient, state = jax.tree.map(lambda part: handed_over(part, device), results)
        return loss, gradient, state or None

    @torch.inference_mode(False)
    def can_map(self, *, is_sum: bool) -> bool:
        """Return whether mapped rows get the results that they get alone, by a trial."""
        if is_sum not in self._can_map:
            model = self._model
            usage = model.used_parameters, model.unused_parameters
            self._can_map[is_sum] = False
            # A fault of the user's code shows again when the rows are computed one by one.
            with contextlib.suppress(Exception), torch_devices.borrowed(default_device()) as device:
                self._can_map[is_sum] = self._routes_agree(device, is_sum)
            model.used_parameters, model.unused_parameters = usage
        return self._can_map[is_sum]

    def _routes_agree(self, device: torch.device, is_sum: bool) -> bool:
        model = self._model
        generator = torch.Generator().manual_seed(0)

        def perturbed(array: jax.Array) -> torch.Tensor:
            # Behind a layer that starts at zero, a wrong gradient would be zero too.
            noise = torch.randn(array.shape if is_sum else (2, *array.shape), generator=generator)
            return (to_torch(array).cpu() + 0.01 * noise).to(device)

        params = jax.tree.map(perturbed, model._params)
        state = {name: torch.stack(2 * [to_torch(array)]) for name, array in model._state.items()}
        stacked = jax.tree.map(lambda leaf: np.stack([leaf, leaf[::-1]]), self._example)
        batches = WaveBatches(stacked, seeds=[0, 1], usual=[0, 1], smaller={})
        weights = torch.tensor([0.25, 0.75], dtype=model._float, device=device) if is_sum else None

        # Mapped code runs once for all rows, so it must not count its calls or keep its tensors.
        code_hash = content_hash(model._code())
        expected = self._results(params, state, batches, weights, may_map=False)
        if content_hash(model._code()) != code_hash:
            return False
        model.expect_edits()
        actual, _ = self._mapped(params, state, batches, weights)
        return all(_agree(*pair, device) for pair in zip(actual, expected, strict=True))

    def _results(
        self,
        params: Tensors,
        state: Tensors,
        batches: WaveBatches,
        weights: torch.Tensor | None,
        may_map: bool,
    ) -> _Results:
        """Map the usual rows if that is allowed and works, and compute the others one by one."""
        model = self._model
        results, remaining = None, batches.usual
        if may_map and remaining:
            # A real error is raised again below, with the traceback of ordinary code.
            with contextlib.suppress(Exception):
                results, has_weight = self._mapped(params, state, batches, weights)
                remaining = [k for k in remaining if not has_weight[k]]
        if results is None:
            loss = next(iter(params.values())).new_zeros(len(batches.seeds))
            # A sum keeps the negative zeros of missing gradients only if it starts with them.
            gradient = {name: torch.full_like(tensor, -0.0) for name, tensor in params.items()}
            results = _Results(loss, gradient, jax.tree.map(torch.zeros_like, state))
        device = results.loss.device
        for k in [*remaining, *batches.smaller]:
            of_row = partial(jax.tree.map, itemgetter(k))
            point = of_row(params) if weights is None else params, of_row(state)
            with seeded(batches.seeds[k], device), model._loaded(*point, device, training=True):
                own_batches = batches.smaller.get(k) or of_row(batches.stacked)
                results.loss[k] = model._accumulate(own_batches, device)
                for name, gradient in self._taken_gradients(model._trainable).items():
                    if weights is None:
                        results.gradient[name][k] = gradient
                    else:
                        results.gradient[name] += weights[k] * gradient
                for name, buffers in results.state.items():
                    buffers[k] = model._storable(name, model._checked_buffer(name))
        return results

    def _mapped(
        self, params: Tensors, state: Tensors, batches: WaveBatches, weights: torch.Tensor | None
    ) -> tuple[_Results, list[bool]]:
        """Return the results of all rows, and whether each is valid because its losses have weight.

        Only the forward pass is mapped, and the backward pass is an ordinary one.
        """
        model = self._model
        device = next(iter(params.values())).device
        params = {name: tensor.detach().requires_grad_() for name, tensor in params.items()}
        is_observed = not model._weight_cancels(batches.stacked, len(batches.seeds))

        def forward() -> tuple[torch.Tensor, ...]:
            # The code may change these copies in place.
            buffers = {
                name: rows.to(model._buffers[name].dtype, copy=True) for name, rows in state.items()
            }
            tensors = model._tensors(batches.stacked, device)
            # JAX takes a pytree apart much faster than PyTorch.
            leaves, structure = jax.tree.flatten(
                (params if weights is None else {}, buffers, tensors)
            )

            def of_row(*leaves: torch.Tensor) -> tuple[torch.Tensor, ...]:
                own_params, own_state, own_batches = structure.unflatten(leaves)
                with self._holding(own_params or params, own_state):
                    loss, has_weight = self._loss_of_row(own_batches, is_observed)
                    return loss, has_weight, *map(model._checked_buffer, state)

            with model._autocast(device):
                return torch.vmap(of_row, randomness="different")(*leaves)

        with (
            model._loaded({}, {}, device, training=True),
            warnings.catch_warnings(action="ignore"),  # Some operators announce their own loop.
        ):
            loss, has_weight, *buffers = model._mapper.call(forward, batches.seeds, device)
            if weights is None:
                loss.backward(torch.ones_like(loss))
            elif has_weight.all():
                loss[batches.usual].backward(weights[batches.usual])
            else:
                raise NotMappableError  # The gradient of that row would make the sum NaN.
        state = {name: model._storable(name, new) for name, new in zip(state, buffers, strict=True)}
        return _Results(loss.detach(), self._taken_gradients(params), state), has_weight.tolist()

    @contextlib.contextmanager
    def _holding(self, params: Tensors, state: Tensors) -> Iterator[None]:
        """Put mapped tensors in the place of the module's own.

        ``torch.func.functional_call`` would leave one behind in a layer that has two names.
        """
        places = [(owner, key, params[name]) for owner, key, name in self._parameter_places]
        for name, buffer in state.items():
            owners = self._model._buffer_owners[name]
            places += [(compat.own_buffers(layer), key, buffer) for layer, key in owners]
        originals = [(owner, key, owner[key]) for owner, key, _ in places]
        try:
            for owner, key, tensor in places:
                owner[key] = tensor
            yield
        finally:
            for owner, key, tensor in originals:
                owner[key] = tensor

    def _loss_of_row(
        self, batches: list[PyTree], is_observed: bool
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the weighted mean of the micro-batches' losses, and whether all have weight."""
        model = self._model
        values, weights = [], []
        for batch in batches:
            objective = partial(model._objective, batch)
            loss = (
                torch_losses.observed_loss(objective, is_mapped=True)
                if is_observed
                else objective()
            )
            loss = weighted(loss, sample_count(batch))
            values.append(loss.value.to(model._float))
            weights.append(torch.as_tensor(loss.weight, device=loss.value.device).detach())
        if len(batches) == 1:
            return values[0], weights[0] > 0
        shares = torch.stack(weights).to(model._float)
        return (torch.stack(values) * shares / shares.sum()).sum(), (shares > 0).all()

    def _taken_gradients(self, params: Tensors) -> Tensors:
        """Return the gradients of a backward pass, and note which parameters it has used."""
        used = {name for name, tensor in params.items() if tensor.grad is not None}
        if used:  # A batch without weight has no backward pass.
            self._model._note_usage(used, params.keys() - used)
        return {name: dense_gradient(tensor) for name, tensor in params.items()}


def _agree(actual: PyTree, expected: PyTree, device: torch.device) -> bool:
    """Return whether two pytrees of tensors differ by a small share of their largest value."""
    pairs = list(zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True))
    scale = max((float(wanted.double().abs().max()) for _, wanted in pairs), default=0.0)
    tolerance = TOLERANCE[device.type] * scale
    return all(
        got.shape == wanted.shape and torch.allclose(got.double(), wanted.double(), 0, tolerance)
        for got, wanted in pairs
    )
