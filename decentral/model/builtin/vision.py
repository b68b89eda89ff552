"""The problem ``image_classifier``, which trains a built-in network on augmented images."""

from __future__ import annotations

import math
import os
from functools import partial
from typing import Any

import numpy as np

from decentral._internal import files
from decentral._internal.calls import within_call
from decentral._internal.config.kinds import build_from_table
from decentral._internal.placement import on_host
from decentral._internal.values import is_path
from decentral.data import partitions
from decentral.data.builtin import reject_second_test_set
from decentral.data.datasets import Arrays, Dataset
from decentral.data.images import IMAGE_SETS, Pair, read_images
from decentral.data.partitions import OMITTED_ALPHA, OMITTED_PARTITION, partition_for
from decentral.data.splits import Subset, training_size, without_test_size
from decentral.errors import (
    Conflict,
    InvalidInput,
    check_choice,
    check_flag,
    check_integer,
    checks_keywords,
    warn,
)
from decentral.model.training import ModelProblem, ModelStateSharing
from decentral.model.zoo.adapter import shared_model
from decentral.model.zoo.convnet import MOST_CLASSES, ConvNet
from decentral.model.zoo.layers import Linear
from decentral.model.zoo.mlp import MLP
from decentral.model.zoo.network import Network
from decentral.model.zoo.preprocessing import Preprocessed
from decentral.model.zoo.resnet import ResNet
from decentral.problem.base import Weighting
from decentral.problem.checks import random_generator, scikit_table

ARRAY_NAMES = (("images", "labels"), ("x", "y"), ("x_train", "y_train"))
"""The names under which an ``.npz`` file may hold the images and their labels."""
MOST_COLORS = 4
_STATISTICS_SAMPLES = 256


def _mlp(
    image_shape: tuple[int, ...],
    classes: int,
    /,
    hidden: tuple[int, ...] = (128,),
    activation: str = "relu",
    initialization: str = "pytorch",
    parametrization: str = "standard",
) -> MLP:
    linear = Linear(initialization, parametrization=parametrization, mup_bias=1.0)
    return MLP(math.prod(image_shape), hidden, classes, linear, activation)


NETWORKS = {
    "mlp": _mlp,
    "cnn": ConvNet,
    "resnet20": partial(ResNet, widths=(16, 32, 64), blocks_per_group=3),
    "resnet18": ResNet,
    "revnet18": partial(ResNet, reversible=True),
}
"""The function ``(image_shape, classes, **settings)`` that builds each network."""


@checks_keywords
@within_call()
@on_host()
def image_classifier(
    n: int,
    *,
    network: str | dict = "cnn",
    data: Any = "digits",
    path: str | None = None,
    validation: Any = None,
    validation_fraction: float | None = None,
    test: Any = None,
    test_fraction: float | None = None,
    downsample: int = 1,
    crop: int = 0,
    flip: bool = False,
    model_state: ModelStateSharing = "average",
    compute_dtype: str | None = None,
    batch_size: int = 16,
    accumulate: int = 1,
    partition: Any = OMITTED_PARTITION,
    alpha: float = OMITTED_ALPHA,
    weights: Weighting = "workers",
    eval_samples: int = 2048,
    evaluate_training: bool = False,
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Create a problem from a built-in network, a data set of images and an augmentation.

    Each color channel is standardized with the statistics of 256 images. Every block of a network
    is one pipeline stage.

    Args:
        n: The number of workers.
        network: The name of a network, or a table with the name as its ``kind`` and some
            of these settings:

            - ``"mlp"``: ``hidden``, ``activation``, ``initialization`` and ``parametrization``, as
              in ``problem.mlp``.
            - ``"cnn"``: ``channels`` and ``dropout``, as in :class:`ConvNet`.
            - ``"resnet20"`` and ``"resnet18"`` (He et al., 2016), with torchvision's blocks and
              initialization, a 3 x 3 first convolution and no max pooling: ``widths`` and
              ``blocks_per_group``. Unlike the paper's ResNet-20, ours has 1 x 1 convolutions in the
              two shortcuts that change the shape.
            - ``"revnet18"``, the reversible network of https://github.com/stephane-rivaud/PETRA,
              with the same settings.

        data: The training images, in one of these forms:

            - ``"digits"``, scikit-learn's 1,797 digits of 8 x 8 pixels (Alpaydin and Kaynak 1998,
              UCI, CC BY 4.0).
            - ``"mnist"`` or ``"fashion_mnist"`` in the IDX format, or ``"cifar10"`` or
              ``"cifar100"`` in the binary format. ``decentral download NAME`` fetches them.
            - The path of an ``.npz`` file with the arrays (``images``, ``labels``), (``x``, ``y``)
              or (``x_train``, ``y_train``).
            - A pair ``(images, labels)`` of arrays, or of paths of ``.npy`` files, which
              are memory-mapped.

            Your own images have the shape ``(samples, height, width)``. They may have an extra axis
            of up to 4 colors, either before the height or after the width. Labels are class indices
            that start at 0.
        path: The folder of a named data set, or its parent, such as torchvision's ``root``. By
            default, it is looked for in ``./data``, ``~/data`` and ``/usr/share/datasets``.
        validation: Your own validation images, as an ``.npz`` file or a pair. The default is the
            test set of a named data set.
        validation_fraction: The fraction of ``data`` that is held out for validation instead, for
            example for tuning. The default is 0.2 if there is no other validation set. If the
            fraction is given for a named data set, the official test images become the test set.
        test: Your own test images, in the form of ``validation``. Tuning never evaluates them.
        test_fraction: The fraction of ``data`` that is held out as the test set instead.
        downsample: The side of the squares of pixels that are averaged into one, which makes
            training cheaper.
        crop: The black border, in pixels, that a training image gets before a random part of its
            own size is cut out. It is 4 in the usual recipe for CIFAR.
        flip: Whether half of the training images are mirrored horizontally.
        model_state: With ``"average"``, the BatchNorm statistics are sent and averaged with the
            model. With ``"local"``, each worker keeps its own.
        compute_dtype: ``"bfloat16"`` runs the forward and backward passes in that precision. The
            parameters keep ``dtype``.
        batch_size: The number of images in a micro-batch.
        accumulate: The number of micro-batches whose gradients are averaged into one gradient
            (gradient accumulation).
        partition: The data split: ``"iid"``, or the non-IID ``"label"`` or ``"dirichlet"`` (see
            :func:`partition`). With ``"shared"``, every worker shuffles the whole training set. You
            can also list each worker's indices into it.
        alpha: The concentration of the Dirichlet partition, which it selects if ``partition`` is
            omitted. Small values give each worker few classes.
        weights: With ``"workers"``, all workers have the same weight in the objective. With
            ``"samples"``, a worker's weight is its share of the images.
        eval_samples: The maximum number of validation images to evaluate. They are chosen
            at even intervals.
        evaluate_training: Whether to evaluate as many training images too, which gives the
            metric ``loss``.
        seed: The seed of the validation split and of the partition.
        dtype: ``"float32"``, or ``"float64"`` if JAX's x64 mode is enabled.

    Returns:
        The problem. Its metrics include ``validation_loss`` and ``validation_accuracy``.

    Raises:
        InvalidInput: An argument is out of range, the data set is missing, or a file does not hold
            images and labels.

    Example:
        >>> from decentral.problem import image_classifier
        >>> image_classifier(8, partition="dirichlet", alpha=0.3)
        <ModelProblem image_classifier: 6,138 trainable parameters, 8 workers, 1,438 samples>
    """
    check_integer("problem.batch_size", batch_size)
    is_named = isinstance(partition, str)
    if is_named:
        check_choice("problem.partition", partition, (*partitions.PARTITIONS, "shared"))
    elif validation_fraction or test_fraction or (validation is None and not isinstance(data, str)):
        message = (
            "Your indices refer to all of data, so no part of it can be held out. Pass validation."
        )
        raise Conflict("problem.partition", message)
    partition = partition_for(partition, alpha)
    sources = _sources(data, path, validation, validation_fraction, test)
    classes = 1 + max(int(labels.max()) for _, labels in sources.values())
    images, targets = sources.pop("data")
    if not targets.any():
        raise Conflict(
            "problem.data", "All labels are 0, but classification needs at least two classes."
        )
    images = _downsampled(images, downsample)
    all_images = Arrays((images, targets), "problem.data")
    held_out: dict[str, Dataset] = {
        name: Arrays((_downsampled(pixels, downsample), labels), f"problem.{name}")
        for name, (pixels, labels) in sources.items()
    }
    order = random_generator(seed, "validation split").permutation(len(targets))
    size = len(order)
    if "validation" not in held_out:
        size = training_size(size, 0.2 if validation_fraction is None else validation_fraction)
        held_out["validation"] = Subset(all_images, np.sort(order[size:]))
    if "test" in held_out or (isinstance(data, str) and data in IMAGE_SETS):
        reject_second_test_set("images", test_fraction)
    elif test_fraction:
        end = size
        size = without_test_size(len(order), end, test_fraction)
        held_out["test"] = Subset(all_images, np.sort(order[size:end]))
    training_set = all_images
    if size < len(order):
        training_rows = np.sort(order[:size])
        training_set = Subset(all_images, training_rows)
        targets = targets[training_rows]

    def split(shards: int) -> list[np.ndarray]:
        rng = random_generator(seed, "partition")
        return partitions.partition(targets, shards, partition, rng, alpha, at_least=batch_size)

    check_integer("problem.crop", crop, 0, min(images.shape[1:3]) - 1)
    check_flag("problem.flip", flip)
    mean, deviation = _channel_statistics(images)
    if (
        compute_dtype
        and images.dtype.kind == "f"
        and np.any(np.abs(mean) > 16 * np.array(deviation))
    ):
        warn(
            f"The pixels are far from 0, so {compute_dtype} rounds away most of their variation. "
            "Subtract their mean."
        )
    preprocessed = Preprocessed(_network(network, images, classes), mean, deviation, crop, flip)
    return ModelProblem(
        shared_model(preprocessed, dtype=dtype, compute_dtype=compute_dtype),
        training_set,
        n=n,
        partition=split if is_named and partition != "shared" else partition,
        batch_size=batch_size,
        accumulate=accumulate,
        validation=held_out["validation"],
        test=held_out.get("test"),
        model_state=model_state,
        weights=weights,
        eval_samples=eval_samples,
        evaluate_training=evaluate_training,
        eval_batch_size=max(batch_size, 128),
        transposed_activations=False,
        name="image_classifier",
    )


def _network(table: str | dict, images: np.ndarray, classes: int) -> Network:
    builders = {kind: partial(build, images.shape[1:], classes) for kind, build in NETWORKS.items()}
    return build_from_table("problem.network", table, builders, ())


def _sources(
    data: Any, path: str | None, validation: Any, validation_fraction: float | None, test: Any
) -> dict[str, Pair]:
    """Return the labeled images of ``"data"``, and those of ``"validation"`` and ``"test"``."""
    if validation is not None and validation_fraction is not None:
        raise Conflict(
            "problem.validation_fraction",
            "Give either validation or validation_fraction, not both.",
        )
    name = data if isinstance(data, str) else None
    held_out = {}
    if name in IMAGE_SETS:
        training, official_test = read_images(name, path)
        has_validation = validation is not None or validation_fraction is not None
        held_out["test" if has_validation else "validation"] = official_test
    elif path is not None:
        raise Conflict(
            "problem.path",
            f"Only {', '.join(IMAGE_SETS)} are read from a folder. Remove problem.path.",
            path,
        )
    elif name == "digits":
        table = scikit_table("digits.csv.gz")
        training = (
            table[:, :-1].reshape(-1, 8, 8, 1).astype(np.uint8),
            table[:, -1].astype(np.int32),
        )
    else:
        training = _labeled_images("problem.data", data)
    for split, images in {"validation": validation, "test": test}.items():
        if images is not None:
            held_out[split] = _labeled_images(f"problem.{split}", images)
            _check_same_format(split, held_out[split][0], training[0])
    return {"data": training} | held_out


def _downsampled(images: np.ndarray, side: int) -> np.ndarray:
    """Average squares of pixels, and drop the incomplete ones at the edges."""
    if check_integer("problem.downsample", side, 1, min(images.shape[1:3])) == 1:
        return images
    squares = np.lib.stride_tricks.sliding_window_view(images, (side, side), (1, 2))[
        :, ::side, ::side
    ]
    means = np.einsum("...ij->...", squares, dtype=np.float32, casting="unsafe") / side**2
    # Rounding down loses little if the pixels use the range of a byte, and keeps
    # the data set small.
    return means.astype(np.uint8) if images.dtype == np.uint8 and means.max() > 127 else means


def _check_same_format(split: str, held_out: np.ndarray, training: np.ndarray) -> None:
    def describe(images: np.ndarray) -> str:
        # Another dtype usually means another range of pixel values, such as 0 to 1
        # instead of 0 to 255.
        dtype = "float" if images.dtype.kind == "f" else images.dtype
        return f"{dtype} images of shape {images.shape[1:]}"

    if describe(held_out) != describe(training):
        raise Conflict(
            f"problem.{split}",
            f"The {split} set has {describe(held_out)}, but the training set has "
            f"{describe(training)}. Store both in the same format.",
        )


def _channel_statistics(images: np.ndarray) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Estimate each color's mean and standard deviation, which is 1 for a constant color."""
    pixels = images[np.unique(np.arange(_STATISTICS_SAMPLES) * len(images) // _STATISTICS_SAMPLES)]
    mean = pixels.mean((0, 1, 2), np.float64)
    deviation = pixels.std((0, 1, 2), np.float64)
    return tuple(mean.tolist()), tuple(np.where(deviation > 0, deviation, 1.0).tolist())


def _labeled_images(name: str, source: Any) -> Pair:
    """Load the user's images ``(samples, height, width, colors)`` and their int32 labels.

    Errors blame ``name``.
    """
    allowed = (
        "an .npz file with the arrays images and labels, or a pair (images, labels) of "
        "arrays or .npy files"
    )
    if isinstance(source, tuple | list) and len(source) == 2:
        images, labels = (_array(name, item) for item in source)
    elif is_path(source) and os.fspath(source).lower().endswith(".npz"):
        arrays = files.open_arrays(source, name, allowed)
        keys = next((pair for pair in ARRAY_NAMES if set(pair) <= set(arrays)), None)
        if keys is None:
            raise InvalidInput(
                name, str(source), allowed, f"This file holds the arrays {list(arrays)} instead."
            )
        images, labels = (arrays[key] for key in keys)
    else:
        advice = f"problem.data may also be one of digits, {', '.join(IMAGE_SETS)}."
        raise InvalidInput(name, source, allowed, advice)
    return _checked_images(name, images), _checked_labels(name, labels, len(images))


def _array(name: str, source: Any) -> np.ndarray:
    if not is_path(source):
        return np.asarray(source)
    with files.reading(source, name, "a .npy file"):
        return np.asarray(np.lib.format.open_memmap(source, "r"))


def _checked_images(name: str, array: np.ndarray) -> np.ndarray:
    """Validate images, and return a view of shape ``(samples, height, width, colors)``."""
    images = array[..., None] if array.ndim == 3 else array
    if images.ndim == 4 and images.shape[1] <= MOST_COLORS < images.shape[3]:
        images = np.moveaxis(images, 1, 3)
    if (
        images.ndim != 4
        or images.shape[3] > MOST_COLORS
        or images.dtype.kind not in "biuf"
        or not images.size
    ):
        raise Conflict(
            name,
            "The images must be a numeric array (samples, height, width), with an optional axis of "
            f"at most {MOST_COLORS} color channels, but they are {array.dtype} with the "
            f"shape {array.shape}.",
        )
    return images


def _checked_labels(name: str, labels: np.ndarray, count: int) -> np.ndarray:
    """Check that there is one class index per image, and return the indices as int32."""
    if labels.shape not in ((count,), (count, 1)) or labels.dtype.kind not in "biuf":
        description = f"{labels.dtype} with the shape {labels.shape}"
        raise Conflict(
            name,
            f"Each of the {count} images needs one integer label, but the labels "
            f"are {description}.",
        )
    values = labels.reshape(-1).astype(np.float64)
    is_valid = (values >= 0) & (values < MOST_CLASSES) & (values == np.floor(values))
    if not is_valid.all():
        first_invalid = int(np.argmin(is_valid))
        allowed = f"integer labels from 0 to {MOST_CLASSES - 1}"
        advice = f"Correct the label of image {first_invalid}."
        raise InvalidInput(name, labels.flat[first_invalid].item(), allowed, advice)
    return values.astype(np.int32)
