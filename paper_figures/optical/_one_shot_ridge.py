"""Ridge classifiers that workers fit once and then average, used by ``ridge.py``."""

from typing import Any

import numpy as np

from decentral.data.partitions import partition
from decentral.errors import check_integer
from decentral.problem.checks import random_generator
from decentral.problem.linear import with_intercept

ALPHA = 0.1
"""The L2 penalty of the ridge regressions that are solved in closed form."""


def ridge_across_workers(
    train: tuple[np.ndarray, np.ndarray],
    test: tuple[np.ndarray, np.ndarray],
    n: int,
    *,
    components: int = 1024,
    seed: int = 0,
) -> dict[str, float]:
    """Return the test accuracies of ridge classifiers that ``n`` workers fit separately on equal shares of the samples.

    Args:
        train: The training inputs, shape ``(samples, inputs)``, and their labels 0, 1, ... They are partitioned at random.
        test: The held-out inputs and labels. Each worker projects them with its own optical processing unit (OPU).
        n: The number of workers.
        components: The number m of optical features, which are computed from a thermometer code with five levels.
        seed: The seed of the partition and of the OPUs.

    Returns:
        A dictionary of accuracies. ``"shared, weights"`` averages the weights of workers that use the same OPU or exact copies
            of it. ``"private, weights"`` averages the weights of workers with different OPUs, and is the mean accuracy over
            these OPUs. ``"private, predictions"`` averages the workers' scores. ``"single"`` is the mean accuracy of a worker
            alone, and ``"central"`` is that of one classifier fitted to all samples.
    """
    from sklearn.linear_model import Ridge

    from decentral.optical.features import OpticalRandomFeatures

    (x, labels), (test_x, test_labels) = train, test
    parts = partition(labels, check_integer("n", n), "iid", random_generator(seed, "partition"))
    targets = np.where(labels[:, None] == np.arange(max(*labels, *test_labels) + 1), 1.0, -1.0)

    def project(worker: int) -> tuple[np.ndarray, np.ndarray]:
        opu = OpticalRandomFeatures(components, encoder="thermometer", device_id=worker, random_state=seed)
        return opu.fit_transform(x), with_intercept(opu.transform(test_x))

    def fit(features: np.ndarray, part: Any = slice(None)) -> np.ndarray:
        """Return the ridge weights, shape ``(m + 1, classes)``, whose last row is the intercept."""
        fitted = Ridge(ALPHA).fit(features[part].astype(float), targets[part])
        return np.vstack([fitted.coef_.T, fitted.intercept_])

    def right(scores: np.ndarray) -> float:
        return float(np.mean(np.argmax(scores, axis=-1) == test_labels))

    projections = [project(worker) for worker in range(n)]
    features, tests = projections[0]
    shared = np.stack([fit(features, part) for part in parts])
    private = np.stack([fit(own, part) for part, (own, _) in zip(parts, projections, strict=True)])
    scores = np.stack([own @ weights for weights, (_, own) in zip(private, projections, strict=True)])
    return {
        "central": right(tests @ fit(features)),
        "shared, weights": right(tests @ shared.mean(0)),
        "private, predictions": right(scores.mean(0)),
        "single": float(np.mean([right(one) for one in scores])),
        "private, weights": float(np.mean([right(own @ private.mean(0)) for _, own in projections])),
    }
