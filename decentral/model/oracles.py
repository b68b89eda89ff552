"""The computation of a worker's gradient, outside or inside a compiled program.

A worker's ``stream`` is its random key for the whole run, and ``step`` counts its previous
gradients. A ``point`` holds the parameters and the model state at which a gradient is computed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import cached_property, partial

import jax
import jax.core
import jax.numpy as jnp
import numpy as np

from decentral._internal.arrays import (
    data_capacity_bytes,
    default_device,
    size_of,
    tree_index,
    tree_stack,
)
from decentral._internal.jaxpr.external import external_call
from decentral._internal.jaxpr.packing import Packed
from decentral._internal.pytrees import PyTree
from decentral._internal.random_keys import HostStream
from decentral.data.batches import BatchReader
from decentral.data.device_copy import copy_to_device
from decentral.data.shards import Shard
from decentral.errors import Conflict
from decentral.model.base import Model
from decentral.model.jax_models.adapter import JaxModel
from decentral.problem.base import ALL_SAMPLES, TOO_MUCH_DATA, take
from decentral.problem.model_state import ModelTensors
from decentral.problem.sampling import model_key


@dataclasses.dataclass(frozen=True, eq=False)
class GradientOracles:
    """The functions that map a point to a gradient, a new model state and a loss.

    :meth:`eager_gradient` reads its batches in Python, and works with every model. The methods
    :meth:`traced_gradient` and :meth:`full_gradient` run inside a compiled program, so they need a
    JAX model and a copy of the data on the device.

    Attributes:
        model: The model and its loss.
        batches: The source of the workers' batches.
        name: The name of the problem, for error messages.
        keeps_data_on_device: Whether the data stay on the device whatever their size.
    """

    model: Model
    batches: BatchReader
    name: str
    keeps_data_on_device: bool

    def eager_gradient(
        self,
        point: ModelTensors,
        worker: int,
        stream: jax.Array | HostStream,
        step: int | jax.Array | np.ndarray,
        device: jax.Device,
    ) -> ModelTensors:
        """Read a worker's next mini-batch from its data set, and compute the gradient on it.

        The simulator calls this method when it computes gradients one at a time, outside a
        compiled program.

        Args:
            point: A ``ModelTensors`` tuple with the worker's parameters and non-trainable state,
                such as BatchNorm statistics. If both are ``Packed``, so is the result.
            worker: The index of the worker.
            stream: The worker's JAX random key, which is the same for all its gradients.
            step: The number of gradients that the worker has computed before.
            device: The JAX device on which to compute.

        Returns:
            A ``ModelTensors`` tuple with the gradient, the updated non-trainable state and the
            mini-batch loss.
        """
        stream = HostStream.of(stream)
        batches, key = self.batches.read(worker, stream, int(step))
        arguments = point.tensors, point.model_state, batches
        if isinstance(point.tensors, Packed):
            dataset = self.batches.data[worker].dataset
            read_next = None
            reads_in_this_thread = dataset.array_bytes is None and not dataset.prefetch
            if reads_in_this_thread:
                read_next = partial(self.batches.read_next, worker, stream, int(step))
            loss, gradient, state = self.model.packed_gradient(
                *arguments, key, device, meanwhile=read_next
            )
        else:
            loss, gradient, state = self.model.gradient(*arguments, key.as_jax(), device)
        return ModelTensors(gradient, state, loss, np.ones((), self.model.dtype))

    def traced_gradient(
        self,
        point: ModelTensors,
        shards: PyTree,
        worker: jax.Array,
        stream: jax.Array,
        step: jax.Array,
    ) -> ModelTensors:
        """Compute the gradient on a worker's next mini-batch from the data on the device."""
        batches, key = self.traced_batches(shards, worker, stream, step)
        if self.batches.is_full_batch and self.model.independent_samples:
            # The only micro-batch is the worker's padded shard.
            count = take(jnp.asarray(shards["count"]), worker)
            return self._of_padded(point, tree_index(batches, 0), count, key)
        return _of_batches(self.traced_model(), point, batches, key)

    def traced_batches(
        self, shards: PyTree, worker: jax.Array, stream: jax.Array, step: jax.Array
    ) -> tuple[PyTree, jax.Array]:
        """Return one gradient's micro-batches ``(accumulate, batch_size, ...)`` and its key.

        Full batches of unequal sizes are padded.
        """
        shards = shards if "samples" in shards else self.device_shards
        return self.batches.gather(shards, worker, stream, step)

    def full_gradient(
        self, point: ModelTensors, shards: PyTree, worker: jax.Array, stream: jax.Array
    ) -> ModelTensors:
        """Compute the gradient on all of a worker's samples from the data on the device."""
        shard = take(shards if "samples" in shards else self.device_shards, worker)
        key = model_key(stream, jnp.asarray(ALL_SAMPLES))
        if self.model.independent_samples:
            return self._of_padded(point, shard["samples"], shard["count"], key)

        def on_first(size: int) -> ModelTensors:
            batches = jax.tree.map(lambda leaf: leaf[None, :size], shard["samples"])
            return _of_batches(self.traced_model(), point, batches, key)

        # Padding would affect the other samples, so each size of a shard gets its own branch.
        sizes = self.batches.distinct_sizes
        branches = [partial(on_first, size) for size in sizes]
        return jax.lax.switch(jnp.sum(np.array(sizes) < shard["count"]), branches)

    def _of_padded(
        self, point: ModelTensors, samples: PyTree, count: jax.Array, key: jax.Array
    ) -> ModelTensors:
        """Compute the gradient on the first ``count`` samples, by masking the others."""
        loss, gradient = jax.value_and_grad(self.traced_model().loss_of_first)(
            point.tensors, samples, count, key, counts=()
        )
        return ModelTensors(gradient, point.model_state, loss, jnp.ones((), self.model.dtype))

    def portable_gradient(
        self,
        point: ModelTensors,
        shards: None,
        worker: jax.Array,
        stream: jax.Array,
        step: jax.Array,
    ) -> ModelTensors:
        """Compute a gradient in a way that JAX can trace even if it needs Python code.

        That code runs in a host callback, ``external_call(function, result_shapes, *arguments)``,
        which a live run can pickle for its worker processes. The callback computes the whole
        gradient, or only reads the batches if the model can be compiled. Either way, the argument
        ``shards`` is not needed.
        """
        model = self.model
        reader = self.batches
        # These copies hold neither cached batches nor the data on the device.
        pickled = dataclasses.replace(self, batches=dataclasses.replace(reader))
        # Pytree classes from a notebook may not survive pickling, so a JAX model is compiled
        # whenever all batches have the same shape.
        if (
            isinstance(model, JaxModel)
            and not reader.has_unequal_batches
            and [size_class.fill for size_class in reader.typical] == [1.0]
        ):
            # The model's key has the same shape as the stream.
            shapes = [model.as_input(reader.example)] * reader.accumulate, stream
            batches, key = external_call(
                pickled.batches.read_with_jax_key, shapes, worker, stream, step
            )
            stacked = tree_stack(batches)
            return _of_batches(model, point, stacked, key)

        def compute(point, worker, stream, step):
            return pickled.eager_gradient(point, int(worker), stream, step, default_device())

        # The first point only gives the shapes of the result.
        return external_call(compute, point, point, worker, stream, step)

    @cached_property
    def untraceable_reason(self) -> str:
        """Why a compiled program cannot compute the gradients, or ``""`` if it can.

        For example, the model may be written in PyTorch, or the data may be too large to be
        copied to the device.
        """
        if not self.model.is_traceable:
            return "its gradient is not computed by JAX"
        if self.is_read_by_python:
            return "its samples are read by Python code"
        is_full_batch = self.batches.is_full_batch
        can_pad = is_full_batch and self.model.independent_samples
        if self.batches.has_unequal_batches and not can_pad:
            return f"its workers' {'full ' if is_full_batch else ''}batches differ in size"
        if self.copied_bytes > data_capacity_bytes():
            return TOO_MUCH_DATA
        return ""

    @property
    def is_read_by_python(self) -> bool:
        """Whether some training data are no arrays. Only a data set of arrays knows its size."""
        datasets = dict.fromkeys(shard.dataset for shard in self.batches.data)
        return any(dataset.array_bytes is None for dataset in datasets)

    def traced_model(self) -> JaxModel:
        """Return the model, or raise ``InvalidInput`` if a compiled program cannot train it."""
        if self.untraceable_reason:
            raise Conflict(
                "problem",
                f"The gradient of the problem {self.name!r} cannot be computed inside a compiled "
                f"JAX program, because {self.untraceable_reason}. Use a JAX model, and pass the "
                "data as arrays that are small enough to copy.",
                got=self.name,
            )
        assert isinstance(self.model, JaxModel)
        return self.model

    @property
    def copied_bytes(self) -> float:
        """The size of the copy of the data that only a compiled program needs."""
        if self.keeps_data_on_device:
            return 0.0
        reader = self.batches
        samples = len(reader.distinct_shards) * reader.distinct_sizes[-1]
        return samples * size_of(reader.example) / reader.batch_size

    @cached_property
    def device_shards(self) -> PyTree:
        """The training data of all workers on the device."""
        return self.on_device(self.batches.distinct_shards)

    def on_device(self, shards: Sequence[Shard]) -> PyTree:
        """Copy shards to the device, as their padded ``"samples"`` and their ``"count"``."""
        model = self.traced_model()
        # The result may be cached, so it must not belong to a trace.
        with jax.core.eval_context():
            counts = jax.device_put(np.array(list(map(len, shards)), np.int32))
            return {"count": counts, "samples": copy_to_device(shards, model.as_input)}


def _of_batches(
    model: JaxModel, point: ModelTensors, batches: PyTree, key: jax.Array
) -> ModelTensors:
    loss, gradient, state = model.traced_gradient(
        point.tensors, point.model_state, batches, key, model.frozen
    )
    return ModelTensors(gradient, state, loss, jnp.ones((), model.dtype))
