"""The stages of a PyTorch module, which algorithms reach through external calls."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import torch

from decentral._internal import compat
from decentral._internal.arrays import array_digest, default_device
from decentral._internal.jaxpr.external import external_call
from decentral._internal.jaxpr.kernel import shapes_like
from decentral._internal.jaxpr.packing import Packing
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict
from decentral.model import layer_lists, torch_profile
from decentral.model.flops import Operations
from decentral.model.losses import IGNORED_LABEL, WeightedMean
from decentral.model.stages import (
    AbstractStage,
    OutputError,
    Partition,
    StageGradient,
    StageOutput,
    Stages,
    check_same_loss,
    floats,
    reporting_errors,
    shown,
    warn_of_stale_state,
)
from decentral.model.torch_adapter import TorchModel
from decentral.model.torch_arrays import dense_gradient, seed_of, seeded, to_jax, to_torch
from decentral.model.torch_layers import decoder_stages

_LABEL_ARGUMENTS = ("labels", "targets")
"""The arguments with which a module computes its own loss. They go to the loss instead of the first stage."""
_CALL_ONCE = (
    "For a model in stages, the loss must call the module once, as in module(x), and use its parameters in no other way. "
    "Move a penalty on the weights to the optimizer's weight decay."
)


class StagedTorchModel(TorchModel):
    """A PyTorch model that can be divided into stages. :func:`~decentral.problem.from_torch` describes the arguments.

    The user's loss calls the whole module. To obtain the first stage's input and the loss of the last stage's output, it runs
    with a substitute for the module's ``forward`` method.
    """

    def __init__(self, module: Any, *arguments: Any, stages: Any = None) -> None:
        super().__init__(module, *arguments)
        self.declares_stages = stages is not None
        self._layers = None
        if stages is not None:
            copies = dict(_named_parts(self._module))
            replacements = {id(part): copies[name] for name, part in _named_parts(module)}
            layers = layer_lists.listed_layers(stages, module)
            self._layers = layer_lists.redirected(layers, replacements, torch.nn.Module)

    def stages(self, batch: PyTree) -> Stages | None:
        """Group the layers into stages, each with the named tensors that it reads.

        The layers are the user's list, or those of a ``Sequential`` or a Hugging Face decoder. Without any,
        the result is None.
        """
        is_sequential = self._layers is None and isinstance(self._module, torch.nn.Sequential)
        layers = list(self._module) if is_sequential else self._layers or decoder_stages(self._module)
        if layers is None:
            return None
        # A Sequential of reversible layers is unpacked, because it would hide their inverses.
        layers = [part for layer in layers for part in _reversible_parts(layer)]
        # The trial runs need concrete values, even if the caller is being traced.
        with jax.ensure_compile_time_eval():
            names_by_layer, as_module_output = self._checked_uses(layers, batch)
            input_shapes = shapes_like(self._inputs(batch))
        # Each stage gets one layer with weights, which is a layer that reads more than buffers. In a
        # Sequential, a normalization does not get a stage of its own.
        has_weights = [
            bool(names - self._buffers.keys()) and not (is_sequential and layer_lists.is_normalization(layer))
            for layer, names in zip(layers, names_by_layer, strict=True)
        ]
        stages = []
        names_by_stage = []
        for start, end in itertools.pairwise([*layer_lists.stage_starts(layers, has_weights), len(layers)]):
            names_by_stage.append(set().union(*names_by_layer[start:end]))
            stages.append(
                _TorchStage(self, layers[start:end], is_first=start == 0, is_last=end == len(layers))
            )
            stages[-1].has_frozen_parameters = not names_by_stage[-1].isdisjoint(self._frozen)

        def split_by_stage(arrays: Mapping[str, Any] | None) -> list[dict[str, Any]]:
            return [
                {name: array for name, array in (arrays or {}).items() if name in names}
                for names in names_by_stage
            ]

        def error(output: jax.Array, batch: PyTree) -> OutputError:
            scalar = jax.ShapeDtypeStruct((), self.dtype)
            shapes = (scalar, scalar, output)  # The loss, its weight and its gradient at the output.
            return OutputError(
                *external_call(functools.partial(self._error, as_module_output), shapes, output, batch)
            )

        inputs = functools.partial(external_call, self._inputs, input_shapes)
        params = Partition.of(self._params, split_by_stage)
        return Stages(
            stages, params, Partition.of(self.initial_state(), split_by_stage), batch, inputs, error
        )

    def digest(self, batch: PyTree) -> str:  # noqa: D102
        digest = super().digest(batch)
        stages = self.stages(batch) if self.declares_stages else None
        if stages is None:
            return digest
        return hashlib.sha256(f"{digest}{stages.params.indices}".encode()).hexdigest()

    # -- running a part of the module ----------------------------------------------------------------------------------

    @contextlib.contextmanager
    def holding(
        self, params: Mapping[str, Any], state: Mapping[str, Any], seed: int
    ) -> Iterator[torch.device]:
        """Load some of the module's arrays for a computation in training mode, and yield its device."""
        with self._bound(params, state, default_device(), seed, training=True) as device:
            yield device

    def apply(
        self, layers: Sequence[Callable], x: PyTree, device: torch.device
    ) -> tuple[PyTree, torch.Tensor]:
        """Run consecutive layers, and return their output and the sum of their auxiliary losses."""
        auxiliary_loss = torch.zeros((), dtype=self._float, device=device)
        with self._autocast(device):
            for layer in layers:
                x = layer_lists.call_layer(layer, x)
                if isinstance(x, StageOutput):
                    auxiliary_loss = auxiliary_loss + x.auxiliary_loss
                    x = x.output
        return x, auxiliary_loss

    def gradients(self, params: Mapping[str, Any]) -> dict[str, jax.Array]:
        """Return the gradients that a backward pass has left in the loaded parameters."""
        return self._gradients(Packing.of(params), default_device()).unpack()

    def new_state(self, state: Mapping[str, Any]) -> dict[str, jax.Array]:
        """Return the current values of the loaded buffers."""
        return self._new_state(Packing.of(state), default_device()).unpack()

    @contextlib.contextmanager
    def trial(self) -> Iterator[tuple[torch.device, torch_profile.Profile]]:
        """Load all initial arrays, also while JAX traces, and yield the device and a profiler that is not yet active."""
        with jax.ensure_compile_time_eval(), self.holding(self._params, self._state, 0) as device:
            yield device, self._profile()

    # -- the two ends of the loss --------------------------------------------------------------------------------------

    def _loss_with(self, substitute: Callable, batch: PyTree, device: torch.device) -> WeightedMean:
        """Return the weighted loss, with ``substitute(call)`` in place of the module's forward pass."""
        module = self._module
        original = module.forward

        @functools.wraps(original)
        def forward(*arguments: Any, **keywords: Any) -> Any:
            return substitute(_ModuleCall(original, arguments, keywords))

        # An instance attribute shadows the class's forward. If there already is one, it is restored
        # afterward.
        is_overridden = "forward" in vars(module)
        module.forward = forward
        try:
            tensors = self._tensors(jax.tree.map(np.asarray, batch), device)
            return self._training_loss(tensors, device)
        finally:
            del module.forward
            if is_overridden:
                module.forward = original

    def _batch_seed(self, batch: PyTree) -> int:
        """Return a seed on which the first and the last stage agree, for a loss that augments its batch as mixup does."""
        return 0 if self._loss is None else int(array_digest(batch)[:8], 16)

    def _inputs(self, batch: PyTree) -> PyTree:
        def interrupt(call: _ModuleCall) -> None:
            raise _InputsFoundError(call.inputs)

        try:
            with self.holding({}, {}, self._batch_seed(batch)) as device:
                self._loss_with(interrupt, batch, device)
        except _InputsFoundError as interruption:
            return _as_arrays(interruption.args[0])
        raise Conflict("loss", _CALL_ONCE)

    def _error(self, returned: Callable, output: jax.Array, batch: PyTree) -> tuple:
        with self.holding({}, {}, self._batch_seed(batch)) as device:
            scores = _as_tensors(output).requires_grad_()
            loss = self._loss_with(lambda call: returned(scores.clone(), call), batch, device)
            if not float(loss.weight) or not loss.value.requires_grad:
                return 0.0, 0.0, jnp.zeros_like(output)
            loss.value.backward()
            return loss.value.item(), float(loss.weight), to_jax(dense_gradient(scores), default_device())

    # -- checking the layers -------------------------------------------------------------------------------------------

    def _checked_uses(self, layers: Sequence[Callable], batch: PyTree) -> tuple[list[set[str]], Callable]:
        """Check that running the layers in order gives the same loss as the whole module.

        The first result holds, for each layer, the names of the parameters and buffers that it reads. The
        second is a function that maps ``(last layer's output, call)`` to what the module would return.
        """
        generator = np.random.default_rng(0)
        # Noise is added, because weights that are initialized to zero could hide a mistake.
        params = {
            name: np.asarray(array) + 0.01 * generator.standard_normal(array.shape, np.float32)
            for name, array in self._params.items()
        }
        with _hooked_calls(self._module) as called_by_module:
            module_output, expected_loss, expected_state = self._run_whole(params, batch)
        as_module_output = functools.partial(_as_returned, self._module, _form_of(module_output))
        # The user's loss calls forward_by_layers, which leaves its observations in these lists.
        last_layer_outputs = []
        names_by_layer = []
        auxiliary_losses = []

        def forward_by_layers(call: _ModuleCall) -> Any:
            """Replace the module's forward pass. ``device`` and ``reads`` come from the context below."""
            x = call.inputs
            for j, layer in enumerate(layers):
                error_context = reporting_errors(f"stages[{j}]", f"The stage failed for the input {shown(x)}")
                with error_context, reads.separately() as names_read:
                    if layer_lists.is_reversible(layer):
                        self._check_inverse(layer, x, device)
                    x, auxiliary_loss = self.apply([layer], x, device)
                _check_stage(j, x, names_read, is_last=j == len(layers) - 1)
                names_by_layer.append(names_read)
                auxiliary_losses.append(auxiliary_loss)
            last_layer_outputs.append(x)
            return as_module_output(x, call)

        with (
            self.holding(params, self._state, seed=0) as device,
            torch.no_grad(),
            _Reads(self._module) as reads,
            _hooked_calls(self._module) as called_by_stages,
            reporting_errors("stages", "The loss failed on the output of the last stage"),
        ):
            loss = self._loss_with(forward_by_layers, batch, device).value + sum(auxiliary_losses)
            new_state = self.new_state(self._state)
        _check_hooks_run(self._module, called_by_module - called_by_stages)
        check_same_loss(loss, expected_loss, self.compute_dtype or self.dtype)
        if self.compute_dtype is not None:
            # In 16 bits, any two untrained classifiers have the same loss up to rounding.
            _check_same_output(last_layer_outputs[-1], module_output, self.compute_dtype)
        warn_of_stale_state(self._state, new_state, expected_state)
        # Tensors that this batch did not reach, such as an idle expert's, also need a layer.
        self._add_unread(layers, names_by_layer)
        return names_by_layer, as_module_output

    def _run_whole(self, params: Mapping[str, Any], batch: PyTree) -> tuple[Any, Any, PyTree]:
        """Return the undivided module's output, its loss and its new state.

        The loss must call the module exactly once, and read no trainable parameter outside that call.
        """
        outputs = []

        def recording_forward(call: _ModuleCall) -> Any:
            with reads.separately():  # This keeps the reads of the call out of reads.names.
                outputs.append(call.forward(*call.arguments, **call.keywords))
            return outputs[-1]

        # reads.names collects the names of the module's tensors that operators read.
        with (
            self.holding(params, self._state, seed=0) as device,
            torch.no_grad(),
            _Reads(self._module) as reads,
        ):
            loss = self._loss_with(recording_forward, batch, device).value
            new_state = self.new_state(self._state)
        if len(outputs) != 1 or not reads.names.isdisjoint(self._params):
            raise Conflict("loss", _CALL_ONCE)
        return outputs[0], loss, new_state

    def _check_inverse(self, layer: Any, x: PyTree, device: torch.device) -> None:
        rebuilt = jax.tree.map(torch.clone, x)
        for function in (layer, layer.inverse):
            with seeded(0, device):
                rebuilt, _ = self.apply([function], rebuilt, device)
        tolerance = float(jnp.finfo(self.compute_dtype or self.dtype).eps) ** 0.5
        for actual, expected in zip(jax.tree.leaves(rebuilt), jax.tree.leaves(x), strict=True):
            if not (actual.double() - expected.double()).norm() <= tolerance * expected.double().norm():
                raise Conflict(
                    "stages",
                    f"{type(layer).__name__}.inverse does not reconstruct the input. Correct the inverse, or remove it so that "
                    "the stage stores its inputs.",
                )

    def _add_unread(self, layers: Sequence[Callable], uses: list[set[str]]) -> None:
        """Give each tensor that the batch did not reach, such as an idle expert, to the smallest layer that contains it."""
        unread = {
            id(tensor): name
            for name, tensor in _named_tensors(self._module)
            if not any(name in names for names in uses)
        }
        contents = {
            j: [id(tensor) for _, tensor in _named_tensors(layer)]
            for j, layer in enumerate(layers)
            if isinstance(layer, torch.nn.Module)
        }
        for j in sorted(contents, key=lambda j: len(contents[j])):
            uses[j].update(unread.pop(identity) for identity in contents[j] if identity in unread)


class _TorchStage(AbstractStage):
    """Consecutive layers of a PyTorch module. The parameters and the state are dictionaries of arrays by name."""

    def __init__(
        self, model: StagedTorchModel, layers: Sequence[Any], *, is_first: bool, is_last: bool
    ) -> None:
        self._model = model
        self._layers = layers
        self._is_first = is_first
        self._is_last = is_last
        self._shapes: dict[Any, PyTree] = {}
        self.is_reversible = len(layers) == 1 and layer_lists.is_reversible(layers[0])

    def forward(self, params, state, x, key):
        y, auxiliary_loss, new_state = self._call(self._layers, params, state, x, key)
        # The loss and its error have the precision of the parameters, as under autocast.
        return StageOutput(y.astype(self._model.dtype) if self._is_last else y, auxiliary_loss, new_state)

    def inverse(self, params, state, y, key):
        if not self.is_reversible:
            return super().inverse(params, state, y, key)
        return self._call([self._layers[0].inverse], params, state, y, key)[0]

    def _call(
        self, layers: Sequence[Callable], params: PyTree, state: PyTree, x: PyTree, key: jax.Array
    ) -> tuple:
        model = self._model

        def compute(params, state, x, seed):
            with model.holding(params, state, int(seed)) as device, torch.no_grad():
                return *_as_arrays(model.apply(layers, _as_tensors(x), device)), model.new_state(state)

        leaves, structure = jax.tree.flatten(shapes_like(x))
        signature = (layers is self._layers, structure, *leaves)
        if signature not in self._shapes:
            with model.trial() as (device, _), torch.no_grad():
                self._shapes[signature] = shapes_like(
                    _as_arrays(model.apply(layers, _placeholders(x), device))
                )
        return external_call(compute, (*self._shapes[signature], state), params, state, x, seed_of(key))

    def backward(self, params, state, x, key, cotangent, auxiliary_weight):
        """Repeat the forward pass, and return the gradients of ``params`` and ``x``, and the new state."""
        model = self._model

        def compute(params, state, x, seed, cotangent, auxiliary_weight):
            with model.holding(params, state, int(seed)) as device:
                inputs = _as_tensors(x)
                input_leaves = [tensor.requires_grad_() for tensor in _floating(inputs)]
                # The layers get clones, because PyTorch forbids in-place operations on autograd's leaves.
                outputs = model.apply(self._layers, jax.tree.map(torch.clone, inputs), device)
                # The outputs are (y, auxiliary loss), so auxiliary_weight is the cotangent of the second.
                _pull_back(outputs, _as_tensors((cotangent, auxiliary_weight)))
                input_gradient = _as_arrays([dense_gradient(variable) for variable in input_leaves])
                return model.gradients(params), input_gradient, model.new_state(state)

        result_shapes = StageGradient(params, floats(x), state)
        return external_call(
            compute, result_shapes, params, state, x, seed_of(key), cotangent, auxiliary_weight
        )

    def operations(self, params, state, x) -> Operations:
        with self._model.trial() as (device, profile):
            inputs = _placeholders(x)
            for tensor in _floating(inputs):
                tensor.requires_grad_(not self._is_first)
            with profile:
                outputs = self._model.apply(self._layers, jax.tree.map(torch.clone, inputs), device)
                profile.is_forward = False
                _pull_back(outputs, [torch.ones_like(output) for output in _floating(outputs)])
        return profile.operations


# -- the arguments and the result of the module ----------------------------------------------------------------------------


class _InputsFoundError(Exception):
    """An interruption of the loss at its call of the module. It carries the input of the first stage."""


@dataclasses.dataclass(frozen=True)
class _ModuleCall:
    """The call of a module's original ``forward`` method that the loss makes."""

    forward: Callable
    arguments: tuple
    keywords: dict[str, Any]

    @functools.cached_property
    def named(self) -> dict[str, Any]:
        """The arguments that hold tensors, by name."""
        positional = inspect.signature(self.forward).bind_partial(*self.arguments).arguments
        return {
            name: value
            for name, value in (positional | self.keywords).items()
            if any(map(torch.is_tensor, jax.tree.leaves(value)))
        }

    @property
    def inputs(self) -> PyTree:
        """The input of the first stage. Several arguments form a tuple, or a dictionary if any is passed by name."""
        inputs = {name: value for name, value in self.named.items() if name not in _LABEL_ARGUMENTS}
        if len(inputs) == 1:
            return next(iter(inputs.values()))
        return tuple(inputs.values()) if self.keywords.keys().isdisjoint(inputs) else inputs


def _map_entries(function: Callable, value: Any) -> Any:
    """Apply a function to a module's result, or to the entries of a tuple, a dictionary or a Hugging Face output."""
    if isinstance(value, Mapping):
        return type(value)(**{name: function(entry) for name, entry in value.items()})
    if isinstance(value, tuple | list):
        return getattr(value, "_make", type(value))(map(function, value))
    return function(value)


def _form_of(result: Any) -> Any:
    """Return a module's result with tensors that keep their shapes but no memory."""
    return _map_entries(lambda entry: entry.to("meta") if torch.is_tensor(entry) else None, result)


def _as_returned(module: Any, form: Any, output: torch.Tensor, call: _ModuleCall) -> Any:
    """Return what the module would return if its last layer gave ``output``.

    ``form`` is an example of the module's result. Its tensors of the output's size become the output, and its
    scalars become the loss that the module would compute from the labels in ``call``.
    """

    def replacement_for(example: torch.Tensor | None) -> torch.Tensor | None:
        if example is None:
            return None
        if example.ndim:
            return output.reshape(example.shape) if example.numel() == output.numel() else None
        labels = next((call.named[name] for name in _LABEL_ARGUMENTS if name in call.named), None)
        if labels is None:  # This is an auxiliary loss, which the stages add themselves.
            return output.new_zeros(())
        if labels.ndim == 2 and hasattr(module, "can_generate") and module.can_generate():
            # A Hugging Face language model shifts the labels in its own loss function.
            return module.loss_function(output, labels, vocab_size=output.shape[-1])
        # Any negative label marks an ignored position, such as -1 in nanoGPT.
        labels = labels.where(labels >= 0, IGNORED_LABEL)
        return torch.nn.functional.cross_entropy(output.flatten(0, -2), labels.flatten())

    if torch.is_tensor(form) and form.ndim and form.numel() != output.numel():
        raise Conflict(
            "stages",
            f"The last stage returns the shape {list(output.shape)}, but the model returns {list(form.shape)}. List every step "
            "of the forward pass in stages, in order.",
        )
    return _map_entries(replacement_for, form)


# -- the tensors of a layer ------------------------------------------------------------------------------------------------

_FOREIGN = ""
"""The name that stands for any trainable parameter outside the model."""


class _Reads(compat.dispatch_mode_class()):
    """A context manager that collects, in ``names``, the parameters and buffers of a module that operators read."""

    def __init__(self, module: Any) -> None:
        super().__init__()
        self.names: set[str] = set()
        # Holding the tensors keeps their addresses from being reused.
        self._tensors = dict(_named_tensors(module))
        self._name_at = {torch_profile.address(tensor): name for name, tensor in self._tensors.items()}

    @contextlib.contextmanager
    def separately(self) -> Iterator[set[str]]:
        """Collect the names in a new set instead."""
        outer = self.names
        self.names = set()
        yield self.names
        self.names = outer

    def __torch_dispatch__(self, func: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        for tensor in filter(torch.is_tensor, jax.tree.leaves((args, kwargs))):
            address = torch_profile.address(tensor)
            if address and address in self._name_at:
                self.names.add(self._name_at[address])
            elif address and isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad:
                self.names.add(_FOREIGN)
        return func(*args, **(kwargs or {}))


def _check_stage(index: int, output: PyTree, names: set[str], *, is_last: bool) -> None:
    if _FOREIGN in names:
        raise Conflict(
            "stages",
            f"Stage {index} uses parameters that are not the model's. Build the stages from the model's own submodules, and "
            "let a wrapper module hold them as attributes.",
        )
    if not all(map(torch.is_tensor, [output] if is_last else jax.tree.leaves(output))):
        allowed = (
            "one tensor, such as the logits" if is_last else "a tensor, or a tuple or dictionary of tensors"
        )
        raise Conflict(
            "stages", f"Stage {index} returns a {type(output).__name__}, but it must return {allowed}."
        )


def _check_same_output(output: torch.Tensor, result: Any, compute_dtype: Any) -> None:
    """Compare the last stage's output with the tensors of the same size in the module's result, if there are any."""
    errors = [
        float((output.flatten().float() - entry.flatten()).norm() / entry.float().norm())
        for entry in jax.tree.leaves(dict(result) if isinstance(result, Mapping) else result)
        if torch.is_tensor(entry) and entry.ndim and entry.numel() == output.numel()
    ]
    if min(errors, default=0.0) > float(jnp.finfo(compute_dtype).eps) ** 0.5:
        raise Conflict(
            "stages",
            f"The output of the stages differs from the model's by {min(errors):.0%} on a batch. List every step of the "
            "forward pass in stages, in order, including activation functions and skip connections.",
        )


@contextlib.contextmanager
def _hooked_calls(module: Any) -> Iterator[set[str]]:
    """Yield a set that receives the names of the submodules that have hooks and are called."""
    called: set[str] = set()
    with contextlib.ExitStack() as stack:
        for name, layer in module.named_modules():
            if compat.call_hooks(layer):
                stack.enter_context(layer.register_forward_pre_hook(lambda *_, name=name: called.add(name)))
        yield called


def _check_hooks_run(module: Any, bypassed: set[str]) -> None:
    """Reject the hooks of modules that the stages replace."""
    names = sorted(bypassed)
    if compat.has_backward_hooks(module):  # Its forward hooks still run, as a part of the loss.
        names.append(type(module).__name__)
    if names:
        message = (
            f"The hooks of {', '.join(names)} would not run, because no single stage calls that module. Register them on "
            "a layer inside a stage."
        )
        raise Conflict("stages", message)


def _named_tensors(module: Any) -> list[tuple[str, torch.Tensor]]:
    return [*module.named_parameters(), *module.named_buffers()]


def _named_parts(module: Any) -> Iterator[tuple[str, Any]]:
    """Yield the submodules and tensors of a module under names that ``torch.compile`` does not change."""
    for named in (module.named_modules, module.named_parameters, module.named_buffers):
        for name, part in named(remove_duplicate=False):
            yield compat.uncompiled_name(name), part


def _reversible_parts(layer: Any) -> list[Any]:
    """Return the members of a ``Sequential`` of reversible layers, which would hide their inverses, or else the layer."""
    is_chain = type(layer) is torch.nn.Sequential and all(map(layer_lists.is_reversible, layer))
    return list(layer) if is_chain else [layer]


# -- activations -----------------------------------------------------------------------------------------------------------


def _as_tensors(arrays: PyTree) -> PyTree:
    """Copy JAX arrays to tensors, which layers may overwrite. Indices become int64."""

    def converted(array: Any) -> torch.Tensor:
        tensor = to_torch(array)
        return tensor.long() if tensor.dtype == torch.int32 else tensor.clone()

    return jax.tree.map(converted, arrays)


def _as_arrays(tensors: PyTree) -> PyTree:
    """Copy tensors, which may be views of parameters or of each other, to JAX arrays. Indices become int32."""
    device = default_device()

    def converted(tensor: torch.Tensor) -> jax.Array:
        return to_jax(tensor.int() if tensor.dtype == torch.int64 else tensor.detach().clone(), device)

    return jax.tree.map(converted, tensors)


def _placeholders(shapes: PyTree) -> PyTree:
    """Return tensors of ones, which are valid as activations, masks, lengths and indices."""
    return _as_tensors(jax.tree.map(lambda leaf: np.ones(leaf.shape, leaf.dtype), shapes))


def _floating(tensors: PyTree) -> list[torch.Tensor]:
    return [
        tensor for tensor in jax.tree.leaves(tensors) if tensor.is_floating_point() or tensor.is_complex()
    ]


def _pull_back(outputs: PyTree, cotangents: PyTree) -> None:
    pairs = zip(_floating(outputs), jax.tree.leaves(cotangents), strict=True)
    used = [(output, cotangent.to(output)) for output, cotangent in pairs if output.requires_grad]
    torch.autograd.backward([output for output, _ in used], [cotangent for _, cotangent in used])
