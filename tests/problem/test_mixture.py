"""The mixture of mixtures of Gaussians has the moments that its description implies."""

import numpy as np
import pytest

from decentral.data.builtin import labeled


@pytest.mark.slow
def test_classes_are_balanced_means_of_eight_unit_centers_with_noise_of_one_half():
    data = labeled(data="mixture", validation_fraction=0.0)
    points, labels = data.train_features, data.train_labels
    assert points.shape == (32_000, 128)
    assert np.bincount(labels).tolist() == [8000] * 4
    np.testing.assert_allclose((points**2).sum(axis=1).mean(), 1 + 128 * 0.5**2, rtol=0.005)
    means = np.stack([points[labels == label].mean(axis=0) for label in range(4)])
    # Random unit vectors are nearly orthogonal, so the mean of eight has a squared norm near 1 / 8.
    np.testing.assert_allclose((means**2).sum(axis=1).mean(), 1 / 8, rtol=0.25)
