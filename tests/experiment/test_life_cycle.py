"""The life cycle of a run: one result on every path, final models, saving,
callbacks and extension.
"""

from __future__ import annotations

import dataclasses
import json
import shutil
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import tomli_w
from safetensors.numpy import load_file

import decentral
from decentral import Comparison, InvalidInput, Record, problem, topology
from decentral.cli.main import main
from decentral.errors import NotHeld, RestartWarning
from decentral.experiment.spec import load_spec
from decentral.protocol import StopAtGradients
from decentral.storage.folder import claim
from decentral.storage.manifest import Manifest
from decentral.storage.writer import RunWriter

SGD = {"kind": "sgd", "learning_rate": 0.02}
RING = topology.named("ring", n=4)
QUADRATIC = problem.quadratic(n=4, d=3, noise=0.1)
LINKS = {"latency_s": 0.2, "bandwidth_bytes_per_s": 1e3}
CLUSTER = decentral.Cluster(decentral.cluster.compute.LogNormal(1.0, 0.3), decentral.Links(**LINKS))


def tables(**changes):
    return {
        "name": "tiny",
        "seeds": 2,
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 3, "noise": 0.1},
        "stop": {"kind": "time", "time_s": 20.0},
        "record": {"count": 4},
        "algorithm": [{"kind": "gossip", "optimizer": SGD}],
    } | changes


def simulated(spec, **options):
    """Return what ``simulate`` gives for the objects of a spec with one algorithm."""
    spec = load_spec(spec)
    ((name, algorithm),) = spec.algorithms.items()
    return decentral.simulate(
        list(map(spec.problem_of, spec.seed_range)),
        list(map(spec.topology_of, spec.seed_range)),
        algorithm,
        spec.protocols()[name],
        cluster=spec.experiment().cluster,
        stop=spec.experiment().stop,
        record=spec.experiment().record,
        seeds=spec.seed_range,
        name=name,
        **options,
    )


def all_models(result):
    workers = len(result.final_models.leaves[0][0])
    return [
        result.model(worker, seed=seed)
        for seed in result.seeds
        for worker in (None, *range(workers))
    ]


def assert_same_data(actual, expected, rtol):
    """Compare two pytrees, with a relative tolerance for floating-point numbers."""
    assert jax.tree.structure(actual) == jax.tree.structure(expected)
    for (path, one), other in zip(
        jax.tree.leaves_with_path(actual), jax.tree.leaves(expected), strict=True
    ):
        if isinstance(one, str):
            assert one == other, path
        else:
            np.testing.assert_allclose(one, other, rtol=rtol, atol=rtol * 1e-3, err_msg=str(path))


def assert_same_result(actual, expected, rtol=0.0):
    for field in ("seeds", "problem", "topology", "warnings"):
        assert getattr(actual, field) == getattr(expected, field)
    assert_same_data(actual.metrics, expected.metrics, rtol)
    # Runs that a sweep computes together share their batches of events.
    ignored = ("waves",) if rtol else ()
    infos = [
        {key: value for key, value in one.info.items() if key not in ignored}
        for one in (actual, expected)
    ]
    assert_same_data(*infos, rtol)
    assert actual.trace.hash == expected.trace.hash
    assert_same_data(all_models(actual), all_models(expected), rtol)
    assert_same_data(actual.link_load(), expected.link_load(), 0.0)


# -- one result on every path ----------------------------------------------------------------------

COMPUTE = {"kind": "log_normal", "mean_s": 1.0, "sigma": 0.3}
CLUSTERS = {
    "ideal": None,
    "uniform": {"compute": COMPUTE, "links": LINKS},
    "unequal speeds": {"compute": COMPUTE, "links": LINKS, "speed_sigma": 0.4},
    "faults": {
        "compute": COMPUTE,
        "links": LINKS,
        "faults": {"crash_every_s": 30.0, "down_s": 2.0},
    },
    "network": {"file": "jean_zay_a100", "compute": COMPUTE},
    "file": {"file": "cluster.toml"},
    "cost model": {"file": "jean_zay_a100", "model": "1b", "batch": 8, "workers": 4},
}


def test_every_kind_of_cluster_is_compared():
    from decentral.experiment.registry import REGISTRIES

    assert {(table or {}).get("kind", "uniform") for table in CLUSTERS.values()} == set(
        REGISTRIES["cluster"]
    )


@pytest.mark.slow
@pytest.mark.sample("network", "cost model")
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_simulate_run_sweep_and_load_give_the_same_result(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.toml").write_text(tomli_w.dumps(CLUSTERS["uniform"]))
    spec = tables() if CLUSTERS[cluster] is None else tables(cluster=CLUSTERS[cluster])
    spec["record"]["target"] = 0.5
    expected = simulated(spec)
    assert {"to_target", "timeline", "hyper_parameters", "chi_1", "realized_chi_2"} <= set(
        expected.info
    )

    assert_same_result(decentral.run(spec, out=tmp_path / "run", plot=False)[0], expected)
    assert_same_result(decentral.load(tmp_path / "run")[0], expected)
    assert_same_result(decentral.load(expected.save(tmp_path / "saved"))[0], expected)

    rates = [0.01, SGD["learning_rate"]]
    found = decentral.sweep(
        spec, {"algorithm.optimizer.learning_rate": rates}, out=tmp_path / "sweep"
    )
    assert json.loads((found[1].folder / "manifest.json").read_text())["merged_with"] == [
        found[0].id
    ]
    assert_same_result(decentral.load(found.folder)[1], expected, rtol=1e-9)


@pytest.mark.slow
def test_simulate_reports_the_time_to_a_given_target():
    result = decentral.simulate(
        QUADRATIC, RING, decentral.Gossip(SGD), stop=20.0, record=Record(count=4, target=1e9)
    )
    assert result.info["to_target"]["time_s"]["mean"] == 0.0
    assert "1e+09" in Comparison([result]).table(["time_s_to_target"])


@pytest.mark.slow
def test_results_of_a_spec_and_of_python_are_paired(tmp_path):
    decentral.run(tables(), out=tmp_path, plot=False)
    both = Comparison({"spec": decentral.load(tmp_path)[0], "python": simulated(tables())})
    assert [row["paired"] for row in json.loads(both.table(format="json"))] == ["trace", "trace"]
    other = simulated(tables(problem={"kind": "quadratic", "d": 4}))
    unlike = Comparison({"spec": decentral.load(tmp_path)[0], "python": other})
    assert [row["paired"] for row in json.loads(unlike.table(format="json"))] == ["-", "-"]


# -- final models ----------------------------------------------------------------------------------


class Layer(NamedTuple):
    weight: jax.Array
    bias: jax.Array


INITIAL = {
    "layers": [Layer(jnp.ones((3, 2)), jnp.zeros(2))],
    "scale": jnp.array(0.5),
    "unused": None,
}
FEATURES = np.random.default_rng(0).standard_normal((32, 3))


def sample_loss(params, sample):
    (layer,) = params["layers"]
    return jnp.sum((params["scale"] * (sample @ layer.weight + layer.bias) - 1) ** 2)


def own_problem():
    return decentral.Problem.from_sample_loss(
        sample_loss, INITIAL, FEATURES.reshape(4, 8, 3), batch_size=2
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "times_s", [None, (0.0, 3.0)], ids=["record at the end", "no record at the end"]
)
def test_the_average_model_has_the_final_loss(times_s):
    """A2CiD2's parameters keep moving between events, so the stored state alone would
    have another loss.
    """
    arguments = own_problem(), RING, decentral.A2CiD2(SGD)
    loss = decentral.simulate(*arguments, stop=10.0, seeds=[3, 5], record=Record(count=2)).metrics
    result = decentral.simulate(
        *arguments, stop=10.0, seeds=[3, 5], record=Record(count=2, times_s=times_s)
    )
    for k, seed in enumerate(result.seeds):
        model = result.model(seed=seed)
        assert jax.tree.structure(model) == jax.tree.structure(INITIAL)
        assert np.mean([sample_loss(model, row) for row in FEATURES]) == pytest.approx(
            loss["loss"][k, -1], rel=1e-5
        )
        spread = [
            jax.tree.map(lambda a, b: np.sum((a - b) ** 2), result.model(w, seed=seed), model)
            for w in range(4)
        ]
        assert sum(jax.tree.leaves(spread)) / 4 == pytest.approx(
            loss["consensus_distance"][k, -1], rel=1e-4
        )


@pytest.mark.slow
def test_saved_models_are_plain_safetensors_and_come_back_as_the_pytree(tmp_path):
    result = decentral.simulate(own_problem(), RING, decentral.Gossip(SGD), stop=10.0, seeds=[7])
    loaded = decentral.load(result.save(tmp_path / "run"))[0]
    tensors = load_file(tmp_path / "run" / "model_gossip.safetensors")
    np.testing.assert_array_equal(
        tensors["seed_7/average/layers.0.weight"], result.model()["layers"][0].weight
    )
    assert tensors["seed_7/workers/scale"][2] == result.model(2)["scale"]
    assert_same_data(loaded.model(2, like=INITIAL), result.model(2), 0.0)
    # A folder holds no classes.
    assert_same_data(
        loaded.model(), result.model() | {"layers": [result.model()["layers"][0]._asdict()]}, 0.0
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "name"),
    [({"worker": 4}, "worker"), ({"seed": 9}, "seed"), ({"like": np.zeros(4)}, "like")],
)
def test_a_model_that_does_not_exist_is_rejected(arguments, name):
    with pytest.raises(InvalidInput) as caught:
        simulated(tables()).model(**arguments)
    assert caught.value.name == name


@pytest.mark.slow
def test_record_final_limits_what_is_stored(tmp_path):
    for final, stored in {"model": {"model_gossip.safetensors"}, "none": set()}.items():
        decentral.run(tables(record={"count": 4, "final": final}), out=tmp_path / final, plot=False)
        assert {path.name for path in (tmp_path / final).glob("[mf]*_gossip.*")} == stored
    with pytest.raises(NotHeld):
        decentral.load(tmp_path / "none")[0].model()


@pytest.mark.slow
def test_a_damaged_model_file_is_reported(tmp_path):
    simulated(tables()).save(tmp_path)
    (tmp_path / "model_gossip.safetensors").write_bytes(b"damaged")
    with pytest.raises(InvalidInput) as caught:
        decentral.load(tmp_path)[0].model()
    assert caught.value.name == "model"


@pytest.mark.slow
def test_saving_overwrites_nothing_unless_asked(tmp_path):
    result = simulated(tables())
    result.save(tmp_path)
    with pytest.raises(InvalidInput):
        result.save(tmp_path)
    # The trace and the models would be deleted before they are read.
    with pytest.raises(InvalidInput):
        decentral.load(tmp_path)[0].save(tmp_path, overwrite=True)
    Comparison({"a": result, "b": result}).save(tmp_path, overwrite=True)
    assert list(decentral.load(tmp_path).keys()) == ["a", "b"]
    assert not list(tmp_path.glob("*gossip*"))
    assert main(["report", str(tmp_path)]) == 0


# -- callbacks and running folders -----------------------------------------------------------------


@pytest.mark.slow
def test_a_callback_receives_every_record_when_it_is_made():
    seen = []
    result = simulated(tables(), callback=seen.append)
    assert [(one.name, one.record, one.seeds) for one in seen] == [
        ("gossip", k, (0, 1)) for k in range(5)
    ]
    stacked = {key: np.stack([one.metrics[key] for one in seen], axis=1) for key in seen[0].metrics}
    assert_same_data(stacked, result.metrics, 0.0)


@pytest.mark.slow
def test_a_callback_cannot_change_what_others_receive():
    def erase(evaluation):
        for values in evaluation.metrics.values():
            values[:] = -1

    seen = []
    result = simulated(tables(), callback=[erase, seen.append])
    assert_same_data(result.metrics, simulated(tables()).metrics, 0.0)
    np.testing.assert_array_equal(seen[-1].metrics["loss"], result.metrics["loss"][:, -1])


@pytest.mark.slow
def test_a_folder_can_be_loaded_while_it_runs(tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.storage.writer.METRICS_EVERY_S", 0.0)
    loaded = []

    def load(evaluation):
        if evaluation.record == 3:
            with pytest.warns(UserWarning, match=str(tmp_path)):
                loaded.append(decentral.load(tmp_path)[0])

    finished = decentral.run(tables(), out=tmp_path, callback=load, plot=False)[0]
    records = loaded[0].metrics["loss"].shape[1]
    assert 1 <= records <= 3
    np.testing.assert_array_equal(loaded[0].metrics["loss"], finished.metrics["loss"][:, :records])


# -- extension -------------------------------------------------------------------------------------

METHODS = {
    "poisson": (decentral.A2CiD2(SGD), None, None),
    "edge clocks": (decentral.A2CiD2(SGD), None, CLUSTER),
    "unequal speeds": (
        decentral.A2CiD2(SGD),
        None,
        dataclasses.replace(CLUSTER, speeds=(1.0, 2.0)),
    ),
    "rendezvous": (decentral.Gossip(SGD), decentral.Rendezvous(), CLUSTER),
    "mailbox": (decentral.Gossip(SGD), decentral.Mailbox(), CLUSTER),
    "server": (decentral.SGD(SGD), decentral.Server(), CLUSTER),
    "all-reduce": (decentral.SGD(SGD), decentral.AllReduce(), CLUSTER),
    "rounds": (decentral.DiLoCo(SGD), decentral.Rounds(local_steps=3), CLUSTER),
    "federated": (decentral.FedBuff(SGD), decentral.Federated(), CLUSTER),
}


def assert_extends(longer, shorter, uninterrupted):
    """Check that an extended run keeps its records and ends, bit for bit, as an
    uninterrupted one does.
    """
    records = shorter.metrics["time_s"].shape[1]
    for key, values in longer.metrics.items():
        np.testing.assert_array_equal(values[:, -1], uninterrupted.metrics[key][:, -1], err_msg=key)
        np.testing.assert_array_equal(values[:, :records], shorter.metrics[key], err_msg=key)
    assert_same_data(all_models(longer), all_models(uninterrupted), 0.0)
    assert longer.info["trace_hash"] == uninterrupted.info["trace_hash"]


@pytest.mark.slow
@pytest.mark.sample("unequal speeds", "rendezvous", "rounds")
@pytest.mark.parametrize("method", METHODS)
def test_an_extended_run_continues_and_equals_an_uninterrupted_one(method):
    algorithm, protocol, cluster = METHODS[method]
    arguments, options = (
        (QUADRATIC, RING, algorithm, protocol),
        {"cluster": cluster, "seeds": 2, "record": Record(count=4)},
    )
    shorter, seen = decentral.simulate(*arguments, stop=200.0, **options), []
    longer = decentral.resume(shorter, stop=300.0, callback=seen.append)
    assert [(one.record, one.metrics["time_s"][0]) for one in seen] == [(5, 250.0), (6, 300.0)]
    assert_extends(longer, shorter, decentral.simulate(*arguments, stop=300.0, **options))


@pytest.mark.slow
def test_a_stop_by_gradients_is_extended():
    arguments = QUADRATIC, RING, decentral.Gossip(SGD), decentral.Rendezvous()
    options = {"cluster": CLUSTER, "record": Record(count=4)}
    shorter = decentral.simulate(*arguments, stop=StopAtGradients(400), **options)
    assert_extends(
        decentral.resume(shorter, stop=StopAtGradients(600)),
        shorter,
        decentral.simulate(*arguments, stop=StopAtGradients(600), **options),
    )


@pytest.mark.slow
def test_a_second_extension_keeps_the_counters_of_the_first_stop(tmp_path):
    """All workers finish at the same instants, so each stop falls between simultaneous events."""
    algorithm = {"kind": "sgd", "optimizer": SGD, "protocol": {"kind": "server"}}
    spec = tables(seeds=1, algorithm=[algorithm], stop={"kind": "gradients", "gradients": 402})
    for first in (simulated(spec), decentral.run(spec, out=tmp_path, plot=False)[0]):
        second = decentral.resume(first, stop=StopAtGradients(602), plot=False)
        third = decentral.resume(second, stop=StopAtGradients(802), plot=False)
        assert third.metrics["gradients"][0, [4, 6, -1]].tolist() == [402, 602, 802]


@pytest.mark.slow
def test_an_extension_derives_realized_step_sizes_as_a_fresh_run_does(tmp_path):
    spec = tables(seeds=1, algorithm=[{"kind": "a2cid2", "constants": "realized"}])
    shorter = decentral.run(spec, out=tmp_path, stop={"time_s": 200.0}, plot=False)[0]
    with pytest.warns(RestartWarning, match="hyperparameters"):
        longer = decentral.resume(shorter, stop=300.0, plot=False)
    fresh = decentral.run(spec, out=tmp_path / "fresh", stop={"time_s": 300.0}, plot=False)[0]
    assert longer.info["hyper_parameters"] == fresh.info["hyper_parameters"]
    assert longer.info["hyper_parameters"] != shorter.info["hyper_parameters"]


@pytest.mark.slow
def test_a_streamed_run_is_extended(monkeypatch):
    monkeypatch.setattr("decentral.trace.stream.WINDOW_EVENTS", 256)
    arguments, record = (QUADRATIC, RING, decentral.A2CiD2(SGD)), Record(count=4, trace=False)
    shorter = decentral.simulate(*arguments, stop=200.0, record=record)
    assert_extends(
        decentral.resume(shorter, stop=300.0),
        shorter,
        decentral.simulate(*arguments, stop=300.0, record=record),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"algorithm": decentral.Gossip({"kind": "adam", "learning_rate": 0.03})},
        {"problem": problem.quadratic(n=4, d=3, noise=0.1, seed=1)},
        {"seeds": [1]},
        {"cluster": CLUSTER},
        {"record": Record(count=4, gradient_norm=True)},
    ],
    ids=lambda change: next(iter(change)),
)
def test_the_state_of_another_run_is_never_continued(change, tmp_path):
    arguments = {
        "problem": QUADRATIC,
        "topology": RING,
        "algorithm": decentral.Gossip(SGD),
        "record": Record(count=4),
    }
    earlier = decentral.load(decentral.simulate(**arguments, stop=200.0).save(tmp_path))[0]
    same = decentral.simulate(**arguments, stop=300.0, resume_from=earlier)
    assert_extends(same, earlier, decentral.simulate(**arguments, stop=300.0))
    with pytest.raises(decentral.InvalidInput, match="cannot be continued"):
        decentral.simulate(**arguments | change, stop=300.0, resume_from=earlier)


def gossip(optimizer, stop, **options):
    return decentral.simulate(
        QUADRATIC, RING, decentral.Gossip(optimizer), stop=stop, record=Record(count=4), **options
    )


@pytest.mark.slow
def test_an_optax_transformation_continues_with_another_learning_rate():
    shorter = gossip(optax.sgd(0.01), 200.0)
    np.testing.assert_allclose(
        gossip(optax.sgd(0.0), 300.0, resume_from=shorter).model(), shorter.model()
    )


@pytest.mark.slow
def test_a_saved_state_in_bfloat16_is_continued(tmp_path):
    optimizer = optax.sgd(0.01, momentum=0.9, accumulator_dtype=jnp.bfloat16)
    shorter = decentral.load(gossip(optimizer, 200.0).save(tmp_path))[0]
    assert_extends(gossip(optimizer, 300.0, resume_from=shorter), shorter, gossip(optimizer, 300.0))


@pytest.mark.slow
def test_only_a_run_that_never_changed_is_computed_again():
    arguments = QUADRATIC, RING, decentral.Gossip(SGD)
    record = Record(count=4, final="model")
    with pytest.warns(RestartWarning):
        restarted = decentral.resume(
            decentral.simulate(*arguments, stop=200.0, record=record), stop=300.0
        )
    assert_extends(restarted, gossip(SGD, 200.0), gossip(SGD, 300.0))
    continued = decentral.simulate(
        *arguments, stop=250.0, record=record, resume_from=gossip(0.03, 200.0)
    )
    with pytest.raises(decentral.InvalidInput, match="cannot be continued"):
        decentral.resume(continued, stop=300.0)


@pytest.mark.slow
def test_a_complete_result_replaces_more_records(tmp_path):
    writer, result = RunWriter(tmp_path, Manifest()), simulated(tables())
    writer.add_metrics(result.name, {"loss": np.zeros((2, 9))})
    writer.write_result(result, "none")
    writer.write_summary([])
    with np.load(tmp_path / "metrics.npz") as arrays:
        np.testing.assert_array_equal(arrays["gossip/loss"], result.metrics["loss"])


@pytest.mark.slow
def test_seeds_that_stop_at_different_times_are_computed_again(tmp_path):
    decentral.run(tables(stop={"kind": "gradients", "gradients": 100}), out=tmp_path, plot=False)
    with pytest.warns(RestartWarning):
        decentral.resume(tmp_path, stop=StopAtGradients(150), plot=False)
    assert_same_result(
        decentral.load(tmp_path)[0],
        simulated(tables(stop={"kind": "gradients", "gradients": 150})),
    )


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The folder of a finished run of two algorithms, and the results of a longer
    uninterrupted run.
    """
    root = tmp_path_factory.mktemp("extension")
    spec = tables(algorithm=[{"kind": kind, "optimizer": SGD} for kind in ("gossip", "a2cid2")])
    decentral.run(spec, out=root / "short", stop={"time_s": 200.0}, plot=False)
    return root / "short", decentral.run(
        spec, out=root / "long", stop={"time_s": 400.0}, plot=False
    )


@pytest.mark.slow
@pytest.mark.sample("gossip")
@pytest.mark.parametrize("name", ["gossip", "a2cid2"])
def test_an_interrupted_extension_is_resumed(name, finished, tmp_path):
    def interrupt(evaluation):
        if (evaluation.name, evaluation.record) == (name, 6):
            raise KeyboardInterrupt

    folder = shutil.copytree(finished[0], tmp_path / "run")
    with pytest.raises(KeyboardInterrupt):
        decentral.resume(folder, stop=400.0, callback=interrupt)
    for results in zip(
        decentral.resume(folder, plot=False), decentral.load(finished[0]), finished[1], strict=True
    ):
        assert_extends(*results)


@pytest.mark.parametrize("method", ["write_spec", "write_trace", "write_summary"])
@pytest.mark.slow
@pytest.mark.sample("write_trace")
def test_an_extension_that_is_interrupted_between_two_files_is_resumed(
    method, finished, tmp_path, monkeypatch
):
    def kill(*arguments):
        raise SystemExit  # No handler of the package sees this, as with SIGKILL.

    folder = shutil.copytree(finished[0], tmp_path / "run")
    with monkeypatch.context() as patch:
        patch.setattr(RunWriter, method, kill)
        with pytest.raises(SystemExit):
            decentral.resume(folder, stop=400.0)
    decentral.resume(folder, plot=False)
    for results in zip(
        decentral.load(folder), decentral.load(finished[0]), finished[1], strict=True
    ):
        assert_extends(*results)
        assert results[0].trace.horizon_s == 400.0
    assert load_spec(folder / "spec.toml") == load_spec(finished[1].folder / "spec.toml")
    assert not (folder / "checkpoint").exists()


@pytest.mark.slow
def test_a_failed_extension_keeps_the_finished_run(finished, tmp_path):
    def fail(evaluation):
        if evaluation.name == "a2cid2":
            # The files of the first algorithm have been replaced by now.
            raise ZeroDivisionError

    folder = shutil.copytree(finished[0], tmp_path / "run")
    with pytest.raises(ZeroDivisionError):
        decentral.resume(folder, stop=400.0, callback=fail)
    kept = folder / "earlier" / "1"
    with pytest.warns(decentral.RunWarning, match="earlier call for a2cid2"):
        assert [result.metrics["time_s"][0, -1] for result in decentral.load(folder)] == [400, 200]
    for actual, expected in zip(decentral.load(kept), decentral.load(finished[0]), strict=True):
        assert_same_result(actual, expected)


@pytest.mark.slow
def test_an_extension_leaves_nothing_out_of_date(finished, tmp_path):
    folder = shutil.copytree(finished[0], tmp_path / "run")
    (folder / "checkpoint").mkdir(exist_ok=True)
    for name in ("checkpoint/gossip.npz", "overview.png", "report.html"):
        claim(folder, name).write_bytes(b"of the shorter run")
    earlier = decentral.load(folder)[0]
    decentral.resume(folder, stop=400.0, plot=False)
    assert not [*folder.glob("*.png"), *folder.glob("*.html")]
    shorter = decentral.load(finished[0])[0]
    np.testing.assert_equal(earlier.model(), shorter.model())
    np.testing.assert_equal(earlier.link_load(), shorter.link_load())
    assert earlier.trace.hashes == shorter.trace.hashes
    earlier = decentral.load(folder)[0]
    decentral.resume(folder, stop=500.0, plot=False)
    shutil.rmtree(folder / "earlier")
    for read in (earlier.model, lambda: earlier.trace, earlier.link_load):
        with pytest.raises(NotHeld):
            read()


@pytest.mark.slow
def test_a_finished_run_needs_nothing_and_keeps_the_unit_of_its_stop(finished):
    def contents():
        return {path.name: path.read_bytes() for path in finished[0].iterdir() if path.is_file()}

    before = contents()
    for stop in (None, 200.0):
        decentral.resume(
            finished[0], stop=stop, plot=False, callback=lambda _: pytest.fail("It ran.")
        )
    with pytest.raises(InvalidInput) as caught:
        decentral.resume(finished[0], stop=StopAtGradients(10**4))
    assert (caught.value.name, contents()) == ("stop", before)
