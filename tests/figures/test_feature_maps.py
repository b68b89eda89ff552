"""The random features of the figure on change detection approximate their kernels."""

import jax.numpy as jnp
import numpy as np
import pytest

from paper_figures.optical._maps import Features, median_distance

RNG = np.random.default_rng(0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fourier", "fastfood"])
def test_inner_products_of_fourier_features_are_the_gaussian_kernel(kind):
    samples = RNG.standard_normal((20, 11))
    scale = median_distance(samples)
    features = Features(kind, 2048, scale)(jnp.asarray(samples))
    kernel = np.exp(-((samples[:, None] - samples) ** 2).sum(-1) / (2 * scale**2))
    # With 2,048 rows, each of the 400 entries has a standard deviation of at most 0.7/sqrt(2048) =
    # 0.016. The tolerance is five times that.
    np.testing.assert_allclose(features @ features.T, kernel, atol=0.08)
    assert features.shape == (20, Features(kind, 2048).outputs(11))


@pytest.mark.slow
def test_inner_products_of_optical_features_are_the_optical_kernel():
    bits = RNG.integers(0, 2, (10, 60)).astype(float)
    found = Features("optical", 8192)(jnp.asarray(bits))
    ones = bits.sum(1)
    # An input with half of its mirrors on sets the scale.
    kernel = (np.outer(ones, ones) + (bits @ bits.T) ** 2) / 30**2
    # This is six standard deviations of 2.2/sqrt(8192).
    np.testing.assert_allclose(found @ found.T, kernel, rtol=0.15)
    read = found * np.sqrt(8192) / (5 / 255)
    np.testing.assert_allclose(read, np.round(read), atol=1e-3)  # levels of an 8-bit camera
    assert read.max() == pytest.approx(255)
