"""A sweep reuses a run of the user's code only while that code computes the same."""

import warnings

import networkx as nx
import pytest

import decentral
from decentral._internal.config import plugins
from decentral.experiment.registry import REGISTRIES

SPEC = {
    "name": "own",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 2},
    "algorithm": {"kind": "scaled", "optimizer": 0.1},
    "stop": 20.0,
    "record": {"count": 1},
}


@pytest.fixture
def constants(monkeypatch):
    """Register an algorithm, and yield the dictionary from which its code reads a factor."""
    values = {"factor": 1.0}
    monkeypatch.setattr(plugins, "_registered", {})

    @decentral.register("algorithm", "scaled")
    @decentral.pytree
    class Scaled(decentral.Gossip):
        def update(self, state, gradient, key):
            return super().update(state, values["factor"] * gradient, key)

    yield values
    del REGISTRIES["algorithm"]["scaled"]


@pytest.mark.slow
def test_an_edit_replaces_requested_runs_and_drops_the_others(constants, tmp_path):
    def swept(*rates):
        return decentral.sweep(SPEC, {"algorithm.lr": rates}, out=tmp_path / "sweep")

    first = swept(0.1, 0.2)
    before = decentral.load(first.folder)[0].metrics["loss"][0, -1]
    assert swept(0.1).runs == first.runs
    constants["factor"] = 0.5
    with pytest.warns(UserWarning, match=r"no longer lists.*0\.1"):
        (result,) = decentral.load(swept(0.2).folder)
    assert result.metrics["loss"][0, -1] == pytest.approx(before)
    assert all(run.folder.is_dir() for run in first)


@pytest.mark.slow
@pytest.mark.usefixtures("constants")
def test_code_that_cannot_be_checked_is_reused_with_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(decentral.Problem, "untraceable_reason", "it calls a library")
    with warnings.catch_warnings(action="error"):
        decentral.sweep(SPEC, out=tmp_path / "sweep")
    with pytest.warns(UserWarning, match="unnoticed, because it calls a library"):
        decentral.sweep(SPEC, out=tmp_path / "sweep")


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
