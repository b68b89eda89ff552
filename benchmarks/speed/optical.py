"""The speed of simulated optical random features."""

from __future__ import annotations

import numpy as np
from sklearn.datasets import load_digits

from decentral.optical.features import OpticalRandomFeatures
from speed.measuring import Stopwatch, best_times
from speed.table import Table


def optical_features(table: Table, quick: bool) -> None:
    """Compare the speed of optical features, including encoding and camera, with NumPy products
    on a stored matrix and bits.
    """

    components = 1024 if quick else 4096
    x, _ = load_digits(return_X_y=True)
    table.section(
        f"Optical features: {len(x):,} digits, four bits per pixel, to {components:,} features"
    )
    model = OpticalRandomFeatures(components, encoder="thermometer").fit(x)
    bits = np.asarray(model.encoder_.encode(x)).astype(np.float32)
    matrix = np.asarray(model.unit_.rows()).T.copy()
    real = matrix.real.copy()
    imaginary = matrix.imag.copy()

    def in_complex() -> np.ndarray:
        field = bits @ matrix
        return field.real**2 + field.imag**2

    def in_real() -> np.ndarray:
        return (bits @ real) ** 2 + (bits @ imaginary) ** 2

    scale = model.exposure_ * np.sqrt(components)
    # One level of the camera, which saturates at five mean intensities.
    level = 5.0 / 255 * model.exposure_
    expected = np.minimum(in_real(), 5.0 * model.exposure_) / scale
    if not np.abs(model.transform(x) - expected).max() <= 0.51 * level / scale:
        raise SystemExit(
            "optical features differ from those of the stored matrix by more than the "
            "camera's rounding"
        )

    timers = {
        "ours": Stopwatch(model.transform, x),
        "complex": Stopwatch(in_complex),
        "real": Stopwatch(in_real),
    }
    best_s = best_times(timers, 3 if quick else 10)
    table.add(
        "speedup over NumPy, one product with the complex matrix",
        best_s["complex"] / best_s["ours"],
        "x",
        at_least=0.5,
    )
    table.add(
        "speedup over NumPy, two products with real and imaginary part",
        best_s["real"] / best_s["ours"],
        "x",
    )
    table.add("time of OpticalRandomFeatures.transform", 1e3 * best_s["ours"], "ms")
    table.add(
        "memory of the stored matrix, which decentral does not need", matrix.nbytes / 1e6, "MB"
    )
