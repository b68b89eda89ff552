"""The entry points of meta-training, from tasks in Python or from a spec."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from decentral._internal import ranks
from decentral._internal.progress import bar
from decentral.errors import (
    Conflict,
    InvalidInput,
    check_integer,
    quoted,
)
from decentral.experiment.checkpoints import Checkpoints
from decentral.experiment.interrupt import interruptible
from decentral.experiment.study.identity.hashing import hash_of
from decentral.experiment.study.identity.input_files import input_hashes, require_same_inputs
from decentral.meta_training.plots import plot_meta_loss
from decentral.meta_training.spec import MetaSpec, load_meta_spec, random_meta_parameters
from decentral.meta_training.task import Task
from decentral.meta_training.trainer import PES, MetaTrained, MetaTraining
from decentral.optimizer.meta_parameters import (
    MetaParameters,
    save_meta_parameters,
)
from decentral.storage import folder as folders
from decentral.storage.manifest import META_TRAINING, Manifest
from decentral.storage.writer import RunWriter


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

    A learned optimizer computes its updates with a small neural network. Meta-training fits the
    weights of this network, which are called the meta-parameters.

    PES estimates the gradient with respect to the meta-parameters (the meta-gradient) from
    episodes, which are short training runs with the learned optimizer. Each episode runs twice, as
    an antithetic pair. A random perturbation is added to the meta-parameters in one run, and
    subtracted in the other.

    To run a meta-training from a file and with checkpoints, use ``decentral meta-train SPEC``.

    Args:
        tasks: One or more tasks on which the optimizer is trained, such as a :class:`ProblemTask`.
            They have equal weights.
        pes: The settings of PES and of the AdamW optimizer that updates the meta-parameters. The
            default is ``PES()``.
        hidden: The number of units in each hidden layer of the learned optimizer's neural network.
        initial: The initial meta-parameters. By default they are random.
        seed: The seed of the initial meta-parameters, the perturbations and the episodes.
        devices: The number of JAX devices among which the antithetic pairs are divided. The default
            is the largest available number that divides the number of pairs.
        progress: Whether to show a progress bar.

    Returns:
        The trained meta-parameters and the training history.

    Raises:
        InvalidInput: There is no task, an episode is longer than a task allows, ``devices`` does
            not divide the number of pairs, ``hidden`` or ``seed`` is out of range, or ``initial``
            is not a ``MetaParameters``.
        MetaTrainingFailed: A meta-gradient is NaN or infinite. The error holds the last
            valid meta-parameters.

    Example:
        >>> from decentral import Gossip, Optimizer, problem
        >>> from decentral.meta_training import PES, ProblemTask, meta_train
        >>> teacher = problem.mlp(
        ...     n=1, data="teacher", hidden=(16,), batch_size=64, parametrization="mup"
        ... )
        >>> optimizer = Optimizer("learned", meta_parameters="hand_made", parametrization="mup")
        >>> # Use more steps in practice.
        >>> trained = meta_train(ProblemTask(teacher, optimizer), PES(outer_steps=20))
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
    if not isinstance(tasks, Sequence):
        tasks = [tasks]
    if initial is None:
        initial = random_meta_parameters(hidden, seed)
    else:
        initial = dataclasses.replace(initial, name="")
    return _run(MetaTraining(tasks, pes or PES(), initial, seed, devices), progress)


def _run(
    training: MetaTraining,
    progress: bool,
    after_step: Callable[[MetaTraining], None] = lambda training: None,
) -> MetaTrained:
    """Run the remaining outer steps of a meta-training, and return its result."""
    total = training.pes.outer_steps
    done = len(training.losses)
    with bar(
        shown=progress, total=total, initial=done, desc="meta-training", unit="step"
    ) as progress_bar:
        while not training.done:
            training.step()
            progress_bar.set_postfix_str(
                f"meta-loss {training.losses[-1].mean():.3f}", refresh=False
            )
            progress_bar.update()
            after_step(training)
    return training.result()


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
    """Run ``decentral meta-train``.

    After a failure, the folder has the last valid meta-parameters.
    """
    ranks.require_one_process("A meta-training")
    spec = load_meta_spec(source, overrides=overrides, smoke=smoke)
    folders.require_free(out, overwrite)
    with interruptible() as set_interrupt_hint:
        training = spec.training(devices)
        spec_toml = tomli_w.dumps(spec.as_dict()).encode()
        manifest = Manifest.new(
            command_line,
            name=spec.name,
            kind=META_TRAINING,
            devices=training.devices,
            spec_hash=hash_of(spec_toml),
            input_hashes=input_hashes(spec.as_dict()),
        )
        with RunWriter.create(out, manifest, overwrite=overwrite) as writer:
            set_interrupt_hint(f"To continue, run: decentral resume {quoted(writer.path)}")
            writer.write_spec(spec_toml)
            return _execute(writer, spec, training, progress)


def resume_meta_training(folder: str | Path, *, progress: bool = False) -> MetaTrained:
    """Resume from the last checkpoint, with bitwise the same result as without an interruption."""
    ranks.require_one_process("A meta-training")
    path = folders.require_run(folder)
    manifest = Manifest.read(path)
    if manifest.status == "finished":
        raise Conflict(
            "DIR",
            f"The meta-training in {path} is already finished, so it cannot be resumed.",
            str(path),
        )
    with interruptible() as set_interrupt_hint, folders.exclusive(path):
        set_interrupt_hint(f"To continue, run: decentral resume {quoted(path)}")
        if hash_of(folders.read_spec(path).encode()) != manifest.spec_hash:
            raise Conflict(
                "spec.toml",
                "This file has changed since the meta-training started. Restore the original, or "
                "start a new meta-training.",
            )
        spec = load_meta_spec(path / "spec.toml")
        require_same_inputs(spec.as_dict(), manifest.input_hashes)
        training = spec.training(manifest.devices)
        checkpoints: Any = Checkpoints.of_run(path, manifest)
        checkpoints.restore(training)
        writer = RunWriter(path, manifest.resumed_now())
        with writer.recording_status():
            writer.update()  # This writes the changed manifest.
            return _execute(writer, spec, training, progress)


def _execute(
    writer: RunWriter, spec: MetaSpec, training: MetaTraining, progress: bool
) -> MetaTrained:
    """Train to the end and write the results. After an error or Ctrl-C, save the progress first."""
    # A MetaTraining has the methods that Checkpoints needs from a simulation.
    checkpoints: Any = Checkpoints.of_run(writer.path, writer.manifest)
    try:
        _run(training, progress, checkpoints.after_step)
    except BaseException:
        # On a full disk, the original error is the one to report.
        with contextlib.suppress(OSError):
            checkpoints.write(training)
        with contextlib.suppress(OSError):
            _write_results(writer, spec, training)
        raise
    trained = _write_results(writer, spec, training)
    plot_meta_loss(training.losses, trained.tasks, writer.claim("meta_loss.png"), title=spec.name)
    return trained


def _write_results(writer: RunWriter, spec: MetaSpec, training: MetaTraining) -> MetaTrained:
    """Save the history and the meta-parameters, and return the result so far."""
    trained = dataclasses.replace(training.result(), folder=writer.path)
    losses = training.losses
    inner_steps = losses.size * spec.pes.truncation * spec.pes.perturbations
    cost = {"wall_s": round(sum(training.wall_s.values()), 1), "inner_steps": inner_steps}
    writer.note(wall_s=training.wall_s, cost=cost)
    manifest_keys = ("name", "start", "commit", "versions", "device", "devices", "cost")
    provenance = {key: getattr(writer.manifest, key) for key in manifest_keys} | {
        "by": "decentral meta-train",
        "seed": spec.seed,
        "spec": spec.as_dict(),
        "outer_steps": len(losses),
        "meta_loss": float(losses[-20:].mean()) if len(losses) else None,
    }
    folders.write_arrays(writer.claim("history.npz"), trained.history)
    save_meta_parameters(writer.claim("meta_parameters.npz"), trained.meta_parameters, provenance)
    return trained
