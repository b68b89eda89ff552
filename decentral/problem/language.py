"""The problem ``language_model``: a GPT-style transformer on the bytes of a text or on a token file."""

from __future__ import annotations

import importlib
import os
from dataclasses import dataclass
from functools import cache

import jax
import jax.numpy as jnp
import numpy as np

from decentral import files
from decentral.data.shards import PARTITIONS
from decentral.data.tokens import Tokens
from decentral.errors import Conflict, InvalidInput, check_choice, check_flag, check_integer, check_number
from decentral.model.zoo.layers import (
    attended,
    attention_scores,
    cross_entropy,
    dense,
    layer_norm,
    neutral,
)
from decentral.problem.packaged import Subset, dropped, normal_arrays, shared_model, training_size
from decentral.problem.training import ModelProblem
from decentral.pytrees import PyTree

BYTE_VALUES = 256
MOST_LAYERS = 256
"""The maximum number of transformer blocks. The blocks are unrolled, so the time to trace them grows with their number."""
_TOKEN_SUFFIXES = (".bin", ".npy")


@dataclass(frozen=True)
class CausalTransformer:
    """The neural network that :func:`language_model` trains, as pure functions that a custom training loop can also use.

    It has GPT-2's architecture: learned position embeddings, layer normalization before each sublayer, and MLPs with
    ``4 * width`` hidden units and the GELU activation. There are about ``12 * layers * width**2`` parameters besides the
    embeddings. Normalization, softmax and the loss are computed in float32 even if the parameters are bfloat16.

    Args:
        vocabulary_size: The number of different tokens.
        sequence_length: The largest number of tokens in a sequence.
        width: The size of the residual stream.
        layers: The number of transformer blocks.
        heads: The number of attention heads, which must divide ``width``.
        dropout: The dropout rate of the embeddings and of each sublayer's output.
        tie_embeddings: Whether the output layer uses the weights of the token embedding.

    Raises:
        InvalidInput: An argument is out of range.

    Example:
        >>> import jax
        >>> from decentral.problem import CausalTransformer
        >>> network, key = CausalTransformer(width=16, layers=1), jax.random.key(0)
        >>> tokens = jax.random.randint(key, (4, 33), 0, 256)
        >>> loss, _ = network.loss(network.init(key), None, (tokens[:, :-1], tokens[:, 1:]), key)
    """

    vocabulary_size: int = BYTE_VALUES
    sequence_length: int = 64
    width: int = 64
    layers: int = 2
    heads: int = 4
    dropout: float = 0.0
    tie_embeddings: bool = True

    def __post_init__(self) -> None:
        for name in ("vocabulary_size", "sequence_length", "width", "heads"):
            check_integer(f"problem.{name}", getattr(self, name), 1, 2**24)
        check_integer("problem.layers", self.layers, 1, MOST_LAYERS)
        check_number("problem.dropout", self.dropout, high=1.0, below=True)
        check_flag("problem.tie_embeddings", self.tie_embeddings)
        if self.width % self.heads:
            raise InvalidInput(
                "problem.heads", self.heads, f"a divisor of problem.width, which is {self.width}"
            )

    def init(self, key: jax.Array) -> PyTree:
        """Return random initial parameters of the transformer in float32, drawn with the JAX random key ``key``."""
        width, tables = self.width, ["embedding"] if self.tie_embeddings else ["embedding", "head"]
        matrices = {
            "attention_in": (width, 3 * width),
            "attention_out": (width, width),
            "mlp_in": (width, 4 * width),
            "mlp_out": (4 * width, width),
        }
        shapes = [(self.vocabulary_size, width)] * len(tables) + [(self.sequence_length, width)]
        drawn = iter(normal_arrays(key, shapes + [*matrices.values()] * self.layers))
        # This is GPT-2's 0.02 at a width of about 600. With that constant, narrow models stall at the unigram loss.
        deviation = 0.5 * width**-0.5

        def linear(name: str) -> PyTree:
            scale = deviation * (2 * self.layers) ** -0.5 if name.endswith("_out") else deviation
            return {"weight": scale * next(drawn), "bias": jnp.zeros(matrices[name][1], jnp.float32)}

        params = {name: deviation * next(drawn) for name in (*tables, "positions")}
        blocks = [
            {"attention_norm": neutral(width), "mlp_norm": neutral(width)}
            | {name: linear(name) for name in matrices}
            for _ in range(self.layers)
        ]
        return params | {"blocks": blocks, "final_norm": neutral(width)}

    def logits(self, params: PyTree, tokens: jax.Array, key: jax.Array | None = None) -> jax.Array:
        """Return the logits of the next token at every position of a batch of sequences.

        Args:
            params: The model's parameters, as ``init`` returns them.
            tokens: Integer tokens of shape ``(batch, length)``. A token that is too large for the vocabulary gives NaN.
            key: The JAX random key for dropout, or None to disable dropout.

        Returns:
            A float32 array of shape ``(batch, length, vocabulary_size)``.
        """
        batch, length = tokens.shape
        x = jnp.take(params["embedding"], tokens, axis=0, mode="fill") + params["positions"][:length]
        # With two axes, the gradients of the weights are plain matrix products, which XLA computes faster.
        x = dropped(x.reshape(batch * length, self.width), self.dropout, key)
        for index, block in enumerate(params["blocks"]):
            mixed = dense(block["attention_in"], _normalized(block["attention_norm"], x))
            mixed = mixed.reshape(batch, length, -1)
            values = attended(attention_scores(mixed, self.heads).astype(jnp.float32), mixed, self.heads)
            update = dense(block["attention_out"], values.reshape(x.shape).astype(x.dtype))
            x += dropped(update, self.dropout, key, 2 * index + 1)
            hidden = jax.nn.gelu(dense(block["mlp_in"], _normalized(block["mlp_norm"], x)))
            x += dropped(dense(block["mlp_out"], hidden), self.dropout, key, 2 * index + 2)
        head = params["embedding" if self.tie_embeddings else "head"]
        logits = _normalized(params["final_norm"], x) @ head.T
        return logits.astype(jnp.float32).reshape(batch, length, -1)

    def loss(
        self, params: PyTree, state: None, batch: tuple[jax.Array, jax.Array], key: jax.Array | None
    ) -> tuple[jax.Array, None]:
        """Return the training loss of a batch, in the form that :func:`from_loss` expects.

        Args:
            params: The model's parameters, as ``init`` returns them.
            state: None, because this model has no non-trainable state.
            batch: A pair ``(inputs, targets)`` of integer tokens, each of shape ``(batch, length)``.
            key: The JAX random key for dropout, or None to disable dropout.

        Returns:
            The mean cross-entropy in nats per token, and the unchanged ``state``.
        """
        inputs, targets = batch
        return cross_entropy(self.logits(params, inputs, key), targets), state

    def evaluate(self, params: PyTree, state: None, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
        """Return the mean cross-entropy of a batch in nats per token, with dropout disabled.

        Args:
            params: The model's parameters, as ``init`` returns them.
            state: None, because this model has no non-trainable state.
            batch: A pair ``(inputs, targets)`` of integer tokens, each of shape ``(batch, length)``.
        """
        return self.loss(params, state, batch, None)[0]


def _normalized(params: PyTree, x: jax.Array) -> jax.Array:
    return layer_norm(params, x.astype(jnp.float32)).astype(x.dtype)


def language_model(
    n: int,
    *,
    data: str | None = None,
    validation: str | None = None,
    validation_fraction: float = 0.05,
    token_dtype: str | None = None,
    vocabulary_size: int | None = None,
    sequence_length: int = 64,
    width: int = 64,
    layers: int = 2,
    heads: int = 4,
    dropout: float = 0.0,
    tie_embeddings: bool = True,
    compute_dtype: str | None = None,
    batch_size: int = 8,
    accumulate: int = 1,
    partition: str = "iid",
    eval_samples: int = 256,
    seed: int = 0,
) -> ModelProblem:
    """Create a problem in which a GPT-style transformer predicts the next byte of a text, or the next token of a token file.

    The model is a :class:`CausalTransformer`. With ``width=512`` and ``layers=6``, it has 19 million parameters. Data files are
    memory-mapped and never copied.

    If ``data`` is omitted, the model is trained on about 0.4 MB of text from Python's reference manual (the pages that ``help()``
    displays). This text differs between Python versions, and so do the resulting losses.

    Args:
        n: The number of workers.
        data: The path of the training data. A ``.bin`` or ``.npy`` file is read as a sequence of tokens (:class:`Tokens` lists
            the formats, such as those of nanoGPT and llm.c). Any other file is read as text, with one token per byte.
        validation: The path of the validation data, in the same form. By default, the end of ``data`` is held out.
        validation_fraction: The fraction of ``data`` that is held out if there is no ``validation`` file.
        token_dtype: The integer type of the tokens in a file without a header. The default is ``"uint16"`` for ``.bin`` files and
            ``"uint8"`` for text.
        vocabulary_size: The number of different tokens. The default is 256 for text. For token files it is the largest token
            plus one, which takes one pass over the files to find.
        sequence_length: The number of tokens in a sample.
        width: The size of the residual stream.
        layers: The number of transformer blocks.
        heads: The number of attention heads, which must divide ``width``.
        dropout: The dropout rate.
        tie_embeddings: Whether the output layer uses the weights of the token embedding.
        compute_dtype: ``"bfloat16"`` runs the forward and backward passes in that precision. The parameters stay float32.
        batch_size: The number of sequences in a micro-batch.
        accumulate: The number of micro-batches whose gradients are averaged into one gradient (gradient accumulation).
        partition: ``"iid"`` assigns the sequences to the workers at random. ``"contiguous"`` gives each worker one block of
            the text, which is non-IID.
        eval_samples: The maximum number of validation sequences to evaluate. They are chosen at even intervals.
        seed: The seed of the partition. The initial parameters, batches and dropout depend on the seed of the run.

    Returns:
        The problem. Its metrics include ``validation_loss`` in nats per token and ``validation_perplexity``.

    Raises:
        InvalidInput: An argument is out of range, a file cannot be read or is too short, or a token is outside the vocabulary.

    Example:
        >>> from decentral.problem import language_model
        >>> language_model(8, width=512, layers=6, heads=8).n_parameters
        19079168
    """
    check_choice("problem.partition", partition, PARTITIONS)
    sources = {"problem.data": data} | ({} if validation is None else {"problem.validation": validation})
    if len({_holds_tokens(path, token_dtype) for path in sources.values()}) > 1:
        raise Conflict(
            "problem.validation",
            f"One of problem.data and problem.validation ({validation}) is text, and the other is a token file. "
            "Use two text files or two token files.",
            got=str(validation),
        )
    training, *held_out = found = [
        _tokens(name, path, sequence_length, token_dtype, vocabulary_size) for name, path in sources.items()
    ]
    if vocabulary_size is None:
        is_text = not _holds_tokens(data, token_dtype)
        vocabulary_size = BYTE_VALUES if is_text else 1 + max(each.largest_token() for each in found)
    if not held_out:
        size = training_size(len(training), validation_fraction)
        training, held_out = Subset(training, range(size)), [Subset(training, range(size, len(training)))]
    network = CausalTransformer(
        vocabulary_size, sequence_length, width, layers, heads, dropout, tie_embeddings
    )
    return ModelProblem(
        shared_model(network, compute_dtype), training, n=n, partition=partition, batch_size=batch_size,
        accumulate=accumulate, validation=held_out[0], eval_samples=eval_samples, seed=seed, name="language_model",
    )  # fmt: skip


def _holds_tokens(path: str | None, dtype: str | None) -> bool:
    return path is not None and (dtype is not None or os.fspath(path).lower().endswith(_TOKEN_SUFFIXES))


def _tokens(
    name: str, path: str | None, sequence_length: int, dtype: str | None, vocabulary_size: int | None
) -> Tokens:
    """Open the text file or token file at ``path`` as a ``Tokens`` data set for :func:`language_model`.

    If ``path`` is None, the text of Python's reference manual is used. ``name`` is the setting that gave the path, for error
    messages.
    """
    if path is None and dtype is not None:
        message = (
            f"token_dtype = {dtype!r} describes a token file, but no file is given. "
            "Set problem.data to the file's path, or remove token_dtype."
        )
        raise Conflict("problem.token_dtype", message, got=dtype)
    if path is not None and not _holds_tokens(path, dtype):
        with files.reading(path, name, "a text file, or a .bin or .npy file of tokens") as file:
            if b"\0" in file.read(2**16):
                advice = "This file is binary. If it holds raw tokens, set problem.token_dtype."
                raise InvalidInput(name, str(path), "UTF-8 text, or a .bin or .npy file of tokens", advice)
        dtype = "uint8"
    try:
        source = _python_manual() if path is None else path
        return Tokens(source, sequence_length, dtype, vocabulary_size=vocabulary_size)
    except InvalidInput as error:
        # Reword the error so that it names the user's setting, for example ``problem.token_dtype`` instead of ``dtype``.
        name = {"source": name, "dtype": "problem.token_dtype"}.get(error.name, f"problem.{error.name}")
        advice = error.advice.replace(" dtype", " token_dtype")
        if isinstance(error, Conflict):
            raise Conflict(name, advice, got=error.got) from None
        raise InvalidInput(name, error.got, error.allowed, advice) from None


@cache
def _python_manual() -> np.ndarray:
    """Return the default training text, which is the documentation that Python's ``help()`` shows, as UTF-8 bytes."""
    try:
        topics = importlib.import_module("pydoc_data.topics").topics
    except ImportError:
        message = "The default text, pydoc_data.topics, is missing from this Python installation."
        raise Conflict(
            "problem.data", f"{message} Set problem.data to the path of a text or token file."
        ) from None
    # Many topics contain other topics, so repeated paragraphs would leak training text into the validation set.
    paragraphs = dict.fromkeys(part.strip() for name in sorted(topics) for part in topics[name].split("\n\n"))
    return np.frombuffer("\n\n".join(paragraphs).encode(), np.uint8)
