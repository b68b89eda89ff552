"""Tests of optical random features: the scikit-learn interface, the kernel, and
ridge classification.
"""

import numpy as np
import pytest
from sklearn.base import clone
from sklearn.datasets import load_digits
from sklearn.linear_model import RidgeClassifier
from sklearn.model_selection import GridSearchCV, train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.utils.estimator_checks import parametrize_with_checks

from decentral.optical.camera import IDEAL, Camera
from decentral.optical.encoders import Thermometer
from decentral.optical.features import FourierFeatures, OpticalRandomFeatures
from paper_figures.optical import _kernels as kernels
from tests.helpers.errors import raises_invalid

X, LABELS = load_digits(return_X_y=True)


@pytest.mark.slow
@parametrize_with_checks([OpticalRandomFeatures(7), FourierFeatures(7)])
def test_contract_of_scikit_learn(estimator, check, monkeypatch):
    monkeypatch.setenv("SCIPY_ARRAY_API", "1")  # Without it, scikit-learn skips one check.
    check(estimator)


def relative_error(features, kernel):
    return np.linalg.norm(features @ features.T - kernel) / np.linalg.norm(kernel)


@pytest.mark.slow
def test_features_converge_to_the_kernel_as_one_over_the_root():
    """On 150 digits, the squared Frobenius error is the summed variance divided by m, for blocks
    of m rows of one device.
    """
    some, rows = X[:150], 16_384
    model = OpticalRandomFeatures(rows, encoder="thermometer", camera=IDEAL).fit(some)
    bits = np.asarray(model.encoder_.encode(some), float)
    kernel = kernels.optical_kernel(bits) / model.exposure_**2
    variance = kernels.feature_variance(bits).sum() / model.exposure_**4 / np.sum(kernel**2)
    features, sizes, errors = model.transform(some), np.array([64, 512, 4096]), []
    for m in sizes:
        blocks = np.split(features * np.sqrt(rows / m), rows // m, axis=1)
        errors.append(np.mean([relative_error(block, kernel) ** 2 for block in blocks]))
    assert 1.7**2 < variance < 2.5**2
    assert np.polyfit(np.log(sizes), np.log(errors), 1)[0] == pytest.approx(-1, abs=0.2)
    assert errors[0] * sizes[0] == pytest.approx(variance, rel=0.15)


@pytest.mark.slow
def test_a_camera_of_eight_bits_hardly_changes_the_kernel():
    """With a full scale of ln 1000 mean intensities, 0.1 % of the pixels saturate and the error
    changes by less than 10 %.
    """
    some = X[:200]
    ideal = OpticalRandomFeatures(1024, encoder="thermometer", camera=IDEAL).fit(some)
    kernel = (
        kernels.optical_kernel(np.asarray(ideal.encoder_.encode(some), float)) / ideal.exposure_**2
    )
    camera = Camera(bits=8, full_scale=float(np.log(1000)))
    read = clone(ideal).set_params(camera=camera).fit_transform(some)
    exact, seen = relative_error(ideal.transform(some), kernel), relative_error(read, kernel)
    assert seen == pytest.approx(exact, rel=0.1)
    assert not np.allclose(read, ideal.transform(some), rtol=1e-3), "the camera does round"


@pytest.mark.slow
def test_random_state_and_device_id_identify_a_device():
    """One device gives nested float32 features, whatever the batch.

    Another device ID or random state gives other features.
    """
    some = X[:100]
    model = OpticalRandomFeatures(40, encoder="thermometer").fit(some)
    features = model.transform(some)
    assert features.dtype == np.float32
    more = clone(model).set_params(n_components=90).fit_transform(some)
    np.testing.assert_allclose(more[:, :40] * np.sqrt(90 / 40), features, rtol=1e-5, atol=1e-5)
    np.testing.assert_allclose(model.transform(some[5:9]), features[5:9], rtol=1e-5, atol=1e-5)
    for other in ({"device_id": 1}, {"random_state": 1}):
        assert (
            abs(
                np.corrcoef(clone(model).set_params(**other).fit_transform(some)[0], features[0])[
                    0, 1
                ]
            )
            < 0.6
        )
    assert model.exposure_ == pytest.approx(np.asarray(model.encoder_.encode(some)).sum(-1).mean())
    assert model.get_feature_names_out()[-1] == "opticalrandomfeatures39"


@pytest.mark.slow
def test_noise_repeats_for_the_same_frames_and_not_for_others():
    some = X[:20]
    noisy = OpticalRandomFeatures(300, camera=Camera(read_noise=0.1)).fit(some)
    silent = clone(noisy).set_params(camera=Camera()).fit(some)
    np.testing.assert_array_equal(noisy.transform(some), noisy.transform(some))
    first, second = (
        noisy.transform(part)[0] - silent.transform(part)[0] for part in (some, some[:7])
    )
    assert first.std() > 0
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.2


@pytest.mark.slow
def test_ridge_on_digits():
    """With four bits per pixel, the accuracy is 2 points above that of raw pixels and within 2 of
    the exact kernel's.

    A parameter search finds the better encoding.
    """
    train, test, labels, expected = train_test_split(
        X, LABELS, test_size=0.3, random_state=0, stratify=LABELS
    )
    model = OpticalRandomFeatures(1024, encoder="thermometer").fit(train)
    optical = (
        RidgeClassifier(alpha=0.1)
        .fit(model.transform(train), labels)
        .score(model.transform(test), expected)
    )
    raw = RidgeClassifier(alpha=0.1).fit(train / 16, labels).score(test / 16, expected)
    codes = [np.asarray(model.encoder_.encode(part), float) for part in (train, test)]
    kernel, across = (kernels.optical_kernel(part, codes[0]) / model.exposure_**2 for part in codes)
    assert optical > raw + 0.02
    assert (
        abs(optical - np.mean(kernels.kernel_ridge(kernel, labels, across, [0.1]) == expected))
        < 0.02
    )
    steps = make_pipeline(OpticalRandomFeatures(64), RidgeClassifier())
    search = GridSearchCV(
        steps, {"opticalrandomfeatures__encoder": ["threshold", "thermometer"]}, cv=2
    )
    assert search.fit(train, labels).best_params_["opticalrandomfeatures__encoder"] == "thermometer"


@pytest.mark.slow
def test_cost_names_what_it_depends_on():
    model = OpticalRandomFeatures(
        2000, encoder=Thermometer((4.0, 8.0)), hardware="LightOn OPU Gen-3"
    ).fit(X)
    for words in (
        "Gen-3",
        "batch 1,797",
        "128 -> 2,000",
        "intensity mode",
        "complex rows",
        "A100",
        "Walsh-Hadamard",
        "Energy",
    ):
        assert words in model.cost_


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"encoder": "thermo"}, raises_invalid("encoder")),
        ({"encoder": "binary"}, raises_invalid("X")),
        ({"n_components": 0}, raises_invalid("n_components")),
        ({"n_components": 3_000_000}, raises_invalid("outputs", got=3000000)),
        ({"camera": "ideal"}, raises_invalid("camera")),
        (
            {"hardware": "LightOn OPU Gen-9"},
            raises_invalid("optical_unit.name", got="LightOn OPU Gen-9"),
        ),
    ],
)
def test_bad_arguments(arguments, rejected):
    with rejected:
        OpticalRandomFeatures(**{"n_components": 3, **arguments}).fit(X[:10])
