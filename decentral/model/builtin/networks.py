"""Small neural network problems on built-in data: MLP, transformer and mixture of experts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

from decentral._internal.calls import within_call
from decentral._internal.placement import on_host
from decentral.data.builtin import PixelScaling, labeled, markov
from decentral.data.partitions import OMITTED_ALPHA, OMITTED_PARTITION, PartitionKind
from decentral.errors import check_integer, checks_keywords
from decentral.model.builtin.assembly import TrainingOptions, network_problem
from decentral.model.training import ModelProblem
from decentral.model.zoo.layers import Linear
from decentral.model.zoo.mlp import MLP
from decentral.model.zoo.transformer import MOST_LAYERS, CausalTransformer, Experts
from decentral.problem.base import Weighting
from decentral.problem.roles import Parametrization
from decentral.problem.sampling import Sampling


@checks_keywords
@within_call()
@on_host()
def mlp(
    n: int,
    *,
    data: str = "digits",
    path: str | list[str] | tuple[str, ...] | None = None,
    label: str | None = None,
    exclude: Sequence[str] | None = None,
    worker: str | None = None,
    test: str | None = None,
    scaling: PixelScaling | None = None,
    validation_fraction: float | None = None,
    test_fraction: float | None = None,
    hidden: tuple[int, ...] = (32,),
    activation: str = "relu",
    blocks: int = 0,
    reversible: bool = False,
    initialization: str = "pytorch",
    precision: str = "float32",
    parametrization: Parametrization = "standard",
    partition: PartitionKind | Literal["shared"] = OMITTED_PARTITION,
    alpha: float = OMITTED_ALPHA,
    weights: Weighting = "workers",
    batch_size: int | None = None,
    sampling: Sampling = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Create a classification problem for a multilayer perceptron (MLP) with cross-entropy.

    With layer sizes 64-32-10, the model has 2,410 parameters, and with 784-128-10 it has 101,770.
    For pipeline parallelism, each layer is one stage.

    With ``parametrization="mup"``, the model uses the maximal update parametrization (µP). The
    model is then initialized and scaled as follows:

    - The hidden layers' weights are drawn from N(0, 1 / fan_in), truncated at two standard
      deviations. The resulting standard deviation is ``0.88 / sqrt(fan_in)``.
    - The hidden layers' biases are drawn from N(0, 1).
    - The output layer starts at zero, and its output is divided by its fan-in.

    The µP model matches the MLP of µLO, a paper on learned optimizers
    (https://arxiv.org/abs/2406.00153), and is tested against runs of the µLO code. µP would also
    allow zero biases, but the published learned optimizers were trained with random ones.

    Args:
        n: The number of workers.
        data: The data set: ``"digits"``, ``"clusters"``, ``"mixture"``, ``"parity"``,
            ``"teacher"``, ``"csv"``, ``"libsvm"``, or one of the image files of
            ``image_classifier``, such as ``"fashion_mnist"``.
        path: The file of ``"csv"`` or ``"libsvm"``, the CSV file of each worker, or the folder
            of image files.
        label: The column of a CSV table to predict, as in :func:`csv`.
        exclude: The columns of a CSV table to leave out.
        worker: The column of a CSV table that names each sample's worker.
        test: A CSV file with the test set.
        scaling: The scaling of pixels. ``"standard"`` (the default) standardizes them, and
            ``"range"`` maps them to [0, 1].
        hidden: The width of each hidden layer.
        activation: The nonlinearity: ``"relu"``, ``"tanh"`` or ``"gelu"``.
        blocks: The number of residual blocks ``x + activation(x W + b)`` that follow the hidden
            layers. They have the width of the last hidden layer.
        reversible: Whether the residual blocks are reversible. A pipeline can then reconstruct the
            blocks' inputs instead of storing them, as the method PETRA does. This option needs
            exactly one entry in ``hidden``. That layer then has no activation function, and
            produces the pair of arrays on which reversible blocks work.
        partition: The data split: ``"iid"``, or the non-IID ``"label"`` or ``"dirichlet"`` (see
            :func:`partition`). With ``"shared"``, the data are not split, and every worker samples
            independently from the whole training set, as in the experiments of the A2CiD2 paper.
        alpha: The concentration parameter of the ``"dirichlet"`` partition, which it selects if
            ``partition`` is omitted.
            Smaller values give more heterogeneous data.
        weights: ``"workers"`` weights all workers equally in the objective, and ``"samples"``
            weights all samples equally.
        validation_fraction: The fraction of the samples that is held out for validation, by
            default 0.2. MNIST and the other image sets validate on their test images unless this
            fraction is given. If it is, those images become the test set.
        test_fraction: The fraction of the samples that is held out as a test set, which tuning
            never evaluates. By default there is none.
        batch_size: The number of samples per gradient. None gives full gradients, which pipelines
            and direct feedback alignment do not support.
        sampling: ``"replacement"`` draws each mini-batch with replacement. ``"shuffle"`` goes
            through a worker's samples in a new random order in every epoch.
        initialization: The weight initializer: ``"pytorch"`` for PyTorch's default, or
            ``"he_normal"``, ``"he_uniform"``, ``"lecun_normal"``, ``"lecun_uniform"``,
            ``"glorot_normal"`` or ``"glorot_uniform"``.
        precision: The low-precision format to emulate in the hidden layers. The operands of these
            layers' matrix products are rounded to ``"bfloat16"``, ``"mxfp8"`` (float8 with one
            scale per block) or ``"fp8_tensor"`` (float8 with one scale per tensor). ``"float32"``
            applies no rounding.
        parametrization: ``"standard"``, or ``"mup"`` for the maximal update parametrization (µP),
            in which hyperparameters transfer between widths. Set the optimizer's
            ``parametrization`` to the same value.
        initial: ``"common"`` starts all workers from the same random parameters, and
            ``"per_worker"`` from independent ones.
        seed: The seed of the data, the validation split and the partition. The initial parameters
            depend on the run's seed.
        dtype: ``"float32"``, or ``"float64"`` if JAX's x64 mode is enabled.

    Returns:
        A problem that reports the loss and the accuracy.

    Raises:
        InvalidInput: An argument is out of range or conflicts with another one, or the
            data cannot be read.

    Example:
        >>> import jax
        >>> import decentral
        >>> problem = decentral.problem.mlp(
        ...     n=8, data="digits", hidden=(32,), partition="dirichlet", batch_size=16
        ... )
        >>> [layer["weight"].shape for layer in problem.initial(jax.random.key(0))]
        [(64, 32), (32, 10)]
    """
    dataset = labeled(
        data=data,
        path=path,
        label=label,
        exclude=exclude,
        worker=worker,
        test=test,
        scaling=scaling,
        validation_fraction=validation_fraction,
        test_fraction=test_fraction,
        seed=seed,
    ).divided_as(partition, alpha)
    linear = Linear(initialization, precision, parametrization, mup_bias=1.0)
    network = MLP(
        math.prod(dataset.shape), hidden, dataset.classes, linear, activation, blocks, reversible
    )
    options = TrainingOptions(
        n, partition, alpha, weights, batch_size, sampling, initial, seed, dtype
    )
    return network_problem("mlp", network, dataset, options)


@checks_keywords
@within_call()
@on_host()
def transformer(
    n: int,
    *,
    data: str = "markov",
    vocabulary: int = 8,
    order: int = 2,
    concentration: float = 0.3,
    length: int = 16,
    sequences: int = 2048,
    validation_sequences: int = 512,
    test_sequences: int = 0,
    width: int = 32,
    heads: int = 2,
    blocks: int = 2,
    reversible: bool = False,
    initialization: str = "pytorch",
    precision: str = "float32",
    parametrization: Parametrization = "standard",
    partition: PartitionKind | Literal["shared"] = OMITTED_PARTITION,
    alpha: float = OMITTED_ALPHA,
    weights: Weighting = "workers",
    batch_size: int | None = None,
    sampling: Sampling = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Create a next-token problem for a small transformer on a synthetic Markov language.

    The text is generated by a random Markov chain, so the lowest possible loss is known. It is
    stored in the problem's attribute ``best_loss``.

    The model has learned position embeddings. Each block has an attention layer and an MLP of
    ``4 * width`` units, and applies layer normalization before each of the two. For pipeline
    parallelism, the embeddings, each block and the output layer are one stage each.

    The default model has 26,504 parameters. In general, each block has ``12 w^2 + 13 w`` parameters
    and the rest of the model has ``2 V w + V + L w + 2 w``, for the width ``w``, the vocabulary
    size ``V`` and the sequence length ``L``.

    The token and position embeddings are drawn from N(0, 0.02^2).

    With ``parametrization="mup"``, the model uses the maximal update parametrization (µP; Yang et
    al. 2022, "Tensor Programs V"). µP makes these changes:

    - Attention logits are divided by the head dimension instead of its square root, because queries
      and keys become correlated during training.
    - Embeddings are drawn from N(0, 1), weights are drawn as for µP in :func:`mlp`, and
      biases start at zero.
    - The output layer starts at zero, and its output is divided by the width.

    To widen a µP model, increase either the head dimension or the number of heads.

    The model compares with published implementations as follows:

    - The µP rules for the attention logits and the output layer are checked against the µP authors'
      code and its README (https://github.com/microsoft/mup). Our rules agree with that code up to
      constant factors: the authors multiply the attention logits by 8, and measure the width
      relative to a base model. For the other layers, the initialization under µP is not checked
      against the paper.
    - GPT-2 also draws its token embeddings with a standard deviation of 0.02, but uses 0.01 for its
      position embeddings (checked against https://github.com/openai/gpt-2).
    - The Reformer, a reversible transformer, alternates between residual branches with attention
      and with an MLP (checked against the authors' code, https://github.com/google/trax). Our
      reversible blocks have both in one branch.

    Further arguments, such as ``batch_size`` and ``sampling``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        data: The name of the language. Only ``"markov"`` exists.
        vocabulary: The number of distinct tokens, at least 2.
        order: The number of preceding tokens on which a token depends. ``vocabulary**order`` must
            not exceed 2,048.
        concentration: The Dirichlet parameter of the transition probabilities. Smaller values make
            the text more predictable.
        length: The number of tokens per sequence.
        sequences: The number of training sequences.
        validation_sequences: The number of validation sequences.
        test_sequences: The number of test sequences, which tuning never evaluates.
        width: The model dimension, which must be a multiple of ``heads``. With ``reversible=True``,
            the activations are a pair of arrays, each of this width.
        heads: The number of attention heads.
        blocks: The number of transformer blocks.
        reversible: Whether the blocks are reversible, so that their inputs can be reconstructed
            from their outputs. The attention and the MLP together form a single residual branch, so
            all blocks have the same structure and cost.
        precision: The low-precision format to emulate in the linear layers of the attention and the
            MLP (see :func:`mlp` for the choices). All other computations keep full precision: the
            attention scores, the weighted sum of the values, the normalization, the embeddings and
            the output layer.
        partition: The split of the training set, as in :func:`mlp`. Non-IID partitions treat the
            most frequent token of a sequence as its class.
        seed: The seed of the language, the sequences and the partition.

    Returns:
        A problem that reports the loss in nats per token, the perplexity and the accuracy.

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
    dataset = markov(
        data=data,
        vocabulary=vocabulary,
        order=order,
        concentration=concentration,
        length=length,
        sequences=sequences,
        validation_sequences=validation_sequences,
        test_sequences=test_sequences,
        seed=seed,
    )
    check_integer("problem.blocks", blocks, 1, MOST_LAYERS)
    linear = Linear(initialization, precision, parametrization)
    network = CausalTransformer(
        vocabulary, length, width, blocks, heads, reversible=reversible, linear=linear
    )
    options = TrainingOptions(
        n, partition, alpha, weights, batch_size, sampling, initial, seed, dtype
    )
    return network_problem("transformer", network, dataset, options)


@checks_keywords
@within_call()
@on_host()
def moe(
    n: int,
    *,
    data: str = "markov",
    vocabulary: int = 8,
    order: int = 2,
    concentration: float = 0.3,
    length: int = 16,
    sequences: int = 2048,
    validation_sequences: int = 512,
    test_sequences: int = 0,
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
    partition: PartitionKind | Literal["shared"] = OMITTED_PARTITION,
    alpha: float = OMITTED_ALPHA,
    weights: Weighting = "workers",
    batch_size: int | None = None,
    sampling: Sampling = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Create a next-token problem for a small transformer with mixtures of experts (MoE).

    A router assigns each token a probability for each expert, with a softmax over all experts. The
    token goes to the ``top_k`` most probable experts. Their outputs are weighted by these
    probabilities, without renormalization, and summed. No token is dropped.

    The objective is the cross-entropy plus ``balance`` times a load-balancing loss, which is
    averaged over the blocks. The load-balancing loss is ``E sum_e f_e P_e``, as in Switch
    Transformers (Fedus, Zoph and Shazeer, JMLR 2022). Here ``E`` is the number of experts, ``f_e``
    is the fraction of routing decisions that select expert ``e``, and ``P_e`` is that expert's mean
    probability. Both ``f_e`` and ``P_e`` are computed per sequence, as in DeepSeek-V2, so that the
    objective remains a mean over samples.

    The load-balancing loss of one block is checked against the class ``MoEGate``, with the option
    ``seq_aux``, in DeepSeek's code (https://github.com/deepseek-ai/ESFT).

    The default model has 14,024 parameters. For the width ``w`` and experts with ``h`` hidden
    units, the experts and the router of one block have ``E (2 w h + h + w) + w E`` parameters. For
    comparison, the MLP of an ordinary transformer block has ``8 w^2 + 5 w`` parameters.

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
        precision: The low-precision format to emulate in the linear layers of the attention and the
            experts (see :func:`mlp` for the choices). The router keeps full precision. The
            implementation applies every expert to all tokens, and discards the unused outputs. An
            expert's quantization scales therefore also depend on the tokens that are routed
            to other experts.

    Returns:
        A problem that reports the cross-entropy as its loss, the perplexity, the accuracy and two
        further kinds of metric.

        - ``auxiliary_loss`` is the weighted load-balancing loss, which training adds to
          the cross-entropy.
        - ``load_expert_0``, ``load_expert_1`` and so on are the fractions of the tokens that go to
          each expert. The experts of all blocks are numbered consecutively. The fractions within
          one block sum to ``top_k``.
    """
    dataset = markov(
        data=data,
        vocabulary=vocabulary,
        order=order,
        concentration=concentration,
        length=length,
        sequences=sequences,
        validation_sequences=validation_sequences,
        test_sequences=test_sequences,
        seed=seed,
    )
    check_integer("problem.blocks", blocks, 1, MOST_LAYERS)
    network = CausalTransformer(
        vocabulary,
        length,
        width,
        blocks,
        heads,
        reversible=reversible,
        linear=Linear(initialization, precision),
        experts=Experts(experts, top_k, expert_width, balance),
    )
    options = TrainingOptions(
        n, partition, alpha, weights, batch_size, sampling, initial, seed, dtype
    )
    return network_problem("moe", network, dataset, options)
