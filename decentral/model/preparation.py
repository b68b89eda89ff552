"""The checks and the defaults of the arguments that describe the data of a ``ModelProblem``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from decentral.data.datasets import Dataset, Indexable, as_dataset
from decentral.data.loaders import has_own_collate, is_loader, loaded_set, loaders_in
from decentral.data.shards import Shard
from decentral.errors import Conflict, check_flag, check_integer, warn
from decentral.problem.conversion import check_single_set, without_users
from decentral.problem.sampling import Sampling


def held_out_set(
    data: Any, name: str, collate: Callable | None, training: Shard, loaders: Sequence[Any]
) -> Dataset | None:
    """Convert the validation or the test data, whose samples must resemble ``training``.

    ``loaders`` are those of the training data.
    """
    if data is None:
        return None
    if is_loader(data):
        return loaded_set(data, name)
    if loaders_in(data):
        message = f"All workers share one {name} set. Pass one loader, such as of a ConcatDataset."
        raise Conflict(name, message)
    data = without_users(data)
    if isinstance(data, list | tuple):
        # With collate, the shapes of a batch say nothing about those of a sample.
        check_single_set(name, data, None if collate else training.read(np.arange(1)))
    dataset = as_dataset(data, name, collate)
    if not len(dataset):
        raise Conflict(name, f"The {name} set is empty. Pass at least one sample, or omit {name}.")
    # Such a function may augment the samples or normalize them, and only the user knows which.
    if collate is None and isinstance(dataset, Indexable) and any(map(has_own_collate, loaders)):
        warn(
            f"the collate_fn of the training loader is not applied to the {name} set. Pass that "
            "set as a DataLoader, with a collate_fn if it needs one."
        )
    return dataset


def checked_batch_size(
    batch_size: int | str | None, shard_sizes: np.ndarray, sampling: Sampling, accumulate: int
) -> int:
    """Return the number of samples in the largest micro-batch of any worker."""
    if batch_size == "full":
        if accumulate > 1:
            message = (
                'With batch_size="full" there is only one batch. Remove accumulate, or '
                "give a batch size."
            )
            raise Conflict("problem.accumulate", message, got=accumulate)
        return int(shard_sizes.max())
    if batch_size is None:
        # The shards of an even split differ by at most one sample.
        is_even = np.ptp(shard_sizes) <= 1
        batch_size = min(32, int(shard_sizes.min() if is_even else np.median(shard_sizes)))
    batch_size = check_integer("problem.batch_size", batch_size)
    return min(batch_size, int(shard_sizes.max())) if sampling == "shuffle" else batch_size


def evaluates_training(choice: bool | None, validation: Dataset | None, exact_loss: bool) -> bool:
    """Return the user's choice of ``evaluate_training``, or its default."""
    if choice is None:
        return exact_loss or validation is None
    check_flag("problem.evaluate_training", choice)
    if not choice and validation is None:
        raise Conflict(
            "problem.evaluate_training",
            "evaluate_training is False and there is no validation set, so there is nothing to "
            "evaluate. Pass validation=, or skip evaluation by passing "
            "record=Record(evaluate=False) to the run.",
            got=False,
        )
    return choice


def optional_size(name: str, size: int | None) -> int | None:
    """Check that an argument is a positive integer or None, and return it."""
    return None if size is None else check_integer(f"problem.{name}", size)
