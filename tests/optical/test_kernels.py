"""Closed-form kernel of optical features against draws, and exact kernel ridge against
scikit-learn's primal form.
"""

import numpy as np
import pytest
from sklearn.linear_model import RidgeClassifierCV

from paper_figures.optical import _kernels as kernels
from tests.helpers.errors import raises_invalid


@pytest.mark.slow
@pytest.mark.parametrize("cosine", [0.0, 0.5**0.5, 1.0])
def test_mean_and_variance_of_an_intensity_feature(cosine):
    """The mean is 1 + c and the variance 3 + 14 c + 3 c^2, scaled by the norms of the inputs.

    The tolerance of 3 % is 2 standard deviations of the variance at c = 1, and more for smaller c.
    """
    x, y = np.array([[1.5, 0.0]]), 0.7 * np.array([[cosine, np.sqrt(1 - cosine**2)]])
    rows = np.random.default_rng(0).standard_normal((2, 400_000, 2))
    rows = (rows[0] + 1j * rows[1]) / np.sqrt(2)
    product = np.abs(rows @ x[0]) ** 2 * np.abs(rows @ y[0]) ** 2
    assert product.mean() == pytest.approx(kernels.optical_kernel(x, y).item(), rel=0.03)
    assert product.var() == pytest.approx(kernels.feature_variance(x, y).item(), rel=0.03)


def test_kernel_ridge_is_the_dual_of_ridge_on_the_features():
    """Predictions of string labels match scikit-learn's, including its choice of a large penalty
    for noisy labels.
    """
    rng, alphas, chosen = np.random.default_rng(4), [0.01, 1.0, 100.0], set()
    for classes, noise in ((3, 0.0), (2, 0.0), (2, 5.0)):
        train, test = rng.standard_normal((80, 20)), rng.standard_normal((300, 20))
        scores = train[:, :classes] * (np.arange(classes) < 1 if classes == 2 else 1)
        scores[:, 0] += noise * rng.standard_normal(80)
        labels, train, test = (
            np.array(["a", "b", "c"])[np.argmax(scores, axis=1)],
            train + 1,
            test + 1,
        )
        reference = RidgeClassifierCV(alphas).fit(train, labels)
        found = kernels.kernel_ridge(train @ train.T, labels, test @ train.T, alphas)
        np.testing.assert_array_equal(found, reference.predict(test))
        chosen.add(float(reference.alpha_))
    assert len(chosen) > 1


def test_arguments_are_checked():
    with raises_invalid("x, y"):
        kernels.optical_kernel(np.ones((3, 2)), np.ones((3, 4)))
    with raises_invalid("labels", got=[1]):
        kernels.kernel_ridge(np.eye(3), [1, 1, 1], np.eye(3), [1])
