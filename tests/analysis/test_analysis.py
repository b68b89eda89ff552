"""Statistics over seeds, time to a target, tables and plots."""

from __future__ import annotations

import json
import math
import subprocess
import sys

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib.collections import LineCollection
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure
from scipy import stats
from scipy.spatial.distance import pdist

from decentral.analysis import (
    comparison_table,
    final_metrics,
    format_interval,
    mean_interval,
    paired,
    time_to_target,
    time_to_target_summary,
)
from decentral.errors import InvalidInput
from decentral.plotting import colors, paper_style, plot_metric, save_figure, styles
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

NAN, INF = math.nan, math.inf


# -- intervals -------------------------------------------------------------------------------------


def test_mean_and_interval_by_hand():
    mean, half_width = mean_interval([1.0, 2.0, 3.0, 4.0])
    assert mean == 2.5
    assert half_width == pytest.approx(stats.t.ppf(0.975, 3) * np.sqrt(5 / 3) / 2)
    # A single seed has no interval, and non-finite values are not dropped.
    mean, half_width = mean_interval([[1.0, 2.0]])
    np.testing.assert_array_equal([mean, half_width], [[1, 2], [NAN, NAN]])
    mean, half_width = mean_interval([[1.0, NAN, INF], [2.0, 1.0, 1.0]])
    np.testing.assert_array_equal(mean, [1.5, NAN, INF])
    assert np.isnan(half_width[1:]).all()
    with raises_invalid("values", got=(0,)):
        mean_interval([])
    final = final_metrics({"loss": [[9.0, 1.0], [9.0, 3.0]]})
    assert final["loss"] == {"mean": 2, "half_width": pytest.approx(stats.t.ppf(0.975, 1))}
    assert final_metrics({"loss": [[9.0, 2.0]]})["loss"] == {"mean": 2.0, "half_width": None}


@pytest.mark.parametrize("seeds", [2, 5])
def test_intervals_cover_the_truth_as_often_as_they_say(seeds):
    """The coverage of 20,000 intervals is within 5 standard deviations of 95 %.

    The false-alarm rate is 1 in 1.7 million.
    """
    values = np.random.default_rng(1).normal(3, 2, (seeds, 20_000))
    mean, half_width = mean_interval(values)
    covered = np.mean(np.abs(mean - 3) <= half_width)
    assert abs(covered - 0.95) <= 5 * np.sqrt(0.95 * 0.05 / 20_000)


def test_paired_by_hand():
    """The differences 1, 2, 3 have mean 2 and standard deviation 1, and Student's t with two
    degrees of freedom is 4.302653.

    The ratios 2 and 8 have a geometric mean of 4.
    """
    found = paired([2.0, 4.0, 6.0], [1.0, 2.0, 3.0])
    assert found.difference == pytest.approx(2.0)
    assert found.difference_half_width == pytest.approx(4.302653 / math.sqrt(3), rel=1e-6)
    assert found.ratio_interval == pytest.approx((2.0, 2.0))
    assert found.sign == 0
    assert paired([2.0, 4.0, 6.0], [1.0, 3.0, 5.0]).sign == 1
    assert paired([1.0, 3.0, 5.0], [2.0, 4.0, 6.0]).sign == -1
    found, width = paired([2.0, 8.0], [1.0, 1.0]), 12.7062047 * math.log(2)
    assert found.ratio == pytest.approx(4.0)
    assert found.ratio_interval == pytest.approx(
        (4 * math.exp(-width), 4 * math.exp(width)), rel=1e-6
    )
    # Undefined values are None.
    one = paired([1.0], [2.0])
    assert (one.difference, one.difference_half_width, one.sign) == (-1.0, None, 0)
    assert (one.ratio, one.ratio_interval) == (0.5, None)
    diverged = paired([1.0, INF], [2.0, 3.0])
    assert (diverged.difference, diverged.ratio, diverged.sign) == (None, None, 0)
    assert paired([1.0, -1.0], [2.0, 3.0]).ratio is None
    with raises_invalid("seeds", "(2,)", "(1,)"):
        paired([1.0, 2.0], [1.0])


@pytest.mark.slow
def test_two_equal_algorithms_differ_in_one_of_twenty_comparisons():
    """Pairing removes the variation shared within a seed, so 62 to 138 of 2,000 comparisons
    are significant.

    These bounds are four standard deviations, with a false-alarm rate of 1 in 15,000.
    """
    generator = np.random.default_rng(4)
    alarms = 0
    for _ in range(2000):
        shared = generator.normal(0, 10, 5)
        alarms += (
            paired(shared + generator.normal(size=5), shared + generator.normal(size=5)).sign != 0
        )
    assert abs(alarms - 100) < 4 * math.sqrt(2000 * 0.05 * 0.95)


# -- time to a target ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("x", "y", "target", "reached"),
    [
        ([0, 2], [1.0, 1e-4], 1e-3, 1.5),  # the logarithm is interpolated
        ([0, 2], [3.0, -1.0], 1.0, 1.0),  # The value is interpolated if one is not positive.
        ([0, 2], [1.0, 0.0], 0.25, 1.5),
        ([0, 1], [1.0, 0.5], 0.1, INF),
        ([3, 4], [0.1, 2.0], 1.0, 3.0),  # The target is reached from the start.
        ([0, 1, 2], [3.0, 2.0, 1.0], 2.0, 1.0),
        ([0, 1, 2, 3], [3.0, 1.0, 3.0, 0.5], 1.0, 1.0),  # it leaves the target again
        ([0, 1, 2], [3.0, NAN, NAN], 2.0, INF),
        ([0, 1, 2], [NAN, INF, 1.0], 2.0, 2.0),
        ([0, 1], [3.0, -INF], 2.0, INF),
    ],
)
def test_time_to_target(x, y, target, reached):
    assert time_to_target(x, y, target) == pytest.approx(reached)
    np.testing.assert_allclose(time_to_target(x, [y, y], target), [reached, reached])


def test_time_to_target_from_below_invalid_input_and_summary():
    assert time_to_target([0, 1, 2], [-1.0, 0.0, 1.0], 0.5, "above") == 1.5
    for bad in {"direction": "belo"}, {"target": NAN}, {"target": INF}:
        with pytest.raises(InvalidInput):
            time_to_target([0, 1], [1, 0], **{"target": 0.5, **bad})
    whole = time_to_target_summary([1.0, 2.0, 6.0])
    assert [whole[key] for key in ("seeds", "reached", "mean", "median")] == [3, 3, 3, 2]
    assert whole["half_width"] == mean_interval([1.0, 2.0, 6.0])[1]
    # A seed that misses the target has no time, so the mean is undefined.
    some = time_to_target_summary([1.0, INF, 3.0])
    assert [
        some[key] for key in ("reached", "mean", "half_width", "mean_of_reached", "median")
    ] == [
        2,
        None,
        None,
        2,
        3,
    ]
    none = time_to_target_summary([INF, INF])
    assert {none[key] for key in none if key not in ("seeds", "reached")} == {None}
    assert time_to_target_summary([2.0])["half_width"] is None


# -- tables ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mean", "half_width", "words"),
    [
        (0.123456, 0.0056, "0.1235 ± 0.0056"),
        (128040, 5312, "128000 ± 5300"),
        (0.5, 0.0996, "0.50 ± 0.10"),
        (1.23456e-7, 3.41e-9, "(1.235 ± 0.034)e-07"),
        (-1e-9, 3.4e-7, "(0.0 ± 3.4)e-07"),
        (123456789.0, 1234.0, "(1.234568 ± 0.000012)e+08"),
        (0.123456, NAN, "0.1235"),
        (9.9996, None, "10.00"),
        (1.5e-5, None, "1.500e-05"),
        (12800, None, "12800"),
        (12800, 0.0, "12800"),
        (NAN, None, "nan"),
        (INF, NAN, "inf"),
    ],
)
def test_format_interval(mean, half_width, words):
    assert format_interval(mean, half_width) == words


def test_tables():
    """Tables for reading are rounded, machine-readable ones keep every digit, and the JSON
    is strictly valid.
    """
    gossip = {
        "validation_accuracy": {"mean": 0.95123, "half_width": 0.0012},
        "gradients": 12800,
        "paired": "trace",
    }
    a2cid2 = {
        "validation_accuracy": {"mean": NAN, "half_width": None},
        "loss": 1e-5,
        "paired": "50 % & a_b",
    }
    summaries = {"gossip": gossip, "a2cid2": a2cid2}
    assert comparison_table(summaries) == (
        "algorithm  validation accuracy (%)  gradients     pairing       loss\n"
        "---------  -----------------------  ---------  ----------  ---------\n"
        "gossip                95.12 ± 0.12      12800       trace          -\n"
        "a2cid2                         nan          -  50 % & a_b  1.000e-05\n"
    )
    assert comparison_table(summaries, "latex").splitlines()[2:7] == [
        r"  & validation &   &   &   \\",
        r"algorithm & accuracy (\%) & gradients & pairing & loss \\",
        r"\midrule",
        r"gossip & $95.12 \pm 0.12$ & $12800$ & trace & -- \\",
        r"a2cid2 & nan & -- & 50 \% \& a\_b & $1.000 \times 10^{-5}$ \\",
    ]
    assert comparison_table(summaries, "csv").splitlines() == [
        "algorithm,validation_accuracy,validation_accuracy_half_width,gradients,paired,loss",
        "gossip,0.95123,0.0012,12800,trace,",
        "a2cid2,nan,,,50 % & a_b,1e-05",
    ]
    first, second = json.loads(comparison_table(summaries, "json"), parse_constant=pytest.fail)
    assert first["validation_accuracy"] == gossip["validation_accuracy"]
    assert second["validation_accuracy"] == {"mean": None, "half_width": None}
    with raises_invalid("format", "'latex'"):
        comparison_table(summaries, "latx")


# -- plots -----------------------------------------------------------------------------------------


def results(seeds=3, records=40):
    generator = np.random.default_rng(0)
    time = np.linspace(0, 20, records)
    return {
        name: {
            "time_s": np.tile(time, (seeds, 1)),
            "gradients": np.cumsum(generator.poisson(8, (seeds, records)), axis=1),
            "suboptimality": np.exp(-rate * time) * generator.uniform(0.9, 1.1, (seeds, 1)),
            "consensus_distance": (time > 0)
            * np.exp(-time / 9)
            * generator.uniform(0.5, 2, (seeds, records)),
            "validation_accuracy": 0.9
            - 0.8 * np.exp(-time)
            + 0.01 * generator.uniform(size=(seeds, 1)),
            "validation_accuracy_worst": 0.8
            - 0.7 * np.exp(-time)
            + 0.01 * generator.uniform(size=(seeds, 1)),
        }
        for name, rate in [("gossip", 0.2), ("a2cid2", 0.4)]
    }


def caption(figure):
    return " ".join(figure.get_supxlabel().split())


def test_a_figure_shows_means_in_the_bands_of_their_intervals():
    data = results()
    figure = plot_metric(data, "suboptimality")
    (axes,) = figure.axes
    assert (axes.get_xlabel(), axes.get_yscale()) == ("simulated time (s)", "log")
    for line, band, metrics in zip(axes.lines, axes.collections, data.values(), strict=True):
        mean, half_width = mean_interval(metrics["suboptimality"])
        np.testing.assert_allclose(
            line.get_xydata(), np.stack([metrics["time_s"][0], mean], 1), rtol=1e-14
        )
        assert band.get_datalim(axes.transData).y1 == pytest.approx((mean + half_width).max())
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["Gossip", "A2CiD2"]
    assert caption(figure).startswith("Mean of 3 seeds; band: 95% confidence interval")
    assert "Gradients: mean over the seeds." in caption(
        plot_metric(data, "suboptimality", x="gradients")
    )


@pytest.mark.slow
def test_an_overview_has_a_panel_for_what_there_is():
    data = results()
    panels = plot_metric(data).axes
    titles = [axes.get_title(loc="left") for axes in panels]
    assert titles == ["Suboptimality", "Consensus distance", "Validation accuracy"]
    assert [len(panel.lines) for panel in panels] == [2, 2, 4]
    mean, _, worst, _ = (line.get_linewidth() for line in panels[2].lines)
    assert worst < mean / 2
    # A single global model has no consensus distance, so the panels use samples and updates
    # as axes instead.
    for number, metrics in enumerate(data.values()):
        metrics |= {"consensus_distance": np.zeros((3, 40)), "samples": 8 * metrics["gradients"]}
        metrics |= {"updates": metrics["gradients"] // (1 + number)}
    against = [axes.get_xlabel() for axes in plot_metric(data).axes]
    assert against == ["simulated time (s)", "samples", "updates", "simulated time (s)"]
    data["gossip"]["consensus_distance"][0, -1] = 1e-9  # Now one algorithm has a model per worker.
    assert "Consensus distance" in [axes.get_title(loc="left") for axes in plot_metric(data).axes]


@pytest.mark.parametrize(
    ("loss", "scale", "says"),
    [
        ([[1, 1e-2, 1e-4], [3, 3e-2, 9e-4]], "log", "mirrors"),
        ([[1, 0.5, 0.2]], "linear", "no confidence interval"),  # within a decade
        ([[1, -0.5, -20]], "linear", "One seed"),
        ([[9, 1, 0.1], [8, 1, NAN]], "linear", "no finite value"),
        # A single zero does not prevent a logarithmic axis.
        ([[0, 1, 0.01]], "log", "Zero and negative"),
    ],
)
def test_axes_and_captions_follow_the_values(loss, scale, says):
    figure = plot_metric({"gossip": {"time_s": [[0, 1, 2]] * len(loss), "loss": loss}}, "loss")
    assert figure.axes[0].get_yscale() == scale
    assert says in caption(figure)
    for band in figure.axes[0].collections if scale == "log" else ():
        assert band.get_paths()[0].vertices[:, 1].min() > 0


@pytest.mark.xslow
def test_drawing_leaves_pyplot_jax_and_settings_alone_and_gives_the_same_bytes(tmp_path):
    """The files are identical in another process and under other Matplotlib settings."""
    code = (
        "import sys, matplotlib; from tests.analysis.test_analysis import *; before = "
        f"dict(matplotlib.rcParams);[save_figure(plot_metric(results()), {str(tmp_path)!r} + "
        "'/there.' + kind) for kind in ('png', 'pdf', 'svg')];assert 'matplotlib.pyplot' not in "
        "sys.modules; assert 'jax' not in sys.modules;assert dict(matplotlib.rcParams) == before"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)
    with mpl.rc_context({"font.size": 30, "axes.grid": False, "lines.linewidth": 9}):
        for kind in ("png", "pdf", "svg"):
            here = save_figure(plot_metric(results()), tmp_path / f"here.{kind}")
            assert here.read_bytes() == (tmp_path / f"there.{kind}").read_bytes()


def test_every_algorithm_has_a_distinct_style():
    """It does not depend on the spelling, or on the user's own algorithms in the same figure."""
    from decentral.algorithm import ALGORITHMS  # JAX, which nothing else here needs

    looks = styles(ALGORITHMS)
    assert len({(look["color"], str(look["linestyle"])) for look in looks.values()}) == len(
        ALGORITHMS
    )
    for kind in ALGORITHMS:
        spelled = kind.replace("_", "-").upper()
        assert styles([kind])[kind] == styles(["a", spelled, "z"])[spelled]
    many = styles(map(str, range(40)))
    assert len({(look["color"], str(look["linestyle"])) for look in many.values()}) == 40


def test_eight_methods_differ_in_color_and_keep_their_own_where_it_is_free():
    from decentral.algorithm import ALGORITHMS

    generator = np.random.default_rng(0)
    methods = [*(set(ALGORITHMS) - {"sgd"}), "all-reduce", "ringmaster", "optical_dfa"]
    for _ in range(10):
        chosen = generator.choice(sorted(methods), 6, replace=False).tolist()
        names = [*chosen, "mine", "gossip, lr 0.1"]
        assert styles(names) == styles(reversed(names))
        assert len(set(colors(names).values())) == 8
        usual_colors = [colors([name])[name] for name in chosen]
        for name, color in zip(chosen, usual_colors, strict=True):
            assert usual_colors.count(color) > 1 or styles(names)[name] == styles([name])[name]
    own = colors("abcdefgh").values()
    # For comparison, orange and red in petroff10 are 0.31 apart, and its khaki and silver 0.25.
    assert pdist([to_rgb(color) for color in own]).min() > 0.35
    curve = {"time_s": [[0, 1]], "loss": [[1.0, 0.5]]}
    (axes,) = plot_metric(dict.fromkeys(["gossip", "a2cid2", "dadao", "mine"], curve), "loss").axes
    assert len({line.get_marker() for line in axes.lines}) == 4


def test_a_highlighted_method_is_thicker_and_on_top():
    curves = dict.fromkeys(["mine", "gossip"], results()["gossip"])
    mine, gossip = plot_metric(curves, "suboptimality", highlight="mine").axes[0].lines
    assert mine.get_linewidth() > gossip.get_linewidth()
    assert mine.get_zorder() > gossip.get_zorder()
    with raises_invalid("highlight", "'mine'", got="min"):
        plot_metric(curves, highlight="min")


@pytest.mark.slow
def test_an_overview_of_eight_methods_has_error_bars_and_no_worst_worker():
    metrics = results()["gossip"]
    figure = plot_metric(dict.fromkeys("abcdefgh", metrics))
    for axes in figure.axes:
        assert len(axes.lines) == 8
        assert [type(drawn) for drawn in axes.collections] == [LineCollection] * 8
    mean, half_width = mean_interval(metrics["suboptimality"])
    bars = np.concatenate([drawn.get_segments() for drawn in figure.axes[0].collections])
    at = np.searchsorted(metrics["time_s"][0], bars[:, 0, 0] - 1e-9)
    assert len(set(at)) == len(at)  # No bar hides another.
    np.testing.assert_allclose(bars[:, 1, 1], (mean + half_width)[at])


@pytest.mark.slow
def test_a_figure_for_a_paper_is_as_wide_as_its_column_and_has_its_letters(tmp_path):
    size, settings = paper_style("icml", height=0.5)
    assert size == (3.25, 1.625)
    assert {settings[f"{of}.labelsize"] for of in ("axes", "xtick")} == {7, 8}
    with mpl.rc_context(settings):
        figure = Figure(figsize=size)
        figure.text(0.5, 0.5, "x")
        content = save_figure(figure, tmp_path / "a.pdf").read_bytes()
    assert b"/Type3" not in content  # Conferences reject Type 3 fonts.
    assert b"/MediaBox [ 0 0 234 117 ]" in content


def test_plots_reject_invalid_arguments(tmp_path):
    for arguments, rejected in (
        ({"metric": "suboptimalty"}, raises_invalid("metric", "'suboptimality'")),
        ({"metric": "suboptimality", "x": "joules"}, raises_invalid("axis", got="joules")),
        ({"metric": "suboptimality", "x": "bytes"}, raises_invalid("axis", got="bytes")),
        (
            {"metric": "suboptimality", "venue": "icmll"},
            raises_invalid("venue", "'icml'", got="icmll"),
        ),
        ({"venue": "icml"}, raises_invalid("venue", got="icml")),
        ({"results": {}}, raises_invalid("results", got=[])),
    ):
        with rejected:
            plot_metric(**{"results": results()} | arguments)
    with raises_invalid("path", "a.gif", ".png"):
        save_figure(Figure(), tmp_path / "a.gif")
    assert not list(tmp_path.iterdir())
