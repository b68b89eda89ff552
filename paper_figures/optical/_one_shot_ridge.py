"""Ridge classifiers that workers fit once and then average, used by ``ridge.py``."""

from typing import Any

import numpy as np

from decentral.errors import check_integer
from decentral.problem.checks import random_generator
from decentral.problem.linear import with_intercept
from decentral.problem.partitions import partition

ALPHA = 0.1
"""Penalty of a ridge that is solved at once."""


def ridge_across_workers(
    train: tuple[np.ndarray, np.ndarray],
    test: tuple[np.ndarray, np.ndarray],
    n: int,
    *,
    components: int = 1024,
    seed: int = 0,
) -> dict[str, float]:
    """Test accuracies of one-shot ridge among workers that each have an n-th of the samples and fit on their own.

    Args:
        train: numbers ``(samples, n)`` and labels 0, 1, ...; dealt out at random.
        test: the same, held out; every worker projects them with its own unit.
        n: workers.
        components: m, features of a thermometer code of five levels.
        seed: drives the deal and the units.

    Returns:
        Accuracy of "shared, weights": the mean of the weights fitted behind one unit (or units that are copies of it);
        "private, weights": the same with each worker its own unit, as its mean over the units that score;
        "private, predictions": the mean of the workers' scores; "single": a worker alone, mean over them; "central": one
        ridge on all samples.
    """
    from sklearn.linear_model import Ridge

    from decentral.optical.features import OpticalRandomFeatures

    (x, labels), (test_x, test_labels) = train, test
    parts = partition(labels, check_integer("n", n), "iid", random_generator(seed, "partition"))
    targets = np.where(labels[:, None] == np.arange(max(*labels, *test_labels) + 1), 1.0, -1.0)

    def project(worker: int) -> tuple[np.ndarray, np.ndarray]:
        unit = OpticalRandomFeatures(components, encoder="thermometer", device_id=worker, random_state=seed)
        return unit.fit_transform(x), with_intercept(unit.transform(test_x))

    def fit(features: np.ndarray, part: Any = slice(None)) -> np.ndarray:
        """``(m + 1, classes)``; the last row is the intercept."""
        fitted = Ridge(ALPHA).fit(features[part].astype(float), targets[part])
        return np.vstack([fitted.coef_.T, fitted.intercept_])

    def right(scores: np.ndarray) -> float:
        return float(np.mean(np.argmax(scores, axis=-1) == test_labels))

    units = [project(worker) for worker in range(n)]
    features, tests = units[0]
    shared = np.stack([fit(features, part) for part in parts])
    private = np.stack([fit(own, part) for part, (own, _) in zip(parts, units, strict=True)])
    scores = np.stack([own @ weights for weights, (_, own) in zip(private, units, strict=True)])
    return {
        "central": right(tests @ fit(features)),
        "shared, weights": right(tests @ shared.mean(0)),
        "private, predictions": right(scores.mean(0)),
        "single": float(np.mean([right(one) for one in scores])),
        "private, weights": float(np.mean([right(own @ private.mean(0)) for _, own in units])),
    }
