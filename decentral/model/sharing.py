"""The choice of the parameters and the statistics that stay on their worker."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax

from decentral.errors import Conflict
from decentral.model.base import Model
from decentral.model.conventions import matching, named_leaves
from decentral.model.local_parameters import LocalParameters

_RUNNING_MEANS = ("running_mean", "mean", "ema_state_index", "batch_state_index")
"""The attributes in which the BatchNorm layers of PyTorch, Flax and Equinox keep their running means."""


class LocalArrays(NamedTuple):
    """The arrays of a model that are never sent: some parameters (or None), and the indices of leaves of its state."""

    parameters: LocalParameters | None = None
    state: tuple[int, ...] = ()


def local_arrays(model: Model, patterns: Any, model_state: str) -> LocalArrays:
    """Return which parameters and which leaves of the model's state are never sent to other workers.

    ``patterns`` and ``model_state`` are the arguments ``local`` and ``model_state`` of a ``ModelProblem``.
    """
    if patterns is None and model_state != "local":
        return LocalArrays()
    param_names = list(named_leaves(jax.eval_shape(model.initial_params, jax.random.key(0))))
    state_names = model.state_paths or list(named_leaves(model.initial_state()))
    # Without Flax Linen's prefix, a layer has the same name in the state as in the parameters.
    state_names = [name.removeprefix("batch_stats.") for name in state_names]
    if patterns is None:
        # By default, the parameters of BatchNorm layers stay local. A running mean marks such a layer.
        running_means = [name for name in state_names if name.rpartition(".")[2] in _RUNNING_MEANS]
        # The empty name is the top level of the model, which is not a layer.
        batch_norm_layers = {_layer(name) for name in running_means} - {""}
        local_names = {name for name in param_names if _layer(name) in batch_norm_layers}
    else:
        local_names = matching("problem.local", patterns, [*param_names, *state_names])
    is_local = tuple(name in local_names for name in param_names)
    if all(is_local):
        raise Conflict(
            "problem.local",
            "All parameters are local, so the workers have nothing to send. Select fewer with the argument local.",
        )
    return LocalArrays(
        LocalParameters(is_local) if any(is_local) else None,
        tuple(index for index, name in enumerate(state_names) if name in local_names),
    )


def _layer(name: str) -> str:
    return name.rpartition(".")[0]
