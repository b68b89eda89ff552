"""The entry points of meta-training: from tasks in Python, or from a spec with a run folder and checkpoints."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import tomli_w

from decentral import ranks
from decentral.apps.meta_training.plots import plot_meta_loss
from decentral.apps.meta_training.task import Task
from decentral.apps.meta_training.tasks import ProblemTask, trace_task
from decentral.apps.meta_training.trainer import PES, MetaTrained, MetaTraining
from decentral.config import schema as grammar
from decentral.config.overrides import read_tables
from decentral.errors import (
    Conflict,
    InvalidInput,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    check_keys,
)
from decentral.optimizer.meta_parameters import (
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
    """Train a learned optimizer with persistent evolution strategies (PES).

    A learned optimizer computes its updates with a small neural network. Meta-training fits the weights of this network, which
    are called the meta-parameters.

    PES estimates the gradient with respect to the meta-parameters (the meta-gradient) from episodes, which are short training
    runs with the learned optimizer. Each episode runs twice, as an antithetic pair. A random perturbation is added to the
    meta-parameters in one run, and subtracted in the other.

    To run a meta-training from a file and with checkpoints, use ``decentral meta-train SPEC``.

    Args:
        tasks: One or more tasks on which the optimizer is trained, such as a :class:`ProblemTask`. They have equal weights.
        pes: The settings of PES and of the AdamW optimizer that updates the meta-parameters. The default is ``PES()``.
        hidden: The number of units in each hidden layer of the learned optimizer's neural network.
        initial: The initial meta-parameters. By default they are random.
        seed: The seed of the initial meta-parameters, the perturbations and the episodes.
        devices: The number of JAX devices among which the antithetic pairs are divided. The default is the largest available
            number that divides the number of pairs.
        progress: Whether to show a progress bar.

    Returns:
        The trained meta-parameters and the training history.

    Raises:
        InvalidInput: There is no task, an episode is longer than a task allows, ``devices`` does not divide the number of
            pairs, ``hidden`` or ``seed`` is out of range, or ``initial`` is not a ``MetaParameters``.
        MetaTrainingFailed: A meta-gradient is NaN or infinite. The error holds the last valid meta-parameters.

    Example:
        >>> from decentral import Gossip, Optimizer, problem
        >>> from decentral.apps.meta_training import PES, ProblemTask, meta_train
        >>> teacher = problem.mlp(n=1, data="teacher", hidden=(16,), batch_size=64, parametrization="mup")
        >>> optimizer = Optimizer("learned", meta_parameters="hand_made", parametrization="mup")
        >>> trained = meta_train(ProblemTask(teacher, optimizer), PES(outer_steps=20))  # Use more steps in practice.
        >>> algorithm = Gossip(optimizer=optimizer.with_meta_parameters(trained.meta_parameters))
    """
    ranks.require_one_process("A meta-training")
    check_integer("seed", seed, 0)
    if initial is not None and not isinstance(initial, MetaParameters):
        raise InvalidInput(
            "initial",
            initial,
            "a MetaParameters object",
            "Use load_meta_parameters to load one from a name or a file.",
        )
    tasks = tasks if isinstance(tasks, Sequence) else [tasks]
    first = _random(hidden, seed) if initial is None else dataclasses.replace(initial, name="")
    return _run(MetaTraining(tasks, pes or PES(), first, seed, devices), progress)


def _random(hidden: int, seed: int) -> MetaParameters:
    return initial_meta_parameters(jax.random.fold_in(jax.random.key(seed), 2**31), hidden)


def _run(
    training: MetaTraining, progress: bool, after_step: Callable[[MetaTraining], None] = lambda training: None
) -> MetaTrained:
    """Run the remaining outer steps of a meta-training, and return its result."""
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
    """The validated contents of a TOML file for ``decentral meta-train``, the command that trains a learned optimizer.

    The file lists the tasks on which the optimizer is trained. There are two kinds:

    - A task with ``kind = "problem"`` (the default) trains a model on a single worker. It has the keys ``problem`` and
      ``optimizer``. The optional key ``seeds`` gives several data sets, one per random seed.
    - A task with ``kind = "trace"`` trains a model in a simulated distributed run. It is written like an experiment for
      ``decentral run``, with one algorithm that uses a learned optimizer. Its key ``steps`` divides the run into that many equal
      parts. Meta-training treats each part as one training step, and measures the loss after it.

    Attributes:
        name: The name of the output folder and of the trained optimizer's weights.
        pes: The settings of the meta-training method, persistent evolution strategies (PES), and of its outer optimizer.
        task: The tasks, each as the dict of one ``[[task]]`` table.
        hidden: The number of units in each hidden layer of the optimizer's neural network.
        seed: The random seed of the meta-training. It is also the seed of every task that does not set its own.

    Raises:
        InvalidInput: ``name``, ``hidden`` or ``seed`` is invalid.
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
        """Return the spec as plain data that can be written to TOML."""
        pes = dataclasses.asdict(self.pes) | {"episode_steps": list(self.pes.episode_steps)}
        plain = {"name": self.name, "seed": self.seed, "hidden": self.hidden}
        return plain | {"pes": pes, "task": list(self.task)}

    def training(self, devices: int | None = None) -> MetaTraining:
        """Set up the meta-training that this spec describes, and return it as a ``MetaTraining`` that has not taken a step yet.

        This loads the data of every task. For a task that is a distributed run, it also simulates when the workers compute and
        communicate. ``devices`` is the number of JAX devices to use.

        Raises:
            InvalidInput: The tasks, the settings in ``pes`` and ``devices`` are inconsistent with each other.
        """
        tasks = [_task(table, self.seed) for table in self.task]
        return MetaTraining(tasks, self.pes, _random(self.hidden, self.seed), self.seed, devices)


def load_meta_spec(
    source: str | Path | Mapping[str, Any], *, overrides: Sequence[str] = (), smoke: bool = False
) -> MetaSpec:
    """Read the spec of a meta-training, apply overrides and validate it.

    Args:
        source: The path of a TOML file, the name of a packaged spec, or a dictionary with the contents of such a file.
        overrides: Strings of the form ``"dotted.key=TOML value"``, such as ``"pes.outer_steps=100"``.
        smoke: Whether to apply the spec's ``[smoke]`` table before the overrides.

    Raises:
        InvalidInputs: The spec is invalid. The error lists all problems.
    """
    where = "spec" if isinstance(source, Mapping) else str(source)
    tables = read_tables(source, overrides=overrides, smoke=smoke, category="meta_trainings")
    if runs := [key for key in ("topology", "problem", "algorithm", "stop") if key in tables]:
        advice = "a meta-training has this table only inside a [[task]]. To run an ordinary spec, use decentral run."
        raise InvalidInputs(where, [f"{runs[0]}: {advice}"])
    problems: list[str] = []
    pes = grammar.build("pes", tables.pop("pes", {}), PES, problems, called="pes.{}".format)
    given = tables.pop("task", [])
    tasks: Any = [given] if isinstance(given, Mapping) else given
    if not isinstance(tasks, list) or not tasks:
        advice = 'Add a [[task]] table with problem = { kind = ... } and optimizer = { kind = "learned" }'
        problems.append(f"task: the spec has no task. {advice}.")
        tasks = []
    for number, table in enumerate(tasks):
        found: list[str] = []
        attempt(lambda: _run_of(table, 0), found)  # noqa: B023  The lambda is called immediately.
        problems += [
            f"task.{number}.{re.sub(r'^(task|algorithm.alone)[.]', '', problem)}" for problem in found
        ]
    spec = grammar.build("", tables, MetaSpec, problems, pes=pes or PES(), task=tuple(tasks))
    if problems:
        raise InvalidInputs(where, dict.fromkeys(problems))
    return spec


def _run_of(table: Any, seed: int) -> Spec:
    """Convert a ``[[task]]`` table of a meta-training into an ordinary run spec. The conversion validates the table.

    A task with ``kind = "problem"`` becomes a run with a single worker.

    Args:
        table: The ``[[task]]`` table.
        seed: The seed of the meta-training, which is used if the task has none.

    Raises:
        InvalidInput: The table is invalid.
    """
    if not isinstance(table, Mapping):
        raise InvalidInput(
            "kind", table, "a [[task]] table", "Each task must be a TOML table, not a single value."
        )
    if not isinstance(table.get("name", ""), str):
        raise InvalidInput("name", table["name"], "a string", "Put the name of the task in quotes.")
    tables = {key: item for key, item in table.items() if key not in ("kind", "name", "steps")}
    if check_choice("kind", table.get("kind", "problem"), ("problem", "trace")) == "trace":
        check_integer("steps", table.get("steps"))
        known = "topology", "problem", "algorithm", "protocol", "cluster", "stop", "seed", "seeds"
        check_keys("task", tables, known, ("protocol", "cluster", "seed", "seeds"))
    else:
        check_keys("task", tables, ("problem", "optimizer", "seed", "seeds"), ("seed", "seeds"))
        optimizer = tables.pop("optimizer")
        if not isinstance(optimizer, Mapping) or optimizer.get("kind") != "learned":
            raise InvalidInput(
                "optimizer",
                optimizer,
                'a table { kind = "learned", ... }',
                "Only a learned optimizer can be meta-trained.",
            )
        tables["algorithm"] = {"kind": "sgd", "name": "alone", "optimizer": optimizer}
        tables |= {"topology": {"kind": "complete", "n": 1}, "stop": {"kind": "gradients", "gradients": 1}}
    spec = validate({"seed": seed} | _with_placeholder(tables) | {"name": "task"}, "task")
    if len(spec.algorithm) > 1:
        advice = "Write a separate [[task]] table for each algorithm."
        raise InvalidInput("algorithm", spec.algorithm_names(), "one algorithm", advice)
    return spec


def _with_placeholder(table: Any) -> Any:
    """Return a copy of a meta-training task's settings in which every learned optimizer has placeholder weights.

    A task is validated like an ordinary experiment, in which a learned optimizer needs weights (the key ``meta_parameters``).
    A task does not set them, because they are still to be trained.
    """
    if isinstance(table, list | tuple):
        return [_with_placeholder(item) for item in table]
    if not isinstance(table, Mapping):
        return table
    inner = {name: _with_placeholder(item) for name, item in table.items()}
    if inner.get("kind") != "learned":
        return inner
    if "meta_parameters" in inner:
        raise Conflict(
            "optimizer.meta_parameters",
            f"A task cannot set meta_parameters = {inner['meta_parameters']!r}, because the meta-training determines them. "
            "Remove the key. To start from existing meta-parameters, call meta_train(..., initial=...) in Python.",
            inner["meta_parameters"],
        )
    return inner | {"meta_parameters": HAND_MADE}


def _task(table: Mapping[str, Any], seed: int) -> Task:
    """Create one task on which a learned optimizer is meta-trained, from a ``[[task]]`` table of the TOML file.

    The result is a ``ProblemTask`` for training on a single worker, or a ``TraceTask`` for a distributed run. ``seed`` is used if
    the table has no seed of its own.
    """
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
    """Meta-train a learned optimizer as a spec describes, and write the results into a folder.

    Args:
        source: The path of a TOML file, the name of a packaged spec, or a dictionary with the contents of such a file.
        overrides: Strings of the form ``"dotted.key=TOML value"``.
        smoke: Whether to apply the spec's ``[smoke]`` table before the overrides.
        out: The output folder. The default is ``runs/NAME-001``, or the next free number.
        overwrite: Whether to replace an existing folder.
        devices: The number of JAX devices to use, as in :func:`meta_train`.
        progress: Whether to show a progress bar.
        command_line: The command line to record in the manifest.

    Raises:
        InvalidInput: The spec or the folder is invalid. Nothing has been written.
        MetaTrainingFailed: A meta-gradient is NaN or infinite. The folder holds the last valid meta-parameters.
    """
    ranks.require_one_process("A meta-training")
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
            resume_hint(f"To continue, run: decentral resume {writer.path}")
            writer.write_spec(text)
            return _execute(writer, spec, training, progress)


def resume_meta_training(folder: str | Path, *, progress: bool = False) -> MetaTrained:
    """Resume a meta-training from its last checkpoint. The result is bitwise identical to that of an uninterrupted one.

    Raises:
        InvalidInput: The meta-training is already finished, its checkpoint is damaged, or the spec, the input files or the
            devices have changed since it started.
        MetaTrainingFailed: A meta-gradient is NaN or infinite. The folder holds the last valid meta-parameters.
    """
    ranks.require_one_process("A meta-training")
    path = folders.require_run(folder)
    manifest = folders.read_manifest(path)
    if manifest.get("status") == "finished":
        raise Conflict(
            "DIR", f"The meta-training in {path} is already finished, so it cannot be resumed.", str(path)
        )
    with interruptible() as resume_hint, folders.exclusive(path):
        resume_hint(f"To continue, run: decentral resume {path}")
        if hash_of(folders.read_spec(path).encode()) != manifest.get("spec_hash"):
            raise Conflict(
                "spec.toml",
                "This file has changed since the meta-training started. Restore the original, or start a new meta-training.",
            )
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
    # A MetaTraining has the methods that Checkpoints needs from a simulation.
    checkpoints: Any = Checkpoints(path / "checkpoint")

    def write() -> MetaTrained:
        """Save the meta-training's history and current meta-parameters in its output folder, and return the result so far."""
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
