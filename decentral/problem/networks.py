"""Small built-in neural network problems: MLP, CNN, RevNet, transformer and mixture of experts.

Each architecture is a function that takes a data set and returns a sequence of stages. The decorator :func:`network` turns it
into a function that creates a problem and accepts the arguments of the data set, the architecture and the partition together.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral.data.builtin import DataSet, labeled, markov
from decentral.errors import Conflict, InvalidInput, check_choice, check_flag, check_integer, check_number
from decentral.model.mup import PARAMETRIZATIONS, Role
from decentral.model.zoo.layers import (
    Layer,
    attended,
    attention_scores,
    batch_norm,
    convolution,
    cross_entropy,
    dense,
    halved,
    layer_norm,
    layers,
    mup_layer,
    neutral,
    one_hot,
)
from decentral.model.zoo.precision import product
from decentral.problem.stages import Stage, StagedProblem, from_stages, models_of, residual
from decentral.pytrees import PyTree


@dataclasses.dataclass(frozen=True)
class Chain:
    """The architecture of a neural network, as a sequence of stages. A stage is a layer or a block of layers.

    Attributes:
        kinds: A dict from a name to the definition of a stage.
        order: The names of the stages from input to output, as keys of ``kinds``. A name may repeat, as in
            ``["stem", "block", "block", "head"]``.
        loss: The function ``(model output, labels) -> scalar`` that returns the mean loss of a batch.
        recorded: The name of a value that the stages compute internally and that should be reported as a metric, or None. An
            example is the load of each expert in a mixture of experts.
        derived: A function that computes additional metrics from the dict of mean validation metrics, such as the peak signal-to-noise
            ratio from the loss.
    """

    kinds: dict[str, Stage]
    order: Sequence[str]
    loss: Callable[[jax.Array, jax.Array], jax.Array] = cross_entropy
    recorded: str | None = None
    derived: Callable[[dict[str, jax.Array]], dict[str, jax.Array]] = lambda means: {}


# -- from networks to problems -----------------------------------------------------------------------------------------


def network(
    source: Callable[..., DataSet], **defaults: Any
) -> Callable[[Callable[..., Chain]], Callable[..., StagedProblem]]:
    """Return a decorator that turns the definition of a neural network into a function that creates a training problem.

    Built-in problems such as ``mlp`` are defined in this way. The function under the decorator takes a data set and returns the
    network's architecture as a ``Chain``. After decoration, it instead takes the number of workers ``n`` and does the following:

    1. It loads the data set by calling ``source``.
    2. It builds the architecture by calling the original function.
    3. It distributes the data and the model among the workers by calling :func:`on_workers`.

    It accepts the keyword arguments of all three functions, and passes each one to the function that declares it.

    Args:
        source: The function that returns the data set. It takes only keyword arguments.
        **defaults: New default values for any of the keyword arguments.
    """

    def decorated(recipe: Callable[..., Chain]) -> Callable[..., StagedProblem]:
        keywords = {
            part: {
                name: parameter
                for name, parameter in inspect.signature(part, eval_str=True).parameters.items()
                if parameter.kind is inspect.Parameter.KEYWORD_ONLY
            }
            for part in (source, recipe, on_workers)
        }
        arguments = {name: one for of_part in keywords.values() for name, one in of_part.items()}
        arguments |= {name: arguments[name].replace(default=value) for name, value in defaults.items()}
        n = inspect.Parameter("n", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=int)
        signature = inspect.Signature([n, *arguments.values()], return_annotation=StagedProblem)

        def problem(*args: Any, **given: Any) -> StagedProblem:
            bound = signature.bind(*args, **given)
            bound.apply_defaults()

            def call(part: Callable, *first: Any) -> Any:
                return part(*first, **{name: bound.arguments[name] for name in keywords[part]})

            samples = call(source)
            name = "_".join(filter(None, (recipe.__name__, samples.name)))
            return call(on_workers, bound.arguments["n"], name, samples, call(recipe, samples))

        for attribute in ("__name__", "__qualname__", "__doc__", "__module__"):
            setattr(problem, attribute, getattr(recipe, attribute))
        vars(problem)["__signature__"] = signature
        problem.__annotations__ = {name: one.annotation for name, one in signature.parameters.items()}
        return problem

    return decorated


def on_workers(
    n: int,
    name: str,
    samples: DataSet,
    chain: Chain,
    *,
    pipeline: bool = False,
    partition: str = "iid",
    alpha: float = 1.0,
    weights: str = "workers",
    batch_size: int | None = None,
    sampling: str = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> StagedProblem:
    """Create a problem in which ``n`` workers train the neural network ``chain`` on the data set ``samples``.

    Each worker holds the whole model and gets its own part of the data. If ``pipeline`` is True, each worker holds one stage of
    the model instead, and each pipeline gets its own part of the data. The keyword arguments are described in ``mlp``.
    """
    count = models_of(n, len(chain.order), pipeline)
    check_choice("problem.initial", initial, ("common", "per_worker"))
    if samples.joined and weights == "samples":
        raise Conflict(
            "problem.weights",
            f"In the problem {name}, the data of each worker form a single sample, so weighting the workers by their number of "
            "samples (weights = 'samples') has no effect. Set weights to 'workers'.",
            got=weights,
        )
    in_batches = sampling == "shuffle" and batch_size is not None  # Each worker then needs a full batch.
    at_least = check_integer("problem.batch_size", batch_size) if in_batches else 1
    return from_stages(
        {kind: chain.kinds[kind] for kind in dict.fromkeys(chain.order)},
        chain.order,
        samples.partitioned(count, partition, seed, alpha, at_least),
        n=n,
        pipeline=pipeline,
        batch_size=batch_size,
        loss=chain.loss,
        validation=samples.validation,
        recorded=chain.recorded,
        derived=chain.derived,
        weights=weights,
        sampling=sampling,
        best_loss=samples.language.entropy_rate if samples.language else None,
        initial_per_worker=initial == "per_worker",
        dtype=dtype,
        name=name,
    )


# -- parts of networks -------------------------------------------------------------------------------------------------

ACTIVATIONS = {"relu": jax.nn.relu, "tanh": jnp.tanh, "gelu": jax.nn.gelu}


class Linear(NamedTuple):
    """The functions that initialize and apply the linear layers of a neural network.

    Attributes:
        draw: The function ``(key, shape) -> params`` that initializes a hidden layer.
        apply: The function ``(params, x) -> x W + b`` of a hidden layer.
        draw_last: The function that initializes the output layer.
        apply_last: The function that applies the output layer.
        is_mup: Whether the layers use the maximal update parametrization (µP).
    """

    draw: Layer
    apply: Callable[[PyTree, jax.Array], jax.Array]
    draw_last: Layer
    apply_last: Callable[[PyTree, jax.Array], jax.Array]
    is_mup: bool = False


def linear(
    initialization: str, precision: str = "float32", parametrization: str = "standard", mup_bias: float = 1.0
) -> Linear:
    """Return the functions that initialize and apply the linear layers of a neural network, as a ``Linear`` tuple.

    ``initialization``, ``precision`` and ``parametrization`` are described in ``mlp``. The output layer always uses full
    precision.

    In the maximal update parametrization (µP), the output layer starts at zero and its output is divided by its fan-in. The
    biases of the other layers are then drawn with the standard deviation ``mup_bias``.
    """
    apply = functools.partial(dense, multiply=product(precision))
    if check_choice("problem.parametrization", parametrization, PARAMETRIZATIONS) == "standard":
        draw = layers(initialization)
        return Linear(draw, apply, draw, dense)
    if initialization != "pytorch":
        raise Conflict(
            "problem.initialization",
            f"parametrization = 'mup' defines its own initialization, but initialization is {initialization!r}. "
            "Remove problem.initialization.",
            got=initialization,
        )

    def zeros(key: jax.Array, shape: tuple[int, ...]) -> dict[str, jax.Array]:
        return {"weight": jnp.zeros(shape, jnp.float32), "bias": jnp.zeros(shape[1:], jnp.float32)}

    def over_fan_in(p: PyTree, x: jax.Array) -> jax.Array:
        return dense(p, x) / x.shape[-1]

    return Linear(functools.partial(mup_layer, bias=mup_bias), apply, zeros, over_fan_in, is_mup=True)


def with_roles(kinds: dict[str, Stage]) -> dict[str, Stage]:
    """Label each parameter tensor of a neural network as an input weight, a hidden weight, an output weight or a vector.

    The maximal update parametrization (µP) needs these labels (roles) to scale the updates of each tensor.

    Args:
        kinds: The network's stages (layers or blocks) by name, ordered from input to output.

    Returns:
        A dict with the same keys, holding copies of the stages in which the field ``roles`` is set.
    """
    first, *_, last = kinds

    def roles(name: str, stage: Stage) -> PyTree:
        kind = {first: "input", last: "output"}.get(name, "hidden")
        return jax.tree.map(
            lambda leaf: Role("vector", 1, *leaf.shape) if leaf.ndim == 1 else Role(kind, *leaf.shape),
            jax.eval_shape(stage.init, jax.random.key(0)),
        )

    return {name: dataclasses.replace(stage, roles=roles(name, stage)) for name, stage in kinds.items()}


def streams(reversible: bool) -> tuple[int, Callable, Callable]:
    """Return the number of activation streams of a residual network, and the functions ``split`` and ``join`` for them.

    A reversible network carries its activations as two arrays, called streams. ``split`` divides an array's channels into these
    two halves, and ``join`` concatenates them again. An ordinary network has one stream, and both functions are the identity.
    """
    check_flag("problem.reversible", reversible)
    if not reversible:
        return 1, lambda x: x, lambda x: x
    return 2, lambda x: tuple(jnp.split(x, 2, axis=-1)), lambda pair: jnp.concatenate(pair, axis=-1)


def _sizes(name: str, sizes: Any) -> tuple[int, ...]:
    if not isinstance(sizes, tuple | list):
        raise InvalidInput(name, sizes, "a list of positive integers")
    return tuple(check_integer(name, size) for size in sizes)


def fully_connected(
    inputs: int,
    hidden: Sequence[int],
    outputs: int,
    linears: Linear,
    *,
    activation: Callable[[jax.Array], jax.Array] = jnp.tanh,
    encode: Callable[[jax.Array], jax.Array] = lambda x: x.reshape(len(x), -1),
    blocks: int = 0,
    reversible: bool = False,
) -> Chain:
    """Build a fully connected network with one stage for each hidden layer, each residual block and the output layer.

    Args:
        inputs: The number of input features after ``encode``.
        hidden: The width of each hidden layer.
        outputs: The number of outputs.
        linears: The functions that initialize and apply the linear layers.
        activation: The nonlinearity of the hidden layers and the residual blocks.
        encode: The function that converts a batch of samples to the input of the first layer.
        blocks: The number of residual blocks ``x + activation(x W + b)``, which are as wide as the last hidden layer.
        reversible: Whether the residual blocks are reversible. Such blocks work on a pair of arrays. There must then be a single
            hidden layer, which produces this pair and has no activation function.
    """
    hidden = _sizes("problem.hidden", hidden)
    count, split, joined = streams(reversible)
    if check_integer("problem.blocks", blocks, 0) and not hidden:
        message = (
            f"The {blocks} residual blocks take their width from the last hidden layer, but hidden is empty. "
            "Add a layer width to hidden."
        )
        raise Conflict("problem.hidden", message, got=[])
    if reversible and len(hidden) != 1:
        message = f"A reversible network needs exactly one hidden layer, but hidden is {list(hidden)}. Give a single width."
        raise Conflict("problem.hidden", message, got=list(hidden))
    if reversible and not blocks:
        message = "A reversible network needs residual blocks, but blocks is 0. Set blocks to at least 1, or remove reversible."
        raise Conflict("problem.blocks", message, got=0)
    kinds, order = {}, []

    def add(
        name: str, draw: Layer, shape: tuple[int, int], outputs: Callable, give: Callable, shown: str
    ) -> None:
        order.append(name)
        kinds[name] = Stage(
            lambda key: draw(key, shape),
            lambda p, x: give(outputs(p, x)),
            inside=lambda p, x: {shown: outputs(p, x)},
        )

    width = inputs
    for number, units in enumerate(hidden):
        name, take = (f"layer_{width}_{units}", lambda x: x) if number else ("stem", encode)
        shape, give = (width, count * units), split if reversible else activation
        add(name, linears.draw, shape, lambda p, x, take=take: linears.apply(p, take(x)), give, "layer")
        width = units
    if blocks:
        kinds["block"] = residual(
            lambda key: linears.draw(key, (width, width)),
            lambda p, x: activation(linears.apply(p, x)),
            reversible=reversible,
            inside=lambda p, x: {"layer": linears.apply(p, x)},
        )
        order += ["block"] * blocks
    take = joined if hidden else encode
    shape = (count * width, outputs)
    add("head", linears.draw_last, shape, lambda p, x: linears.apply_last(p, take(x)), lambda x: x, "logits")
    return Chain(with_roles(kinds) if linears.is_mup else kinds, order)


def language_model(
    samples: DataSet,
    width: int,
    heads: int,
    blocks: int,
    linears: Linear,
    feed_forward: tuple[Callable, Callable],
    *,
    reversible: bool = False,
    balance: float | None = None,
) -> Chain:
    """Build the architecture of a causal transformer, as a sequence of stages.

    The model consists of token and position embeddings, transformer blocks, a final layer normalization and an output layer. Each
    block has an attention layer and a feed-forward layer, and normalizes the input of each. The two layers together form the
    block's single residual branch.

    Args:
        samples: The data set of token sequences.
        width: The model dimension, which must be a multiple of ``heads``.
        heads: The number of attention heads.
        blocks: The number of transformer blocks.
        linears: The functions that initialize and apply the linear layers.
        feed_forward: The functions ``init(key) -> params`` and ``apply(params, x) -> (output, intermediates)`` of the
            feed-forward layer, where ``intermediates`` is a dict of arrays.
        reversible: Whether the blocks are reversible. The activations are then a pair of arrays, each of size ``width``.
        balance: The weight of the load-balancing loss in a mixture of experts, or None if there are no experts. Each block
            reports this loss as ``intermediates["balance"]``, and the mean over the blocks is used.
    """
    check_integer("problem.heads", heads)
    if check_integer("problem.width", width) % heads:
        raise InvalidInput("problem.width", width, f"a multiple of the number of heads, which is {heads}")
    count, split, joined = streams(reversible)
    shapes = {"tokens": (samples.classes, count * width), "positions": (*samples.shape, count * width)}
    init_feed_forward, apply_feed_forward = feed_forward

    def embeddings(key: jax.Array) -> PyTree:
        draws = zip(jax.random.split(key), shapes.items(), strict=True)
        scale = 1.0 if linears.is_mup else 0.02
        return {name: scale * jax.random.normal(one, shape, jnp.float32) for one, (name, shape) in draws}

    def embedded(p: PyTree, x: jax.Array) -> jax.Array:
        return one_hot(x, p["tokens"]) + p["positions"]

    def block(key: jax.Array) -> PyTree:
        keys = jax.random.split(key, 3)
        return {
            "norm_1": neutral(width),
            "mix": linears.draw(keys[0], (width, 3 * width)),
            "out": linears.draw(keys[1], (width, width)),
            "norm_2": neutral(width),
            "feed_forward": init_feed_forward(keys[2]),
        }

    def inside(p: PyTree, x: jax.Array) -> dict[str, jax.Array]:
        mixed = linears.apply(p["mix"], layer_norm(p["norm_1"], x))
        scores = attention_scores(mixed, heads, -1.0 if linears.is_mup else -0.5)
        attention = linears.apply(p["out"], attended(scores, mixed, heads))
        change, intermediates = apply_feed_forward(p["feed_forward"], layer_norm(p["norm_2"], x + attention))
        return {"scores": scores, "attention": attention, "feed-forward": change} | intermediates

    def branch(p: PyTree, x: jax.Array) -> jax.Array:
        intermediates = inside(p, x)
        return intermediates["attention"] + intermediates["feed-forward"]

    def head(key: jax.Array) -> PyTree:
        return {
            "norm": neutral(count * width),
            "dense": linears.draw_last(key, (count * width, samples.classes)),
        }

    def scores(p: PyTree, x: PyTree) -> jax.Array:
        return linears.apply_last(p["dense"], layer_norm(p["norm"], joined(x)))

    def balanced(p: PyTree, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        intermediates = inside(p, x)
        return intermediates["attention"] + intermediates["feed-forward"], (
            balance or 0
        ) / blocks * intermediates["balance"]

    has_experts = balance is not None
    kinds = {
        "stem": Stage(
            embeddings, lambda p, x: split(embedded(p, x)), inside=lambda p, x: {"embedding": embedded(p, x)}
        ),
        "block": residual(
            block,
            branch,
            reversible=reversible,
            inside=inside,
            branch_with_loss=balanced if has_experts else None,
        ),
        "head": Stage(head, scores, inside=lambda p, x: {"logits": scores(p, x)}),
    }
    order = ("stem", *["block"] * check_integer("problem.blocks", blocks), "head")
    return Chain(
        with_roles(kinds) if linears.is_mup else kinds, order, recorded="load_expert" if has_experts else None
    )


# -- networks ----------------------------------------------------------------------------------------------------------


@network(labeled)
def mlp(
    samples: DataSet,
    *,
    hidden: tuple[int, ...] = (32,),
    activation: str = "relu",
    blocks: int = 0,
    reversible: bool = False,
    initialization: str = "pytorch",
    precision: str = "float32",
    parametrization: str = "standard",
) -> Chain:
    """Create a classification problem for a multilayer perceptron (MLP) with the softmax cross-entropy loss.

    With layer sizes 64-32-10, the model has 2,410 parameters, and with 784-128-10 it has 101,770. For pipeline parallelism, each
    layer is one stage.

    With ``parametrization="mup"``, the model uses the maximal update parametrization (µP). The model is then initialized and
    scaled as follows:

    - The hidden layers' weights are drawn from N(0, 1 / fan_in), truncated at two standard deviations. The resulting standard
      deviation is ``0.88 / sqrt(fan_in)``.
    - The hidden layers' biases are drawn from N(0, 1).
    - The output layer starts at zero, and its output is divided by its fan-in.

    The µP model matches the MLP of µLO, a paper on learned optimizers (https://arxiv.org/abs/2406.00153), and is tested against
    runs of the µLO code. µP would also allow zero biases, but the published learned optimizers were trained with random ones.

    Args:
        n: The number of workers.
        data: The data set: ``"digits"``, ``"clusters"``, ``"mixture"``, ``"parity"``, ``"teacher"``, ``"mnist"``, ``"cifar10"``
            or ``"libsvm"``.
        path: The location of the local files for ``"cifar10"`` and ``"libsvm"``.
        scaling: The scaling of the pixels of ``"digits"`` and ``"mnist"``. ``"standard"`` (the default) standardizes them, and
            ``"range"`` maps them to [0, 1].
        hidden: The width of each hidden layer.
        activation: The nonlinearity: ``"relu"``, ``"tanh"`` or ``"gelu"``.
        blocks: The number of residual blocks ``x + activation(x W + b)`` that follow the hidden layers. They have the width of
            the last hidden layer.
        reversible: Whether the residual blocks are reversible. A pipeline can then reconstruct the blocks' inputs instead of
            storing them, as the method PETRA does. This option needs exactly one entry in ``hidden``. That layer then has no
            activation function, and produces the pair of arrays on which reversible blocks work.
        pipeline: Whether to use pipeline parallelism. Each worker then holds one stage, and the data are partitioned among the
            pipelines. Otherwise each worker holds the whole model.
        partition: The data split: ``"iid"``, or the non-IID ``"label"`` or ``"dirichlet"`` (see :func:`partition`). With
            ``"shared"``, the data are not split, and every worker samples independently from the whole training set, as in the
            experiments of the A2CiD2 paper.
        alpha: The concentration parameter of the ``"dirichlet"`` partition. Smaller values give more heterogeneous data.
        weights: ``"workers"`` weights all workers equally in the objective, and ``"samples"`` weights all samples equally.
        validation_fraction: The fraction of the samples that is held out (0.2 by default), for data sets without a fixed validation set.
        batch_size: The number of samples per gradient. None gives full gradients, which pipelines and direct feedback
            alignment do not support.
        sampling: ``"replacement"`` draws each mini-batch with replacement. ``"shuffle"`` goes through a worker's samples in a
            new random order in every epoch.
        initialization: The weight initializer: ``"pytorch"`` for PyTorch's default, or ``"he_normal"``, ``"he_uniform"``,
            ``"lecun_normal"``, ``"lecun_uniform"``, ``"glorot_normal"`` or ``"glorot_uniform"``.
        precision: The low-precision format to emulate in the hidden layers. The operands of these layers' matrix products are
            rounded to ``"bfloat16"``, ``"mxfp8"`` (float8 with one scale per block) or ``"fp8_tensor"`` (float8 with one scale
            per tensor). ``"float32"`` applies no rounding.
        parametrization: ``"standard"``, or ``"mup"`` for the maximal update parametrization (µP), in which hyperparameters
            transfer between widths. Set the optimizer's ``parametrization`` to the same value.
        initial: ``"common"`` starts all workers from the same random parameters, and ``"per_worker"`` from independent ones.
        seed: The seed of the data, the train/test split and the partition. The initial parameters depend on the run's seed.
        dtype: ``"float32"``, or ``"float64"`` if JAX's x64 mode is enabled.

    Returns:
        A problem that reports the loss and the accuracy.

    Raises:
        InvalidInput: An argument is out of range or conflicts with another one, or the data cannot be read.

    Example:
        >>> import jax
        >>> import decentral
        >>> problem = decentral.problem.mlp(n=8, data="digits", hidden=(32,), partition="dirichlet", batch_size=16)
        >>> [layer["weight"].shape for layer in problem.initial(jax.random.key(0))]
        [(64, 32), (32, 10)]
    """
    linears = linear(initialization, precision, parametrization)
    if linears.is_mup and not hidden:
        message = (
            "parametrization = 'mup' needs at least one hidden layer, but hidden is empty. "
            "Add a layer width to hidden, or set parametrization to 'standard'."
        )
        raise Conflict("problem.hidden", message, got=[])
    return fully_connected(
        math.prod(samples.shape), hidden, samples.classes, linears,
        activation=ACTIVATIONS[check_choice("problem.activation", activation, ACTIVATIONS)],
        blocks=blocks, reversible=reversible,
    )  # fmt: skip


@network(labeled)
def cnn(samples: DataSet, *, channels: tuple[int, ...] = (16, 32), initialization: str = "pytorch") -> Chain:
    """Create an image classification problem for a small convolutional network with the softmax cross-entropy loss.

    Each entry of ``channels`` adds a layer that consists of a zero-padded 3 x 3 convolution, a ReLU and 2 x 2 max pooling. One
    dense layer follows. For pipeline parallelism, each layer is one stage. The default model has 6,090 parameters for the 8 x 8
    digits, 20,490 for MNIST and 25,578 for CIFAR-10.

    Further arguments, such as ``data``, ``partition`` and ``batch_size``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        channels: The number of output channels of each convolution. Each layer halves the height and width of the image.

    Raises:
        InvalidInput: The samples are not images, or are too small for this number of layers.
    """
    *space, depth = samples.shape
    channels = _sizes("problem.channels", channels)
    if len(space) != 2 or min(space) < 2 ** len(channels):
        raise Conflict(
            "problem.data",
            f"A cnn with {len(channels)} convolutions needs images of at least {2 ** len(channels)} pixels per side, but the "
            f"samples have shape {tuple(samples.shape)}. Use the problem mlp instead, or give fewer entries in problem.channels.",
        )
    layer, widths = layers(initialization), (depth, *channels)
    left = math.prod(side // 2 ** len(channels) for side in space) * widths[-1]
    shapes = [(3, 3, *pair) for pair in itertools.pairwise(widths)]
    kinds = {
        f"layer_{number}": Stage(
            lambda key, shape=shape: layer(key, shape), lambda p, x: halved(jax.nn.relu(convolution(p, x)))
        )
        for number, shape in enumerate(shapes, 1)
    }
    kinds["head"] = Stage(
        lambda key: layer(key, (left, samples.classes)), lambda p, x: dense(p, x.reshape(len(x), -1))
    )
    return Chain(kinds, tuple(kinds))


@network(labeled, batch_size=32)
def revnet(
    samples: DataSet,
    *,
    widths: tuple[int, ...] = (8, 16),
    blocks: tuple[int, ...] = (2, 2),
    initialization: str = "pytorch",
) -> Chain:
    """Create an image classification problem for a reversible residual network (RevNet).

    The reversible blocks work on a pair of arrays, called *streams*. From input to output, the model consists of:

    - A 3 x 3 convolution with batch normalization and ReLU, whose channels are split into the two streams.
    - Groups of reversible residual blocks. Each group except the first starts with a downsampling block.
    - Global average pooling and a dense layer.

    Batch normalization always uses the statistics of the current batch, even during evaluation (see :class:`StagedProblem`). For
    RevNet18, set ``widths=(64, 128, 256, 512)`` and ``blocks=(2, 2, 2, 2)``, which gives 10 pipeline stages.

    Further arguments, such as ``partition``, ``batch_size`` and ``pipeline``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        data: The data set: ``"digits"``, ``"mnist"`` or ``"cifar10"``.
        widths: The number of channels per stream in each group.
        blocks: The number of blocks in each group, including its downsampling block. The model has ``2 + sum(blocks)`` pipeline
            stages.

    Raises:
        InvalidInput: The samples are not images, or ``widths`` and ``blocks`` differ in length.
    """
    widths, blocks = _sizes("problem.widths", widths), _sizes("problem.blocks", blocks)
    if not widths or len(blocks) != len(widths):
        raise InvalidInput(
            "problem.blocks",
            blocks,
            f"one block count for each of the {len(widths)} entries of problem.widths",
        )
    if len(samples.shape) != 3:
        raise Conflict(
            "problem.data",
            f"revnet needs images, but the samples have shape {samples.shape}. Use 'digits', 'mnist' or 'cifar10'.",
        )
    layer, depth, (_, split, joined) = layers(initialization), samples.shape[-1], streams(reversible=True)
    kinds = {
        "stem": Stage(
            lambda key: {"conv": layer(key, (3, 3, depth, 2 * widths[0])), "norm": neutral(2 * widths[0])},
            lambda p, x: split(jax.nn.relu(batch_norm(p["norm"], convolution(p["conv"], x)))),
        )
    }
    order = ["stem"]
    for group, (width, number) in enumerate(zip(widths, blocks, strict=True)):
        names = [f"block_{group}"] * number
        kinds[names[0]] = residual_block(width, initialization=initialization)
        if group:
            names[0] = f"down_{group}"
            kinds[names[0]] = down_sampling_block(widths[group - 1], width, initialization=initialization)
        order += names
    kinds["head"] = Stage(
        lambda key: layer(key, (2 * widths[-1], samples.classes)),
        lambda p, pair: dense(p, joined(pair).mean((1, 2))),
    )
    return Chain(kinds, (*order, "head"))


def residual_block(width: int, *, initialization: str = "pytorch") -> Stage:
    """Return the basic block of a reversible residual network (RevNet) as a ``Stage``.

    The block's input and output are pairs of arrays, each of shape ``(batch, rows, columns, width)``.

    The residual branch is ``relu(norm(conv(relu(norm(conv(x))))))``, where ``conv`` is a 3 x 3 convolution with a bias and
    ``norm`` is batch normalization. The parameters are a dict with the keys ``"conv_1"``, ``"norm_1"``, ``"conv_2"`` and
    ``"norm_2"``.
    """
    layer = layers(initialization)
    return residual(lambda key: _branch_init(layer, key, width, width), _branch, reversible=True)


def down_sampling_block(inputs: int, outputs: int, *, initialization: str = "pytorch") -> Stage:
    """Return the non-reversible stage of a RevNet that halves the height and the width of its input.

    A reversible residual network (RevNet) carries its activations as a pair of arrays, called streams. This stage maps the pair
    ``(x1, x2)`` to ``(S(x2) + F(x1), S(x1))``, where:

    - ``F`` is the residual branch of :func:`residual_block`, with stride 2 in its first convolution.
    - ``S`` is the shortcut, a 1 x 1 convolution with stride 2 followed by batch normalization. Both streams use the same ``S``.

    ``inputs`` and ``outputs`` are the numbers of channels per stream before and after the stage.

    The shared shortcut matches our reference runs of the code of PETRA, a pipeline-parallel training method.
    """
    layer = layers(initialization)

    def init(key: jax.Array) -> PyTree:
        first, second = jax.random.split(key)
        shortcut = {"conv": layer(first, (1, 1, inputs, outputs)), "norm": neutral(outputs)}
        return _branch_init(layer, second, inputs, outputs) | {"shortcut": shortcut}

    def apply(p: PyTree, pair: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        x, other = (
            batch_norm(p["shortcut"]["norm"], convolution(p["shortcut"]["conv"], one, 2)) for one in pair
        )
        return other + _branch(p, pair[0], 2), x

    return Stage(init, apply)


def _branch_init(layer: Layer, key: jax.Array, inputs: int, outputs: int) -> dict[str, PyTree]:
    first, second = jax.random.split(key)
    return {
        "conv_1": layer(first, (3, 3, inputs, outputs)),
        "norm_1": neutral(outputs),
        "conv_2": layer(second, (3, 3, outputs, outputs)),
        "norm_2": neutral(outputs),
    }


def _branch(p: PyTree, x: jax.Array, stride: int = 1) -> jax.Array:
    x = jax.nn.relu(batch_norm(p["norm_1"], convolution(p["conv_1"], x, stride)))
    return jax.nn.relu(batch_norm(p["norm_2"], convolution(p["conv_2"], x)))


@network(markov)
def transformer(
    samples: DataSet,
    *,
    width: int = 32,
    heads: int = 2,
    blocks: int = 2,
    reversible: bool = False,
    initialization: str = "pytorch",
    precision: str = "float32",
    parametrization: str = "standard",
) -> Chain:
    """Create a next-token prediction problem for a small causal transformer on a synthetic Markov language.

    The text is generated by a random Markov chain, so the lowest possible loss is known. It is stored in the problem's attribute
    ``best_loss``.

    The model has learned position embeddings. Each block has an attention layer and an MLP of ``4 * width`` units, and applies
    layer normalization before each of the two. For pipeline parallelism, the embeddings, each block and the output layer are one
    stage each.

    The default model has 26,504 parameters. In general, each block has ``12 w^2 + 13 w`` parameters and the rest of the model has
    ``2 V w + V + L w + 2 w``, for the width ``w``, the vocabulary size ``V`` and the sequence length ``L``.

    The token and position embeddings are drawn from N(0, 0.02^2).

    With ``parametrization="mup"``, the model uses the maximal update parametrization (µP; Yang et al. 2022, "Tensor Programs V").
    µP makes these changes:

    - Attention logits are divided by the head dimension instead of its square root, because queries and keys become correlated
      during training.
    - Embeddings are drawn from N(0, 1), weights are drawn as for µP in :func:`mlp`, and biases start at zero.
    - The output layer starts at zero, and its output is divided by the width.

    To widen a µP model, increase either the head dimension or the number of heads.

    The model compares with published implementations as follows:

    - The µP rules for the attention logits and the output layer are checked against the µP authors' code and its README
      (https://github.com/microsoft/mup). Our rules agree with that code up to constant factors: the authors multiply the
      attention logits by 8, and measure the width relative to a base model. For the other layers, the initialization under µP is
      not checked against the paper.
    - GPT-2 also draws its token embeddings with a standard deviation of 0.02, but uses 0.01 for its position embeddings (checked
      against https://github.com/openai/gpt-2).
    - The Reformer, a reversible transformer, alternates between residual branches with attention and with an MLP (checked against
      the authors' code, https://github.com/google/trax). Our reversible blocks have both in one branch.

    Further arguments, such as ``batch_size`` and ``pipeline``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        data: The name of the language. Only ``"markov"`` exists.
        vocabulary: The number of distinct tokens, at least 2.
        order: The number of preceding tokens on which a token depends. ``vocabulary**order`` must not exceed 2,048.
        concentration: The Dirichlet parameter of the transition probabilities. Smaller values make the text more predictable.
        length: The number of tokens per sequence.
        sequences: The number of training sequences.
        validation_sequences: The number of validation sequences.
        width: The model dimension, which must be a multiple of ``heads``. With ``reversible=True``, the activations are a pair of
            arrays, each of this width.
        heads: The number of attention heads.
        blocks: The number of transformer blocks.
        reversible: Whether the blocks are reversible, so that their inputs can be reconstructed from their outputs. The attention
            and the MLP together form a single residual branch, so all blocks have the same structure and cost.
        precision: The low-precision format to emulate in the linear layers of the attention and the MLP (see :func:`mlp` for the
            choices). All other computations keep full precision: the attention scores, the weighted sum of the values, the
            normalization, the embeddings and the output layer.
        partition: The split of the training set, as in :func:`mlp`. Non-IID partitions treat the most frequent token of a
            sequence as its class.
        seed: The seed of the language, the sequences and the partition.

    Returns:
        A problem that reports the loss in nats per token and the accuracy.

    Raises:
        InvalidInput: An argument is out of range or conflicts with another one.

    Example:
        >>> import jax
        >>> import decentral
        >>> problem = decentral.problem.transformer(n=4, batch_size=8)
        >>> shapes = jax.eval_shape(problem.initial, jax.random.key(0))
        >>> sum(leaf.size for leaf in jax.tree.leaves(shapes)), len(problem.stages)
        (26504, 4)
    """
    linears = linear(initialization, precision, parametrization, mup_bias=0.0)

    def init(key: jax.Array) -> PyTree:
        first, second = jax.random.split(key)
        return {
            "in": linears.draw(first, (width, 4 * width)),
            "out": linears.draw(second, (4 * width, width)),
        }

    def apply(p: PyTree, x: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
        return linears.apply(p["out"], jax.nn.gelu(linears.apply(p["in"], x))), {}

    return language_model(samples, width, heads, blocks, linears, (init, apply), reversible=reversible)


@network(markov)
def moe(
    samples: DataSet,
    *,
    width: int = 32,
    heads: int = 2,
    blocks: int = 1,
    experts: int = 4,
    top_k: int = 2,
    expert_width: int = 32,
    balance: float = 0.01,
    reversible: bool = False,
    initialization: str = "pytorch",
    precision: str = "float32",
) -> Chain:
    """Create a next-token prediction problem for a small transformer whose MLPs are mixtures of experts (MoE).

    A router assigns each token a probability for each expert, with a softmax over all experts. The token goes to the ``top_k``
    most probable experts. Their outputs are weighted by these probabilities, without renormalization, and summed. No token is
    dropped.

    The loss is the cross-entropy plus ``balance`` times a load-balancing loss, which is averaged over the blocks. The
    load-balancing loss is ``E sum_e f_e P_e``, as in Switch Transformers (Fedus, Zoph and Shazeer, JMLR 2022). Here ``E`` is the
    number of experts, ``f_e`` is the fraction of routing decisions that select expert ``e``, and ``P_e`` is that expert's mean
    probability. Both ``f_e`` and ``P_e`` are computed per sequence, as in DeepSeek-V2, so that the objective remains a mean over
    samples.

    The load-balancing loss of one block is checked against the class ``MoEGate``, with the option ``seq_aux``, in DeepSeek's code
    (https://github.com/deepseek-ai/ESFT).

    The default model has 14,024 parameters. For the width ``w`` and experts with ``h`` hidden units, the experts and the router
    of one block have ``E (2 w h + h + w) + w E`` parameters. For comparison, the MLP of an ordinary transformer block has
    ``8 w^2 + 5 w`` parameters.

    Further arguments, such as ``vocabulary`` and ``length``, are described in :func:`transformer`.

    Args:
        n: The number of workers.
        width: The model dimension, which must be a multiple of ``heads``.
        heads: The number of attention heads.
        blocks: The number of transformer blocks.
        reversible: Whether the blocks are reversible.
        experts: The number of experts in each block.
        top_k: The number of experts per token, at most ``experts``.
        expert_width: The number of hidden units of each expert.
        balance: The nonnegative weight of the load-balancing loss.
        precision: The low-precision format to emulate in the linear layers of the attention and the experts (see :func:`mlp` for
            the choices). The router keeps full precision. The implementation applies every expert to all tokens, and discards the
            unused outputs. An expert's quantization scales therefore also depend on the tokens that are routed to other experts.

    Returns:
        A problem that reports the loss, the accuracy and two further kinds of metric.

        - ``prediction_loss`` is the cross-entropy alone. Its lowest possible value is the problem's attribute ``best_loss``.
        - ``load_expert_0``, ``load_expert_1`` and so on are the fractions of the tokens that go to each expert. The experts of
          all blocks are numbered consecutively. The fractions within one block sum to ``top_k``.
    """
    check_integer("problem.expert_width", expert_width)
    balance = check_number("problem.balance", balance)
    if check_integer("problem.top_k", top_k) > check_integer("problem.experts", experts):
        raise InvalidInput(
            "problem.top_k", top_k, f"an integer from 1 to the number of experts, which is {experts}"
        )
    linears = linear(initialization, precision)

    def init(key: jax.Array) -> PyTree:
        first, second, third = jax.random.split(key, 3)
        each = jax.vmap(linears.draw, (0, None))
        return {
            "router": linears.draw(first, (width, experts))["weight"],
            "in": each(jax.random.split(second, experts), (width, expert_width)),
            "out": each(jax.random.split(third, experts), (expert_width, width)),
        }

    def apply(p: PyTree, x: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
        probability = jax.nn.softmax(x @ p["router"])  # (batch, tokens, experts)
        best = jax.lax.top_k(probability, top_k)[1]
        chosen = jax.nn.one_hot(best, experts, dtype=x.dtype).sum(-2)
        loads = chosen.mean(1)
        outputs = jax.vmap(lambda a, b: linears.apply(b, jax.nn.gelu(linears.apply(a, x))))(p["in"], p["out"])
        balanced = experts * (loads / top_k * probability.mean(1)).sum(-1)
        mixed = jnp.einsum("bte,ebtw->btw", probability * chosen, outputs)
        return mixed, {"load_expert": loads, "balance": balanced}

    return language_model(
        samples, width, heads, blocks, linears, (init, apply), reversible=reversible, balance=balance
    )
