"""Results in a notebook: tables, figures, data frames; drawings of topologies; progress bars."""

import html.parser
import json
import re
import sys

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import analysis, plotting, problem, topology
from decentral._internal.metrics import better_direction
from decentral.errors import MissingExtra
from decentral.plotting.report.timeline import timeline_view
from tests.helpers.errors import raises_invalid, raises_with

PNG = b"\x89PNG\r\n\x1a\n"
VOID = ("img", "br", "hr")


@pytest.fixture(scope="module")
def both():
    """Gossip and A2CiD2 on the same events of a tiny network, two seeds."""
    quadratic = problem.quadratic(n=4, d=2, dtype="float32")
    ring, record = topology.named("ring", n=4), decentral.Record(count=3)
    run = [
        decentral.simulate(quadratic, ring, algorithm, stop=5.0, seeds=2, record=record)
        for algorithm in (decentral.Gossip(), decentral.A2CiD2())
    ]
    return decentral.Comparison(run)


class Page(html.parser.HTMLParser):
    """A parser that collects the tags and the text, and checks that every opened tag is
    closed in order.
    """

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open, self.tags, self.cells, self.text = [], [], [], ""
        self.feed(page)
        assert not self.open

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        self.text += data
        if set(self.open) & {"td", "th"}:
            self.cells.append(data)


@pytest.mark.slow
def test_what_a_notebook_shows(both):
    """The HTML display has a table and a figure, loads no external resources, and
    escapes all names.
    """
    result = both["gossip"]
    page = Page(result._repr_html_())
    (image,) = (attributes for tag, attributes in page.tags if tag == "img")
    assert image["src"].startswith("data:image/png;base64,iVBORw0KGgo")
    assert "gossip" in image["alt"]
    mean, half_width = result.interval("suboptimality")
    table = analysis.comparison_table(
        {"": {"x": {"mean": mean[-1], "half_width": half_width[-1]}}}, "html"
    )
    shown = Page(table).cells[-1]
    for output in ("quadratic", "Poisson", "ring", result.trace.hashes[0], shown):
        assert output in page.text, output
    assert "http" not in page.text
    counts = result.trace.counts
    assert repr(result).startswith("<Result gossip: seeds [0, 1], 4 records")
    words = (
        f"<Trace: 2 x 4 workers, 5 s: {counts['gradient']} gradient, {counts['exchange']} exchange>"
    )
    assert repr(result.trace) == words
    assert repr(topology.named("star", n=5)) == "<Topology star: 5 workers, 4 edges, rate 1>"

    row = {"loss": {"mean": 1.0, "half_width": 0.1, "best": True}, "name": "<script>x"}
    table = analysis.comparison_table(
        {"a": row, "b": {"loss": {"mean": 2.0, "half_width": None}}}, "html"
    )
    assert "<b>1.00 ± 0.10</b>" in table  # A significantly better value is bold.
    assert Page(table).cells == [
        "algorithm",
        "loss",
        "name",
        "a",
        "1.00 ± 0.10",
        "<script>x",
        "b",
        "2.00",
        "-",
    ]
    page = Page(decentral.Comparison({"<script>x": result, "b": both["a2cid2"]})._repr_html_())
    assert "script" not in {tag for tag, _ in page.tags}


@pytest.mark.slow
def test_results_side_by_side(both):
    assert [result.name for result in both] == ["gossip", "a2cid2"]
    assert "over 2 seeds, on the same events" in repr(both)
    rows = json.loads(both.table(format="json"))
    first, second = (result.metrics["loss"][:, -1] for result in both)
    assert [row["loss"]["mean"] for row in rows] == pytest.approx([first.mean(), second.mean()])
    worse = rows[int(first.mean() < second.mean())]
    assert worse["loss_minus_best"]["mean"] == pytest.approx(abs((first - second).mean()))
    with pytest.raises(KeyError):
        both["sgd"]
    for wrong, rejected in (
        ([], raises_invalid("results", got=[])),
        ([both["gossip"]] * 2, raises_invalid("results", got=["gossip", "gossip"])),
        ([3], raises_invalid("results", got="int")),
    ):
        with rejected:
            decentral.Comparison(wrong)


@pytest.mark.slow
def test_results_are_paired_by_what_they_ran_on_not_by_names():
    """Problems are distinguished by their data and by the values that their functions capture."""

    def run(name, power=2, target=1.0, seeds=2):
        own = decentral.Problem.from_sample_loss(
            lambda params, sample: (params["w"] - sample["y"]) ** power,
            {"w": np.float32(0)},
            {"y": np.full((2, 3), target, np.float32)},
            dtype="float32",
        )
        gossip, record = (
            decentral.Gossip(optimizer={"learning_rate": 0.01}),
            decentral.Record(count=3),
        )
        return decentral.simulate(
            own,
            topology.named("path", n=2),
            gossip,
            stop=5.0,
            seeds=seeds,
            record=record,
            name=name,
        )

    first = run("first")
    for other, differs in (
        (run("alike"), ""),
        (run("steeper", power=4), "problem"),
        (run("farther", target=3.0), "problem"),
        (run("later", seeds=(7, 8)), "seeds"),
    ):
        compared = decentral.Comparison([first, other])
        rows = json.loads(compared.table(format="json"))
        assert [row["paired"] for row in rows] == ["-" if differs else "trace"] * 2
        (difference,) = (row["loss_minus_best"] for row in rows if row["loss_minus_best"])
        assert difference.get("not_paired", "") == (differs and f"they differ in {differs}")
        assert ("not paired" in repr(compared)) == bool(differs)


def test_which_side_of_a_metric_is_better():
    for side, metrics in {
        "below": ("loss_worst", "mean_distance_to_weighted_optimum", "time_s_to_target"),
        "above": ("validation_accuracy_workers", "validation_psnr", "alignment_0"),
        None: ("gradients", "test_f1"),
    }.items():
        assert {better_direction(metric) for metric in metrics} == {side}


@pytest.mark.slow
def test_a_custom_score_needs_a_direction_or_a_target():
    """The parameter w moves from 0 to 1, so the score -|w - 1| rises from -1 to 0."""
    ones = np.ones((2, 3), np.float32)
    own = decentral.Problem.from_sample_loss(
        lambda params, sample: (params["w"] - sample["y"]) ** 2,
        {"w": np.float32(0)},
        {"y": ones},
        validation={"y": ones[0]},
        scores=lambda params, sample: {"closeness": -abs(params["w"] - sample["y"])},
        dtype="float32",
    )
    run = (
        own,
        topology.named("path", n=2),
        decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 0.1}),
    )
    result = decentral.simulate(*run, stop=20.0, record=decentral.Record(count=10))
    assert "validation_closeness_workers" in result.metrics
    assert "validation_closeness_worst" not in result.metrics, (
        "the highest or the lowest: nobody knows"
    )
    assert 0 < result.time_to_target("validation_closeness", -0.5, direction="above")[0] < 20
    assert 0 < result.time_to_target("validation_closeness", -0.5)[0] < 20
    with raises_invalid("record.target_metric"):
        decentral.simulate(*run, stop=20.0, record=decentral.Record(target_metric="closenes"))


@pytest.mark.slow
def test_figures(both):
    paper = both.plot(
        "loss", against="seconds", log=False, names={"gossip": "Gossip SGD"}, venue="icml"
    )
    assert paper.get_figwidth() == 3.25
    assert [text.get_text() for text in paper.legends[0].get_texts()] == ["Gossip SGD", "A2CiD2"]
    (axes,) = paper.axes
    assert (axes.get_yscale(), axes.get_title(loc="left"), paper.get_supxlabel()) == (
        "linear",
        "",
        "",
    )
    assert len(both["gossip"].plot().axes) == 3
    figure = both.plot("suboptimality", against="bytes", log=True)
    (axes,) = figure.axes
    assert (axes.get_xlabel(), axes.get_yscale()) == ("bytes sent", "log")
    for line, result in zip(axes.lines, both, strict=True):
        drawn = result.metrics["bytes"].mean(0), result.interval("suboptimality")[0]
        np.testing.assert_allclose(line.get_xydata().T, drawn)
    content, size = figure._repr_png_()
    assert content.startswith(PNG)
    assert int.from_bytes(content[16:20], "big") == 2 * size["width"]
    with raises_invalid("axis", "'time_s'"):
        both["gossip"].plot("loss", against="time")
    # A notebook would show any figure that pyplot tracks a second time.
    if "matplotlib.pyplot" in sys.modules:
        assert not sys.modules["matplotlib.pyplot"].get_fignums()


@pytest.mark.slow
def test_idle_share_and_what_averaging_sends(both):
    """Three of four workers wait 3/4 of the time for a worker with 1/4 of their speed.

    Ideal clocks have no idle share.
    """
    assert both["gossip"].idle_share is None
    waiting = decentral.simulate(
        both["gossip"].problems[0],
        topology.named("ring", n=4),
        decentral.DPSGD(optimizer={"kind": "sgd", "learning_rate": 0.1}),
        decentral.Rounds(),
        cluster=decentral.Cluster(speeds=(1.0, 1.0, 1.0, 0.25)),
        stop=20.0,
    )
    assert waiting.idle_share == pytest.approx(3 / 4 * 3 / 4, abs=0.05)
    assert "exchanges" not in waiting.metrics  # Exchanges count only pairwise communication.
    assert re.search(r"sent \(k?B\)", decentral.Comparison([waiting]).table())


@pytest.mark.slow
def test_data_frame(both, monkeypatch):
    frame = both.to_dataframe()
    assert list(frame.columns[:4]) == ["algorithm", "seed", "record", "time_s"]
    assert len(frame) == 2 * 2 * 4
    one = frame[(frame.algorithm == "a2cid2") & (frame.seed == 1)]
    for metric, values in both["a2cid2"].metrics.items():
        np.testing.assert_array_equal(one[metric], values[1])
    assert set(both["gossip"].to_dataframe().algorithm) == {"gossip"}
    monkeypatch.setitem(sys.modules, "pandas", None)
    with raises_with(MissingExtra, "pip install 'decentral[notebooks]'"):
        both.to_dataframe()


@pytest.mark.slow
def test_charts_call_workers_what_the_user_calls_them(tmp_path):
    names = ["10", "$9$", "Łódź", "x"]
    graph = topology.Topology.from_graph(nx.cycle_graph(names))
    result = decentral.simulate(
        problem.quadratic(n=4, d=2, dtype="float32"),
        graph,
        decentral.Gossip(),
        decentral.Rendezvous(),
        stop=5.0,
        record=decentral.Record(count=1),
    )
    result.trace.save(tmp_path / "trace.npz")
    trace = decentral.Trace.load(tmp_path / "trace.npz")
    figure = plotting.gantt_figure(trace, title="four workers")
    assert [label.get_text() for label in figure.axes[0].get_yticklabels()] == names
    assert timeline_view(trace)["rows"] == names
    drawn = plotting.network_figure(graph).axes[0]
    assert [text.get_text() for text in drawn.texts] == names
    assert figure._repr_png_()[0].startswith(PNG)


@pytest.mark.slow
def test_a_progress_bar_is_closed_whatever_ends_the_run(capsys):
    quadratic, ring = problem.quadratic(n=4, d=2, dtype="float32"), topology.named("ring", n=4)
    run = {"record": decentral.Record(count=20), "progress": True}
    decentral.simulate(quadratic, ring, decentral.Gossip(), stop=5.0, **run)
    whole = capsys.readouterr().err
    with pytest.raises(decentral.Diverged):
        decentral.simulate(
            quadratic, ring, decentral.Gossip(optimizer={"learning_rate": 30.0}), stop=200.0, **run
        )
    broken = capsys.readouterr().err
    assert "100%" in whole
    assert "100%" not in broken
    assert whole[-1] == broken[-1] == "\n"


def test_a_graph_without_edges_is_drawn():
    (axes,) = plotting.network_figure(topology.named("ring", n=1)).axes
    assert len(axes.collections[-1].get_offsets()) == 1
