"""Checkpoints and final states survive a release, and those of later releases are refused."""

import shutil
from collections import namedtuple
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral._internal.pytrees import named_leaves, pytree
from decentral.executor.batched import executor as batched
from decentral.executor.program import ExecutionContext
from decentral.executor.sequential import executor as sequential
from decentral.experiment.checkpoints import Checkpoints
from decentral.simulation import fingerprint, simulation
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from decentral.storage import checkpoint, folder, formats
from tools.record_format import STORED, recorded_rounding

EXECUTORS = ["batched", "sequential"]


def arguments(algorithm=None, noise=0.1) -> tuple:
    problem = decentral.problem.quadratic(n=4, d=3, noise=noise)
    return problem, "ring", algorithm or decentral.Gossip(0.05)


def simulate(algorithm=None, noise=0.1, stop=8.0, **options) -> decentral.Result:
    return decentral.simulate(
        *arguments(algorithm, noise), stop=stop, record={"count": 5}, **options
    )


def start(algorithm=None, stop=40.0, **options) -> simulation.Simulation:
    return prepare(*arguments(algorithm), stop=stop, record={"times_s": [20.0, 40.0]}, **options)


def after_one_step(run: simulation.Simulation) -> dict[str, np.ndarray]:
    run.step()
    return dict(run.snapshot())


def finish(run: simulation.Simulation, snapshot=None) -> np.ndarray:
    if snapshot is not None:
        run.restore(snapshot)
    return run_to_end(run).model()


def upgrade(monkeypatch) -> None:
    later = {"versions": {}, "package_hash": "a later release"}
    monkeypatch.setattr("decentral.storage.provenance.software", lambda: later)


def test_paths_ignore_stateless_steps_and_stay_distinct():
    params = {"layers": [np.zeros(2), np.zeros(3)]}
    adam = optax.adam(0.1)
    paths = list(named_leaves(adam.init(params)))
    assert paths == ["count", "mu/layers", "mu/layers#1", "nu/layers", "nu/layers#1"]
    assert list(named_leaves(optax.chain(optax.clip(1.0), adam).init(params))) == paths


def test_the_fingerprint_covers_every_array_of_the_context():
    elsewhere = {"algorithm", "shards", "start", "model_state", "position", "gradient"}
    covered = {*fingerprint._WEIGHTS, "exchange_weights"}
    assert set(ExecutionContext._fields) == covered | elsewhere


@pytest.mark.parametrize("name", ["run.npz", "run.0123abcd-0.shard"])
def test_a_newer_checkpoint_or_shard_is_refused(name, tmp_path):
    contents = {"run.npz": {"shards": np.array([".0123abcd-0.shard"])}, "run.0123abcd-0.shard": {}}
    contents[name] |= {"format": np.array(formats.FORMAT + 1)}
    for file, arrays in contents.items():
        folder.write_arrays(tmp_path / file, arrays)
    with pytest.raises(formats.NewerFormat, match=f"{name} has format") as error:
        checkpoint.read_checkpoint(tmp_path / "run.npz")
    assert "delete" not in str(error.value)


def release(fields: str) -> decentral.Algorithm:
    """Return gossip with momentum, whose state has some fields in a given order."""
    state_class = namedtuple("State", fields)

    @pytree
    class Method(decentral.Algorithm):
        def init(self, params, key):
            values = {"x": params, "velocity": jnp.zeros_like(params), "scale": jnp.ones(())}
            return state_class(*map(values.get, state_class._fields))

        def update(self, state, gradient, key):
            velocity = 0.5 * state.velocity + getattr(state, "scale", 1) * gradient
            return state._replace(x=state.x - 0.05 * velocity, velocity=velocity)

        def eval_params(self, state):
            return state.x

        def message(self, state, local, key):
            return state.x, state

        def receive(self, state, message, mine, weight):
            return state._replace(x=state.x + (message - mine) / 2)

    return Method()


def in_format_1(snapshot: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    added = "format", "software", "events", "wave_order", "paths_", "state_"
    states = [array for name, array in snapshot.items() if name.startswith("state_")]
    numbered = {f"state_{number}": array for number, array in enumerate(states)}
    return {name: snapshot[name] for name in snapshot if not name.startswith(added)} | numbered


@pytest.mark.slow
@pytest.mark.parametrize("executor", EXECUTORS)
def test_a_migration_supplies_an_added_array_and_undoes_a_new_order(executor, monkeypatch):
    earlier = start(release("x velocity"), executor=executor)
    snapshot = after_one_step(earlier)
    expected = finish(earlier)
    shorter = simulate(release("x velocity"), executor=executor)
    longer = simulate(release("x velocity"), stop=12.0, executor=executor, resume_from=shorter)
    shorter_states = dict(shorter.checkpoint())
    later = release("velocity scale x")
    with pytest.raises(decentral.InvalidInput, match="other arrays"):
        start(later, executor=executor).restore(snapshot)

    def former_paths(paths: list[str]) -> list[str]:
        kept = [path for path in paths if not path.endswith("/scale")]
        return sorted(kept, key=lambda path: (path.split("/")[0], path.endswith("/velocity")))

    change = formats.StateChange(formats.FORMAT, former_paths, lambda *_: 1)
    monkeypatch.setattr(formats, "STATE_CHANGES", [*formats.STATE_CHANGES, change])
    for arrays in (snapshot, in_format_1(snapshot)):
        np.testing.assert_array_equal(finish(start(later, executor=executor), arrays), expected)
    monkeypatch.setattr(decentral.Result, "checkpoint", lambda _: shorter_states)
    continued = simulate(later, stop=12.0, executor=executor, resume_from=shorter)
    np.testing.assert_array_equal(continued.model(), longer.model())


@pytest.mark.slow
@pytest.mark.parametrize("executor", EXECUTORS)
def test_a_run_continues_although_a_release_cuts_it_into_other_pieces(executor, monkeypatch):
    def with_pieces_of(size: int) -> simulation.Simulation:
        monkeypatch.setattr(batched, "_capacity", lambda *_: size)
        monkeypatch.setattr(sequential, "STEP_EVENTS", size)
        return start(executor=executor)

    earlier = with_pieces_of(16)
    snapshots = [dict(earlier.snapshot())]
    while not earlier.done:
        snapshots.append(after_one_step(earlier))
    expected = finish(earlier)
    at_evaluation = next(arrays for arrays in snapshots if "metric_loss" in arrays)
    for snapshot in (*snapshots[:2], at_evaluation, *snapshots[-2:]):
        later = with_pieces_of(11)
        later.restore(snapshot)
        again = dict(later.snapshot()) if later.done else after_one_step(later)
        np.testing.assert_array_equal(finish(with_pieces_of(11), again), expected)


@pytest.mark.slow
def test_an_intact_checkpoint_that_does_not_fit_is_not_called_damaged(tmp_path, monkeypatch):
    (tmp_path / "checkpoint").mkdir()
    monkeypatch.setattr(folder, "claim", lambda *_: None)
    checkpoints = Checkpoints(tmp_path, "run")
    checkpoints.write(start(release("x velocity")))
    upgrade(monkeypatch)
    for later in (start(release("x velocity"), seeds=[1]), start(release("x velocity scale"))):
        with pytest.raises(checkpoint.UnfitCheckpoint, match="is intact") as error:
            checkpoints.restore(later)
        assert "damaged" not in str(error.value)
        assert "delete" not in str(error.value)


@pytest.mark.slow
def test_fedbuff_of_format_0_resumes_with_the_weight_of_its_buffer(tmp_path):
    name = "interrupted_fedbuff/checkpoint/fedbuff.npz"
    earlier, later = (checkpoint.read_checkpoint(STORED / f"format_{k}" / name) for k in (0, 1))
    run = shutil.copytree(STORED / "format_1" / "interrupted_fedbuff", tmp_path / "run")
    folder.write_arrays(run / "checkpoint/fedbuff.npz", {**earlier, "owner": later["owner"]})
    with jax.enable_x64(False), recorded_rounding():
        resumed = decentral.resume(run, plot=False).results["fedbuff"]
    expected = decentral.load(STORED / "format_1" / "fedbuff")["fedbuff"]
    np.testing.assert_allclose(resumed.model(), expected.model(), rtol=1e-4)


def test_a_server_of_format_0_counts_each_upload_in_its_buffer_once():
    algorithm = decentral.FedBuff(0.05, buffer=3)
    server = algorithm.init_server(jnp.zeros(2), jax.random.key(0))._replace(version=np.array(5))
    *leaves, weight = jax.tree.leaves(server)
    stored = {f"state_{number}": np.asarray(leaf) for number, leaf in enumerate(leaves)}
    states = formats.current_states(stored, named_leaves({"server": server}), algorithm)
    assert (states["server/weight"], states["server/weight"].dtype) == (2, weight.dtype)


@pytest.fixture
def gossip_with_a_new_setting(monkeypatch) -> decentral.Algorithm:
    namespace = {"__module__": "decentral.algorithm.base", "__annotations__": {"unused": Any}}
    later = pytree(type("Gossip", (decentral.Gossip,), namespace | {"unused": 1.0}))
    # A class counts as built in only if its module has it.
    monkeypatch.setattr("decentral.algorithm.base.Gossip", later, raising=False)
    return later(0.05)


def obstacle(final: dict[str, np.ndarray], algorithm=None, noise=0.1) -> str | None:
    times_s = [*np.linspace(0.0, 8.0, 6)[-len(final["metric_loss"]) :], 12.0]
    run = prepare(*arguments(algorithm, noise), stop=12.0, record={"times_s": times_s})
    return run.try_to_continue(final)


@pytest.mark.slow
def test_descriptions_replace_hashes_only_after_an_upgrade(monkeypatch, gossip_with_a_new_setting):
    final = dict(simulate().checkpoint())
    assert obstacle(final) is None
    assert obstacle(final, gossip_with_a_new_setting) == "their hyperparameters"
    monkeypatch.setattr(simulation, "problem_hash", lambda _: "another program")
    assert obstacle(final) == "their problem"
    upgrade(monkeypatch)
    assert obstacle(final, gossip_with_a_new_setting) is None
    assert "learning_rate" in obstacle(final, decentral.Gossip(0.06))
    assert "their problem (" in obstacle(final, noise=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["format_0", "format_1"])
def test_a_numbered_final_state_continues_also_after_it_is_saved_again(
    name, tmp_path, gossip_with_a_new_setting
):
    (stored,) = decentral.load(shutil.copytree(STORED / name / "saved", tmp_path / "old")).values()
    stored.save(tmp_path / "new")
    (stored,) = decentral.load(tmp_path / "new").values()
    with jax.enable_x64(False), recorded_rounding():
        final = dict(stored.checkpoint())
        assert obstacle(final, gossip_with_a_new_setting) is None
        assert "their hyperparameters" in obstacle(final, decentral.Gossip(0.06))
        longer = simulate(stop=12.0, resume_from=stored)
        np.testing.assert_allclose(longer.model(), simulate(stop=12.0).model(), rtol=1e-4)
