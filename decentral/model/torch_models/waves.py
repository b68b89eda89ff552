"""The gradients of a PyTorch module for a whole wave of the batched executor.

A *row* is one gradient of the wave. The rows are *mapped* with ``torch.vmap`` if a trial has shown
that this changes only the rounding, and are otherwise computed one by one.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import jax
import numpy as np
import torch

from decentral._internal.arrays import default_device
from decentral._internal.pytrees import PyTree
from decentral._internal.random_keys import HostKey
from decentral.model.losses import sample_count, weighted
from decentral.model.torch_models import devices as torch_devices
from decentral.model.torch_models import losses as torch_losses
from decentral.model.torch_models.arrays import dense_gradient, handed_over, seeded, to_torch
from decentral.model.torch_models.mapping import NotMappableError, as_if_alone
from decentral.problem.stacked import signature
from decentral.simulation.contents import content_hash

FEWEST_MAPPED_ROWS = 3
"""The rows from which ``torch.vmap`` is faster than a loop."""
TOLERANCE = {"cpu": 1e-4, "cuda": 1e-2}
"""The relative difference between the two routes in a trial. A GPU's convolutions round to TF32."""

Tensors = dict[str, torch.Tensor]
Row = tuple[list[PyTree], HostKey]
"""The micro-batches and the random key of one gradient."""


class _Results(NamedTuple):
    """The results of one row, or those of all rows along a leading axis."""

    loss: torch.Tensor
    gradient: Tensors
    state: Tensors


class TorchWaves:
    """The computation of many gradients of a ``TorchModel`` in one call.

    Args:
        model: The model.
        usual: The micro-batches of a gradient. Only rows of these shapes are mapped.
    """

    def __init__(self, model: Any, usual: list[PyTree]) -> None:
        self._model = model
        self._usual = usual
        self._shapes = signature(usual)
        self._objective = _Objective(model._module, model._objective)
        self._has_dropout = False
        self._can_map: dict[bool, bool] = {}

    def gradients(
        self,
        params: PyTree,
        state: PyTree,
        rows: Sequence[Row | None],
        weights: np.ndarray | None = None,
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Return the loss, the gradient and the new state of each row, along a leading axis.

        ``params`` and ``state`` have that axis too. A row that is None is padding, and gets any
        values. It keeps the rounding of the others from depending on how many they are.

        With ``weights`` of shape ``(rows,)``, the rows share their ``params``, and the gradient is
        their weighted sum. Neither has a leading axis then.
        """
        device = default_device()
        may_map = len(rows) >= FEWEST_MAPPED_ROWS and self.can_map(is_sum=weights is not None)
        with torch_devices.borrowed(device) as torch_device:
            params, state, factors = jax.tree.map(
                lambda array: to_torch(array).to(torch_device), (params, state or {}, weights)
            )
            results = self._results(params, state, rows, factors, may_map)
            loss, gradient, state = jax.tree.map(lambda part: handed_over(part, device), results)
        return loss, gradient, state or None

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
        reversed_batches = jax.tree.map(lambda leaf: leaf[::-1], self._usual)
        rows = [
            (batches, HostKey(np.zeros(0), seed))
            for seed, batches in enumerate((self._usual, reversed_batches))
        ]
        weights = torch.tensor([0.25, 0.75], dtype=model._float, device=device) if is_sum else None

        # Mapped code runs once for all rows, so it must not count its calls or keep its tensors.
        code_hash = content_hash(model._code())
        expected = self._results(params, state, rows, weights, may_map=False)
        if content_hash(model._code()) != code_hash:
            return False
        try:
            self._has_dropout = False  # Watching for dropout takes time.
            actual, _ = self._mapped(params, state, rows, weights)
        except NotMappableError:
            self._has_dropout = True
            actual, _ = self._mapped(params, state, rows, weights)
        return all(_agree(*pair, device) for pair in zip(actual, expected, strict=True))

    def _results(
        self,
        params: Tensors,
        state: Tensors,
        rows: Sequence[Row | None],
        weights: torch.Tensor | None,
        may_map: bool,
    ) -> _Results:
        """Map the usual rows if that is allowed and works, and compute the others one by one."""
        model = self._model
        remaining = {k: row for k, row in enumerate(rows) if row is not None}
        usual = {k: row for k, row in remaining.items() if signature(row[0]) == self._shapes}
        results = None
        if may_map and usual:
            filler = next(iter(usual.values()))
            filled = [usual.get(k, filler) for k in range(len(rows))]
            is_usual = torch.tensor([k in usual for k in range(len(rows))])
            factors = None if weights is None else weights * is_usual.to(weights.device)
            # A real error is raised again below, with the traceback of ordinary code.
            with contextlib.suppress(Exception):
                results, has_weight = self._mapped(params, state, filled, factors)
                remaining = {
                    k: row for k, row in remaining.items() if k not in usual or not has_weight[k]
                }
        if results is None:
            loss = next(iter(params.values())).new_zeros(len(rows))
            results = _Results(loss, *jax.tree.map(torch.zeros_like, (params, state)))
        for k, (batches, key) in remaining.items():
            own_params = jax.tree.map(itemgetter(k), params) if weights is None else params
            device = results.loss.device
            with (
                seeded(key.seed, device),
                model._loaded(own_params, jax.tree.map(itemgetter(k), state), device, training=True),
            ):
                results.loss[k] = model._accumulate(batches, device)
                for name, gradient in self._taken_gradients(model._trainable).items():
                    if weights is None:
                        results.gradient[name][k] = gradient
                    else:
                        results.gradient[name] += weights[k] * gradient
                for name, buffers in results.state.items():
                    buffers[k] = model._storable(name, model._checked_buffer(name))
        return results

    def _mapped(
        self, params: Tensors, state: Tensors, rows: Sequence[Row], weights: torch.Tensor | None
    ) -> tuple[_Results, list[bool]]:
        """Return the results of all rows, and whether each is valid because its losses have weight.

        Only the forward pass is mapped, which is twice as fast as mapping ``torch.func.grad``.
        """
        model = self._model
        device = next(iter(params.values())).device
        stacked = jax.tree.map(lambda *leaves: np.stack(leaves), *(row[0] for row in rows))
        seeds = [key.seed for _, key in rows] if self._has_dropout else ()
        with (
            model._loaded({}, {}, device, training=True),
            warnings.catch_warnings(action="ignore"),  # Some operators announce a loop of their own.
        ):
            params = {name: tensor.detach().requires_grad_() for name, tensor in params.items()}
            state = {
                name: buffers.to(model._buffers[name].dtype, copy=True)
                for name, buffers in state.items()
            }
            axes = (0 if weights is None else None), 0, 0
            with model._autocast(device), as_if_alone(seeds, device):
                mapped = torch.vmap(self._loss_of_row, axes, randomness="different")
                loss, has_weight, state = mapped(params, state, model._tensors(stacked, device))
            if weights is not None and not has_weight.all():
                raise NotMappableError  # The gradient of that row would make the sum NaN.
            loss.backward(torch.ones_like(loss) if weights is None else weights)
        state = {name: model._storable(name, buffers) for name, buffers in state.items()}
        return _Results(loss.detach(), self._taken_gradients(params), state), has_weight.tolist()

    def _loss_of_row(
        self, params: Tensors, state: Tensors, batches: list[PyTree]
    ) -> tuple[torch.Tensor, torch.Tensor, Tensors]:
        """Return the weighted mean of the losses, whether all have weight, and the new state."""
        tensors = {f"module.{name}": tensor for name, tensor in (params | state).items()}
        values, weights = [], []
        for batch in batches:
            # This call also updates the entry of a buffer that the module assigns.
            loss = torch.func.functional_call(self._objective, tensors, (batch,))
            loss = weighted(loss, sample_count(batch))
            values.append(loss.value.to(self._model._float))
            weights.append((torch.zeros_like(values[-1]) + loss.weight).detach())
        shares = torch.stack(weights).to(self._model._float)
        mean = values[0] if len(values) == 1 else (torch.stack(values) * shares / shares.sum()).sum()
        return mean, (shares > 0).all(), {name: tensors[f"module.{name}"] for name in state}

    def _taken_gradients(self, params: Tensors) -> Tensors:
        """Return the gradients of a backward pass, and note which parameters it has used."""
        used = {name for name, tensor in params.items() if tensor.grad is not None}
        if used:  # A batch without weight has no backward pass.
            self._model._note_usage(used, params.keys() - used)
        return {name: dense_gradient(tensor) for name, tensor in params.items()}


class _Objective(torch.nn.Module):
    """A loss as a module, in which ``functional_call`` can replace the tensors."""

    def __init__(self, module: torch.nn.Module, loss: Callable[[PyTree], Any]) -> None:
        super().__init__()
        self.module = module
        self.loss = loss

    def forward(self, batch: PyTree) -> Any:
        return torch_losses.observed_loss(lambda: self.loss(batch), is_mapped=True)


def _agree(actual: PyTree, expected: PyTree, device: torch.device) -> bool:
    """Return whether two pytrees of tensors differ by a small share of their largest value."""
    pairs = list(zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True))
    scale = max((float(wanted.double().abs().max()) for _, wanted in pairs), default=0.0)
    tolerance = TOLERANCE[device.type] * scale
    return all(
        got.shape == wanted.shape and torch.allclose(got.double(), wanted.double(), 0, tolerance)
        for got, wanted in pairs
    )
