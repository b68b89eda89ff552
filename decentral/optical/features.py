"""Optical random features for scikit-learn, and the digital features that they have to be compared with.

Both turn numbers into features whose inner products approximate a kernel, on which a linear model is then fitted. The optical
ones cost a frame each vector, whatever their number; what they give up is named by the kernel (degree two in the bits), by the
code of the inputs (bits), and by the camera. A comparison says something at equal features *and* equal input bits: Fourier
features of the floats have both better inputs and another kernel.

This module alone of the package imports scikit-learn at its top: it defines estimators.
"""

from __future__ import annotations

import zlib
from typing import Any

import jax
import numpy as np
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.kernel_approximation import RBFSampler
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted, validate_data

from decentral.errors import InvalidInput, check_choice, check_integer
from decentral.optical.camera import Camera
from decentral.optical.encoders import Thermometer
from decentral.optical.maps import median_distance
from decentral.optical.unit import OpticalUnit

__all__ = ["FourierFeatures", "OpticalRandomFeatures"]

CODES = ("threshold", "thermometer", "binary")
BATCH = 2048
"""Vectors that are projected at a time."""
ROUNDED_TO = 256
"""They are sent in multiples of so many, so that the parts of a cross-validation share a compiled program."""


class _Features(ClassNamePrefixFeaturesOutMixin, TransformerMixin, BaseEstimator):
    """What both have: a code of the inputs."""

    def _fit(self, X: Any) -> np.ndarray:
        """The samples' code, fitted to them."""
        X = validate_data(self, X, dtype=np.float64)
        self._n_features_out = check_integer("n_components", self.n_components)
        self.encoder_ = self.encoder
        if isinstance(self.encoder, str):
            check_choice("encoder", self.encoder, CODES)
            if self.encoder == "binary":
                self.encoder_ = Thermometer((0.5,))
            elif self.encoder == "threshold":
                self.encoder_ = Thermometer.fit(X, 2, "quantile")
            else:
                self.encoder_ = Thermometer.fit(X, self.levels)
        elif not isinstance(self.encoder, Thermometer | None):
            raise InvalidInput("encoder", self.encoder, f"a Thermometer, or one of {', '.join(CODES)}")
        return self._encode(X)

    def _encode(self, x: np.ndarray) -> np.ndarray:
        """Bool ``(samples, bits)``, or the numbers as they are."""
        if isinstance(self.encoder, str) and self.encoder == "binary" and not np.isin(x, (0, 1)).all():
            raise InvalidInput("X", "samples with other numbers", "zeros and ones, with encoder='binary'")
        return x if self.encoder_ is None else np.asarray(self.encoder_.encode(x))

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.transformer_tags.preserves_dtype = []  # features are float32, whatever comes
        return tags


class OpticalRandomFeatures(_Features):
    r"""Features |H b(x)|^2 / (e sqrt(m)) of a simulated optical unit: b a binary code, H complex Gaussian, read by a camera.

    e is the mean number of mirrors that the training samples set, so that inner products approximate k(x, y) / e^2 with
    k = |b|^2 |c|^2 + (b.c)^2, of about 1 to 2, for any m: a ridge's alpha keeps its meaning.

    The matrix belongs to a device. Two transformers with the same ``random_state`` and ``device_id`` are the same device,
    and fewer components are the first of more; another ``device_id`` is another device, whose features are worthless to a
    model that was fitted on the first's. No optical unit was used, and none was measured by us.

    Noise of the camera is a function of the vectors: reading the same array twice gives the same numbers, which scikit-learn
    expects of ``transform`` and a real unit does not do.

    Args:
        n_components: m, features; pixels of the camera.
        encoder: "threshold" (a bit for each number: above its median), "thermometer" (levels - 1 bits), "binary" (inputs are
            zeros and ones), or a ``Thermometer``.
        levels: of the thermometer.
        camera: a ``decentral.optical.Camera``; None: 8 bits, full scale at five mean intensities, without noise.
        device_id: which unit.
        random_state: the laboratory that units stand in; an int, for results that can be repeated.
        hardware: name of the unit that sizes, rates and powers are of.

    Attributes:
        n_features_in_: numbers of a sample.
        encoder_: the code, fitted.
        exposure_: e, mirrors.
        n_samples_fit_: samples that ``fit`` saw, the batch of ``cost_``.

    Example:
        >>> from sklearn.datasets import load_digits
        >>> from sklearn.linear_model import RidgeClassifier
        >>> from sklearn.pipeline import make_pipeline
        >>> x, y = load_digits(return_X_y=True)
        >>> model = make_pipeline(OpticalRandomFeatures(1024, encoder="thermometer"), RidgeClassifier(alpha=0.1))
        >>> bool(model.fit(x[:1200], y[:1200]).score(x[1200:], y[1200:]) > 0.93)
        True
    """

    def __init__(
        self,
        n_components: int = 1024,
        *,
        encoder: Any = "threshold",
        levels: int = 5,
        camera: Camera | None = None,
        device_id: int = 0,
        random_state: Any = 0,
        hardware: str = "LightOn OPU Gen-2",
    ) -> None:
        self.n_components = n_components
        self.encoder = encoder
        self.levels = levels
        self.camera = camera
        self.device_id = device_id
        self.random_state = random_state
        self.hardware = hardware

    def fit(self, X: Any, y: Any = None) -> OpticalRandomFeatures:
        """Thresholds of the code and the exposure of the camera; the matrix is the device's.

        Raises:
            InvalidInput: an argument that cannot be, or more bits or features than the hardware has mirrors and pixels.
        """
        if self.encoder is None:
            raise InvalidInput("encoder", None, f"a Thermometer, or one of {', '.join(CODES)}")
        bits = self._fit(X)
        state = self.random_state
        whole = isinstance(state, int | np.integer)
        self.seed_ = int(state) if whole else int(check_random_state(state).randint(2**31))
        self.n_samples_fit_, self.bits_ = bits.shape
        self.exposure_ = max(float(bits.sum(axis=1).mean()), 1.0)
        _ = self.unit_  # whose checks are those of sizes and camera
        return self

    def transform(self, X: Any) -> np.ndarray:
        """``(samples, n)`` numbers -> ``(samples, m)`` float32 features."""
        check_is_fitted(self)
        X = validate_data(self, X, dtype=np.float64, reset=False)
        unit, features = self.unit_, np.empty((len(X), self.n_components), np.float32)
        for first in range(0, len(X), BATCH):
            bits = self._encode(X[first : first + BATCH])
            device = jax.random.fold_in(jax.random.key(self.seed_), self.device_id)
            noise = jax.random.fold_in(device, zlib.crc32(bits.tobytes()))
            padded = np.pad(bits, ((0, -len(bits) % ROUNDED_TO), (0, 0)))
            read = unit.intensity(padded, noise if unit.camera.is_noisy else None)
            features[first : first + BATCH] = np.asarray(read)[: len(bits)]
        features /= np.float32(self.exposure_ * np.sqrt(self.n_components))
        return features

    @property
    def unit_(self) -> OpticalUnit:
        """The simulated device."""
        return OpticalUnit(
            self.seed_, self.bits_, self.n_components, device_id=self.device_id, exposure=self.exposure_,
            camera=Camera() if self.camera is None else self.camera, hardware=self.hardware,
        )  # fmt: skip

    @property
    def cost_(self) -> str:
        """What projecting the samples of ``fit`` would take: on the hardware, and on a GPU by a dense product and by a transform.

        Computed (``decentral.cost.optical``), not measured; without the encoding, and without what is fitted afterwards.
        """
        check_is_fitted(self)
        return self.unit_.verdict(self.n_samples_fit_)


class FourierFeatures(_Features):
    """Random Fourier features of a Gaussian kernel, of numbers or of the bits an optical unit would get: the control.

    The kernel is exp(-|x - y|^2 / s^2) with s the median distance of training samples.

    Args:
        n_components: features, cosines with random phases.
        encoder: None: the numbers as they are; else as of :class:`OpticalRandomFeatures`, and features are of its bits.
        levels: of the thermometer.
        random_state: of the draw.

    Attributes:
        n_features_in_: numbers of a sample.
        encoder_: the code, fitted; None where numbers are taken as they are.
        sampler_: scikit-learn's ``RBFSampler``, fitted.
    """

    def __init__(
        self, n_components: int = 1024, *, encoder: Any = None, levels: int = 5, random_state: Any = 0
    ) -> None:
        self.n_components = n_components
        self.encoder = encoder
        self.levels = levels
        self.random_state = random_state

    def fit(self, X: Any, y: Any = None) -> FourierFeatures:
        """Thresholds and the scale of the kernel."""
        values = self._fit(X).astype(np.float64)
        some = values[:: max(len(values) // 1000, 1)]
        scale = median_distance(some) if len(np.unique(some, axis=0)) > 1 else 1.0
        sampler = RBFSampler(
            gamma=1 / scale**2, n_components=self.n_components, random_state=self.random_state
        )
        self.sampler_ = sampler.fit(values)
        return self

    def transform(self, X: Any) -> np.ndarray:
        """``(samples, n)`` numbers -> ``(samples, m)`` float64 features, of length about 1."""
        check_is_fitted(self)
        values = self._encode(validate_data(self, X, dtype=np.float64, reset=False))
        return self.sampler_.transform(values.astype(np.float64))
