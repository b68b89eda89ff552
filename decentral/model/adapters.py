"""Problems from JAX, PyTorch, Flax and Equinox models.

Optional frameworks are imported on first use.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any

import jax
from jax.typing import DTypeLike

from decentral._internal.calls import within_call
from decentral._internal.placement import on_host
from decentral._internal.pytrees import PyTree
from decentral.errors import InvalidInput, MissingExtra
from decentral.model.jax_models.adapter import JaxModel
from decentral.model.jax_models.stage_functions import declare_stages
from decentral.model.training import ModelProblem

_FRAMEWORKS = ("torch", "flax", "equinox")
"""The packages that have an adapter. Each has an extra of the same name."""


def _adapter(framework: str, caller: str, part: str = "adapter") -> ModuleType:
    try:
        importlib.import_module(framework)
    except ModuleNotFoundError as error:
        raise MissingExtra(caller, framework, framework) from error
    return importlib.import_module(f"decentral.model.{framework}_models.{part}")


@within_call()
@on_host()
def from_loss(
    loss: Callable,
    params: PyTree | Callable[[jax.Array], PyTree],
    data: Any,
    *,
    state: PyTree = None,
    frozen: PyTree = None,
    evaluate: Callable | None = None,
    dtype: DTypeLike | None = None,
    compute_dtype: DTypeLike | None = None,
    mup_base: PyTree | Callable[[jax.Array], PyTree] = None,
    stages: Sequence | None = None,
    output_loss: Callable | None = None,
    **options: Any,
) -> ModelProblem:
    """Create a problem from a JAX loss on mini-batches.

    This function is also available as ``Problem.from_loss``.

    Args:
        loss: A pure function ``loss(params, state, batch, key) -> (loss, state)``. It returns the
            mean loss of the batch and the updated non-trainable state. The key is new for every
            batch, and serves for dropout and augmentation. A model that needs neither may pass
            ``loss(params, batch) -> loss``. A mean over anything but the samples, such as the
            labeled tokens, must be returned as a :class:`WeightedMean`.
        params: The initial trainable parameters, as a pytree of floating-point arrays or as a
            function of a JAX key. To tie parameters, store them once and use them
            twice in the loss.
        data: The training data, see :class:`ModelProblem`.
        state: The initial non-trainable state, such as BatchNorm statistics, as a pytree of arrays.
        frozen: Parameters that are not trained. They are stored once, are never sent, and get no
            weight decay. If they are given, ``loss`` and ``evaluate`` receive them as an
            additional last argument.
        evaluate: A pure function ``evaluate(params, state, batch)`` that runs the model in
            evaluation mode. It returns the mean loss, or a dictionary of metrics that includes
            ``"loss"``. If it is omitted, the function ``loss`` is used, and no perplexity is
            reported. The perplexity follows from the metric ``"log_perplexity"``, or else
            from ``"loss"``. Without ``state`` and ``frozen``, ``evaluate(params, batch)`` suffices.
        dtype: The type of the stored parameters, ``"float32"`` or ``"float64"``. The default is
            that of ``params``, but at least float32. Messages count 32 bits per value unless you
            set this argument.
        compute_dtype: The precision of the forward and backward passes. With ``"bfloat16"``, the
            parameters and the floating-point data are cast to bfloat16 before ``loss`` is called.
            The stored parameters, the optimizer and the non-trainable state still use ``dtype``. If
            ``params`` are bfloat16, the default is ``"bfloat16"``.
        mup_base: A narrower copy of the model's ``params``. It puts the model in the maximal update
            parametrization (µP), which rescales some initial weights (see :doc:`/learned`).
        stages: The layers, for pipelines and direct feedback alignment (see :doc:`/models`). They
            are a list or a dictionary of functions ``stage(params, x)`` from input to output. A
            dictionary gives each the entry of ``params`` with its name. A list gives each the entry
            at its position if ``params`` is a list, and otherwise all of ``params``. They must
            reproduce ``loss``, which is checked on one batch.
        output_loss: The function ``(output of the last stage, batch) -> mean loss``. By default it
            is derived from ``loss``, which is impossible if stages have auxiliary losses.
        **options: The keyword arguments of :class:`ModelProblem`, such as ``n``, ``batch_size``
            and the held-out sets ``validation`` and ``test``.

    Returns:
        The problem, for :func:`decentral.simulate`.

    Raises:
        InvalidInput: A function has the wrong arguments or return values, or an option is invalid.

    Warns:
        UserWarning: ``evaluate`` is missing, although ``loss`` draws random numbers or updates the
            state. The model is then evaluated in training mode.

    Example:
        >>> import numpy as np
        >>> from decentral import Problem
        >>> def loss(params, state, batch, key):
        ...     return ((batch["x"] @ params - batch["y"]) ** 2).mean(), state
        >>> x = np.random.default_rng(0).normal(size=(256, 3))
        >>> Problem.from_loss(
        ...     loss, np.zeros(3, np.float32), {"x": x, "y": x.sum(1)}, n=4, batch_size=16
        ... )
        <ModelProblem model: 3 trainable parameters, 4 workers, 256 samples>
    """
    model = JaxModel(
        loss,
        params,
        state=state,
        frozen=frozen,
        evaluate=evaluate,
        dtype=dtype,
        compute_dtype=compute_dtype,
    )
    if mup_base is not None:
        options["mup_base"] = lambda _: JaxModel(
            loss, mup_base, state=state, frozen=frozen, evaluate=evaluate, dtype=dtype
        )
    if stages is not None or output_loss is not None:
        declare_stages(model, stages, output_loss)
    return ModelProblem(model, data, **options)


@within_call()
def from_torch(
    module: Any,
    data: Any,
    loss: Callable | None = None,
    evaluate: Callable | None = None,
    compute_dtype: DTypeLike | None = None,
    *,
    state_buffers: Any = None,
    stages: Sequence | None = None,
    mup_base: Any = None,
    **options: Any,
) -> ModelProblem:
    """Create a problem from a PyTorch module.

    This function is also available as ``Problem.from_torch``.

    PyTorch computes the gradients, and the distributed algorithm runs in JAX. The two frameworks
    share the memory of the arrays. Training uses a copy of the module, so your module is never
    modified. The module's tensors are treated as follows:

    - Trainable parameters appear in the simulation result as a dictionary, under their names in
      ``module.named_parameters()``. Tied parameters appear once.
    - Parameters with ``requires_grad=False`` are frozen. All workers share them, and
      they are never sent.
    - Buffers that change during training, such as BatchNorm statistics, form each worker's
      non-trainable state.

    If the whole module is in evaluation mode, as after ``from_pretrained``, its copy is switched to
    training mode. If you have put only some layers in evaluation mode, they stay in that mode.

    Args:
        module: A ``torch.nn.Module``. A ``torch.compile`` wrapper is removed.
        data: The training data, such as a ``DataLoader`` that is split among ``n`` workers, or a
            list with one loader per worker. :class:`ModelProblem` describes all forms.
        loss: A function ``loss(module, batch)`` that returns the mean loss as a scalar tensor. The
            batch consists of tensors on the module's device. If ``loss`` is omitted, a default is
            chosen from the form of the data:

            - For pairs ``(x, y)`` with integer labels, which includes :class:`Tokens`, the default
              is the cross-entropy of the logits ``module(x)``. If the module has an argument
              ``targets``, as in nanoGPT, the loss that ``module(x, targets=y)`` returns
              is used instead.
            - For dictionaries with the key ``"labels"``, the default is ``module(**batch).loss``,
              as in Hugging Face.

        evaluate: A function ``evaluate(module, batch)`` that returns the mean loss, or a dictionary
            of metrics that includes ``"loss"``. It is called in evaluation mode and without
            gradients. If it is omitted, ``loss`` is used. If ``loss`` is omitted too, the default
            loss and the accuracy are reported.
        compute_dtype: With ``"bfloat16"``, the loss runs under ``torch.autocast``, while the
            parameters and the optimizer stay in float32. This is the default for a module with
            bfloat16 parameters.
        state_buffers: The names, or shell-style patterns, of further buffers that belong to each
            worker's non-trainable state. Buffers that change in the first batch are detected
            automatically, so list only those that change later.
        stages: The blocks between which pipelines and direct feedback alignment cut the forward
            pass, as a list of submodules or their names, or as the name of such a list. The default
            is the ``Sequential`` or ``ModuleList`` with the most parameters. The blocks must run
            once and in order, and take the activations as their first argument.
        mup_base: A narrower copy of the model. It puts the model in the maximal update
            parametrization (µP), which rescales some initial weights (see :doc:`/learned`).
        **options: The keyword arguments of :class:`ModelProblem`, such as ``n``, ``batch_size``
            and the held-out sets ``validation`` and ``test``.

    Returns:
        The problem, for :func:`decentral.simulate`.

    Raises:
        MissingExtra: PyTorch is not installed.
        InvalidInput: The module is unsupported, the loss fails on the first batch, or an option is
            invalid. A module is unsupported if its forward pass modifies a parameter, or if it is
            wrapped for parallel training, compiled to TorchScript, quantized, lazily
            initialized or in float16.
    """
    adapt = _adapter("torch", "from_torch", part="stages").StagedTorchModel
    model = adapt(module, loss, evaluate, compute_dtype, state_buffers, stages=stages)
    if mup_base is not None:
        options["mup_base"] = lambda _: adapt(mup_base, loss, evaluate, compute_dtype, None)
    return ModelProblem(model, data, **options)


@within_call()
def from_flax(
    module: Any,
    data: Any,
    loss: Callable | None = None,
    evaluate: Callable | None = None,
    compute_dtype: DTypeLike | None = None,
    *,
    variables: Any = None,
    frozen: Any = None,
    stages: Sequence | None = None,
    mup_base: Any = None,
    **options: Any,
) -> ModelProblem:
    """Create a problem from a Flax NNX or Linen module.

    This function is also available as ``Problem.from_flax``.

    Training never modifies your module. The simulation result holds the trained parameters as a
    flat dictionary with dotted names as keys, such as ``"encoder.kernel"``. Frozen parameters have
    the value None in this dictionary.

    Variables other than parameters, such as BatchNorm statistics, form each worker's non-trainable
    state. Flax's random number generators are not part of this state, because they are seeded anew
    for every batch.

    Args:
        module: A ``flax.nnx.Module``, or a ``flax.linen.Module`` together with ``variables``.
        data: The training data, see :class:`ModelProblem`.
        loss: A function ``loss(module, batch)`` that returns the mean loss. The function receives
            an NNX module in training mode, or a Linen module that is bound to its variables and
            random generators. The function may also take the arguments ``key`` (a JAX random key)
            and ``train`` (True during training).

            ``loss`` may be omitted if the data are :class:`Tokens` or pairs ``(x, y)`` with integer
            labels. The default loss is the cross-entropy of the logits ``module(x)``. The default
            loss selects training or evaluation mode by passing each of the following arguments if
            the module accepts it: ``train``, ``training``, ``is_training``, ``deterministic``
            and ``use_running_average``.
        evaluate: A function with the arguments of ``loss`` that is used for evaluation. It returns
            the mean loss, or a dictionary of metrics that includes ``"loss"``. If it is
            omitted, ``loss`` is used. If ``loss`` is omitted too, the default loss and the
            accuracy are reported.
        compute_dtype: With ``"bfloat16"``, the forward and backward passes run in that precision
            (see :func:`from_loss`).
        variables: For a Linen module, the dictionary that ``module.init`` returns.
        frozen: The parameters that are not trained, as a shell-style pattern such as
            ``"encoder.*"``, a list of patterns, or a function of the dotted name.
        stages: The steps of the forward pass, for pipelines and direct feedback alignment. Each is
            a submodule, its name, a new module around submodules, or a function. A ``Sequential``
            container needs no list.
        mup_base: A narrower copy of the model, or a Linen pair (module, variables). It puts the
            model in the maximal update parametrization (µP), which rescales some initial weights
            (see :doc:`/learned`).
        **options: The keyword arguments of :class:`ModelProblem`, such as ``n``, ``batch_size``
            and the held-out sets ``validation`` and ``test``.

    Returns:
        The problem, for :func:`decentral.simulate`.

    Raises:
        MissingExtra: Flax is not installed.
        InvalidInput: ``loss`` is omitted although the data do not suit the default loss, a Linen
            module still runs in training mode during evaluation, or an argument is invalid.
    """
    adapter = _adapter("flax", "from_flax")
    model = adapter.make_model(
        module, loss, evaluate, variables, frozen, stages, compute_dtype=compute_dtype
    )

    def narrow(batch: Any) -> Any:
        base, base_variables = adapter.with_variables(mup_base, module, batch)
        return adapter.make_model(base, loss, evaluate, base_variables, frozen)

    if mup_base is not None:
        options["mup_base"] = narrow
    return ModelProblem(model, data, **options)


@within_call()
def from_equinox(
    model: Any,
    data: Any,
    loss: Callable | None = None,
    evaluate: Callable | None = None,
    compute_dtype: DTypeLike | None = None,
    *,
    state: Any = None,
    frozen: Any = None,
    stages: Sequence | None = None,
    mup_base: Any = None,
    **options: Any,
) -> ModelProblem:
    """Create a problem from an Equinox model.

    This function is also available as ``Problem.from_equinox``.

    All floating-point arrays of the model are parameters. The simulation result holds the trained
    parameters as a flat dictionary with dotted names as keys, such as ``"layers.0.weight"``. Frozen
    parameters have the value None in this dictionary. To tie parameters, use ``eqx.nn.Shared``.

    Args:
        model: An ``equinox.Module``.
        data: The training data, see :class:`ModelProblem`.
        loss: A function ``loss(model, batch)`` that returns the mean loss. If ``state`` is given,
            the function must instead be ``loss(model, state, batch) -> (loss, state)``. In both
            forms, it may take a further argument ``key`` to receive a JAX random key.

            ``loss`` may be omitted if the data are :class:`Tokens` or pairs ``(x, y)`` with integer
            labels. The default loss applies the model to each sample, and takes the
            cross-entropy of the logits.
        evaluate: A function with the arguments of ``loss``, which receives the model in inference
            mode. It returns the mean loss, or a dictionary of metrics that includes
            ``"loss"``. If it is omitted, ``loss`` is used. If ``loss`` is omitted too, the default
            loss and the accuracy are reported.
        compute_dtype: With ``"bfloat16"``, the forward and backward passes run in that precision
            (see :func:`from_loss`).
        state: The ``eqx.nn.State`` of a model with stateful layers such as BatchNorm.
        frozen: The parameters that are not trained, as a shell-style pattern such as
            ``"layers.0.*"``, a list of patterns, or a function of the dotted name.
        stages: The steps of the forward pass, for pipelines and direct feedback alignment. Each is
            a submodule, its name, a new module around submodules, or a function. A ``Sequential``
            container needs no list.
        mup_base: A narrower copy of the model, or a pair of it and its state. It puts the model in
            the maximal update parametrization (µP), which rescales some initial weights
            (see :doc:`/learned`).
        **options: The keyword arguments of :class:`ModelProblem`, such as ``n``, ``batch_size``
            and the held-out sets ``validation`` and ``test``.

    Returns:
        The problem, for :func:`decentral.simulate`.

    Raises:
        MissingExtra: Equinox is not installed.
        InvalidInput: ``loss`` is omitted although the data do not suit the default loss, ``state``
            is omitted although the model has stateful layers, or an argument is invalid.
    """
    adapter = _adapter("equinox", "from_equinox")
    adapted = adapter.make_model(
        model, loss, evaluate, state, frozen, stages, compute_dtype=compute_dtype
    )
    if mup_base is not None:
        base, base_state = mup_base if isinstance(mup_base, tuple) else (mup_base, state)
        options["mup_base"] = lambda _: adapter.make_model(base, loss, evaluate, base_state, frozen)
    return ModelProblem(adapted, data, **options)


def Reversible(block: Any, axis: int | None = None) -> Any:
    """Create a residual layer whose input PETRA reconstructs from its output instead of storing it.

    The layer splits its input into two halves ``(a, b)`` and returns the concatenation of
    ``(b + block(a), a)``, so two layers in a row update both halves (Gomez et al., 2017, "The
    Reversible Residual Network"). Given a pair, it returns a pair.

    Args:
        block: A PyTorch, Flax or Equinox module that preserves the shape of one half. It may use
            dropout and BatchNorm.
        axis: The axis to split. The default is the channel axis if the block has a convolution, and
            otherwise the last axis.

    Returns:
        A module of the block's framework, with the attribute ``block`` and the method ``inverse``.

    Raises:
        InvalidInput: The block is not a module of these frameworks.
    """
    for framework in _FRAMEWORKS:
        if framework in _packages(block):
            return _adapter(framework, "Reversible", "layers").Reversible(block, axis)
    advice = "For JAX functions, use decentral.problem.reversible."
    raise InvalidInput("block", type(block).__name__, "a PyTorch, Flax or Equinox module", advice)


def _packages(module: Any) -> set[str]:
    """Return the packages from whose class ``Module`` an object derives."""
    return {
        base.__module__.partition(".")[0]
        for base in type(module).__mro__
        if base.__name__ == "Module"
    }


def load_into(model: Any, params: PyTree, state: PyTree) -> Any:
    """Load trained parameters and state into a PyTorch, Flax or Equinox model, and return it.

    This implements :meth:`decentral.Result.load_into`.
    """
    is_pair = isinstance(model, tuple) and len(model) == 2
    packages = _packages(model[0] if is_pair else model)
    if isinstance(model, Mapping) and "params" in model:
        packages = {"flax"}
    for framework in ("equinox",) if is_pair else _FRAMEWORKS:
        if framework in packages:
            return _adapter(framework, "load_into").load_into(model, params, state)
    allowed = (
        "a PyTorch, NNX or Equinox module, Linen variables, or a pair of an Equinox "
        "model and its state"
    )
    raise InvalidInput("model", type(model).__name__, allowed)


def own_step(groups: Any, learning_rate: Any, schedule: Any) -> Any:
    """Return the optax transformation in which PyTorch optimizers run their own step."""
    steps = _adapter("torch", "Optimizer", "own_step")
    return steps.transformation_of(groups, learning_rate, schedule)
