"""Meta-training: from tasks to meta-parameters; from a spec to a folder that says where they come from."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import tomli_w

from decentral.apps.meta_training.plots import plot_meta_loss
from decentral.apps.meta_training.task import Task
from decentral.apps.meta_training.tasks import ProblemTask, trace_task
from decentral.apps.meta_training.trainer import PES, MetaTrained, MetaTraining
from decentral.config import schema as grammar
from decentral.config.overrides import read_tables
from decentral.errors import (
    InvalidInput,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    check_keys,
)
from decentral.learned.meta_parameters import (
    HAND_MADE,
    MetaParameters,
    initial_meta_parameters,
    save_meta_parameters,
)
from decentral.problem import stack_shards
from decentral.progress import bar
from decentral.results import folder as folders
from decentral.results.folder import check_name
from decentral.results.writer import RunWriter, mark_resumed, new_manifest
from decentral.runner.checkpoints import Checkpoints
from decentral.runner.interrupt import interruptible
from decentral.spec.hashing import hash_of
from decentral.spec.input_files import input_hashes, require_same_inputs
from decentral.spec.spec import Spec, validate


def meta_train(
    tasks: Task | Sequence[Task],
    pes: PES | None = None,
    *,
    hidden: int = 16,
    initial: MetaParameters | None = None,
    seed: int = 0,
    devices: int | None = None,
    progress: bool = False,
) -> MetaTrained:
    """Find meta-parameters of a learned optimizer by persistent evolution strategies.

    The same as a file, with checkpoints: ``decentral meta-train SPEC``.

    Args:
        tasks: what the optimizer is to be good at, such as :class:`ProblemTask`; each counts the same.
        pes: how; the mini recipe by default.
        hidden: units of the optimizer's hidden layers.
        initial: where to start instead of a random network.
        seed: drives the initial network, perturbations and episodes.
        devices: over which the pairs of perturbations are shared out; by default as many of JAX's as divide them.
        progress: show a progress bar.

    Raises:
        InvalidInput: no tasks, episodes longer than a task, devices that do not divide the pairs, no hidden units, a seed below
            0, or an ``initial`` of another kind.
        MetaTrainingFailed: a meta-gradient is NaN or infinite; it holds the last good meta-parameters.

    Example:
        >>> from decentral import Gossip, Optimizer, problem
        >>> from decentral.apps.meta_training import PES, ProblemTask, meta_train
        >>> teacher = problem.mlp(n=1, data="teacher", hidden=(16,), batch_size=64, parametrization="mup")
        >>> optimizer = Optimizer("learned", meta_parameters="hand_made", parametrization="mup")
        >>> trained = meta_train(ProblemTask(teacher, optimizer), PES(outer_steps=20))  # Use more steps in practice.
        >>> algorithm = Gossip(optimizer=optimizer.with_meta_parameters(trained.meta_parameters))
    """
    check_integer("seed", seed, 0)
    if initial is not None and not isinstance(initial, MetaParameters):
        raise InvalidInput(
            "initial", initial, "MetaParameters", "load_meta_parameters makes them of a name or a file."
        )
    tasks = tasks if isinstance(tasks, Sequence) else [tasks]
    first = _random(hidden, seed) if initial is None else dataclasses.replace(initial, name="")
    return _run(MetaTraining(tasks, pes or PES(), first, seed, devices), progress)


def _random(hidden: int, seed: int) -> MetaParameters:
    return initial_meta_parameters(jax.random.fold_in(jax.random.key(seed), 2**31), hidden)


def _run(
    training: MetaTraining, progress: bool, after_step: Callable[[MetaTraining], None] = lambda training: None
) -> MetaTrained:
    """Take all outer steps that are left."""
    total, done = training.pes.outer_steps, len(training.losses)
    with bar(shown=progress, total=total, initial=done, desc="meta-training", unit="step") as shown:
        while not training.done:
            training.step()
            shown.set_postfix_str(f"meta-loss {training.losses[-1].mean():.3f}", refresh=False)
            shown.update()
            after_step(training)
    return training.result()


# -- specs -------------------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class MetaSpec:
    """A validated spec of a meta-training.

    Attributes:
        name: names the folder and the meta-parameters.
        pes: how.
        task: tables, one for each task. ``kind = "problem"`` (the default): a ``problem`` and an ``optimizer``, ``seeds`` data
            sets. ``kind = "trace"``: what a spec of ``decentral run`` has, with one algorithm whose optimizer is learned; a
            step is one of ``steps`` equal shares of its events.
        hidden: units of the optimizer's hidden layers.
        seed: drives everything random: where it starts, perturbations, episodes, and data and clocks of tasks without a seed.

    Raises:
        InvalidInput: an unacceptable value.
    """

    name: str
    pes: PES
    task: tuple[dict[str, Any], ...]
    hidden: int = 16
    seed: int = 0

    def __post_init__(self) -> None:
        check_name("name", self.name)
        check_integer("hidden", self.hidden)
        check_integer("seed", self.seed, 0)

    def as_dict(self) -> dict[str, Any]:
        """Plain data for TOML."""
        pes = dataclasses.asdict(self.pes) | {"episode_steps": list(self.pes.episode_steps)}
        plain = {"name": self.name, "seed": self.seed, "hidden": self.hidden}
        return plain | {"pes": pes, "task": list(self.task)}

    def training(self, devices: int | None = None) -> MetaTraining:
        """The meta-training at its start. Data are loaded, traces are made.

        Raises:
            InvalidInput: what does not fit together.
        """
        tasks = [_task(table, self.seed) for table in self.task]
        return MetaTraining(tasks, self.pes, _random(self.hidden, self.seed), self.seed, devices)


def load_meta_spec(
    source: str | Path | Mapping[str, Any], *, overrides: Sequence[str] = (), smoke: bool = False
) -> MetaSpec:
    """Read, override and validate the spec of a meta-training.

    Args:
        source: a TOML file, the name of a packaged one, or the tables themselves.
        overrides: ``"dotted.key=TOML value"``, such as ``"pes.outer_steps=100"``.
        smoke: apply the spec's ``[smoke]`` table (before the overrides).

    Raises:
        InvalidInputs: everything that is wrong, at once.
    """
    where = "spec" if isinstance(source, Mapping) else str(source)
    tables = read_tables(source, overrides=overrides, smoke=smoke, category="meta_trainings")
    if runs := [key for key in ("topology", "problem", "algorithm", "stop") if key in tables]:
        told = "not of a meta-training, whose tasks have their own. decentral run runs such specs."
        raise InvalidInputs(where, [f"{runs[0]}: {told}"])
    problems: list[str] = []
    pes = grammar.build("pes", tables.pop("pes", {}), PES, problems, called="pes.{}".format)
    given = tables.pop("task", [])
    tasks: Any = [given] if isinstance(given, Mapping) else given
    if not isinstance(tasks, list) or not tasks:
        told = 'write [[task]], and in it problem = { kind = ... } and optimizer = { kind = "learned" }'
        problems.append(f"task: none; {told}")
        tasks = []
    for number, table in enumerate(tasks):
        found: list[str] = []
        attempt(lambda: _run_of(table, 0), found)  # noqa: B023  called now
        problems += [f"task.{number}.{re.sub(r'^(task|algorithm.alone)[.]', '', words)}" for words in found]
    spec = grammar.build("", tables, MetaSpec, problems, pes=pes or PES(), task=tuple(tasks))
    if problems:
        raise InvalidInputs(where, dict.fromkeys(problems))
    return spec


def _run_of(table: Any, seed: int) -> Spec:
    """A task as a spec of ``decentral run``: that of a problem is a worker alone.

    Args:
        table: of the task.
        seed: of the meta-training.

    Raises:
        InvalidInput: what is wrong with it.
    """
    if not isinstance(table, Mapping):
        raise InvalidInput("kind", table, "a table [[task]]")
    if not isinstance(table.get("name", ""), str):
        raise InvalidInput("name", table["name"], "a string")
    tables = {key: item for key, item in table.items() if key not in ("kind", "name", "steps")}
    if check_choice("kind", table.get("kind", "problem"), ("problem", "trace")) == "trace":
        check_integer("steps", table.get("steps"))
        known = "topology", "problem", "algorithm", "protocol", "cluster", "stop", "seed", "seeds"
        check_keys("task", tables, known, ("protocol", "cluster", "seed", "seeds"))
    else:
        check_keys("task", tables, ("problem", "optimizer", "seed", "seeds"), ("seed", "seeds"))
        optimizer = tables.pop("optimizer")
        if not isinstance(optimizer, Mapping) or optimizer.get("kind") != "learned":
            raise InvalidInput("optimizer", optimizer, 'a table { kind = "learned", ... }')
        tables["algorithm"] = {"kind": "sgd", "name": "alone", "optimizer": optimizer}
        tables |= {"topology": {"kind": "complete", "n": 1}, "stop": {"kind": "gradients", "gradients": 1}}
    spec = validate({"seed": seed} | _with_placeholder(tables) | {"name": "task"}, "task")
    if len(spec.algorithm) > 1:
        advice = "Each task has one: write another [[task]] for another."
        raise InvalidInput("algorithm", spec.algorithm_names(), "one algorithm", advice)
    return spec


def _with_placeholder(table: Any) -> Any:
    """Tables of learned optimizers, wherever they are, with meta-parameters that stand for those to be found."""
    if isinstance(table, list | tuple):
        return [_with_placeholder(item) for item in table]
    if not isinstance(table, Mapping):
        return table
    inner = {name: _with_placeholder(item) for name, item in table.items()}
    if inner.get("kind") != "learned":
        return inner
    if "meta_parameters" in inner:
        advice = "Leave it out. To start from known ones, in Python: meta_train(..., initial=...)."
        allowed = "those that are to be found"
        raise InvalidInput("optimizer.meta_parameters", inner["meta_parameters"], allowed, advice)
    return inner | {"meta_parameters": HAND_MADE}


def _task(table: Mapping[str, Any], seed: int) -> Task:
    """What a checked table says."""
    spec, name = _run_of(table, seed), table.get("name", "")
    ((own, algorithm),) = spec.algorithms().items()
    if table.get("kind", "problem") == "problem":
        problems = [spec.problem_of(seed) for seed in spec.seed_list]
        return ProblemTask(problems[0], algorithm.optimizer, stack_shards(problems), name)  # type: ignore[attr-defined]
    graph: Any = spec.topology_of(spec.seed)
    return trace_task(
        spec.problem_of(spec.seed), graph, algorithm, spec.protocols()[own], cluster=spec.cluster_object(),
        stop=spec.stop_object(), steps=table["steps"], seeds=spec.seed_list, name=name or None,
    )  # fmt: skip


# -- folders -----------------------------------------------------------------------------------------------------------


def run_meta_training(
    source: str | Path | Mapping[str, Any],
    *,
    overrides: Sequence[str] = (),
    smoke: bool = False,
    out: str | Path | None = None,
    overwrite: bool = False,
    devices: int | None = None,
    progress: bool = False,
    command_line: list[str] | None = None,
) -> MetaTrained:
    """Meta-train what a spec says, into a folder.

    Args:
        source: as of :func:`load_meta_spec`.
        overrides: as there.
        smoke: as there.
        out: the folder; ``runs/NAME-001`` and counting by default.
        overwrite: replace a folder that exists.
        devices: as of :func:`meta_train`.
        progress: show a progress bar.
        command_line: kept in the manifest.

    Raises:
        InvalidInput: something is wrong with the spec or the folder; nothing was written.
        MetaTrainingFailed: a meta-gradient is NaN or infinite; the folder holds the last good meta-parameters.
    """
    spec = load_meta_spec(source, overrides=overrides, smoke=smoke)
    folders.require_free(out, overwrite)
    with interruptible() as resume_hint:
        training = spec.training(devices)
        text = tomli_w.dumps(spec.as_dict()).encode()
        manifest = new_manifest(
            spec.name, command_line, kind=folders.META_TRAINING, devices=training.devices, spec_hash=hash_of(text),
            input_hashes=input_hashes(spec.as_dict()),
        )  # fmt: skip
        with RunWriter.create(out, manifest, overwrite=overwrite) as writer:
            resume_hint(f"To go on: decentral resume {writer.path}")
            writer.write_spec(text)
            return _execute(writer, spec, training, progress)


def resume_meta_training(folder: str | Path, *, progress: bool = False) -> MetaTrained:
    """Take up a meta-training where its last checkpoint left it; it ends as one never interrupted, bit for bit.

    Raises:
        InvalidInput: already finished; another spec, other input files or other devices than at the start; a damaged checkpoint.
        MetaTrainingFailed: as for :func:`run_meta_training`.
    """
    path = folders.require_run(folder)
    manifest = folders.read_manifest(path)
    if manifest.get("status") == "finished":
        raise InvalidInput("DIR", str(path), "a meta-training that is not finished", "This one is.")
    with interruptible() as resume_hint, folders.exclusive(path):
        resume_hint(f"To go on: decentral resume {path}")
        if hash_of(folders.read_spec(path).encode()) != manifest.get("spec_hash"):
            advice = "Put it back, or start a new one."
            raise InvalidInput("spec.toml", "another text", "the spec this meta-training began with", advice)
        spec = load_meta_spec(path / "spec.toml")
        require_same_inputs(spec.as_dict(), manifest.get("input_hashes", {}))
        training = spec.training(manifest["devices"])
        checkpoints: Any = Checkpoints(path / "checkpoint")
        checkpoints.restore(training)
        mark_resumed(manifest)
        writer = RunWriter(path, manifest)
        with writer.recording_status():
            writer.update()
            return _execute(writer, spec, training, progress)


def _execute(writer: RunWriter, spec: MetaSpec, training: MetaTraining, progress: bool) -> MetaTrained:
    path, manifest = writer.path, writer.manifest
    checkpoints: Any = Checkpoints(
        path / "checkpoint"
    )  # A training has the methods that they need of a simulation.

    def write() -> MetaTrained:
        """Write the meta-parameters so far, and where they come from."""
        trained = dataclasses.replace(training.result(), folder=path)
        losses, pes = training.losses, spec.pes
        inner_steps = losses.size * pes.truncation * pes.perturbations
        cost = {"wall_s": round(sum(training.wall_s.values()), 1), "inner_steps": inner_steps}
        manifest.update(wall_s=training.wall_s, cost=cost)
        kept = ("name", "start", "commit", "versions", "device", "devices", "cost")
        origin = {key: manifest.get(key) for key in kept} | {
            "by": "decentral meta-train", "seed": spec.seed, "spec": spec.as_dict(), "outer_steps": len(losses),
            "meta_loss": float(losses[-20:].mean()) if len(losses) else None,
        }  # fmt: skip
        folders.write_arrays(path / "history.npz", trained.history)
        save_meta_parameters(path / "meta_parameters.npz", trained.meta_parameters, origin)
        return trained

    try:
        _run(training, progress, checkpoints.after_step)
    except BaseException:
        checkpoints.due_s = 0.0
        with contextlib.suppress(OSError):  # On a full disk, the original error is the one to report.
            checkpoints.after_step(training)
        with contextlib.suppress(OSError):
            write()
        raise
    trained = write()
    plot_meta_loss(training.losses, trained.tasks, path / "meta_loss.png", title=spec.name)
    return trained
