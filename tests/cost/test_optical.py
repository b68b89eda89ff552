"""Random projections: frames, bytes and joules in closed form, the published crossovers, and
where an OPU loses.
"""

from dataclasses import replace

import numpy as np
import pytest

from decentral.cluster import (
    HARDWARE,
    OPTICAL_UNITS,
    Device,
    device,
    optical_unit,
)
from decentral.workload.step import optical as cost
from decentral.workload.step.kernels import Constants, product
from decentral.workload.step.machine import of_device
from decentral.workload.step.optical import OpticalHost, ProjectionHardware, RandomProjection
from tests.helpers.errors import raises_invalid

GEN2, GEN3 = optical_unit("LightOn OPU Gen-2"), optical_unit("LightOn OPU Gen-3")
A100 = of_device(device("A100-SXM4-80GB"), 1, 1, 1e9)
IDEAL = Constants(sustained=1.0, epilogue=0.0, launch_s=0.0)


def ideal_gpu(flops=1e30, bytes_per_s=1e30, memory=1e30, watts=None):
    """Return a device that achieves exactly the given FLOP/s and bandwidth, without tile or
    wave quantization.
    """
    gpu = Device(
        "ideal",
        "",
        {"fp16": flops, "fp32": flops},
        memory,
        bytes_per_s / 0.8,
        None,
        None,
        watts,
        ("test",),
        "derived",
        ceilings={"fp16": flops},
    )
    return replace(of_device(gpu, 1, 1, 1e9, precision="fp16"), compute_units=1e-12)


# -- the data --------------------------------------------------------------------------------------


def test_the_units_are_what_the_optical_study_read():
    """An OPU has 912 x 1140 mirrors, 2048 x 1088 pixels, 30 W, and PCIe Gen2 x4 (4 lanes of 5
    GT/s with 8b/10b encoding).
    """
    for unit in OPTICAL_UNITS.values():
        assert unit.max_inputs == 912 * 1140
        assert unit.max_outputs == 2048 * 1088
        assert unit.link_bytes_per_s == 4 * 5e9 * 8 / 10 / 8
        assert (unit.power_w, unit.input_bits, unit.output_bits) == (30, 1, 8)
        assert unit.sources
        assert unit.tag == "read"
        assert all(mode.sources for mode in unit.modes.values())
    assert GEN2.frame_s == HARDWARE["opu"][0]["default_frametime_s"] == 5e-4
    assert GEN3.frame_s == 1 / 8e3
    assert {name: mode.frames() for name, mode in GEN2.modes.items()} == {
        "intensity": 1,
        "anchor": 2,
        "four_phase": 2,
        "off_axis": 1,
        "vendor": HARDWARE["opu"][0]["linear_mode_slowdown"],
    }
    assert GEN2.mode("four_phase").frames(complex_rows=True) == 4
    assert not GEN2.mode("intensity").linear


def test_rates_of_the_third_generation():
    """Frame rates follow the table at and just beyond its limits, and are within 10 % of
    min(8e3, 2e9 / n, 6.4e8 / m) Hz.
    """
    n = np.array([145e3, 145001, 290e3, 290e3, 583e3, 1e6, 1e6, 1e6])
    m = np.array([81e3, 81e3, 81e3, 81001, 163e3, 326e3, 600e3, 2e6])
    rates = cost.frames_per_s(n, m, GEN3)
    np.testing.assert_array_equal(rates, [8000, 6300, 6300, 3800, 3800, 1900, 1000, 340])
    fit = np.minimum(8e3, np.minimum(2.0e9 / n, 6.4e8 / m))
    rows = [0, 2, 4, 5, 6, 7]
    np.testing.assert_allclose(fit[rows], rates[rows], rtol=0.1)
    assert cost.frames_per_s(1_039_681, 1, GEN3) == cost.frames_per_s(1, 2_228_225, GEN2) == 0
    assert cost.frames_per_s([1, 1e6], [1, 2e6], GEN2).tolist() == [2000, 2000]
    claimed = HARDWARE["opu"][0]["claimed_ops_per_s"]
    assert claimed == pytest.approx(2 * 1_039_680 * 2_228_224 * 340, rel=0.06), (
        "1500 TeraOPS, of a full frame"
    )


@pytest.mark.parametrize(
    ("call", "rejected"),
    [
        (
            lambda: optical_unit("LightOn"),
            raises_invalid("optical_unit.name", "OPU", 2, 3, got="LightOn"),
        ),
        (
            lambda: optical_unit("LightOn OPU Gen-4"),
            raises_invalid("optical_unit.name", "'LightOn OPU Gen-3'", got="LightOn OPU Gen-4"),
        ),
        (lambda: GEN2.mode("anchors"), raises_invalid("mode", "'anchor'", got="anchors")),
        (
            lambda: GEN2.mode("anchor").frames(complex_rows=True),
            raises_invalid("mode", got="anchor"),
        ),
    ],
)
def test_unknown_and_ambiguous_names_are_rejected(call, rejected):
    with rejected:
        call()


# -- the OPU ---------------------------------------------------------------------------------------


def on_opu(task, unit=GEN2, **other):
    return cost.optical_cost(task, ProjectionHardware(unit, A100, **other))


def test_a_frame_is_15_millijoules_and_half_a_millisecond():
    one = on_opu(RandomProjection(1000, 1000))
    assert one.work_s == 5e-4
    assert one.seconds == pytest.approx(5e-4 + 125 / 2e9 + 1000 / 2e9, rel=1e-12)
    assert one.joules == pytest.approx(30 * one.seconds)
    assert 30 * one.work_s == pytest.approx(15e-3)
    full = on_opu(RandomProjection(1_039_680, 2_228_224), GEN3)
    assert 30 * full.work_s == pytest.approx(88e-3, rel=0.01)
    assert full.bytes_in == 129_960


def test_a_million_outputs_at_2_khz_saturate_the_link():
    task = RandomProjection(1000, 1_000_000, batch=2000)
    cost_of = on_opu(task)
    assert cost_of.link_s == pytest.approx(cost_of.work_s, rel=1e-12)
    assert cost_of.bytes_out == 2e9
    assert on_opu(replace(task, outputs=2_000_000)).seconds == pytest.approx(2.0, rel=0.001), (
        "bound by bytes"
    )
    assert on_opu(replace(task, outputs=500_000)).seconds == pytest.approx(1.0, rel=0.001), (
        "bound by light"
    )


def test_stages_overlap_like_a_pipeline():
    task = RandomProjection(800_000, 500_000, batch=7)
    send, look, read = 1e5 / 2e9, 5e-4, 5e5 / 2e9
    assert on_opu(task).seconds == pytest.approx(6 * look + send + look + read)
    assert on_opu(task, overlap=False).seconds == pytest.approx(7 * (send + look + read))


@pytest.mark.parametrize(
    ("mode", "complex_rows", "bits", "signed", "frames"),
    [
        ("intensity", False, 1, False, 1),
        ("intensity", True, 8, False, 8),
        ("anchor", False, 1, True, 4),
        ("anchor", False, 6, True, 24),
        ("four_phase", True, 6, True, 48),
        ("off_axis", False, 6, True, 12),
        ("vendor", False, 1, False, 5),
    ],
)
def test_frames_of_a_vector(mode, complex_rows, bits, signed, frames):
    """A vector takes bit planes x frames of the mode, doubled if it is signed.

    Six bits and a sign take 12 to 48 frames.
    """
    task = RandomProjection(1000, 1000, 10, mode, complex_rows, bits, signed)
    assert on_opu(task).work_s == pytest.approx(10 * frames * 5e-4)


def test_exposure_host_and_several_units():
    task = RandomProjection(1000, 1000, batch=6000)
    assert on_opu(task, exposure_s=1.15e-3).work_s == pytest.approx(6000 * 1.2e-3)
    assert on_opu(task, exposure_s=1e-4).work_s == pytest.approx(3.0), (
        "no quicker than the unit's rate"
    )
    assert on_opu(task, units=4).seconds == pytest.approx(on_opu(replace(task, batch=1500)).seconds)
    assert on_opu(task, units=4).joules == pytest.approx(
        4 * on_opu(replace(task, batch=1500)).joules
    )
    more = on_opu(task, host=OpticalHost(call_s=4.0, vector_s=1e-3, power_w=70))
    assert more.seconds == pytest.approx(on_opu(task).seconds + 2 * 4.0 + 6.0)
    assert more.joules == pytest.approx(100 * more.seconds)


def test_what_was_measured_with_its_software():
    """The host's two constants were derived from two of three notebook measurements.

    The third is underestimated by 7 %.
    """
    for row, within in zip(
        HARDWARE["opu"][0]["measured_end_to_end"], (0.003, 0.003, 0.08), strict=True
    ):
        task = RandomProjection(row["inputs"], row["outputs"], row["vectors"])
        seconds = on_opu(task, overlap=False, host=cost.MEASURED_HOST).seconds / row["vectors"]
        assert seconds == pytest.approx(row["seconds_per_vector"], rel=within)


def test_more_than_mirrors_and_pixels_is_not_possible():
    sizes = np.array([1_039_680, 1_039_681])
    found = on_opu(RandomProjection(sizes, 10))
    assert found.possible.tolist() == [True, False]
    assert np.isinf(found.seconds[1])
    assert np.isinf(found.joules[1])
    off_axis = on_opu(RandomProjection(10, np.array([557_056, 557_057]), mode="off_axis"))
    assert off_axis.possible.tolist() == [True, False], "four pixels for an output"


# -- GPU baselines ---------------------------------------------------------------------------------


def test_dense_is_the_product_of_the_cost_model_for_batches_and_bound_by_memory_for_vectors():
    hardware = ProjectionHardware(GEN2, A100)
    many, one = RandomProjection(50_000, 40_000, 4096), RandomProjection(50_000, 40_000)
    expected = product(4096, 50_000, 40_000, A100, Constants()).products_s + 4e-6
    assert cost.dense_cost(many, hardware).seconds == pytest.approx(expected)
    matrix = 2 * 50_000 * 40_000
    streamed = (matrix + 2 * 90_000) / (2.039e12 * 0.8) + 4e-6
    assert cost.dense_cost(one, hardware).seconds == pytest.approx(streamed)
    assert cost.dense_cost(one, hardware).joules == pytest.approx(400 * streamed, rel=0.01)
    both = cost.dense_cost(replace(one, complex_rows=True), hardware)
    assert both.matrix_bytes == 2 * matrix
    assert both.seconds == pytest.approx(2 * streamed, rel=0.01)


def test_a_matrix_that_does_not_fit_is_generated_or_sharded():
    task = RandomProjection(300_000, 300_000, 1000)  # 180 GB
    stored, drawn, spread = (
        cost.dense_cost(task, ProjectionHardware(GEN2, A100, matrix=how))
        for how in ("stored", "generated", "sharded")
    )
    assert not stored.possible
    assert np.isinf(stored.seconds)
    assert spread.devices == 3
    assert spread.matrix_bytes == 180e9
    assert drawn.matrix_bytes == 0
    whole = product(1000, 300_000, 300_000, A100, Constants()).products_s
    assert drawn.seconds == pytest.approx(whole + 9e10 / cost.GENERATED_PER_S, rel=1e-4)
    assert spread.seconds == pytest.approx(whole / 3, rel=0.02)
    assert spread.joules == pytest.approx(3 * 400 * spread.seconds, rel=0.01)


def test_hadamard_in_closed_form():
    """The time is that of n log2 n additions or of the memory passes.

    Padding is not read, and unused outputs are not written.
    """
    slow_memory = ProjectionHardware(GEN2, ideal_gpu(bytes_per_s=1e12, watts=100.0), IDEAL)
    found = cost.hadamard_cost(RandomProjection(300, 100, 1000), slow_memory)
    assert found.seconds == pytest.approx(2 * 1000 * (300 + 100) / 1e12)
    assert found.joules == pytest.approx(100 * found.seconds)
    assert found.matrix_bytes == 512 / 8 + 4 * 100
    # two passes of 10 stages
    large = cost.hadamard_cost(RandomProjection(2**20, 2**20, 1), slow_memory)
    assert large.seconds == pytest.approx(1.2 * 2 * 4 * 2**20 / 1e12)
    wide = cost.hadamard_cost(RandomProjection(256, 1024, 1), slow_memory)
    assert wide.seconds == pytest.approx(2 * (4 * 256 + 1024) / 1e12), "four blocks"
    slow_sums = ProjectionHardware(GEN2, ideal_gpu(flops=1e12, watts=100.0), IDEAL)
    assert cost.hadamard_cost(RandomProjection(300, 100, 1000), slow_sums).seconds == pytest.approx(
        1000 * 512 * 9 / 0.5e12
    )
    launch = 4e-6
    one = cost.hadamard_cost(RandomProjection(1024, 1024), ProjectionHardware(GEN2, A100)).seconds
    many = cost.hadamard_cost(
        RandomProjection(1024, 1024, 10_800), ProjectionHardware(GEN2, A100)
    ).seconds
    assert many - launch == pytest.approx(100 * (one - launch)), (
        "a vector keeps one of 108 units busy"
    )
    idle = cost.hadamard_cost(RandomProjection(1024, 1024), ProjectionHardware(GEN2, A100)).joules
    assert idle == pytest.approx(400 * (0.3 * one + 0.7 * (one - launch) / 108))
    split = cost.hadamard_cost(
        RandomProjection(2**15, 2**15), ProjectionHardware(GEN2, A100)
    ).seconds
    assert 2 * launch < split < 1.2 * 2 * launch, "two passes busy more units than one"


def test_bytes_over_a_link_to_the_gpu():
    near, far = (ProjectionHardware(GEN2, A100, link_bytes_per_s=rate) for rate in (np.inf, 10e9))
    task = RandomProjection(10_000, 10_000, 1000)
    assert cost.dense_cost(task, near).bytes_in == 0
    assert cost.dense_cost(task, far).bytes_in == 2 * 10_000 * 1000
    assert cost.dense_cost(task, far).seconds > cost.dense_cost(task, near).seconds
    expected = 2 * 10_000 * 1000 / 10e9 + (cost.dense_cost(task, far).work_s + 2e7 / 10e9) / 1000
    assert cost.dense_cost(task, far).seconds == pytest.approx(expected), (
        "bound by the link, filled and emptied once"
    )


def test_everything_broadcasts():
    sizes, batches = np.array([100, 10_000, 2_000_000])[:, None], np.array([1, 10, 1000, 10_000])
    task = RandomProjection(sizes, sizes, batches, "anchor")
    for name, found in cost.project_on_each(task, ProjectionHardware(GEN3, A100)).items():
        assert np.broadcast_shapes(np.shape(found.seconds), (3, 4)) == (3, 4)
        single = cost.project_on_each(
            RandomProjection(10_000, 10_000, 1000, "anchor"), ProjectionHardware(GEN3, A100)
        )[name]
        assert found.seconds[1, 2] == pytest.approx(single.seconds)
        assert found.joules[1, 2] == pytest.approx(single.joules)
        assert np.all(np.diff(found.seconds[1]) >= 0)


# -- crossovers ------------------------------------------------------------------------------------


def test_the_device_files_own_break_even_numbers():
    """The crossover is n m = 3.9e10 (about 200,000 squared) at 156 TFLOP/s, and 5e8 (22,000
    squared) for one vector at 2 TB/s.
    """
    arithmetic, memory = ideal_gpu(flops=156e12), ideal_gpu(bytes_per_s=2e12)
    unit = replace(GEN2, link_bytes_per_s=1e30)
    many = cost.crossover(
        RandomProjection(1, 1, 1_000_000), ProjectionHardware(unit, arithmetic, IDEAL, watts=1)
    )
    assert many.first == pytest.approx(np.sqrt(3.9e10), rel=0.002)
    one = cost.crossover(RandomProjection(1, 1), ProjectionHardware(unit, memory, IDEAL, watts=1))
    assert one.first == pytest.approx(np.sqrt(5e8), rel=0.002)


def test_crossovers_of_the_published_p100_and_v100_data():
    """The crossover sizes match the published data for a P100 and a V100.

    For a P100 in fp32, they are 46k to 48k in time and 18k to 20k in energy (160 W), and the memory
    is full at 58k to 63k. For one vector on a V100, they are 7.3k and 11.3k. The model assumes
    2-byte values, so fp32 is represented by halving the bandwidth and the memory.
    """
    p100 = ideal_gpu(flops=8.8e12, bytes_per_s=490e9 / 2, memory=16e9 / 2)
    hardware = ProjectionHardware(GEN2, p100, IDEAL, watts=160)
    large = RandomProjection(1, 1, 10_000)
    assert 46_000 <= cost.crossover(large, hardware).first <= 48_000
    assert 18_000 <= cost.crossover(large, hardware, measure="joules").first <= 21_000
    assert 58_000 <= cost.crossover(large, hardware).baseline_limit <= 64_000
    complex_rows = cost.crossover(replace(large, complex_rows=True), hardware).first
    assert complex_rows == pytest.approx(33_000, rel=0.02)
    v100 = ProjectionHardware(
        GEN2, ideal_gpu(flops=15.7e12, bytes_per_s=420e9 / 2), IDEAL, watts=300
    )
    assert cost.crossover(RandomProjection(1, 1), v100).first == pytest.approx(7_300, rel=0.05)
    slower = replace(v100, exposure_s=1.15e-3)
    assert cost.crossover(RandomProjection(1, 1), slower).first == pytest.approx(11_300, rel=0.05)


def test_the_first_win_is_where_the_costs_cross():
    hardware = ProjectionHardware(GEN3, A100)
    for task in (RandomProjection(1, 1), RandomProjection(1, 1, 1000, complex_rows=True)):
        for measure in ("seconds", "joules"):
            found = cost.crossover(task, hardware, measure=measure)
            ends = np.array([[low - 1, low, high, high + 1] for low, high in found.wins]).ravel()
            costs = cost.project_on_each(replace(task, inputs=ends, outputs=ends), hardware)
            better = getattr(costs["optical"], measure) < getattr(costs["dense"], measure)
            assert better.tolist() == [False, True, True, False] * len(found.wins)
    steps = cost.crossover(RandomProjection(1, 1, 1000, complex_rows=True), hardware)
    assert len(steps.wins) == 2, "the unit is slower beyond 81,000 pixels"
    assert steps.wins[0][1] == 81_000


def test_where_the_optical_unit_loses():
    """The OPU always loses to the fast transform, in time and energy, and to a dense product
    whose sharded matrix fits.
    """
    for unit in (GEN2, GEN3):
        for mode, complex_rows in (("intensity", True), ("anchor", False)):
            for batch in (1, 1000):
                task = RandomProjection(1, 1, batch, mode, complex_rows)
                for measure in ("seconds", "joules"):
                    found = cost.crossover(
                        task, ProjectionHardware(unit, A100), "hadamard", measure
                    )
                    assert found.first is None
                    assert "loses at every size up to its largest, 1,039,680" in found.summary
    task = RandomProjection(1, 1, 1000, "anchor")
    stored = cost.crossover(task, ProjectionHardware(GEN2, A100))
    assert stored.first == stored.baseline_limit == 200_000, "memory, not speed"
    assert "matrix does not fit" in stored.summary


def test_a_verdict_names_what_it_depends_on():
    hardware = ProjectionHardware(GEN2, A100)
    words = cost.verdict(RandomProjection(20_000, 20_000, 1, "anchor"), hardware)
    for part in (
        "20,000 -> 20,000",
        "batch 1,",
        "real rows",
        "1 bit unsigned",
        "anchor mode (linear; 2 frames",
        "LightOn OPU Gen-2",
        "without its host",
        "A100-SXM4-80GB dense in 16 bits",
        "800 MB stored",
        "Walsh-Hadamard (padded to 32,768)",
        "Time:",
        "Energy:",
        "loses to dense by a factor of",
        "wins over dense by",
        "loses to hadamard",
        "1.01 ms",
    ):
        assert part in words, part
    large = cost.verdict(RandomProjection(300_000, 300_000, 10, "intensity", True), hardware)
    assert "complex rows" in large
    assert "not linear: |H x|^2" in large
    assert "360 GB does not fit into 80 GB: it would have to be generated or sharded" in large
    assert "wins over dense (which is infeasible)" in large
    beyond = cost.verdict(RandomProjection(2_000_000, 10), replace(hardware, matrix="sharded"))
    assert "more inputs than mirrors" in beyond
    assert "on 1 GPU)" in beyond
    assert "regenerated" in cost.verdict(
        RandomProjection(10, 10), replace(hardware, matrix="generated")
    )


# -- direct feedback alignment ---------------------------------------------------------------------


def test_a_cost_that_is_shown_has_its_context():
    """A printed cost states its conditions, because a time alone would be misleading."""
    one, hardware = RandomProjection(10_000, 10_000, 1000), ProjectionHardware(GEN2, A100)
    for found in cost.project_on_each(one, hardware).values():
        shown = repr(found)
        assert shown.startswith(f"{found.projector}: ")
        assert cost.verdict(one, hardware) in shown
    several = repr(cost.optical_cost(replace(one, batch=np.array([1, 10])), hardware))
    for part in ("real rows", "intensity mode", "Gen-2", "A100"):
        assert part in several


def test_feedback_of_a_step():
    tokens, layers, hidden = 4096, 24, 2048
    found = cost.feedback(tokens, 50_257, layers, hidden, ProjectionHardware(GEN3, A100))
    frames = tokens * 2 * 2  # ternary: two planes; anchor: two frames each
    assert found["optical"].work_s == pytest.approx(frames / 8000)
    gpu = product(tokens, 50_257, layers * hidden, A100, Constants()).products_s + 4e-6
    assert found["dense"].seconds == pytest.approx(gpu)
    assert found["optical"].seconds > 10 * found["dense"].seconds > 10 * found["hadamard"].seconds
    shared = cost.feedback(
        tokens, 50_257, layers, hidden, ProjectionHardware(GEN3, A100), shared=True
    )
    assert shared["dense"].seconds < found["dense"].seconds / 20
    assert shared["optical"].work_s == found["optical"].work_s, "a frame is a frame"
    eight = cost.feedback(
        8 * tokens, 50_257, layers, hidden, ProjectionHardware(GEN3, A100, units=8, devices=8)
    )
    for name, one in found.items():
        assert eight[name].seconds == pytest.approx(one.seconds)
        assert eight[name].joules == pytest.approx(8 * one.joules)
    over_time = cost.feedback(np.array([1, 4096]), 768, 12, 768, ProjectionHardware(GEN2, A100))[
        "optical"
    ].seconds
    assert over_time[1] == pytest.approx(4096 * over_time[0], rel=0.01), (
        "nothing is gained from a batch"
    )


# -- bad input -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "rejected"),
    [
        (lambda: RandomProjection(0, 10), raises_invalid("inputs", got=0)),
        (lambda: RandomProjection(10, np.nan), raises_invalid("outputs", got=float("nan"))),
        (lambda: RandomProjection(10, 10, 0), raises_invalid("batch")),
        (lambda: RandomProjection(10, 10, bits=0.5), raises_invalid("bits")),
        (lambda: ProjectionHardware(GEN2, A100, matrix="lost"), raises_invalid("matrix")),
        (lambda: ProjectionHardware(GEN2, A100, units=0), raises_invalid("units")),
        (lambda: ProjectionHardware(GEN2, A100, exposure_s=-1), raises_invalid("exposure_s")),
        (
            lambda: ProjectionHardware(GEN2, A100, link_bytes_per_s=0),
            raises_invalid("link_bytes_per_s", got=0),
        ),
        (
            lambda: cost.dense_cost(RandomProjection(1, 1), ProjectionHardware(GEN2, ideal_gpu())),
            raises_invalid("watts"),
        ),
        (
            lambda: on_opu(RandomProjection(1, 1, mode="linear")),
            raises_invalid("mode", got="linear"),
        ),
        (
            lambda: on_opu(RandomProjection(1, 1, 1, "anchor", True)),
            raises_invalid("mode", got="anchor"),
        ),
        (
            lambda: cost.crossover(RandomProjection(1, 1), ProjectionHardware(GEN2, A100), "cpu"),
            raises_invalid("against"),
        ),
        (
            lambda: cost.crossover(
                RandomProjection(1, 1), ProjectionHardware(GEN2, A100), measure="euro"
            ),
            raises_invalid("measure"),
        ),
        (
            lambda: cost.feedback(10, 10, 2, 10, ProjectionHardware(GEN2, A100), mode="intensity"),
            raises_invalid("mode", got="intensity"),
        ),
        (
            lambda: cost.feedback(10, 10, 0, 10, ProjectionHardware(GEN2, A100)),
            raises_invalid("layers"),
        ),
    ],
)
def test_bad_input_is_rejected(call, rejected):
    with rejected:
        call()
