"""The TOML files of ``decentral meta-train``, and the tasks that they describe."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from decentral._internal.config import schema as grammar
from decentral._internal.config.overrides import read_tables
from decentral.algorithm.base import optimizers_of
from decentral.errors import (
    Conflict,
    InvalidInput,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    check_keys,
)
from decentral.experiment.spec import Spec, validate
from decentral.meta_training.task import Task
from decentral.meta_training.tasks import ProblemTask, trace_task
from decentral.meta_training.trainer import PES, MetaTraining
from decentral.optimizer.meta_parameters import (
    HAND_MADE,
    MetaParameters,
    initial_meta_parameters,
)
from decentral.problem import stack_shards
from decentral.storage.folder import check_name


@dataclasses.dataclass(frozen=True)
class MetaSpec:
    """The validated spec of ``decentral meta-train``, which trains a learned optimizer.

    The file lists the tasks on which the optimizer is trained. There are two kinds:

    - A task with ``kind = "problem"`` (the default) trains a model on a single worker. It has the
      keys ``problem`` and ``optimizer``. The optional key ``seeds`` gives several data sets, one
      per random seed.
    - A task with ``kind = "trace"`` trains a model in a simulated distributed run. It is written
      like an experiment for ``decentral run``, with one algorithm that uses a learned optimizer.
      Its key ``steps`` divides the run into that many equal parts. Meta-training treats each part
      as one training step, and measures the loss after it.

    Attributes:
        name: The name of the output folder and of the trained optimizer's weights.
        pes: The settings of the meta-training method, persistent evolution strategies (PES), and of
            its outer optimizer.
        task: The tasks, each as the dict of one ``[[task]]`` table.
        hidden: The number of units in each hidden layer of the optimizer's neural network.
        seed: The random seed of the meta-training. It is also the seed of every task that does
            not set its own.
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
        """Load the tasks, and return a meta-training that has not taken a step yet."""
        tasks = [_task(table, self.seed) for table in self.task]
        return MetaTraining(
            tasks, self.pes, random_meta_parameters(self.hidden, self.seed), self.seed, devices
        )


def load_meta_spec(
    source: str | Path | Mapping[str, Any], *, overrides: Sequence[str] = (), smoke: bool = False
) -> MetaSpec:
    """Read a spec with its ``[smoke]`` table and overrides, and report all its problems."""
    where = "spec" if isinstance(source, Mapping) else str(source)
    tables = read_tables(source, overrides=overrides, smoke=smoke, category="meta_trainings")
    for key in ("topology", "problem", "algorithm", "stop"):
        if key in tables:
            advice = (
                "a meta-training has this table only inside a [[task]]. To run an ordinary spec, "
                "use decentral run."
            )
            raise InvalidInputs(where, [f"{key}: {advice}"])
    errors: list[str] = []
    # grammar.build creates an object from a table, and appends to the errors instead of raising.
    pes = grammar.build("pes", tables.pop("pes", {}), PES, errors, called="pes.{}".format)
    tasks: Any = tables.pop("task", [])
    if isinstance(tasks, Mapping):
        tasks = [tasks]
    if not isinstance(tasks, list) or not tasks:
        advice = (
            "Add a [[task]] table with problem = { kind = ... } and optimizer = { "
            'kind = "learned" }'
        )
        errors.append(f"task: the spec has no task. {advice}.")
        tasks = []
    for number, table in enumerate(tasks):
        errors += [f"task.{number}.{error}" for error in _task_problems(table)]
    spec = grammar.build("", tables, MetaSpec, errors, pes=pes or PES(), task=tuple(tasks))
    if errors:
        raise InvalidInputs(where, dict.fromkeys(errors))
    return spec


def _task_problems(table: object) -> list[str]:
    """Describe what is wrong with a ``[[task]]`` table, with keys relative to that table."""
    problems: list[str] = []
    attempt(lambda: _run_of(table, 0), problems)
    return [re.sub(r"^(task|algorithm.alone)[.]", "", problem) for problem in problems]


def _run_of(table: Any, seed: int) -> Spec:
    """Validate a ``[[task]]`` table by converting it to the spec of an ordinary run.

    A task of the kind ``"trace"`` describes a distributed run. One of the kind ``"problem"`` has
    only a problem and an optimizer, and becomes a run of one worker.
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
        allowed_keys = (
            "topology",
            "problem",
            "algorithm",
            "protocol",
            "cluster",
            "stop",
            "seed",
            "seeds",
        )
        check_keys("task", tables, allowed_keys, optional=("protocol", "cluster", "seed", "seeds"))
    else:
        check_keys(
            "task", tables, ("problem", "optimizer", "seed", "seeds"), optional=("seed", "seeds")
        )
        optimizer = tables.pop("optimizer")
        if not isinstance(optimizer, Mapping) or optimizer.get("kind") != "learned":
            raise InvalidInput(
                "optimizer",
                optimizer,
                'a table { kind = "learned", ... }',
                "Only a learned optimizer can be meta-trained.",
            )
        # A spec requires an algorithm, a graph and a stop, although the task uses
        # only the optimizer.
        tables["algorithm"] = {"kind": "sgd", "name": "alone", "optimizer": optimizer}
        tables |= {
            "topology": {"kind": "complete", "n": 1},
            "stop": {"kind": "gradients", "gradients": 1},
        }
    spec = validate({"seed": seed} | _with_placeholder_weights(tables) | {"name": "task"}, "task")
    if len(spec.algorithm) > 1:
        advice = "Write a separate [[task]] table for each algorithm."
        raise InvalidInput("algorithm", spec.algorithm_names(), "one algorithm", advice)
    return spec


def _with_placeholder_weights(table: Any) -> Any:
    """Give every learned optimizer in a table the placeholder weights that a spec needs."""
    if isinstance(table, list | tuple):
        return [_with_placeholder_weights(item) for item in table]
    if not isinstance(table, Mapping):
        return table
    inner = {name: _with_placeholder_weights(item) for name, item in table.items()}
    if inner.get("kind") != "learned":
        return inner
    if "meta_parameters" in inner:
        raise Conflict(
            "optimizer.meta_parameters",
            f"A task cannot set meta_parameters = {inner['meta_parameters']!r}, because the "
            "meta-training determines them. Remove the key. To start from existing "
            "meta-parameters, call meta_train(..., initial=...) in Python.",
            inner["meta_parameters"],
        )
    return inner | {"meta_parameters": HAND_MADE}


def _task(table: Mapping[str, Any], seed: int) -> Task:
    """Build the task of a ``[[task]]`` table. ``seed`` is used if the table has none."""
    spec = _run_of(table, seed)
    name = table.get("name", "")
    experiment = spec.experiment()
    (method,) = experiment.methods
    if table.get("kind", "problem") == "problem":
        problems = [spec.problem_of(seed) for seed in spec.seed_range]
        return ProblemTask(
            problems[0], optimizers_of(method.algorithm)["optimizer"], stack_shards(problems), name
        )
    graph: Any = spec.topology_of(spec.seed)
    return trace_task(
        spec.problem_of(spec.seed),
        graph,
        method.algorithm,
        method.protocol,
        cluster=experiment.cluster,
        stop=experiment.stop,
        steps=table["steps"],
        seeds=spec.seed_range,
        name=name or None,
    )


def random_meta_parameters(hidden: int, seed: int) -> MetaParameters:
    """Return the meta-parameters from which a meta-training with this seed starts."""
    return initial_meta_parameters(jax.random.fold_in(jax.random.key(seed), 2**31), hidden)
