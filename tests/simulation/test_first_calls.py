"""``simulate`` accepts what a new user has at hand, and every route agrees on an algorithm's
default protocol.
"""

import copy
import io
import pickle

import jax
import networkx as nx
import numpy as np
import optax
import pytest

import decentral
from decentral import Cluster, Gossip, Rounds, cost, simulate
from decentral._internal import progress
from decentral.errors import NotHeld
from decentral.experiment.spec import load_spec
from decentral.protocol import Requirements
from tests.helpers.errors import raises_invalid

PROBLEM = decentral.problem.quadratic(n=4, d=2, heterogeneity=0.1)
SGD = {"kind": "sgd", "learning_rate": 0.05}
SPEC = {
    "name": "defaults",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 2},
    "stop": {"kind": "time", "time_s": 5.0},
    "algorithm": {"kind": "gossip"},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "shorthand",
    [
        {"topology": "ring"},
        {"topology": nx.cycle_graph("abcd")},
        {"topology": nx.to_numpy_array(nx.cycle_graph(4))},
        {"algorithm": Gossip(0.05)},
        {"protocol": None},
        {"protocol": decentral.Poisson},
        {"cluster": Cluster(compute=0.5)},
        {"cluster": {"compute": 0.5}},
    ],
)
def test_a_shorthand_gives_the_result_of_the_full_form(shorthand):
    full = {
        "topology": decentral.topology.named("ring", n=4),
        "algorithm": Gossip(SGD),
        "protocol": decentral.Poisson(),
        "cluster": Cluster(decentral.cluster.Constant(0.5)),
    }
    expected = simulate(PROBLEM, **full, stop=5.0)
    np.testing.assert_array_equal(
        simulate(PROBLEM, **full | shorthand, stop=5.0).model(), expected.model()
    )


@pytest.mark.slow
def test_a_directed_graph_keeps_its_directions():
    result = simulate(PROBLEM, nx.cycle_graph(4, nx.DiGraph), decentral.SGP(SGD), stop=5.0)
    assert result.metrics["messages"][0, -1] == 4 * 5


def test_a_graph_of_another_size_is_rejected():
    with raises_invalid("problem.n_workers", 4, 5):
        simulate(PROBLEM, nx.cycle_graph(5), Gossip(), stop=5.0)


@pytest.mark.slow
def test_a_loss_needs_no_state_and_no_key():
    problem = decentral.Problem.from_loss(
        lambda params, batch: ((params - batch["x"]) ** 2).mean(),
        np.zeros(1),
        {"x": np.ones((64, 1))},
        n=2,
    )
    assert simulate(problem, "path", decentral.SGD(0.5), stop=1.0).model() == pytest.approx(1.0)


def test_the_precision_of_a_spec_does_not_follow_jax(monkeypatch):
    monkeypatch.delenv("JAX_ENABLE_X64", raising=False)
    with jax.enable_x64(False):
        spec = load_spec(SPEC)
        assert spec.dtype == spec.problem_of(0).dtype == "float64"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "protocol"),
    [("a2cid2", "Poisson()"), ("local_sgd", "Rounds()"), ("acco", "Overlapped()")],
)
def test_runs_specs_and_prices_use_the_same_default_protocol(kind, protocol):
    algorithm = {"kind": kind, "optimizer": SGD}
    result = simulate(PROBLEM, "ring", algorithm, stop=10.0)
    assert result.info["protocol"] == protocol
    assert load_spec(SPEC | {"algorithm": algorithm}).protocols()[kind] == result.protocol
    assert cost.price(algorithm, Cluster(), workers=4, parameters=10).protocol == result.protocol


def test_settings_without_a_kind_change_the_default_protocol():
    algorithm = {"kind": "diloco", "protocol": {"collective": "tree"}}
    spec = load_spec(SPEC | {"algorithm": algorithm, "protocol": {"local_steps": 3}})
    assert spec.protocols()["diloco"] == Rounds(local_steps=3, collective="tree")
    with raises_invalid("protocol.local_steps", "Poisson"):
        load_spec(SPEC | {"protocol": {"local_steps": 3}})


def test_the_default_protocol_follows_from_the_requirements_and_passes_through_wrappers():
    @decentral.pytree
    class Synchronous(decentral.Algorithm):
        def requirements(self, environment):
            return Requirements(patterns=("mix",))

    assert Synchronous().default_protocol(4) == Rounds()


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_a_pickled_result_keeps_everything_but_the_problem(executor, tmp_path):
    arguments = (PROBLEM, "ring", Gossip(optax.sgd(0.05)))
    result = simulate(*arguments, stop=5.0, executor=executor)
    restored = pickle.loads(pickle.dumps(result))
    np.testing.assert_array_equal(restored.model(worker=1), result.model(worker=1))
    np.testing.assert_array_equal(restored.final.x, result.final.x)
    assert restored.trace.hashes == result.trace.hashes
    assert dict(restored.info) == dict(result.info)
    assert (
        decentral.Comparison([restored]).table()
        == decentral.load(restored.save(tmp_path / "run")).table()
    )
    with pytest.raises(NotHeld):
        _ = restored.problems
    assert copy.deepcopy(result).problems == result.problems


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_terminal", "delay_s", "is_shown"),
    [(True, 0.0, True), (True, 1e3, False), (False, 0.0, False)],
)
def test_only_long_runs_in_a_terminal_show_progress(is_terminal, delay_s, is_shown, monkeypatch):
    stream = io.StringIO()
    stream.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stderr", stream)
    monkeypatch.setattr(progress, "DELAY_S", delay_s)
    monkeypatch.delenv("TQDM_DISABLE", raising=False)
    simulate(PROBLEM, "ring", Gossip(SGD), stop=5.0)
    assert ("simulated" in stream.getvalue()) == is_shown


@pytest.mark.slow
def test_each_call_explains_a_long_compilation_once(monkeypatch):
    stream = io.StringIO()
    stream.isatty = lambda: True
    monkeypatch.setattr("sys.stderr", stream)
    monkeypatch.setattr(progress, "DELAY_S", 0.0)
    monkeypatch.delenv("TQDM_DISABLE", raising=False)
    for calls in (1, 2):
        decentral.compare(PROBLEM, "ring", [Gossip(SGD), decentral.DGD(0.1)], stop=5.0)
        assert stream.getvalue().lower().count("compil") == calls


@pytest.mark.slow
def test_a_notebook_shows_a_table_as_it_is_printed():
    pretty = pytest.importorskip("IPython.lib.pretty").pretty
    runs = decentral.compare(PROBLEM, "ring", [Gossip(SGD)], stop=5.0)
    costs = cost.compare_methods("eight_regions", algorithms=["sgd"])
    for table in (runs.table(), runs.table(format="latex"), costs.table(), costs.table("csv")):
        assert isinstance(table, str)
        assert pretty(table) == table
