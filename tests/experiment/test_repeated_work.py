"""A call solves, traces and compiles nothing twice."""

import os
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest

import decentral
from decentral.experiment.study.identity.methods import traced_methods

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]
OPTIONS = {"stop": 10.0, "record": {"count": 1}}


def test_each_weighted_optimum_is_solved_once_per_call():
    solved = []

    class Counted(decentral.problem.Quadratic):
        def weighted_optimum(self, rates):
            if np.ptp(rates):
                solved.append(tuple(rates))
            return super().weighted_optimum(rates)

    problem = Counted.of(np.ones(4), np.arange(8.0).reshape(4, 2))
    methods = {"slow": decentral.Gossip(0.1), "fast": decentral.Gossip(0.2)}
    for _ in range(2):
        solved.clear()
        decentral.compare(
            problem, "ring", methods, cluster={"speed_sigma": 0.5}, seeds=20, **OPTIONS
        )
        assert len(solved) == len(set(solved)) == 20


def test_tracing_a_method_for_its_identity_solves_no_optimum(monkeypatch):
    def without_solving(*arguments):
        with mock.patch.object(decentral.problem.Quadratic, "weighted_optimum") as solve:
            traced = traced_methods(*arguments)
        solutions.append(solve.call_count)
        return traced

    solutions = []
    monkeypatch.setattr("decentral.experiment.study.call.traced_methods", without_solving)
    problem = decentral.problem.quadratic(n=4, d=2)
    options = OPTIONS | {"cluster": {"speeds": [1, 2]}, "tune": {"learning_rate": [0.1, 0.2]}}
    decentral.compare(problem, "ring", [decentral.Gossip("sgd")], **options)
    assert solutions == [0]


def test_further_trials_trace_a_method_only_if_their_structure_is_new():
    traced = []

    @decentral.pytree
    class Counted(decentral.Gossip):
        def init(self, params, key):
            traced.append(self.optimizer.kind)
            return super().init(params, key)

    def traces(trials, kinds):
        traced.clear()
        rates = np.geomspace(0.01, 0.1, trials).tolist()
        grid = {"learning_rate": rates, "optimizer.kind": kinds, "seeds": 1}
        problem = decentral.problem.quadratic(n=4, d=2)
        decentral.compare(problem, "ring", [Counted("sgd")], tune=grid, **OPTIONS)
        assert set(traced) == set(kinds)
        return len(traced)

    assert traces(12, ["sgd", "adam"]) == traces(2, ["sgd", "adam"])


def test_methods_keep_their_own_warnings_and_sizes_of_messages():
    @decentral.pytree
    class Padded(decentral.Gossip):
        padding: float = decentral.static(1)

        def init(self, params, key):
            decentral.errors.warn("Mine.")
            return super().init(params, key)

        def message(self, state, local, key):
            message, state = super().message(state, local, key)
            return (message, np.zeros(1 if isinstance(self.padding, int) else 4)), state

        def receive(self, state, message, mine, weight):
            return super().receive(state, message[0], mine[0], weight)

    methods = {"first": Padded(0.1), "second": Padded(0.2), "wide": Padded(0.1, padding=1.0)}
    runs = decentral.compare(decentral.problem.quadratic(n=4, d=2), "ring", methods, **OPTIONS)
    assert "Mine." in runs["second"].warnings
    assert runs["wide"].metrics["bytes"][0, -1] > runs["first"].metrics["bytes"][0, -1]


BUILD_PROBLEMS = """
import jax, numpy as np, decentral
events = []
jax.monitoring.register_event_listener(lambda name, **_: events.append(name))
jax.monitoring.register_event_duration_secs_listener(lambda name, _, **__: events.append(name))
data = {"x": np.ones((64, 3))}
decentral.Problem.from_loss(lambda p, batch: (batch["x"] @ p).mean(), np.zeros(3), data, n=8)
decentral.problem.least_squares(4).optimum
assert jax.config.jax_compilation_cache_dir is None
requested = events.count("/jax/core/compile/backend_compile_duration")
print(requested - events.count("/jax/compilation_cache/cache_hits"))
"""


def test_a_second_process_builds_its_problems_without_compiling(tmp_path):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("JAX_")}
    variables["XDG_CACHE_HOME"] = str(tmp_path)
    command = [sys.executable, "-c", BUILD_PROBLEMS]
    first, second = (int(subprocess.check_output(command, env=variables)) for _ in range(2))
    assert first > second == 0
