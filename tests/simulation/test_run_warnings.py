"""The warnings of a run about finite divergence, poor mixing and problems that protocols detect."""

import dataclasses
import json
import re
import warnings

import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest
import tomli_w

import decentral
from decentral import (
    Cluster,
    Faults,
    Gossip,
    Record,
    Rendezvous,
    RunWarning,
    problem,
    simulate,
    topology,
)
from decentral.cli.main import main
from decentral.cluster.compute import LogNormal
from decentral.errors import DivergenceWarning
from decentral.plotting.report.document import report
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from decentral.trace import stream
from paper_figures._lib.runs import Experiment
from tests.helpers.errors import mentions

GREEDY_PAIRING = Rendezvous(pairing="greedy")
"""The pairing of the A2CiD2 authors' code, which starves fast edges."""
RING = topology.named("ring", n=8)
NOISY_COMPUTE = LogNormal(mean_s=1.0, sigma=0.1)


def sgd(learning_rate):
    return {"kind": "sgd", "learning_rate": learning_rate}


def warning_of(call):
    """Return the result of a call, and the message of the one warning that it must issue."""
    with pytest.warns(RunWarning) as caught:
        result = call()
    (warning,) = caught
    return result, str(warning.message)


# -- divergence ------------------------------------------------------------------------------------


def bowl(start=1.0, offset=0.0, noise=0.0):
    """Return f(x) = x^2 / 2 + offset on 8 workers, without a known optimum.

    Its gradients have noise of +-``noise``.
    """
    shards = np.tile([[-noise], [noise]], (8, 1, 1))
    return decentral.problem.from_sample_loss(
        lambda x, sample: jnp.sum(x**2 / 2 + x * sample) + offset,
        jnp.full(1, start),
        shards,
        batch_size=1,
    )


def descend(objective, learning_rate, stop=20.0, **options):
    """Run gradient descent with one step per second, which multiplies x by 1 - learning_rate."""
    return simulate(
        objective,
        RING,
        decentral.SGD(sgd(learning_rate)),
        decentral.AllReduce(),
        stop=stop,
        **options,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "record",
    [Record(), Record(count=1), Record(times_s=(20.0,)), Record(times_s=(0.0, 1.0))],
    ids=["many records", "both ends", "only the end", "only the start"],
)
def test_finite_divergence_is_reported_whichever_points_are_recorded(record):
    result, message = warning_of(lambda: descend(bowl(), 3.0, record=record, name="wild"))
    assert mentions(message, "wild:", "1 of 1")
    assert mentions(message, "loss", "0.5", f"{4.0**20 / 2:.2g}", "20 s")
    assert "optimizer.learning_rate" in message
    assert result.warnings == (message,)
    assert result.diverged_seeds == (0,)


@pytest.mark.slow
def test_divergence_is_reported_without_any_error_metric():
    _, message = warning_of(lambda: descend(bowl(), 3.0, stop=50.0, record=Record(evaluate=False)))
    assert mentions(message, "state", f"{2.0**50:.2g}")


@pytest.mark.slow
def test_divergence_is_reported_in_any_units():
    result, _ = warning_of(lambda: descend(bowl(start=1e-6), 3.0, stop=16.0))
    assert result.metrics["loss"][0, -1] < 0.01


@pytest.mark.slow
def test_only_the_seeds_that_diverge_are_named():
    trace = prepare(bowl(), RING, Gossip(sgd(0.1)), stop=20.0, seeds=[3, 5, 7]).trace
    methods = [Gossip(sgd(rate)) for rate in (0.1, 4.0, 0.1)]
    result, message = warning_of(lambda: decentral.replay(trace, bowl(), methods))
    assert mentions(message, "1 of 3", "seed 5")
    assert result.diverged_seeds == (5,)


@pytest.mark.slow
def test_a_known_optimum_and_a_streamed_run(monkeypatch):
    monkeypatch.setattr(stream, "WINDOW_EVENTS", 64)
    quadratic, messages = problem.quadratic(n=8, d=3), []
    for record in (Record(evaluate=False), Record(evaluate=False, trace=False)):
        _, message = warning_of(
            lambda: simulate(quadratic, RING, Gossip(sgd(4.0)), stop=30.0, record=record)  # noqa: B023
        )
        messages.append(message)
    assert "distance_to_optimum" in messages[0]
    assert messages[0] == messages[1]


@pytest.mark.slow
def test_step_sizes_that_ignore_delays_are_named():
    def run(step_sizes):
        cluster = Cluster(compute=NOISY_COMPUTE, links=decentral.Links(latency_s=1.0))
        return simulate(
            problem.quadratic(n=8, d=3),
            RING,
            decentral.DADAO(step_sizes=step_sizes),
            cluster=cluster,
            stop=100.0,
        )

    assert 'The likely cause is step_sizes="paper"' in warning_of(lambda: run("paper"))[1]
    assert run("cluster").warnings == ()


@pytest.mark.slow
def test_a_resumed_run_remembers_its_unrecorded_start():
    def start():
        method, record = decentral.SGD(sgd(3.0)), Record(times_s=(10.0, 20.0))
        return prepare(bowl(), RING, method, decentral.AllReduce(), stop=20.0, record=record)

    first, second = start(), start()
    first.warm_up()
    first.step()
    second.restore(first.snapshot())
    assert "loss grew from 0.5 " in warning_of(lambda: run_to_end(second))[1]


@pytest.mark.slow
@pytest.mark.parametrize("record", [Record(), Record(count=1), Record(spacing="log")])
@pytest.mark.parametrize("start", [0.0, 1e-6])
def test_a_noise_floor_far_above_the_start_is_no_divergence(start, record):
    result = descend(bowl(start=start, noise=1e4), 0.5, stop=100.0, record=record)
    assert result.metrics["loss"][0, -1] > 1e3
    assert result.diverged_seeds == ()
    assert "ended worse" in result.warnings[0]


@pytest.mark.slow
def test_negative_losses():
    assert descend(bowl(offset=-0.5), 0.5).metrics["loss"][0, [0, -1]] == pytest.approx([0.0, -0.5])
    _, message = warning_of(lambda: descend(bowl(offset=-2.5), 3.0))
    assert mentions(message, "loss", -2)


@pytest.mark.slow
def test_an_overshoot_that_recovers_is_no_divergence():
    method = decentral.SGD(optax.sgd(optax.linear_schedule(6.0, 0.5, 15)))
    loss = simulate(bowl(), RING, method, decentral.AllReduce(), stop=80.0).metrics["loss"][0]
    assert loss.max() > 1e6
    assert loss[-1] < loss[0]


# -- mixing ----------------------------------------------------------------------------------------


def events(graph, protocol, cluster=None, stop=300.0, method=None, **options):
    """Generate the events of a run, which is when their warnings are issued,
    without executing them.
    """
    objective = problem.quadratic(n=graph.n, d=2)
    return prepare(
        objective,
        graph,
        method or Gossip(sgd(0.01)),
        protocol,
        cluster=cluster,
        stop=stop,
        **options,
    )


def ring_with_slow_links():
    graph = nx.cycle_graph(16)
    for i in range(16):
        graph.edges[i, (i + 1) % 16].update(
            latency_s=0.0, bandwidth_bytes_per_s=8 / (2.0 if i % 2 else 0.05)
        )
    return topology.Topology.from_graph(graph)


@pytest.mark.slow
def test_starved_edges_are_named(monkeypatch):
    arguments = ring_with_slow_links(), GREEDY_PAIRING, Cluster(compute=NOISY_COMPUTE), 600.0
    run, message = warning_of(lambda: events(*arguments))
    realized, assumed = map(float, re.findall(r"chi_1 is (\S+) instead of ([\d.]+)", message)[0])
    assert assumed == pytest.approx(1 / (1 - np.cos(2 * np.pi / 16)), rel=0.01)
    assert realized == pytest.approx(run.trace.realized_topology().chi_1, rel=0.02)
    named = [(int(i), int(j)) for i, j in re.findall(r"(\d+)-(\d+) \(", message)]
    assert len(named) == 4
    assert all(i % 2 == 0 and j == i + 1 for i, j in named)
    assert "and 4 more" in message
    assert mentions(message, "links", "2 s")
    assert 'pairing="greedy"' in message
    events(arguments[0], Rendezvous(), *arguments[2:])  # The remedy works.

    monkeypatch.setattr(stream, "WINDOW_EVENTS", 1000)
    streamed, again = warning_of(
        lambda: events(*arguments, record=Record(trace=False), may_stream=True)
    )
    assert streamed.stream is not None
    assert again == message


@pytest.mark.slow
def test_a_worker_that_is_down_is_named_by_its_label():
    graph = topology.Topology.from_graph(nx.complete_graph(["Oslo", "Rome", "Bern", "Riga"]))
    cluster = Cluster(compute=NOISY_COMPUTE, faults=Faults(down=((2, 0.0, np.inf),)))
    with pytest.warns(RunWarning) as caught:
        events(graph, Rendezvous(), cluster)
    unused, disconnected = (str(warning.message) for warning in caught)
    assert re.search(r"no gradient of 1 of 4 workers.*Bern", unused)
    assert re.search(r"disconnected.*Bern \(0 of \d+\).*down", disconnected)


@pytest.mark.slow
@pytest.mark.parametrize(("from_s", "disconnected"), [(0.0, True), (3.0, False)])
def test_a_partition_of_a_dense_graph(from_s, disconnected):
    cluster = Cluster(compute=NOISY_COMPUTE, faults=Faults(partitions=((from_s, np.inf, 10),)))
    _, message = warning_of(
        lambda: events(topology.named("complete", n=40), Rendezvous(), cluster, 150.0)
    )
    assert mentions(message, "disconnected") == disconnected
    assert mentions(message, "0, 1, 2, 3", 6)
    assert "partition" in message


@pytest.mark.slow
def test_heavy_losses_in_synchronous_rounds():
    cluster, method = Cluster(faults=Faults(loss=0.97)), decentral.DPSGD(sgd(0.01))
    _, message = warning_of(lambda: events(RING, decentral.Rounds(), cluster, method=method))
    assert "starved" in message
    assert "97%" in message


@pytest.mark.slow
@pytest.mark.sample("complete-200-60.0")
@pytest.mark.parametrize(
    ("kind", "n", "stop"), [("ring", 200, 6.0), ("complete", 200, 3.0), ("complete", 200, 60.0)]
)
def test_edges_that_are_randomly_unused_are_not_reported(kind, n, stop):
    graph = topology.named(kind, n=n)
    run = events(graph, decentral.Poisson(), stop=stop, seeds=5)
    realized = run.trace.realized_topology()
    assert realized is None or len(realized.edges) < len(graph.edges) / 2


@pytest.mark.slow
def test_stragglers_are_reported_only_if_mixing_is_ten_times_worse():
    def cluster(factor):
        return Cluster(compute=NOISY_COMPUTE, slow_workers=1, slow_factor=factor)

    events(RING, Rendezvous(), cluster(8.0))
    events(RING, decentral.Rounds(), cluster(100.0), 10_000.0, decentral.DPSGD(sgd(0.01)))
    _, message = warning_of(lambda: events(RING, Rendezvous(), cluster(100.0)))
    assert mentions(message, "100 times")


# -- protocols, run folders and many runs ----------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Complaining(Rendezvous):
    """A protocol that warns in every pass over its events, with another number for each seed."""

    def diagnose(self, run):
        decentral.errors.warn(f"link 3 has {run.seed + 10} messages queued.")


@pytest.mark.slow
@pytest.mark.sample("False")
@pytest.mark.parametrize("keep", [True, False])
def test_a_protocol_warns_once_with_the_name_of_the_algorithm(keep, monkeypatch):
    monkeypatch.setattr(stream, "WINDOW_EVENTS", 64)
    options = {"stop": 10.0, "seeds": 3, "record": Record(trace=keep), "name": "mine"}
    result, message = warning_of(
        lambda: simulate(bowl(), RING, Gossip(sgd(0.1)), Complaining(), **options)
    )
    assert message == "mine: link 3 has 10 messages queued."
    assert result.warnings == (message,)


@pytest.mark.slow
def test_saturation_reaches_the_result():
    cluster = Cluster(links=decentral.Links(bandwidth_bytes_per_s=1.0))
    result, message = warning_of(
        lambda: simulate(
            bowl(),
            RING,
            Gossip(sgd(0.1)),
            decentral.Mailbox(),
            cluster=cluster,
            stop=200.0,
            seeds=2,
        )
    )
    assert re.match("gossip: .* bytes/s", message)
    assert result.warnings == (message,)


def spec(**tables):
    return {
        "name": "small",
        "seeds": 2,
        "topology": {"kind": "ring", "n": 8},
        "problem": {"kind": "quadratic", "d": 3},
        "stop": {"kind": "time", "time_s": 30.0},
        "record": {"count": 10},
        "algorithm": [{"kind": "gossip", "optimizer": sgd(4.0)}],
    } | tables


@pytest.mark.slow
def test_the_command_line_the_summary_and_the_report_have_each_warning_once(tmp_path, capsys):
    tables = spec(
        protocol={"kind": "rendezvous"},
        cluster={"faults": {"partitions": [[0.0, 1000.0, 4]]}},
        stop={"kind": "time", "time_s": 60.0},
        algorithm=[
            {"kind": "gossip", "name": name, "optimizer": sgd(rate)}
            for name, rate in (("calm", 0.1), ("wild", 4.0))
        ],
    )
    (tmp_path / "spec.toml").write_text(tomli_w.dumps(tables))
    folder = tmp_path / "run"
    with warnings.catch_warnings(action="always"):
        assert main(["run", str(tmp_path / "spec.toml"), "--out", str(folder)]) == 0
    printed = re.findall("decentral: warning: (.*)", capsys.readouterr().err)
    assert [text[:14] for text in printed] == ["calm: the real", "wild: the real", "wild: the run "]
    summary = json.loads((folder / "summary.json").read_text())["algorithms"]
    assert [*summary["calm"]["warnings"], *summary["wild"]["warnings"]] == printed
    assert decentral.load(folder)["wild"].diverged_seeds == (0, 1)
    page = report(folder).read_text().partition("<h2>")[0]
    assert [page.count(text) for text in printed] == [1, 1, 1]


@pytest.mark.xslow
def test_tuning_is_silent_and_gives_a_diverged_trial_no_score(tmp_path):
    tables = spec(tune={"algorithm": {"optimizer": {"learning_rate": [1e-4, 0.1, 4.0]}}})
    decentral.run(tables, out=tmp_path / "run")
    trials = json.loads((tmp_path / "run/tuning.json").read_text())["algorithms"]["gossip"][
        "trials"
    ]
    assert [trial["score"] is None for trial in trials] == [False, False, True]
    tables["tune"]["algorithm"]["optimizer"]["learning_rate"] = [4.0, 5.0]
    with pytest.warns(decentral.errors.RunWarning) as caught:
        decentral.run(tables, out=tmp_path / "wild")
    assert "every tried point of the tuning grid diverged" in str(caught[0].message)


@pytest.mark.slow
def test_a_sweep_warns_once_and_never_chooses_a_diverged_run(tmp_path):
    # Every run is below this target from the start, so the time to reach it does not
    # reveal the divergence.
    tables = spec(record={"count": 10, "target": 1e3})
    with pytest.warns(DivergenceWarning) as caught:
        decentral.sweep(
            tables,
            {"algorithm.optimizer.learning_rate": [4.0, 4.5, 5.0, 0.1]},
            out=tmp_path / "sweep",
        )
    assert len(caught) == 1
    found = decentral.Sweep.load(tmp_path / "sweep")
    assert found.diverged() == list(found.runs[:3])
    assert [best.run for best in found.best()] == [found.runs[3]]
    page = report(found.folder).read_text()
    assert page.count("gossip: the run diverged") == 3


@pytest.mark.slow
def test_a_figure_may_diverge_on_purpose_without_a_warning(tmp_path):
    (tmp_path / "wild.toml").write_text(tomli_w.dumps(spec()))
    experiment = Experiment(str(tmp_path / "wild.toml"), folder="wild")
    experiment.make(tmp_path)
    assert experiment.open(tmp_path).results["gossip"].diverged_seeds == (0, 1)


@pytest.mark.slow
def test_a_bfloat16_state_that_overflows_is_blamed_for_the_divergence():
    overflowing = optax.GradientTransformation(
        lambda params: jnp.ones((), jnp.bfloat16),
        lambda updates, state, params=None: (0 * updates, state / 0),
    )
    with pytest.raises(decentral.Diverged, match="NaN or infinite"):
        simulate(
            problem.quadratic(8, d=2), RING, Gossip(overflowing), stop=2.0, record=Record(count=1)
        )
