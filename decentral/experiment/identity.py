"""The hash by which a repeated call recognizes the folder of an earlier one."""

from __future__ import annotations

import dataclasses
import json
import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr

from decentral._internal.arrays import program_digest
from decentral.errors import collected_warnings
from decentral.executor import instructions
from decentral.executor.evaluation import model_view
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.hashing import canonical_methods
from decentral.experiment.tuning.search import first_rounds
from decentral.experiment.tuning.trials import SearchRound
from decentral.problem import Problem
from decentral.problem.base import take
from decentral.simulation.events import with_events
from decentral.simulation.fingerprint import problem_hash, tree_hash
from decentral.simulation.layout import layout_of
from decentral.simulation.setup import Setup
from decentral.trace.ops import REDUCE, RESET, Op


class Identity(NamedTuple):
    """The hash of a call, and the reason why it may miss an edit of the user's code, if any."""

    hash: str
    unchecked_reason: str


def identity_of(
    experiment: Experiment,
    manifest: Mapping[str, Any],
    setups: Sequence[Setup],
    rounds: Mapping[str, SearchRound] | None,
) -> Identity:
    """Hash a call by its spec, and by the events and traced programs of any Python code.

    It needs the ``setups`` with their events, or the first ``rounds`` if the experiment is tuned.
    """
    parts = [manifest["versions"], manifest["package_hash"], manifest["flags"]["x64"]]
    parts += [manifest.get("titles", {}).get(name) for name in experiment.by_name]
    # One search can be written in several ways, so it counts by its grids.
    search = experiment.tune and vars(experiment.tune) | {"algorithm": experiment.grids()}
    parts.append(json.dumps(search, default=repr))
    if experiment.tables is not None:
        parts += [
            manifest["common_hash"],
            json.dumps(canonical_methods(experiment), sort_keys=True, default=str),
        ]
    problem = experiment.problem_at(0).value
    reason = problem.untraceable_reason
    if experiment.tables is not None and "code_hash" not in manifest:
        return Identity(tree_hash(repr(parts)), reason)
    batches = [[setup] for setup in setups]
    with collected_warnings():
        if rounds is not None:
            untuned = [method for method in experiment.methods if method.name not in rounds]
            if untuned:
                batches = [
                    [setup]
                    for setup in with_events(checked_setups(experiment.with_methods(untuned)))
                ]
            batches += [batch for first_round in rounds.values() for batch in first_round.setups]
        programs = [_traced_algorithm(batch[0]) for batch in batches]
    parts += map(program_digest, programs)
    if not reason and any(map(_has_callback, [*programs, _traced_gradient(problem)])):
        reason = "it calls Python through a JAX callback"
    for setup in (setup for batch in batches for setup in batch):
        assert setup.events is not None
        parts += [setup.name, setup.events.hashes, setup.executor, setup.constants]
        parts += [problem_hash(setup.problems), tree_hash(setup.algorithms)]
    settings = (
        list(experiment.seeds),
        experiment.cluster,
        experiment.stop,
        experiment.record,
    )
    scores = _scores_hash(batches[0][0].problems[0])
    return Identity(tree_hash((repr(parts), _fields(settings), experiment.initial, scores)), reason)


def planned_identity(experiment: Experiment, manifest: Mapping[str, Any]) -> Identity:
    """Return the identity of an experiment whose events have not been generated yet."""
    with collected_warnings():
        if experiment.tune is not None:
            return identity_of(experiment, manifest, [], first_rounds(experiment))
        setups = with_events(checked_setups(experiment, may_stream=experiment.devices is None))
        return identity_of(experiment, manifest, setups, None)


def input_hashes_of(experiment: Experiment, manifest: Mapping[str, Any]) -> dict[str, str]:
    """Hash the inputs of a call one by one, so that a later call can name those that differ."""
    problem = experiment.problem_at(0).value
    tune = experiment.tune and dataclasses.replace(experiment.tune, algorithm={"": []})
    inputs = {
        "package versions": repr([manifest["versions"], manifest["package_hash"]]),
        "seeds": list(experiment.seeds),
        "problem": problem_hash([problem]),
        "topology": repr(experiment.topology_at(0).value),
        "cluster": _fields(experiment.cluster),
        "stop": _fields(experiment.stop),
        "record": _fields(experiment.record),
        "tuning": _fields(tune),
    }
    for method in experiment.methods:
        inputs[f"settings of {method.name}"] = method.algorithm, _fields(method.protocol)
    return {name: tree_hash(value)[:12] for name, value in inputs.items()}


def differences(manifest: Mapping[str, Any], earlier: Mapping[str, Any]) -> str:
    """Say how a call differs from that of an earlier manifest, as in "differs in its seeds"."""
    hashes = manifest.get("inputs", {})
    missing = [name for name in earlier.get("grids", ()) if name not in manifest.get("grids", ())]
    changed = [
        name
        for name, earlier_hash in earlier.get("inputs", {}).items()
        if hashes.get(name, earlier_hash) != earlier_hash
    ]
    if changed:
        return f"differs in the {' and the '.join(changed)}"
    if missing and "live" not in manifest:
        return f"also has {', '.join(missing)}"
    return "differs in its code, its tuning grids or another input"


def grids_of(experiment: Experiment) -> dict[str, dict[str, list]]:
    """Return the grid of every method as the manifest stores it.

    That of an untuned method is empty.
    """
    grids = {name: {} for name in experiment.by_name} | experiment.grids()
    return json.loads(json.dumps(grids, default=repr))


def has_grown(
    experiment: Experiment, manifest: Mapping[str, Any], earlier: Mapping[str, Any]
) -> bool:
    """Return whether a call only reorders or adds to the methods and grids of an earlier one."""
    grids = grids_of(experiment)
    earlier_grids = earlier.get("grids", grids)
    if list(earlier_grids.items()) == list(grids.items()):
        return False
    # A further method may change the titles.
    manifest = {**manifest, "titles": earlier.get("titles", {})}
    earlier_lists = {}
    for name, grid in earlier_grids.items():
        if name not in grids or grid.keys() != grids[name].keys():
            return False
        for key, values in grid.items():
            if any(value not in grids[name][key] for value in values):
                return False
            given = experiment.grids()[name][key]
            earlier_lists[f"{name}.{key}"] = [
                given[grids[name][key].index(value)] for value in values
            ]
    part = experiment.with_methods([experiment.by_name[name] for name in earlier_grids])
    tune = None
    if experiment.tune is not None and (earlier_lists or experiment.tune.auto):
        tune = dataclasses.replace(experiment.tune, algorithm=earlier_lists)
    part = dataclasses.replace(part, tune=tune)
    return planned_identity(part, manifest).hash == earlier["call_hash"]


def _fields(value: Any) -> Any:
    """Replace nested dataclasses by their names and fields, some of which their ``repr`` omits."""
    if dataclasses.is_dataclass(value):
        return [
            type(value).__name__,
            *(
                _fields(getattr(value, field.name))
                for field in dataclasses.fields(value)
                if field.name != "origin"
            ),
        ]
    return list(map(_fields, value)) if isinstance(value, list | tuple) else value


class _ProbeMeans(dict):
    """Mean metrics with a fixed, arbitrary value for every name."""

    def __missing__(self, name: str) -> np.float64:
        return np.float64(zlib.crc32(name.encode()) / 2**32)


def _scores_hash(problem: Problem) -> str:
    """Hash the functions of a problem that its digest leaves out."""
    if problem.model is not None:
        # JAX may be unable to trace this function, so its code and one of its values stand for it.
        derived = getattr(problem, "derived", None)
        return tree_hash((derived, derived and derived(_ProbeMeans(loss=np.float64(0.7)))))

    def compute(shards, validation, key):
        params = problem.initial(key)
        shard = take(shards, 0)
        dual_gradient = problem.dual_gradient(params, shard) if problem.has_dual else None
        scores = None if validation is None else problem.evaluate(params, validation)
        return problem.train_metrics(params, shard), scores, dual_gradient, problem.proximal

    traced, shapes = jax.make_jaxpr(compute, return_shape=True)(
        problem.shards, problem.validation, jax.random.key(0)
    )
    return program_digest(traced) + str(shapes)


def _has_callback(program: ClosedJaxpr) -> bool:
    return re.search(r"= (pure|io)_callback\[", str(program)) is not None


def _traced_gradient(problem: Problem) -> ClosedJaxpr:
    def compute(shards, key):
        return problem.gradient(problem.initial(key), shards, jnp.int32(0), key, jnp.uint32(0))

    return jax.make_jaxpr(compute)(problem.shards, jax.random.key(0))


def _traced_algorithm(setup: Setup) -> ClosedJaxpr:
    """Trace the code of an algorithm's initial state, events and metrics."""
    layout = layout_of(setup)
    program = layout.program
    worker = np.int32(0)

    def compute(context, elements, elapsed, count, key):
        # The loss has a hash of its own, so the point stands in for its gradient.
        context = context._replace(gradient=lambda point, *_: point)
        actor = program.actor(context, elements["worker"], worker, elapsed, count)
        params = layout.setup.problems[0].initial(key)
        results = [actor.algorithm.init(params, key)]
        if layout.holders.is_served:
            results.append(actor.as_server.init_server(params, key))
        results.append(model_view(actor.algorithm, elements[layout.holders.kind], elapsed))
        for op in program.active():
            states = [elements[operand.bank] if operand.reads else None for operand in op.operands]
            workers, times, counts = ([value] * len(states) for value in (worker, elapsed, count))
            if op != RESET:  # It only copies the initial state.
                results.append(
                    program.apply(
                        op, layout.elements, context, tuple(states), workers, times, counts
                    )
                )
        return results + [_group_event(op, actor, count) for op in program.active_groups()]

    scalars = np.zeros((), layout.dtype), np.uint32(0), jax.random.key(0)
    return jax.make_jaxpr(compute)(layout.context, layout.elements, *scalars)


def _group_event(op: Op, actor: instructions.Actor, count: jax.Array) -> Any:
    """Return a worker's part of a group event, in which its own message stands for all."""
    if op == REDUCE:
        return instructions.reduce(
            lambda point: point, actor, count, actor.algorithm.query_point(actor.state)
        )
    if op.is_reduction:
        return instructions.step(lambda point: point, actor)
    mine, state = instructions.contribute(actor)
    if actor.neighbors is None:
        return instructions.merge(actor, state, mine, mine)
    inbox = instructions.Inbox(mine, jnp.full(len(actor.neighbors), actor.elapsed))
    return instructions.merge(actor, state, inbox, mine)
