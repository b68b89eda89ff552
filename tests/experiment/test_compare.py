"""``compare`` tunes and runs Python objects as ``run`` does a spec."""

import itertools

import networkx as nx
import numpy as np
import optax
import pytest

import decentral
from decentral import DADAO, Gossip, LocalSGD, Rounds, compare
from decentral.plotting.tuning import tuning_figure
from tests.helpers.errors import raises_invalid

PROBLEM = decentral.problem.quadratic(n=4, d=2, heterogeneity=0.1)
RATES = [0.001, 0.3, 5.0]


@pytest.mark.xslow
def test_objects_and_a_spec_give_the_same_tuned_results(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    problem = {"kind": "quadratic", "d": 2, "heterogeneity": 0.1}
    tune = {"learning_rate": np.array(RATES), "seeds": 2}
    ours = compare(
        problem,
        nx.cycle_graph(4),
        [Gossip(optax.sgd), LocalSGD("sgd")],
        stop=16.0,
        seeds=2,
        tune=tune,
    )
    assert not list(tmp_path.iterdir())
    spec = {
        "name": "same",
        "seeds": 2,
        "problem": problem,
        "topology": {"kind": "ring", "n": 4},
        "algorithm": [{"kind": "gossip"}, {"kind": "local_sgd"}],
        "stop": {"kind": "time", "time_s": 16.0},
        "tune": {"algorithm": {"lr": RATES}, "seeds": 2},
    }
    theirs = decentral.run(spec, plot=False)
    np.testing.assert_equal(ours.metrics, theirs.metrics)
    assert ours.table() == theirs.table()
    assert "tuned learning_rate" in ours.table()
    assert ours["gossip"].info["tuned"] == {"optimizer.learning_rate": 0.3}


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
def test_labels_protocols_and_tuned_values_survive_a_run_folder(tmp_path):
    methods = {
        "../gossip, γ = 0.1": Gossip(),
        "In rounds": (Gossip(0.1), Rounds()),
        "DADAO": DADAO(),
    }
    tune = {"../gossip, γ = 0.1": {"learning_rate": RATES}, "protocol.local_steps": [2, 3, 4]}
    comparison = compare(
        PROBLEM, "ring", methods, stop=12.0, seeds=[7, 3], tune=tune, out=tmp_path / "run"
    )
    assert [path.name for path in tmp_path.iterdir()] == ["run"]
    assert (tmp_path / "run" / "tuning.png").is_file()
    for folder in (comparison.folder, comparison.save(tmp_path / "copy")):
        loaded = decentral.load(folder)
        assert list(loaded.keys()) == list(methods)
        steps = loaded["In rounds"].info["tuned"]["protocol.local_steps"]
        assert loaded["In rounds"].info["protocol"] == f"Rounds(local_steps={steps})"
        assert "tuned" not in loaded["DADAO"].info
        np.testing.assert_array_equal(loaded[0].model(seed=3), comparison[0].model(seed=3))
    with raises_invalid("--out"):
        compare(PROBLEM, "star", methods, stop=12.0, out=tmp_path / "run")


@pytest.mark.slow
def test_a_method_that_fails_to_learn_does_not_change_the_other_rows():
    options = {"stop": 20.0, "record": {"target": 0.5}}
    comparison = compare(PROBLEM, "ring", [Gossip(0.3), Gossip(1e-6)], **options)
    alone = decentral.simulate(PROBLEM, "ring", Gossip(0.3), **options)
    assert comparison[0].info["to_target"] == alone.info["to_target"]
    assert comparison[1].info["to_target"]["time_s"]["reached"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithms", "tune", "rejected"),
    [
        ([], None, raises_invalid("algorithms")),
        ([Gossip()], RATES, raises_invalid("tune")),
        ([Gossip()], {"alfa": [0.1]}, raises_invalid("tune.gossip.alfa", "'alpha'")),
        ([Gossip()], {"learning_rate": [-1.0]}, raises_invalid("optimizer.learning_rate")),
        ([Gossip()], {"optimizer": [optax.sgd(0.1)]}, raises_invalid("tune.optimizer")),
        (
            [Gossip(optax.sgd(0.1))],
            {"learning_rate": RATES},
            raises_invalid("tune.gossip.optimizer"),
        ),
    ],
)
def test_bad_input_is_rejected_before_anything_is_written(algorithms, tune, rejected, tmp_path):
    with rejected:
        compare(PROBLEM, "ring", algorithms, stop=5.0, tune=tune, out=tmp_path / "run")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    "values", [[0.001, 0.003, 0.009], np.geomspace(1e-5, 1, 17).tolist(), ["block_top_k", 1, None]]
)
def test_no_text_of_the_tuning_figure_overlaps_or_is_cut_off(values):
    trials = [
        {"values": {"rate": value}, "score": 1.0 + index} for index, value in enumerate(values)
    ]
    entry = {
        "metric": "validation_loss",
        "direction": "below",
        "trials": trials,
        "chosen": {"rate": values[0]},
    }
    names = ["a2cid2", "streaming_diloco", "decoupled_diloco", "momentum_look_ahead"]
    figure = tuning_figure({"algorithms": dict.fromkeys(names, entry), "target": 0.125}, {})
    figure.draw_without_rendering()
    (axes,) = figure.axes
    legend = figure.legends[0].get_texts()
    assert legend[0].get_text() == "A2CiD2"
    texts = [
        *legend,
        *figure.texts,
        axes.xaxis.label,
        axes.yaxis.label,
        *axes.get_xticklabels(which="both"),
    ]
    boxes = [text.get_window_extent() for text in texts]
    assert all(figure.bbox.contains(*corner) for box in boxes for corner in box.corners())
    assert not any(first.overlaps(second) for first, second in itertools.combinations(boxes, 2))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*every tried point")
def test_a_diverging_method_does_not_lose_the_others(tmp_path):
    methods = {"bad": Gossip(), "good": Gossip(0.3)}
    with pytest.warns(decentral.RunWarning, match="bad: the run diverged"):
        compare(
            PROBLEM,
            "ring",
            methods,
            stop=40.0,
            seeds=2,
            record={"target": 0.5},
            tune={"bad.lr": [1e20]},
            out=tmp_path / "run",
        )
    loaded = decentral.load(tmp_path / "run")
    assert loaded["bad"].diverged_seeds == (0, 1)
    assert loaded["good"].info["to_target"]["time_s"]["reached"] == 2
    assert "not reached" in loaded.table()


@pytest.mark.slow
def test_each_graph_of_a_comparison_has_its_own_result():
    settings = {"stop": 10.0, "seeds": 2, "record": decentral.Record(count=2)}
    runs = compare(PROBLEM, {"cycle": "ring", "hub": nx.star_graph(3)}, [Gossip(0.1)], **settings)
    assert list(runs.keys()) == ["gossip, cycle", "gossip, hub"]
    alone = decentral.simulate(PROBLEM, nx.star_graph(3), Gossip(0.1), **settings)
    np.testing.assert_equal(runs["gossip, hub"].metrics, alone.metrics)
    with raises_invalid("topology"):
        compare(PROBLEM, [nx.cycle_graph(4), nx.star_graph(3)], [Gossip(0.1)], **settings)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
def test_trials_are_evaluated_only_at_their_start_and_end():
    evaluations = []
    data = np.ones((16, 2), np.float32)

    def derived(means):
        evaluations.append(means)
        return {}

    problem = decentral.Problem.from_loss(
        lambda x, batch: ((batch @ x - 1) ** 2).mean(),
        data[0],
        data,
        n=2,
        batch_size=2,
        validation=data,
        derived=derived,
    )
    record = decentral.Record(count=20, workers=0)
    compare(
        problem,
        "complete",
        [decentral.DPSGD("sgd")],
        stop=20.0,
        record=record,
        tune={"lr": [0.01, 0.1], "seeds": 1},
    )
    assert 21 < len(evaluations) < 2 * 21
