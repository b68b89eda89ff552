"""The picture of a network shows what the user has described, and what a run did on it."""

import networkx as nx
import numpy as np
import pytest
from matplotlib.collections import PathCollection
from matplotlib.figure import Figure

import decentral
from decentral.cli.main import main
from decentral.plotting import network_figure
from decentral.plotting.network import drawn_graph


def cities():
    graph = nx.Graph()
    graph.add_node("Paris", speed=2.0, pos=(2, 49))
    graph.add_node("Oslo", pos=(11, 60))
    graph.add_node("Rome", pos=(12, 42))
    graph.add_node("Hub", workers=0, pos=(9, 50))
    for city, latency_s in {"Paris": 0.01, "Oslo": 0.02, "Rome": 0.15}.items():
        graph.add_edge(city, "Hub", latency_s=latency_s)
    return graph


def markers(axes):
    return [collection for collection in axes.collections if isinstance(collection, PathCollection)]


def test_names_speeds_latencies_and_positions_are_drawn():
    (axes,) = network_figure(cities()).axes
    texts = {text.get_text() for text in axes.texts}
    assert texts == {"Paris 2×", "Oslo 1×", "Rome 1×", "Hub", "10 ms", "20 ms", "150 ms"}
    workers, router = markers(axes)
    assert workers.get_offsets().tolist() == [[2, 49], [11, 60], [12, 42]]
    assert (workers.get_sizes() / workers.get_sizes().min()).tolist() == [2, 1, 1]
    assert router.get_offsets().tolist() == [[9, 50]]


def test_devices_and_opus_are_named_on_the_axes_of_the_user():
    axes = Figure().add_subplot()
    assert network_figure(decentral.load_cluster("opu_rack"), ax=axes) is axes.figure
    assert axes.get_legend_handles_labels()[1] == ["1 × H100-SXM5-80GB", "OPU"]


@pytest.mark.parametrize(
    "graph", [nx.barbell_graph(4, 0), nx.cycle_graph(5, nx.DiGraph), nx.path_graph(2)]
)
def test_no_two_workers_share_a_position(graph):
    (workers,) = markers(network_figure({"title": graph}).axes[0])
    assert len(np.unique(np.round(workers.get_offsets(), 3), axis=0)) == len(graph)


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ({"network": cities(), "times_s": [1.0]}, "states=True"),
        ({"network": decentral.Cluster()}, "cluster=cluster"),
        ({"network": cities(), "ax": [None, None]}, "one for each panel"),
    ],
)
def test_what_cannot_be_drawn_is_explained(arguments, remedy):
    with pytest.raises(decentral.InvalidInput, match=remedy):
        network_figure(**arguments)


@pytest.mark.xslow
def test_a_comparison_can_grow_although_that_renames_its_rows(tmp_path):
    problem = decentral.problem.quadratic(n=3, d=2)
    for rates in ([0.1], [0.1, 0.05]):
        runs = decentral.compare(
            problem, "ring", list(map(decentral.Gossip, rates)), stop=5.0, out=tmp_path / "run"
        )
    assert (
        runs[0].name == decentral.load(tmp_path / "run")[0].name == "gossip (learning_rate = 0.1)"
    )


@pytest.mark.slow
def test_a_result_shows_its_traffic_and_errors():
    problem = decentral.problem.quadratic(n=3, d=2)
    methods = [decentral.Gossip(0.1), decentral.Gossip(0.05), decentral.SGD(0.1)]
    runs = decentral.compare(
        problem, cities(), methods, stop=50.0, record={"states": True, "count": 5}
    )
    assert list(runs.keys()) == [
        "gossip (learning_rate = 0.1)",
        "gossip (learning_rate = 0.05)",
        "sgd",
    ]
    assert network_figure(runs).axes[0].get_title("left") == "Gossip (learning_rate = 0.1)"
    for result in runs:  # Every message crosses two lines, and a few are still in flight.
        sent_bytes = result.metrics["bytes"][0, -1]
        assert drawn_graph(result).size("bytes_per_s") * 50 == pytest.approx(
            2 * sent_bytes, rel=0.05
        )
    errors = [np.sum((runs[0].model(worker) - problem.optimum) ** 2) for worker in range(3)]
    *_, color_bar = network_figure(runs[0], times_s=[50.0]).axes
    assert color_bar.get_ylim()[1] == pytest.approx(max(errors))
    assert ["gradients", "200"] in map(str.split, str(runs[0]).splitlines())
    assert runs.report()._repr_html_().startswith('<iframe srcdoc="&lt;!doctype html')


@pytest.mark.xslow
def test_a_run_prints_one_table_and_can_be_plotted_from_its_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["run", "eight_regions", "--out", "regions"]) == 0
    output = capsys.readouterr()
    assert "warning" not in output.err
    # The table keeps its essential columns in any terminal, so only the notes are wrapped.
    _, notes = output.out.split("mean ± ")
    assert max(map(len, notes.splitlines())) <= 80
    assert output.out.count("\n---") == 1
    for phrase in ("not validated", "650-parameter", "1B model", "decentral report regions"):
        assert phrase in output.out
    result = decentral.load("regions")["gossip"]
    tokens = result.plot("loss", against="tokens").axes[0].lines[0].get_xdata()
    assert tokens[-1] == pytest.approx(512 * 2048 * result.metrics["gradients"][:, -1].mean())
    assert "sa-east-1" in {text.get_text() for text in network_figure(result).axes[0].texts}
