"""The problem ``language_model``, a GPT-style transformer on a text or a token file."""

from __future__ import annotations

import importlib
import os
from functools import cache

import numpy as np

from decentral._internal import files
from decentral._internal.calls import within_call
from decentral._internal.placement import on_host
from decentral.data.builtin import reject_second_test_set
from decentral.data.shards import PARTITIONS
from decentral.data.splits import Subset, training_size, without_test_size
from decentral.data.tokens import Tokens
from decentral.errors import Conflict, InvalidInput, check_choice, checks_keywords
from decentral.model.training import ModelProblem
from decentral.model.zoo.adapter import shared_model
from decentral.model.zoo.layers import Linear
from decentral.model.zoo.transformer import BYTE_VALUES, CausalTransformer
from decentral.problem.roles import Parametrization

_TOKEN_SUFFIXES = (".bin", ".npy")


@checks_keywords
@within_call()
@on_host()
def language_model(
    n: int,
    *,
    data: str | None = None,
    validation: str | None = None,
    validation_fraction: float = 0.05,
    test: str | None = None,
    test_fraction: float | None = None,
    token_dtype: str | None = None,
    vocabulary_size: int | None = None,
    sequence_length: int = 64,
    width: int = 64,
    layers: int = 2,
    heads: int = 4,
    dropout: float = 0.0,
    tie_embeddings: bool = False,
    reversible: bool = False,
    parametrization: Parametrization = "standard",
    compute_dtype: str | None = None,
    batch_size: int = 8,
    accumulate: int = 1,
    partition: str = "iid",
    eval_samples: int = 256,
    seed: int = 0,
) -> ModelProblem:
    """Create a problem in which a GPT-style transformer predicts the next byte or token.

    The model is a :class:`CausalTransformer`. With ``width=512`` and ``layers=6``, it has 19
    million parameters. Data files are memory-mapped and never copied.

    If ``data`` is omitted, the model is trained on about 0.4 MB of text from Python's reference
    manual (the pages that ``help()`` displays). This text differs between Python versions, and so
    do the resulting losses.

    Args:
        n: The number of workers.
        data: The path of the training data. A ``.bin`` or ``.npy`` file is read as a sequence of
            tokens (:class:`Tokens` lists the formats, such as those of nanoGPT and llm.c). Any
            other file is read as text, with one token per byte.
        validation: The path of the validation data, in the same form. By default, the end of
            ``data`` is held out.
        validation_fraction: The fraction of ``data`` that is held out if there is no
            ``validation`` file.
        test: The path of the test data, in the same form. Tuning never evaluates them.
        test_fraction: The fraction of ``data`` that is held out as the test set instead. By default
            there is no test set.
        token_dtype: The integer type of the tokens in a file without a header. The default is
            ``"uint16"`` for ``.bin`` files and ``"uint8"`` for text.
        vocabulary_size: The number of different tokens. The default is 256 for text. For token
            files it is the largest token plus one, which takes one pass over the files to find.
        sequence_length: The number of tokens in a sample.
        width: The size of the residual stream.
        layers: The number of transformer blocks.
        heads: The number of attention heads, which must divide ``width``.
        dropout: The dropout rate.
        tie_embeddings: Whether the output layer uses the weights of the token embedding, as in
            GPT-2. A pipeline cannot train tied weights, because two workers would hold them.
        reversible: Whether the blocks are reversible, so that PETRA reconstructs their inputs
            instead of storing them.
        parametrization: ``"standard"`` for GPT-2's initialization, or ``"mup"`` for the maximal
            update parametrization that :func:`~decentral.problem.transformer` describes. The
            learned optimizer µLO needs ``"mup"``.
        compute_dtype: ``"bfloat16"`` runs the forward and backward passes in that precision. The
            parameters stay float32.
        batch_size: The number of sequences in a micro-batch.
        accumulate: The number of micro-batches whose gradients are averaged into one gradient
            (gradient accumulation).
        partition: ``"iid"`` assigns the sequences to the workers at random. ``"contiguous"`` gives
            each worker one block of the text, which is non-IID.
        eval_samples: The maximum number of validation sequences to evaluate. They are chosen
            at even intervals.
        seed: The seed of the partition. The initial parameters, batches and dropout depend on the
            seed of the run.

    Returns:
        The problem. Its metrics include ``validation_loss`` in nats per token
        and ``validation_perplexity``.

    Raises:
        InvalidInput: An argument is out of range, a file cannot be read or is too short, or a token
            is outside the vocabulary.

    Example:
        >>> from decentral.problem import language_model
        >>> language_model(8, width=512, layers=6, heads=8).n_parameters
        19210240
    """
    check_choice("problem.partition", partition, PARTITIONS)
    paths = {"data": data, "validation": validation, "test": test}
    paths = {name: path for name, path in paths.items() if path is not None or name == "data"}
    for name, path in paths.items():
        if _holds_tokens(path, token_dtype) != _holds_tokens(data, token_dtype):
            raise Conflict(
                f"problem.{name}",
                f"One of problem.data and problem.{name} ({path}) is text, and the other is "
                "a token file. Use two text files or two token files.",
                got=str(path),
            )
    datasets = {
        name: _tokens(f"problem.{name}", path, sequence_length, token_dtype, vocabulary_size)
        for name, path in paths.items()
    }
    if vocabulary_size is None:
        is_text = not _holds_tokens(data, token_dtype)
        vocabulary_size = (
            BYTE_VALUES
            if is_text
            else 1 + max(tokens.largest_token() for tokens in datasets.values())
        )
    tokens = datasets["data"]
    training_set = tokens
    validation_set = datasets.get("validation")
    test_set = datasets.get("test")
    if validation is None:
        size = training_size(len(tokens), validation_fraction)
        training_set = Subset(tokens, range(size))
        validation_set = Subset(tokens, range(size, len(tokens)))
    if test is not None:
        reject_second_test_set(str(test), test_fraction)
    elif test_fraction:
        size = without_test_size(len(tokens), len(training_set), test_fraction)
        test_set = Subset(tokens, range(size, len(training_set)))
        training_set = Subset(tokens, range(size))
    linear = None if parametrization == "standard" else Linear(parametrization=parametrization)
    network = CausalTransformer(
        vocabulary_size,
        sequence_length,
        width,
        layers,
        heads,
        dropout,
        tie_embeddings,
        reversible,
        linear,
    )
    return ModelProblem(
        shared_model(network, compute_dtype=compute_dtype),
        training_set,
        n=n,
        partition=partition,
        batch_size=batch_size,
        accumulate=accumulate,
        validation=validation_set,
        test=test_set,
        eval_samples=eval_samples,
        seed=seed,
        transposed_activations=False,
        name="language_model",
    )


def _holds_tokens(path: str | None, dtype: str | None) -> bool:
    return path is not None and (
        dtype is not None or os.fspath(path).lower().endswith(_TOKEN_SUFFIXES)
    )


def _tokens(
    name: str,
    path: str | None,
    sequence_length: int,
    dtype: str | None,
    vocabulary_size: int | None,
) -> Tokens:
    """Open a text or token file, or by default Python's manual. Errors blame ``name``."""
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
                raise InvalidInput(
                    name, str(path), "UTF-8 text, or a .bin or .npy file of tokens", advice
                )
        dtype = "uint8"  # Each byte of a text is one token.
    try:
        source = _python_manual() if path is None else path
        return Tokens(source, sequence_length, dtype, vocabulary_size=vocabulary_size)
    except InvalidInput as error:
        # Reword the error so that it names the user's setting, for example ``problem.token_dtype``
        # instead of ``dtype``.
        name = {"source": name, "dtype": "problem.token_dtype"}.get(
            error.name, f"problem.{error.name}"
        )
        advice = error.advice.replace(" dtype", " token_dtype")
        if isinstance(error, Conflict):
            raise Conflict(name, advice, got=error.got) from None
        raise InvalidInput(name, error.got, error.allowed, advice) from None


@cache
def _python_manual() -> np.ndarray:
    """Return the text of Python's ``help()`` as UTF-8 bytes."""
    try:
        topics = importlib.import_module("pydoc_data.topics").topics
    except ImportError:
        message = "The default text, pydoc_data.topics, is missing from this Python installation."
        raise Conflict(
            "problem.data", f"{message} Set problem.data to the path of a text or token file."
        ) from None
    # Many topics contain other topics, so repeated paragraphs would leak training text into
    # the validation set.
    paragraphs = dict.fromkeys(
        part.strip() for name in sorted(topics) for part in topics[name].split("\n\n")
    )
    return np.frombuffer("\n\n".join(paragraphs).encode(), np.uint8)
