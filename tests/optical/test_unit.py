"""Tests of the simulated OPU: its matrix, camera, encoders, linear outputs and adjoint."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.stats

from decentral.optical import (
    IDEAL,
    BitPlanes,
    Camera,
    NotCalibrated,
    OpticalUnit,
    Thermometer,
)
from tests.helpers.errors import raises_invalid, raises_with
from tests.helpers.paths import DATA, ROOT

RECORDED = json.loads((DATA / "lightonml.json").read_text())


def binary(*shape):
    return np.random.default_rng(0).random(shape) < 0.5


# -- the matrix ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_entries_are_circular_complex_gaussians_of_unit_variance():
    # With 1e6 entries of variance v, a mean is within 5 sqrt(v / 1e6). The false-alarm rate is
    # 6e-7 for each check.
    h = np.asarray(OpticalUnit(5, 1000, 1000, device_id=3).rows()).ravel()
    assert abs((np.abs(h) ** 2).mean() - 1) < 5e-3
    assert abs(h.mean()) < 5e-3
    assert abs((h**2).mean()) < 7.1e-3
    assert abs((h.real**4).mean() / (h.real**2).mean() ** 2 - 3) < 0.05


@pytest.mark.slow
def test_key_device_and_pixels_determine_the_matrix():
    """Rows do not depend on how many there are, and a region consists of later rows.

    Devices, keys and regions are independent.
    """
    tall, x = OpticalUnit(0, 50, 3000, device_id=1), binary(50)
    np.testing.assert_array_equal(tall.rows()[:40], OpticalUnit(0, 50, 40, device_id=1).rows())
    np.testing.assert_array_equal(
        tall.rows()[2000:2040], OpticalUnit(0, 50, 40, device_id=1, first=2000).rows()
    )
    fields = jax.vmap(lambda device: OpticalUnit(0, 50, 3000, device_id=device).field(x))(
        jnp.arange(2)
    )
    np.testing.assert_allclose(fields[1], tall.field(x), rtol=1e-5, atol=1e-4)
    others = [
        *fields,
        *(
            unit.field(x)
            for unit in (OpticalUnit(9, 50, 3000), OpticalUnit(0, 50, 3000, first=3000))
        ),
    ]
    # With 3,000 draws, the standard deviation is 1/sqrt(3000) = 0.018.
    correlation = np.abs(np.corrcoef(np.stack(others)))
    assert correlation[np.triu_indices(4, 1)].max() < 0.09


@pytest.mark.slow
@pytest.mark.sample("10-3000")
@pytest.mark.parametrize(("n", "m"), [(1, 1), (10, 3000), (1030, 1025)])
def test_the_field_is_the_matrix_times_the_mirrors(n, m):
    """This holds for one or several tiles and for binary inputs of any dtype.

    An ideal camera reads the squared modulus.
    """
    unit, x = OpticalUnit(1, n, m, camera=IDEAL), binary(3, 2, n)
    expected = x.astype(np.float64) @ np.asarray(unit.rows(), np.complex128).T
    np.testing.assert_allclose(unit.field(x), expected, atol=2e-6 * n + 1e-5)
    np.testing.assert_allclose(unit.hold().field(x.astype(float)), expected, atol=2e-6 * n + 1e-5)
    np.testing.assert_allclose(
        unit.intensity(x.astype(int)), np.abs(unit.field(x)) ** 2, rtol=1e-4, atol=1e-4
    )


@pytest.mark.slow
def test_lightonml_s_simulated_device_with_its_matrix():
    """The matrix of lightonml has shape (inputs, outputs) and E|h|^2 = 2/n, and its linear
    output is the real part.
    """
    parts = tuple(jnp.array(RECORDED["matrix_6x4_seed0"][part]).T for part in ("real", "imag"))
    unit = OpticalUnit(0, 6, 4, camera=IDEAL, drawn=parts)
    x = np.array(RECORDED["X_4x6"])
    np.testing.assert_allclose(unit.intensity(x), RECORDED["nonlinear_Y"], atol=1e-6)
    np.testing.assert_allclose(unit.field(x).real, RECORDED["linear_Y_rescale_none"], atol=1e-6)


PROJECT = """
import jax, numpy as np
from decentral.optical import OpticalUnit
n = 11_600
unit = OpticalUnit(0, n, n)
image = jax.block_until_ready(unit.intensity(np.random.default_rng(0).random((4, n)) < 0.5))
assert np.isfinite(image).all() and abs(float(image.mean()) / (n / 2) - 1) < 0.05
# Not ru_maxrss: that begins with what the process that started this one had.
print(next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmHWM")))
"""


@pytest.mark.xslow
@pytest.mark.skipif(
    not Path("/proc/self/status").exists(), reason="the peak memory is read from /proc"
)
def test_the_matrix_is_never_there_as_a_whole(monkeypatch):
    """The whole matrix would take 1.1 GB."""
    # Optimized code draws the matrix several times as fast.
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    command = [sys.executable, "-c", PROJECT]
    found = subprocess.run(command, capture_output=True, text=True, check=True, cwd=ROOT)
    assert int(found.stdout) * 1024 < 8e8


# -- the camera ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_camera_has_a_full_scale_and_levels():
    """A fraction exp(-k) of the pixels exceeds k times the mean.

    With 4e5 pixels, 5 standard deviations are below 2 % of that.
    """
    unit = OpticalUnit(0, 8, 400_000, camera=Camera(None, 2.0), exposure=8)
    assert float(
        unit.camera.saturated(unit.intensity(np.ones(8, bool)), 8).mean()
    ) == pytest.approx(np.exp(-2), rel=0.02)
    levels = np.unique(replace(unit, camera=Camera(3, 4.0), exposure=4).intensity(np.arange(8) < 4))
    np.testing.assert_allclose(levels, np.arange(8) * 4 * 4 / 7, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("photons", [0.3, 7.0, 100.0])
def test_shot_noise_is_poisson(photons):
    read = Camera(None, None, photons).read(jnp.full(50_000, 3.0), 1.0, jax.random.key(0))
    counts = np.round(np.asarray(read) * photons)
    np.testing.assert_allclose(counts, np.asarray(read) * photons, atol=1e-3)
    # The Kolmogorov distance is below 1.36 / sqrt(N) with a probability of 95 %, which is
    # conservative for discrete values.
    values = np.arange(counts.max() + 1)
    empirical = np.searchsorted(np.sort(counts), values, side="right") / counts.size
    assert np.abs(empirical - scipy.stats.poisson.cdf(values, 3 * photons)).max() < 0.009


@pytest.mark.slow
def test_noise_takes_a_key_and_the_same_key_is_the_same_noise():
    unit, x = OpticalUnit(0, 64, 50, camera=Camera(8, 5.0, 100.0, 0.1)), binary(64)
    with raises_invalid("key"):
        unit.intensity(x)
    a, b, c = (unit.intensity(x, jax.random.key(k)) for k in (1, 1, 2))
    np.testing.assert_array_equal(a, b)
    assert np.abs(np.asarray(a - c)).max() > 0


# -- encoders --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["separated_bitplan_p3", "separated_bitplan_p6"])
def test_bit_planes_are_lightonml_s(name):
    """lightonml scales the positive and the negative part by their own maxima, and puts all
    positive planes first.
    """
    recorded, x = RECORDED[name], np.array(RECORDED[name]["X"])
    code = BitPlanes(int(recorded["params"]["precision"]))
    scaled = np.where(x > 0, x / x.max(), -x / x.min())
    planes = np.asarray(code.encode(jnp.asarray(scaled)))
    split = planes.reshape(len(x), 2, code.precision, -1)
    np.testing.assert_array_equal(
        np.concatenate([split[:, 0], split[:, 1]]).reshape(-1, x.shape[1]), recorded["bits"]
    )
    back = np.asarray(code.decode(jnp.asarray(planes, jnp.float64)))
    np.testing.assert_allclose(
        np.where(back > 0, back * x.max(), -back * x.min()), recorded["decode_of_bits"], atol=1e-14
    )


@pytest.mark.slow
def test_thermometers_are_lightonml_s():
    recorded = RECORDED["multithreshold_linspace4"]
    encoder = Thermometer.fit(recorded["X"], 4)
    np.testing.assert_allclose(encoder.thresholds, recorded["thresholds"])
    np.testing.assert_array_equal(encoder.encode(recorded["X"]), recorded["bits"])
    median = Thermometer.fit(recorded["X"], 2, "quantile")
    np.testing.assert_array_equal(median.thresholds[0], RECORDED["binary_auto"]["thr"])
    np.testing.assert_array_equal(median.encode(recorded["X"]), RECORDED["binary_auto"]["bits"])


# -- linear outputs --------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_anchor_s_identity_and_its_bias():
    """The output is y = Re(conj(Ha) Hx) / |Ha|, with 2 E[y^2] = |x|^2 (1 + |x|^2 / |a|^2), and
    2 % of the pixels are dark.
    """
    on = 40
    unit, anchor = OpticalUnit(on, 50, 40_000, camera=IDEAL), np.ones(50, bool)
    x = np.arange(50) < on
    y, (fa, fx) = np.asarray(unit.linear(x)), np.asarray(unit.field(np.stack([anchor, x])))
    live, exact = y != 0, (np.conj(fa) * fx).real / np.abs(fa)
    assert live.mean() == pytest.approx(np.exp(-0.02), abs=0.004)
    np.testing.assert_allclose(y[live], exact[live], atol=3e-3)
    # y^2 is heavy-tailed, so with 4e4 pixels, 3 % is four standard deviations.
    assert 2 * np.mean(exact**2) / on == pytest.approx(1 + on / 50, rel=0.03)


@pytest.mark.slow
@pytest.mark.sample("50-100.0-0.33", "250-100.0-0.134")
@pytest.mark.parametrize(
    ("on", "photons", "recorded"), [(50, 1000.0, 0.132), (50, 100.0, 0.330), (250, 100.0, 0.134)]
)
def test_the_anchor_s_error_with_a_camera_of_eight_bits(on, photons, recorded):
    """The recorded errors include saturated pixels, which are excluded here, so our errors
    should be no larger.
    """
    errors, x = [], np.arange(500) < on
    for device in range(3):
        unit = OpticalUnit(0, 500, 1024, device_id=device, camera=Camera(8, 5.0, photons))
        fa, fx = np.asarray(unit.field(np.stack([np.ones(500, bool), x])))
        exact, y = (
            (np.conj(fa) * fx).real / np.abs(fa),
            np.asarray(unit.linear(x, jax.random.key(device))),
        )
        live = y != 0
        errors.append(np.linalg.norm((y - exact)[live]) / np.linalg.norm(exact[live]))
    assert 0.6 * recorded < np.mean(errors) < 1.1 * recorded


@pytest.mark.xslow
def test_an_opu_projects_real_vectors():
    """The projection is linear to 12 bits and unbiased within 5 standard errors.

    Each further bit about halves the error.
    """
    unit = OpticalUnit(1, 48, 400, camera=IDEAL, precision=12)
    x, z = jax.random.normal(jax.random.key(0), (2, 48))
    of_x, of_z, both = jax.jit(unit.apply)(jnp.stack([x, z, 2 * x - z]))
    assert np.abs(both - (2 * of_x - of_z)).max() < 0.01 * np.abs(both).max()
    assert float((of_x**2).sum() / (x**2).sum()) == pytest.approx(
        1, abs=0.02 + 5 * np.sqrt(2 / 400)
    )
    errors = [
        float(jnp.linalg.norm(jax.jit(replace(unit, precision=p).apply)(x) - of_x))
        for p in range(1, 7)
    ]
    np.testing.assert_array_less(np.array(errors[1:]), 0.75 * np.array(errors[:-1]))
    assert errors[-1] < 0.03 * np.linalg.norm(of_x)


# -- calibration and the adjoint -------------------------------------------------------------------


@pytest.mark.slow
def test_the_adjoint_needs_the_rows_only_up_to_phase_and_conjugation():
    unit = OpticalUnit(0, 100, 300, camera=Camera(8, 8.0))
    rows = np.asarray(unit.rows()) * np.exp(1j * np.arange(300))[:, None]
    rows[::2] = np.conj(rows[::2])
    found = replace(unit, known=rows)
    # Check <A x, y> = <x, A' y>, where the left side uses the output of the exact OPU.
    x, y = np.random.default_rng(1).normal(size=100), np.random.default_rng(2).normal(size=300)
    seen = np.asarray(replace(unit, camera=IDEAL, precision=12).apply(x))
    left, right = np.vdot(seen, y), np.vdot(found.adjoint(y * (seen != 0)), x)
    assert left == pytest.approx(right, abs=0.05 * float(np.linalg.norm(seen) * np.linalg.norm(y)))
    with raises_with(NotCalibrated, "100 x 300"):
        unit.adjoint(y)


# -- bad input -------------------------------------------------------------------------------------

SMALL = OpticalUnit(0, 10, 10)


@pytest.mark.parametrize(
    ("make", "rejected"),
    [
        (
            lambda: OpticalUnit(0, 10, 3_000_000),
            raises_invalid("outputs", "2,228,224", got=3000000),
        ),
        (lambda: OpticalUnit(0, 2_000_000, 10), raises_invalid("inputs", "1,039,680", got=2000000)),
        (lambda: replace(SMALL, first=2_228_220), raises_invalid("outputs", got=10)),
        (lambda: replace(SMALL, device_id=1.5), raises_invalid("device_id", got=1.5)),
        (lambda: replace(SMALL, exposure=0), raises_invalid("exposure", got=0)),
        (lambda: replace(SMALL, camera="ideal"), raises_invalid("camera", got="ideal")),
        (
            lambda: replace(SMALL, hardware="Gen-9"),
            raises_invalid("optical_unit.name", got="Gen-9"),
        ),
        (lambda: SMALL.intensity(np.full(10, 0.5)), raises_invalid("x", "0.5")),
        (lambda: SMALL.intensity(np.ones(11)), raises_invalid("projection.x", "(11,)", 10)),
        (lambda: jax.jit(SMALL.intensity)(jnp.ones(10)), raises_invalid("x", "float64")),
        (lambda: Camera(photons=-1.0), raises_invalid("camera.photons", got=-1.0)),
        (lambda: Camera(bits=0), raises_invalid("camera.bits", got=0)),
        (lambda: Camera(bits=8, full_scale=None), raises_invalid("camera.full_scale", got=None)),
        (lambda: BitPlanes(0), raises_invalid("encoder.precision")),
        (lambda: Thermometer.fit(np.ones((3, 2)), 1), raises_invalid("encoder.levels")),
        (lambda: Thermometer([[0.0, 1.0]]).encode(np.ones(3)), raises_invalid("x", "(3,)")),
        (lambda: Thermometer((1.0, 0.0)), raises_invalid("encoder.thresholds")),
    ],
)
def test_bad_input_is_one_clear_message(make, rejected):
    with rejected:
        make()
