"""Every registered method works from the call to the figure, and so does a copy of its file."""

import functools
import inspect
import io
import re
import sys
import types
from dataclasses import replace

import jax
import matplotlib.image
import numpy as np
import pytest

import decentral
from decentral.algorithm import ALGORITHMS, WithInbox
from decentral.analysis.names import proper_name
from decentral.plotting.overview import overview_figure
from decentral.simulation.api import prepare
from tests.helpers.laws import (
    ALL,
    DIMENSION,
    FLUSHED,
    N_WORKERS,
    ON_CLUSTERS,
    PIPELINES,
    Draw,
    draw_algorithm,
    draw_cluster,
    draw_run,
    network,
    quadratics,
)

pytestmark = pytest.mark.slow


@decentral.pytree
class OwnGossip(decentral.Algorithm):
    learning_rate: float = 0.05

    def init(self, params, key):
        return params

    def update(self, state, gradient, key):
        return state - self.learning_rate * gradient

    def message(self, state, local, key):
        return state, state

    def receive(self, state, message, mine, weight):
        return state + 0.5 * weight * (message - mine)

    def eval_params(self, state):
        return state


@decentral.pytree
class OwnDescent(WithInbox):
    learning_rate: float = 0.05

    def step(self, x, gradient, inbox):
        return inbox.mix() - self.learning_rate * gradient


OWN = {"own_gossip": OwnGossip(), "own_descent": OwnDescent()}
CLIPPED = {"kind": "sgd", "learning_rate": 0.05, "clip": 1.0}
VARIANTS = {"clipped_gpipe": decentral.GPipe(CLIPPED, accumulate=3)}
PROTOCOLS = {"halos": decentral.Federated(regions=2, region_steps=2)}
GROUPS = {
    "pipelines": sorted(PIPELINES | VARIANTS.keys()),
    "on a tree": ["relay_sgd"],
    "ideal time": sorted(ALL - ON_CLUSTERS),
}
"""The methods that share a comparison, because they accept the same problem, graph and cluster."""
GROUPS["others"] = sorted((ALL | OWN.keys()).difference(*GROUPS.values()))
GROUP_OF = {name: group for group, names in GROUPS.items() for name in names}
CLUSTER = decentral.Cluster(
    decentral.cluster.LogNormal(1.0, 0.2),
    {"latency_s": 0.1, "latency_sigma": 0.5},
    speeds=(1.0, 0.6, 1.7, 1.2),
)
STOP_S = 61.3
SEEDS = 3


def algorithm_of(name: str) -> decentral.Algorithm | dict:
    return (OWN | VARIANTS).get(name) or draw_algorithm(Draw(name, 0))


def inputs_of(group: str) -> dict:
    return {
        "problem": network() if group == "pipelines" else quadratics(),
        "topology": "path" if group == "on a tree" else "complete",
        "cluster": None if group == "ideal time" else CLUSTER,
    }


def assert_draws_curves(comparison: decentral.Comparison) -> None:
    figure = comparison.plot("loss")
    figure.savefig(io.BytesIO(), dpi=40)
    ends = {line.get_ydata()[-1] for line in figure.axes[0].lines if len(line.get_ydata())}
    for result in comparison:
        final_loss = result.metrics["loss"][:, -1].mean()
        assert np.isclose(list(ends), final_loss).any(), result.name


@pytest.mark.parametrize("group", GROUPS)
def test_a_comparison_gives_a_table_a_plot_an_overview_and_a_report(group, tmp_path):
    methods = {name: (algorithm_of(name), PROTOCOLS.get(name)) for name in GROUPS[group]}
    methods["all_reduce"] = decentral.SGD(0.05)
    comparison = decentral.compare(
        algorithms=methods,
        stop=STOP_S,
        seeds=SEEDS,
        record=decentral.Record(count=4, trace=True),
        out=tmp_path / "run",
        **inputs_of(group),
    )
    assert list(comparison.keys()) == list(methods)
    for result in comparison:
        assert result.metrics["loss"].shape[0] == SEEDS
        assert np.isfinite(result.metrics["loss"]).all()
        assert result.metrics["gradients"][:, -1].all()
    assert_draws_curves(comparison)
    assert matplotlib.image.imread(tmp_path / "run" / "overview.png").std() > 0

    loaded = decentral.load(comparison.save(tmp_path / "copy"))
    np.testing.assert_equal(loaded.metrics, comparison.metrics)
    assert_draws_curves(loaded)
    table, report = loaded.table(), loaded.report()
    assert table == comparison.table()
    assert not re.search(r"\bnan\b", table)
    for name in GROUPS[group]:
        assert f"\n{proper_name(name)} " in table
        assert name in report
        assert loaded[name].trace.hash == comparison[name].trace.hash
        np.testing.assert_equal(loaded[name].model(), comparison[name].model())
        # An overview shows the timelines of only two methods.
        overview_figure(loaded.only(name, "all_reduce"), name)


@pytest.mark.parametrize("name", GROUP_OF)
def test_cost_gives_a_price_or_a_reason(name):
    inputs = inputs_of(GROUP_OF[name]) | {"cluster": CLUSTER, "protocol": PROTOCOLS.get(name)}
    if name in ALL - ON_CLUSTERS:
        with pytest.raises(decentral.InvalidInput, match="cluster"):
            decentral.cost.price(algorithm_of(name), **inputs)
        return
    price = decentral.cost.price(algorithm_of(name), **inputs)
    assert 0 < price.step_s < np.inf
    assert 0 < price.sent_bytes < np.inf


# -- the compute time ------------------------------------------------------------------------------

STAGE_SHARES = np.array([2, 3, 3, 3]) / 11
"""The operations of equal layers, of which the first needs no gradient of its input."""
MICRO_BATCHES = 12


def pipeline_batches_per_gradient_time(kind: str) -> float:
    """Return the throughput of a schedule, by its formula for the slowest stage."""
    slowest = STAGE_SHARES.max()
    if kind in FLUSHED:
        return MICRO_BATCHES / (MICRO_BATCHES + N_WORKERS - 1) / slowest
    if kind == "petra":  # The reconstruction adds one forward pass to the three of a gradient.
        return 3 / 4 / slowest
    # In DFA, projecting the error of this narrow network replaces the gradient of the input.
    return 1 / slowest


@pytest.mark.parametrize("gradient_s", [None, 0.25], ids=["no cluster", "cluster"])
@pytest.mark.parametrize("kind", sorted(ON_CLUSTERS))
def test_the_compute_time_is_that_of_a_whole_gradient(kind, gradient_s):
    algorithm = draw_algorithm(Draw(kind, 0))
    expected = N_WORKERS
    if kind in PIPELINES:
        algorithm["accumulate"] = MICRO_BATCHES
        expected = pipeline_batches_per_gradient_time(kind)
    inputs = inputs_of(GROUP_OF[kind]) | {"cluster": gradient_s and {"compute": gradient_s}}
    trace = prepare(
        algorithm=algorithm,
        protocol=PROTOCOLS.get(kind),
        stop=200 * (gradient_s or 1.0),
        record={"count": 1, "trace": True},
        **inputs,
    ).trace
    assert trace.gradients_of_workers.sum() / 200 == pytest.approx(expected, rel=0.1)


def test_a_table_says_what_sets_a_pipeline_apart():
    methods = {
        "all_reduce": decentral.SGD(0.05),
        "divided": decentral.PETRA(0.05),
        "two_streams": (decentral.PETRA(0.05), decentral.Pipeline(streams=2)),
        "undivided": (decentral.PETRA(0.05), decentral.Pipeline(forward=1.0)),
    }
    runs = decentral.compare(network(), "complete", methods, stop=40.0, record={"count": 1})
    plain = runs.only("all_reduce", "divided").table()
    assert not re.search("differ in|forward", plain)
    assert "Pipeline(streams=2)" in runs.only("all_reduce", "two_streams").table()
    assert "not divided among the stages" in runs.only("all_reduce", "undivided").table()
    # After the first round trip, a batch takes 1 + 2 + 1 forward passes.
    assert runs["undivided"].metrics["gradients"][0, -1] == pytest.approx(40 / 4, abs=1)


# -- copies ----------------------------------------------------------------------------------------


@functools.cache
def copied_class(kind: str) -> type:
    """Return a method's class from an unedited copy of its file, as a user would have it."""
    original = ALGORITHMS[kind]
    module = sys.modules[f"copy_of_{kind}"] = types.ModuleType(f"copy_of_{kind}")
    exec(inspect.getsource(inspect.getmodule(original)), vars(module))
    return getattr(module, original.__name__)


def events_and_constants(cls: type, settings: dict, inputs: dict) -> list | str:
    """Return what decides a run's result besides the class's code, or the reason to reject it."""
    try:
        run = prepare(algorithm=cls(**settings), record={"count": 1, "trace": True}, **inputs)
    except decentral.InvalidInput as error:
        return str(error)
    (algorithm,) = run.algorithms
    flags = {name: value for name, value in vars(algorithm).items() if isinstance(value, int | str)}
    # The memory that a method needs decides its layout on devices, and so its events.
    step = run.environments[0].worker_step
    return [run.trace.hash, flags, jax.tree.leaves(algorithm), step and step.estimate.method]


GPUS = {
    "model": {
        "layers": 32,
        "hidden": 3072,
        "heads": 16,
        "ffn": 8192,
        "vocab": 32000,
        "sequence": 2048,
    },
    "hardware": {"device": "A100-SXM4-80GB", "memory_bytes": 30e9, "devices_per_worker": 4},
    "workers": N_WORKERS,
    "batch": 16,
    "links": {"latency_s": 0.01, "nic_bytes_per_s": 1e9},
    "speeds": [1.0, 1.0, 1.0, 0.25],
}
"""Devices whose memory is so small that a method's state changes their layout and their speed."""


@pytest.mark.parametrize("kind", sorted(ALL))
def test_a_copy_of_a_method_gets_the_same_events_and_step_sizes(kind, request):
    draw = Draw(kind, request.config.getoption("--law-seed"))
    run = replace(draw_run(draw).without("faults"), protocol=PROTOCOLS.get(kind))
    settings = {name: value for name, value in run.algorithm.items() if name != "kind"}
    common = {"problem": run.problem, "topology": run.graph, "protocol": run.protocol, "stop": 30.0}
    stragglers = draw_cluster(draw) | {"speeds": [1.0, 1.0, 1.0, 0.25], "faults": {}}
    setups = {
        "stragglers": {"cluster": stragglers if kind in ON_CLUSTERS else None},
        "devices": {"cluster": GPUS, "stop": decentral.StopAtGradients(24)},
    }
    if kind not in PIPELINES:
        starts = np.random.default_rng(0).normal(size=(N_WORKERS, DIMENSION))
        setups["unequal starts"] = {"initial": starts}
    for name, setup in setups.items():
        expected = events_and_constants(ALGORITHMS[kind], settings, common | setup)
        copied = events_and_constants(copied_class(kind), settings, common | setup)
        np.testing.assert_equal(copied, expected, err_msg=name)
