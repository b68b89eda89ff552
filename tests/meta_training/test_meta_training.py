"""Tests of meta-training: the PES estimator matches the authors' code, episode lengths are
right, and resuming is exact.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral import Gossip, Optimizer, problem, simulate, topology
from decentral._internal.pytrees import pytree, static
from decentral.experiment.spec import load_spec
from decentral.meta_training import PES, MetaTrainingFailed, ProblemTask, meta_train
from decentral.meta_training.pes import pes_gradient
from decentral.meta_training.run import resume_meta_training, run_meta_training
from decentral.meta_training.spec import load_meta_spec
from decentral.meta_training.trainer import MetaTraining
from decentral.optimizer import meta_parameters
from decentral.optimizer.meta_parameters import HAND_MADE, SHIPPED, load_meta_parameters, provenance
from tests.helpers.errors import raises_invalid, raises_with
from tests.helpers.paths import DATA

estimate = jax.jit(pes_gradient)
TOY = PES(
    outer_steps=40,
    perturbations=8,
    truncation=4,
    episode_steps=(4, 9),
    learning_rate=0.3,
    warmup_steps=2,
)


@pytree
class Bowl:
    """Gradient descent on scale x^2; the meta-parameter is the logarithm of the learning rate."""

    scale: float = 1.0
    size: int = static(default=3)
    name: str = static(default="bowl")
    max_steps: int | None = static(default=None)

    def start(self, meta, key):
        return jax.random.normal(key, (self.size,), jnp.float32), key, jnp.zeros((), jnp.int32)

    def step(self, meta, state):
        x, key, count = state
        loss = jnp.mean(self.scale * x**2)
        return (x * (1 - 2 * self.scale * jnp.exp(meta["log_rate"])), key, count + 1), loss


@pytree
class Precise(Bowl):
    """A task with float64 losses and float32 meta-parameters."""

    def step(self, meta, state):
        state, loss = super().step(meta, state)
        return state, loss.astype(jnp.float64)


def training_on(*tasks) -> MetaTraining:
    return MetaTraining(tasks, TOY, {"log_rate": jnp.float32(-4)}, 3)


@pytest.fixture(scope="module")
def compiled() -> tuple[MetaTraining, dict]:
    """A meta-training on two tasks, and its initial state."""
    training = training_on(Bowl(jnp.float32(1)), Precise(jnp.float32(0.5)))
    return training, training.snapshot()


@pytest.fixture
def toy(compiled) -> MetaTraining:
    compiled[0].restore(compiled[1])
    return compiled[0]


@pytest.mark.slow
def test_the_pes_gradient_is_the_authors():
    """The authors' estimator can mask steps.

    A mean over the unmasked steps is expressed here as a weighted mean over all.
    """
    with np.load(DATA / "pes_grad.npz") as file:
        recorded = dict(file)
    weight = recorded["mask"] / recorded["mask"].mean(0)
    gradient, accumulated = estimate(
        weight * recorded["loss_pos"],
        weight * recorded["loss_neg"],
        *(recorded[key] for key in ("is_done", "accumulator", "perturbation", "std")),
    )
    np.testing.assert_allclose(
        gradient, recorded["grad"], rtol=0, atol=1e-6 * np.abs(recorded["grad"]).max()
    )
    np.testing.assert_array_equal(accumulated, recorded["new_accumulator"])


@pytest.mark.slow
def test_windows_together_have_the_gradient_of_the_whole_episode():
    """Each of 6 steps adds theta to x, and the loss is x^2 / 2.

    Each window of 3 steps has its own perturbations.
    """
    theta, std, pairs = 0.7, 0.1, 100_000
    rng = np.random.default_rng(0)
    ends, total = [np.zeros(pairs), np.zeros(pairs)], {"theta": jnp.zeros(pairs)}
    found = 0.0
    for _ in range(2):
        shift = std * rng.standard_normal(pairs)
        losses = [[], []]
        for _ in range(3):
            for side, sign in enumerate((1, -1)):
                ends[side] = ends[side] + theta + sign * shift
                losses[side].append(ends[side] ** 2 / 2)
        gradient, total = estimate(
            *map(jnp.asarray, losses),
            jnp.zeros((3, pairs), bool),
            total,
            {"theta": jnp.asarray(shift)},
            std,
        )
        found += float(gradient["theta"])
    # a window's loss is the mean over its 3 steps
    expected = sum(k**2 * theta for k in range(1, 7)) / 3
    assert found == pytest.approx(expected, rel=0.02)


@pytest.mark.slow
def test_episodes_have_the_lengths_asked_for_and_do_not_end_together(toy):
    seen = []
    for _ in range(12):
        before = toy.state.episodes[0]
        toy.step()
        after = toy.state.episodes[0]
        *_, steps = after.ends
        if not seen:
            assert (steps == TOY.truncation).all(), "no episode ends inside the first window"
        # These are the task's own step counts for both members of a pair. The first episode starts
        # at an age above its step count.
        late = np.where(after.number == 1, after.age - steps[..., 0], 0)
        np.testing.assert_array_equal(steps[..., 0], steps[..., 1])
        np.testing.assert_array_equal(after.age - late, steps[..., 0])
        assert ((late >= 0) & (late < TOY.truncation)).all()
        assert (after.age <= after.length).all()
        fresh = np.asarray(after.number) > np.asarray(before.number)
        seen += np.asarray(after.length)[fresh].tolist()
        # A new episode has accumulated only the perturbation of its first window.
        grown = np.where(fresh, 0, before.accumulated["log_rate"])
        assert (np.abs(after.accumulated["log_rate"] - grown) < 6 * TOY.std).all()
    low, high = TOY.episode_steps
    assert {low, high} <= set(seen) <= set(range(low, high + 1))
    assert len(np.unique(np.asarray(toy.state.episodes[0].age))) > 1


@pytest.mark.slow
def test_it_learns_and_resuming_gives_the_same_result(toy):
    while not toy.done:
        toy.step()
        if len(toy.losses) == 17:
            halfway = toy.snapshot()
    losses, whole = toy.losses, toy.snapshot()
    assert losses.shape == (40, 2)
    assert losses[-10:].mean() < 0.5 * losses[:10].mean()
    assert -4 < float(toy.state.meta["log_rate"]) < 0, "between the start and the edge of stability"
    toy.restore(halfway)
    while not toy.done:
        toy.step()
    jax.tree.map(np.testing.assert_array_equal, whole, toy.snapshot())
    with pytest.raises(ValueError, match="state"):
        training_on(Bowl(size=5), Bowl()).restore(whole)


@pytest.mark.slow
def test_a_non_finite_gradient_stops_it_and_keeps_the_last_valid_state(toy):
    for good in (0, 5):
        while len(toy.losses) < good:
            toy.step()
        kept, (first, second) = toy.state, toy.state.episodes
        x, *rest = second.ends
        broken = second._replace(ends=(x.at[0, 1].set(jnp.nan), *rest), length=second.length + 99)
        toy.state = kept._replace(episodes=(first, broken))
        with raises_with(MetaTrainingFailed, f"step {good + 1}", "NaN", "learning_rate") as failed:
            toy.step()
        so_far = failed.value.so_far
        assert np.isfinite(so_far.meta_parameters["log_rate"])
        assert so_far.history["losses"].shape == (good, 2)
        assert np.isfinite(so_far.history["losses"]).all()
        toy.state = kept


@pytest.mark.slow
def test_invalid_arguments_are_rejected():
    small = problem.quadratic(n=1, d=3, dtype="float32")
    task = ProblemTask(small, {"kind": "learned", "meta_parameters": "hand_made"})
    mup = Optimizer("learned", meta_parameters="hand_made", parametrization="mup")
    for rejected, call in (
        (raises_invalid("perturbations", got=7), lambda: PES(perturbations=7)),
        (
            raises_invalid("episode_steps", 4, got=(3, 9)),
            lambda: PES(truncation=4, episode_steps=(3, 9)),
        ),
        (raises_invalid("episode_steps", got=(900, 500)), lambda: PES(episode_steps=(900, 500))),
        (raises_invalid("episode_steps", got=9), lambda: PES(episode_steps=9)),
        (raises_invalid("std", got=0.0), lambda: PES(std=0.0)),
        (raises_invalid("outer_steps", got=0), lambda: PES(outer_steps=0)),
        (
            raises_invalid("warmup_steps", "outer_steps", got=40),
            lambda: PES(outer_steps=40, warmup_steps=40),
        ),
        (
            raises_invalid("learning_rate", got=float("nan")),
            lambda: PES(learning_rate=float("nan")),
        ),
        (raises_invalid("clip", got=-1.0), lambda: PES(clip=-1.0)),
        (raises_invalid("tasks"), lambda: meta_train([], TOY)),
        (raises_invalid("tasks", "ProblemTask", got=1), lambda: meta_train([1])),
        (
            raises_invalid("episode_steps", 8, got=[4, 9]),
            lambda: meta_train(Bowl(max_steps=8), TOY),
        ),
        (raises_invalid("devices", 4, got=3), lambda: meta_train(Bowl(), TOY, devices=3)),
        (
            raises_invalid("initial", got="mulo_small"),
            lambda: meta_train(task, initial="mulo_small"),
        ),
        (raises_invalid("seed", got=-1), lambda: meta_train(task, seed=-1)),
        (
            raises_invalid("task.optimizer.kind"),
            lambda: ProblemTask(small, Optimizer("sgd", learning_rate=0.1)),
        ),
        (
            raises_invalid("optimizer.parametrization", "quadratic", got="mup"),
            lambda: ProblemTask(small, mup),
        ),
    ):
        with rejected:
            call()


LEARNED = {"kind": "learned", "parametrization": "mup"}


def spec(**changes) -> dict:
    student = {
        "kind": "mlp",
        "data": "teacher",
        "hidden": [8],
        "batch_size": 16,
        "parametrization": "mup",
    }
    pes = {
        "outer_steps": 6,
        "perturbations": 4,
        "truncation": 5,
        "episode_steps": [5, 10],
        "warmup_steps": 2,
    }
    task = {"problem": student, "optimizer": LEARNED}
    return {"name": "tiny", "hidden": 4, "pes": pes, "task": [task], **changes}


def with_task(**changes) -> dict:
    task = {key: value for key, value in (spec()["task"][0] | changes).items() if value is not None}
    return spec(task=[task])


@pytest.mark.slow
def test_invalid_specs_are_rejected():
    two = [{"kind": "sgd", "name": name, "optimizer": LEARNED} for name in ("sgd", "again")]
    stale = load_meta_spec("mulo_stale").task[0] | {"algorithm": two}
    for tables, rejected in (
        (spec(pes={"perturbations": 5}), raises_invalid("pes.perturbations", got=5)),
        (spec(pes={"sigma": 0.1}), raises_invalid("pes.sigma")),
        (spec(task=[]), raises_invalid("task")),
        (spec(topology={"kind": "ring"}), raises_invalid("topology", "decentral run")),
        (spec(hiden=4), raises_invalid("hiden", "'hidden'")),
        (
            with_task(optimizer=LEARNED | {"step_multiplier": -1}),
            raises_invalid("task.0.optimizer.step_multiplier", got=-1),
        ),
        (
            with_task(optimizer=LEARNED | {"meta_parameters": "x"}),
            raises_invalid("task.0.optimizer.meta_parameters"),
        ),
        (
            with_task(problem={"kind": "mpl"}),
            raises_invalid("task.0.problem.kind", "'mlp'", got="mpl"),
        ),
        (with_task(problem=None), raises_invalid("task.0.problem")),
        (with_task(width=3), raises_invalid("task.0.width")),
        (with_task(kind="trace"), raises_invalid("task.0.steps", got=None)),
        (with_task(kind="tarce"), raises_invalid("task.0.kind", "'trace'")),
        (spec(task=[stale]), raises_invalid("task.0.algorithm", got=["sgd", "again"])),
    ):
        with rejected:
            load_meta_spec(tables)
    with raises_invalid("pes", "decentral meta-train", "SPEC"):
        load_spec(spec())


def test_a_spec_is_read_overridden_and_written_back():
    read = load_meta_spec(spec(seed=4), overrides=["pes.outer_steps=9", "name=other"])
    assert (read.name, read.seed, read.hidden, read.pes.outer_steps) == ("other", 4, 4, 9)
    assert load_meta_spec(read.as_dict()) == read, "a folder keeps what it is resumed by"


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SHIPPED if name != HAND_MADE])
def test_what_is_shipped_was_made_by_its_spec(name):
    """Tasks on traces also have the budget of their synchronous counterpart, which is 200
    updates of 64 samples in 40 steps.
    """
    origin, read = provenance(name), load_meta_spec(name)
    assert load_meta_spec(origin["spec"]) == read
    assert origin["outer_steps"] == read.pes.outer_steps
    assert origin["commit"]["hash"]
    assert not origin["commit"]["modified"]
    assert load_meta_parameters(name).hidden == read.hidden
    assert (Path(meta_parameters.__file__).parent / "data" / f"{name}.npz").stat().st_size < 20_000
    assert load_meta_spec(name, smoke=True).pes.outer_steps < 10
    for table in read.task:
        if table.get("kind") == "trace":
            assert table["stop"]["gradients"] * table["problem"]["batch_size"] == 200 * 64
            assert table["steps"] == read.pes.episode_steps[1] == 40


# -- complete runs, which take minutes to compile --------------------------------------------------


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The result of an uninterrupted meta-training from a spec."""
    return run_meta_training(spec(), out=tmp_path_factory.mktemp("meta") / "whole")


@pytest.mark.xslow
def test_a_folder_holds_the_meta_parameters_and_where_they_come_from(finished):
    files = {path.name for path in finished.folder.iterdir()}
    assert files == {
        "spec.toml",
        "manifest.json",
        "history.npz",
        "meta_parameters.npz",
        "meta_loss.png",
        "decentral-files.txt",
    }
    manifest = json.loads((finished.folder / "manifest.json").read_text())
    assert (manifest["status"], manifest["kind"], manifest["devices"]) == (
        "finished",
        "meta-training",
        1,
    )
    assert manifest["cost"]["inner_steps"] == 6 * 5 * 4
    path = str(finished.folder / "meta_parameters.npz")
    origin = provenance(path)
    assert (origin["outer_steps"], origin["seed"], origin["versions"]["jax"]) == (
        6,
        0,
        jax.__version__,
    )
    for source in (origin["spec"], finished.folder / "spec.toml"):
        assert load_meta_spec(source) == load_meta_spec(spec())
    # The meta-parameters can be loaded by file name and used with gossip.
    students = problem.mlp(n=2, data="teacher", hidden=(8,), batch_size=16, parametrization="mup")
    gossip = Gossip(optimizer={"kind": "learned", "meta_parameters": path})
    assert gossip.optimizer.parametrization == "mup"
    result = simulate(students, topology.named("path", n=2), gossip, stop=2.0)
    assert np.isfinite(result.metrics["loss"]).all()
    with raises_invalid("DIR", got=str(finished.folder)):
        resume_meta_training(finished.folder)


@pytest.mark.xslow
def test_an_interrupted_and_resumed_run_writes_the_same_files(finished, tmp_path, monkeypatch):
    path, steps, step = tmp_path / "cut", [], MetaTraining.step

    def cut(training):
        if len(steps) == 4:
            steps.append("cut")
            raise KeyboardInterrupt
        steps.append(step(training))

    monkeypatch.setattr(MetaTraining, "step", cut)
    with pytest.raises(KeyboardInterrupt):
        run_meta_training(spec(), out=path)
    assert json.loads((path / "manifest.json").read_text())["status"] == "interrupted"
    assert load_meta_parameters(path / "meta_parameters.npz").hidden == 4, "there are some already"
    before = (path / "spec.toml").read_text()
    (path / "spec.toml").write_text(before + "\n")
    with raises_invalid("spec.toml"):
        resume_meta_training(path)
    (path / "spec.toml").write_text(before)
    resumed = resume_meta_training(path)
    assert len(steps) == 1 + 6, "nothing is computed again"
    assert not (path / "checkpoint").exists()
    assert (path / "history.npz").read_bytes() == (finished.folder / "history.npz").read_bytes()
    assert resumed.meta_parameters == finished.meta_parameters


@pytest.mark.xslow
def test_pairs_on_two_devices_are_those_on_one(finished):
    """A subprocess runs on two virtual devices, which changes only the order of
    the sum over pairs.
    """
    script = (
        "import jax, json, sys\n"
        "from decentral.meta_training.spec import load_meta_spec\n"
        "training = load_meta_spec(json.loads(sys.argv[1])).training()\n"
        "assert training.devices == jax.device_count() == 2\n"
        "while not training.done:\n"
        "    training.step()\n"
        "    assert all(len(leaf.sharding.device_set) == 2 for leaf "
        "in jax.tree.leaves(training.state.episodes))\n"
        "print(json.dumps(training.losses.tolist()))\n"
    )
    flags = os.environ.get("XLA_FLAGS", "") + " --xla_force_host_platform_device_count=2"
    environment = os.environ | {"XLA_FLAGS": flags, "JAX_ENABLE_X64": "1"}
    command = [sys.executable, "-c", script, json.dumps(spec())]
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, check=False, timeout=300
    )
    assert done.returncode == 0, done.stderr
    found = np.array(json.loads(done.stdout.splitlines()[-1]))
    np.testing.assert_allclose(found, finished.history["losses"], rtol=1e-5)


@pytest.mark.xslow
def test_a_fixed_trace_is_a_task(tmp_path):
    history = run_meta_training("mulo_stale", smoke=True, out=tmp_path / "run").history
    assert history["losses"].shape == (3, 1)
    assert np.isfinite(history["losses"]).all()
    assert history["gradient_norm"].min() > 0, "the network of random weights moves the models"
