"""A sweep reuses a run of the user's code only while that code computes the same."""

import jax
import networkx as nx
import numpy as np
import pytest

import decentral
from decentral._internal.config import plugins
from decentral.experiment.registry import REGISTRIES

SPEC = {
    "name": "own",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 2, "dtype": "float32"},
    "algorithm": {"kind": "scaled", "optimizer": 0.1},
    "stop": 20.0,
    "record": {"count": 1},
}


@pytest.fixture
def helpers(monkeypatch):
    """Register an algorithm, and yield the dictionary from which its code reads a function."""
    values = {"function": lambda gradient: gradient}
    monkeypatch.setattr(plugins, "_registered", {})

    @decentral.register("algorithm", "scaled")
    @decentral.pytree
    class Scaled(decentral.Gossip):
        def update(self, state, gradient, key):
            return super().update(state, values["function"](gradient), key)

    yield values
    del REGISTRIES["algorithm"]["scaled"]


@pytest.mark.slow
def test_an_edit_replaces_requested_runs_and_hides_the_others(helpers, tmp_path):
    def swept(*rates):
        return decentral.sweep(SPEC, {"algorithm.lr": rates}, out=tmp_path / "sweep")

    first = swept(0.1, 0.2)
    before = decentral.load(first.folder)[0].metrics["loss"][0, -1]
    assert swept(0.1).runs == first.runs
    helpers["function"] = lambda gradient: gradient / 2
    with pytest.warns(UserWarning, match="1 of its 2 runs have not run yet. To"):
        (result,) = decentral.load(swept(0.2).folder)
    assert result.metrics["loss"][0, -1] == pytest.approx(before)
    assert all(run.folder.is_dir() for run in first)


def through_python(value):
    return jax.pure_callback(np.asarray, value, value, vmap_method="expand_dims")


@pytest.mark.slow
def test_an_algorithm_that_cannot_be_checked_is_reused_only_on_request(helpers, tmp_path):
    helpers["function"] = through_python
    assert decentral.sweep(SPEC, out=tmp_path / "sweep").having("finished")
    for changes in ({}, {"seeds": 2}, {"axes": {"topology.n": [5]}}):
        with pytest.raises(decentral.InvalidInput, match=r"unnoticed.*callback.*resume=True"):
            decentral.sweep(SPEC, out=tmp_path / "sweep", **changes)
    decentral.sweep(SPEC, seeds=2, out=tmp_path / "sweep", resume=True)
    assert len(decentral.load(tmp_path / "sweep")[0].info["seed_groups"]) == 2
    first = decentral.run(SPEC, out=tmp_path / "run", plot=False)
    with pytest.raises(decentral.InvalidInput, match="resume=True"):
        decentral.run(SPEC, out=first.folder)
    assert decentral.run(SPEC, out=first.folder, resume=True, plot=False).table() == first.table()


@pytest.mark.slow
def test_a_comparison_does_not_reuse_a_loss_that_cannot_be_checked(tmp_path):
    def loss(params, batch):
        return ((params - through_python(batch)) ** 2).mean()

    problem = decentral.Problem.from_loss(loss, np.zeros(2, "f"), np.ones((64, 2), "f"), n=2)
    arguments = problem, "complete", [decentral.Gossip(0.1)]
    decentral.compare(*arguments, stop=20.0, out=tmp_path / "run")
    with pytest.raises(decentral.InvalidInput, match="callback"):
        decentral.compare(*arguments, stop=20.0, out=tmp_path / "run")


@pytest.mark.parametrize(
    ("source", "axes"),
    [
        (SPEC | {"algorithm": [decentral.Gossip()]}, {}),
        (SPEC, {"cluster": [decentral.Cluster()]}),
        (SPEC, {"topology": [nx.path_graph(3)]}),
        (decentral.Gossip(), {}),
    ],
)
def test_an_object_gets_an_error_that_names_both_remedies(source, axes, tmp_path):
    with pytest.raises(decentral.InvalidInput, match=r"decentral\.concat.*decentral\.register"):
        decentral.sweep(source, axes, out=tmp_path / "sweep")
