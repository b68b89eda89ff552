"""The problem ``image_classifier``: a small convolutional network with BatchNorm, dropout and augmentation."""

from __future__ import annotations

import os
import zipfile

import numpy as np

from decentral._internal import files
from decentral.data import partitions
from decentral.data.datasets import Arrays, Dataset
from decentral.data.splits import Subset, training_size
from decentral.errors import Conflict, InvalidInput, check_integer, checks_keywords
from decentral.model.training import ModelProblem
from decentral.model.zoo.adapter import shared_model
from decentral.model.zoo.convnet import MOST_CLASSES, ConvNet
from decentral.problem.checks import random_generator, scikit_table

ARRAY_NAMES = (("images", "labels"), ("x", "y"), ("x_train", "y_train"))
"""The names under which an ``.npz`` file may hold the images and their labels."""
MOST_COLORS = 4
_STATISTICS_SAMPLES = 256


class _Standardized(Dataset):
    """Labeled images whose pixels are standardized when they are read, so that a memory-mapped file is not copied."""

    def __init__(self, source: Dataset, mean: np.ndarray, deviation: np.ndarray) -> None:
        self.source = source
        self.mean = mean
        self.deviation = deviation
        self.prefetch = source.prefetch

    def __len__(self) -> int:
        return len(self.source)

    def read(self, indices: np.ndarray, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
        images, labels = self.source.read(indices)
        return ((images - self.mean) / self.deviation).astype(np.float32), labels

    @property
    def array_bytes(self) -> int | None:
        return self.source.array_bytes


@checks_keywords
def image_classifier(
    n: int,
    *,
    data: str | None = None,
    labels: str | None = None,
    validation: str | None = None,
    validation_labels: str | None = None,
    validation_fraction: float = 0.2,
    channels: tuple[int, ...] = (16, 32),
    dropout: float = 0.1,
    shift: int = 1,
    model_state: str = "average",
    compute_dtype: str | None = None,
    batch_size: int = 16,
    accumulate: int = 1,
    partition: str = "iid",
    alpha: float = 1.0,
    weights: str = "workers",
    eval_samples: int = 2048,
    seed: int = 0,
) -> ModelProblem:
    """Create an image classification problem for a convolutional neural network, on handwritten digits or your own images.

    The model is a :class:`ConvNet`, with BatchNorm, dropout and random shifts of the images. The default data are scikit-learn's
    1,797 handwritten digits of 8 x 8 pixels (Alpaydin and Kaynak 1998, UCI, CC BY 4.0). Each color channel is standardized with
    the statistics of 256 training images.

    Your own images must have the shape ``(samples, height, width)``. They may have an extra axis of up to 4 color channels,
    either before the height or after the width. Labels are class indices that start at 0.

    Args:
        n: The number of workers.
        data: The path of your own training images, in one of two formats:

            - An ``.npz`` file holds images and labels, and is loaded into memory. The names of its two arrays must be
              (``images``, ``labels``), (``x``, ``y``) or (``x_train``, ``y_train``).
            - A ``.npy`` file holds only images, and is memory-mapped.

        labels: The path of a ``.npy`` file of labels, if ``data`` is a ``.npy`` file.
        validation: The path of the validation images, in the same form as ``data``. By default, a random part of ``data`` is
            held out.
        validation_labels: The path of the validation labels, if ``validation`` is a ``.npy`` file.
        validation_fraction: The fraction of ``data`` that is held out if there is no ``validation`` file.
        channels: The number of output channels of each convolutional block.
        dropout: The dropout rate before the last layer.
        shift: The largest random shift of a training image in pixels. With 0, there is no augmentation.
        model_state: With ``"average"``, the BatchNorm statistics are sent and averaged with the model. With ``"local"``, each
            worker keeps its own.
        compute_dtype: ``"bfloat16"`` runs the forward and backward passes in that precision. The parameters stay float32.
        batch_size: The number of images in a micro-batch.
        accumulate: The number of micro-batches whose gradients are averaged into one gradient (gradient accumulation).
        partition: The data split: ``"iid"``, or the non-IID ``"label"`` or ``"dirichlet"`` (see :func:`partition`).
        alpha: The concentration of the Dirichlet partition. Small values give each worker few classes.
        weights: With ``"workers"``, all workers have the same weight in the objective. With ``"samples"``, a worker's weight is
            its share of the images.
        eval_samples: The maximum number of validation images to evaluate. They are chosen at even intervals.
        seed: The seed of the validation split and of the partition.

    Returns:
        The problem. Its metrics include ``validation_loss`` and ``validation_accuracy``.

    Raises:
        InvalidInput: An argument is out of range, or a file does not hold images and labels in one of these forms.

    Example:
        >>> from decentral.problem import image_classifier
        >>> image_classifier(8, partition="dirichlet", alpha=0.3)
        <ModelProblem image_classifier: 6,138 trainable parameters, 8 workers, 1,438 samples>
    """
    check_integer("problem.batch_size", batch_size)
    if data is None and labels is None:
        table = scikit_table("digits.csv.gz")
        images = table[:, :-1].reshape(-1, 8, 8, 1).astype(np.uint8)
        targets = table[:, -1].astype(np.int32)
    else:
        images, targets = _labeled_images("problem.data", data, "problem.labels", labels)
    training = Arrays((images, targets), "problem.data")
    classes = int(targets.max()) + 1
    if classes < 2:
        raise Conflict("problem.data", "All labels are 0, but classification needs at least two classes.")
    if validation is None and validation_labels is None:
        order = random_generator(seed, "validation split").permutation(len(targets))
        size = training_size(len(targets), validation_fraction)
        training_rows = np.sort(order[:size])
        validation_set = Subset(training, np.sort(order[size:]))
        training = Subset(training, training_rows)
        targets = targets[training_rows]
    else:
        validation_images, validation_targets = _labeled_images(
            "problem.validation", validation, "problem.validation_labels", validation_labels
        )
        _check_same_format(validation_images, images)
        validation_set = Arrays((validation_images, validation_targets), "problem.validation")
        classes = max(classes, int(validation_targets.max()) + 1)
    mean, deviation = _channel_statistics(training)
    training = _Standardized(training, mean, deviation)
    validation_set = _Standardized(validation_set, mean, deviation)
    parts = partitions.partition(
        targets, n, partition, random_generator(seed, "partition"), alpha, at_least=batch_size
    )
    network = ConvNet(images.shape[1:], classes, channels, dropout, shift)
    return ModelProblem(
        shared_model(network, compute_dtype=compute_dtype),
        training,
        partition=parts,
        batch_size=batch_size,
        accumulate=accumulate,
        validation=validation_set,
        model_state=model_state,
        weights=weights,
        eval_samples=eval_samples,
        eval_batch_size=max(batch_size, 128),
        name="image_classifier",
    )


def _check_same_format(validation: np.ndarray, training: np.ndarray) -> None:
    def describe(images: np.ndarray) -> str:
        # Another dtype usually means another range of pixel values, such as 0 to 1 instead of 0 to 255.
        dtype = "float" if images.dtype.kind == "f" else images.dtype
        return f"{dtype} images of shape {images.shape[1:]}"

    if describe(validation) != describe(training):
        raise Conflict(
            "problem.validation",
            f"The validation set has {describe(validation)}, but the training set has {describe(training)}. "
            "Store both in the same format.",
        )


def _channel_statistics(dataset: Dataset) -> tuple[np.ndarray, np.ndarray]:
    """Estimate each color's mean and standard deviation, which is 1 for a constant color."""
    rows = np.unique(np.arange(_STATISTICS_SAMPLES) * len(dataset) // _STATISTICS_SAMPLES)
    pixels, _ = dataset.read(rows)
    mean = pixels.mean((0, 1, 2), np.float64)
    deviation = pixels.std((0, 1, 2), np.float64)
    return mean, np.where(deviation > 0, deviation, 1.0)


def _labeled_images(
    name: str, path: str | None, labels_name: str, labels_path: str | None
) -> tuple[np.ndarray, np.ndarray]:
    """Load images ``(samples, height, width, colors)`` and their int32 labels.

    ``name`` and ``labels_name`` are the settings that errors blame for the two paths.
    """
    allowed = "an .npz file with the arrays images and labels, or a .npy file of images"
    suffix = os.path.splitext(path or "")[1].lower()
    if path is None or suffix not in (".npz", ".npy"):
        raise InvalidInput(name, path, allowed, "Write one with numpy.savez(path, images=..., labels=...).")
    if suffix == ".npz":
        if labels_path is not None:
            message = (
                f"The labels are read from the .npz file {path}, so the separate label file {labels_path} would not be used. "
                f"Remove {labels_name}."
            )
            raise Conflict(labels_name, message, got=labels_path)
        with files.reading(path, name, allowed) as file, zipfile.ZipFile(file) as archive:
            stored_names = [entry.removesuffix(".npy") for entry in archive.namelist()]
        # ARRAY_NAMES lists the accepted pairs of names for the images and the labels.
        keys = next((pair for pair in ARRAY_NAMES if set(pair) <= set(stored_names)), None)
        if keys is None:
            raise InvalidInput(
                name, str(path), allowed, f"This file holds the arrays {stored_names} instead."
            )
        arrays = files.read_arrays(path, name, allowed, only=keys)
        labels_name = name  # Errors in the labels now concern the same file.
        images, labels = (arrays[key] for key in keys)
    else:
        allowed_labels = f"a .npy file with the labels of {path}"
        if labels_path is None:
            raise Conflict(
                labels_name, f"A .npy file holds only the images. Set {labels_name} to {allowed_labels}."
            )
        with files.reading(path, name, allowed):
            images = np.asarray(np.lib.format.open_memmap(path, "r"))
        with files.reading(labels_path, labels_name, allowed_labels) as file:
            labels = files.read_array(file, os.path.getsize(labels_path))
    return _checked_images(name, images), _checked_labels(labels_name, labels, len(images))


def _checked_images(name: str, array: np.ndarray) -> np.ndarray:
    """Validate an array of images, and return a view of it with the shape ``(samples, height, width, colors)``."""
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
            f"The images must be a numeric array (samples, height, width), with an optional axis of at most {MOST_COLORS} "
            f"color channels, but they are {array.dtype} with the shape {array.shape}.",
        )
    return images


def _checked_labels(name: str, labels: np.ndarray, count: int) -> np.ndarray:
    """Check that there is one class index for each of ``count`` images, and return them as int32."""
    if labels.shape not in ((count,), (count, 1)) or labels.dtype.kind not in "biuf":
        description = f"{labels.dtype} with the shape {labels.shape}"
        raise Conflict(
            name, f"Each of the {count} images needs one integer label, but the labels are {description}."
        )
    values = labels.reshape(-1).astype(np.float64)
    is_valid = (values >= 0) & (values < MOST_CLASSES) & (values == np.floor(values))
    if not is_valid.all():
        first_invalid = int(np.argmin(is_valid))
        allowed = f"integer labels from 0 to {MOST_CLASSES - 1}"
        advice = f"Correct the label of image {first_invalid}."
        raise InvalidInput(name, labels.flat[first_invalid].item(), allowed, advice)
    return values.astype(np.int32)
