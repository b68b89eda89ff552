"""The initialization of a run: initial parameters and states, random keys, worker weights and compatibility checks."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.algorithm.base import name_in_messages
from decentral.algorithm.compression import with_layouts
from decentral.algorithm.pipeline import StageAlgorithm
from decentral.algorithm.server import QuorumAlgorithm
from decentral.analysis.pipeline import broadcasts_errors
from decentral.arrays import check_storable, unwrap_keys, wrap_keys
from decentral.cluster import Purpose, uniforms
from decentral.data.conversion import as_array
from decentral.errors import Conflict, InvalidInput
from decentral.executor.devices import compiled
from decentral.executor.edge_weights import EdgeWeights
from decentral.executor.instructions import Draw, worker_keys
from decentral.executor.program import BLOCKS, KEPT_PROGRAMS, ExecutionContext, Program
from decentral.optical.feedback import as_feedback, check_feedback
from decentral.optimizer.base import bound_to
from decentral.optimizer.noise import own_noise
from decentral.problem import Problem
from decentral.protocol import Environment
from decentral.simulation.pipelines import pipeline_length
from decentral.simulation.shapes import Shapes, check_trains_model, shapes_of
from decentral.trace.ops import AVERAGE, COLLECT, REQUEST, SYNC, Op, feedback_ops, pipeline_ops
from decentral.trace.trace import Trace


@dataclass(frozen=True)
class Start:
    """A factory for the initial parameters, algorithm states and random keys of a run's workers.

    Its methods take one JAX random key per seed, called the root key, and derive all random draws of that seed from it.

    Args:
        trace: The events of the run.
        problems: The problem of each seed.
        program: The types of events and the problem, which together determine the compiled code.
        models: The number of models per seed. It is the number of workers or of pipelines, or 1 for a single global model.
        served: Whether both the workers and the servers have states of their own.
        initial: The initial parameters that the user gave, or None to draw them from the problem.
    """

    trace: Trace
    problems: Sequence[Problem]
    program: Program
    models: int
    served: bool
    initial: Any

    def keys_of(self, roots: Sequence[jax.Array]) -> jax.Array:
        """Return the random keys of the workers of all seeds, of shape ``(total_workers,)``, given one JAX key per seed."""
        per_model = self.problems[0].workers_per_model
        # The stages of a pipeline share a key, so that they draw the same mini-batches.
        return jnp.repeat(worker_keys(roots, self.trace.n_workers // per_model), per_model)

    @cached_property
    def _shapes(self) -> Any:
        return jax.eval_shape(self.problems[0].initial, jax.random.key(0))

    @cached_property
    def _given(self) -> Any:
        """The user's initial parameters as NumPy arrays, with or without a leading worker axis."""
        structure, n = jax.tree.structure(self._shapes), self.trace.n_workers
        if jax.tree.structure(self.initial) != structure:
            raise InvalidInput(
                "initial",
                jax.tree.structure(self.initial),
                f"a pytree with the structure of the problem's parameters, {structure}",
            )

        def checked(given, leaf):
            array = np.asarray(as_array("initial", given) if hasattr(given, "detach") else given, leaf.dtype)
            if array.shape not in (leaf.shape, (n, *leaf.shape)):
                message = (
                    f"An initial parameter has the shape {array.shape}, but the problem needs {leaf.shape}, or "
                    f"{(n, *leaf.shape)} for one value per worker."
                )
                raise Conflict("initial", message, array.shape)
            return array

        return jax.tree.map(checked, self.initial, self._shapes)

    @property
    def differs_by_worker(self) -> bool:
        """Whether the workers start from different parameters instead of a common initial point."""
        return starts_differ(self.problems, self.initial)

    def points_of(self, replica: int, root: jax.Array, workers: Sequence[int]) -> Iterator[Any]:
        """Yield the initial parameters of the given workers of one seed.

        ``replica`` is the position of the seed in the run, and ``root`` is its JAX random key. If all workers start from the same
        parameters, these are yielded only once.
        """
        problem, keys = self.problems[replica], worker_keys([root], self.trace.n_workers)
        for worker in workers if self.differs_by_worker else [0]:
            if self.initial is not None:
                yield jax.tree.map(
                    lambda array, leaf, k=worker: array if array.shape == leaf.shape else array[k],
                    self._given,
                    self._shapes,
                )
            else:
                key = keys[worker] if problem.initial_per_worker else root
                yield problem.initial(jax.random.fold_in(key, int(Draw.INITIAL_POINT)))

    def starting_points(self, roots: Sequence[jax.Array]) -> Any:
        """Return the initial parameters of all workers, with leaves of shape ``(total_workers, ...)``.

        ``roots`` has one JAX random key per seed, with which the parameters are drawn. If the user has given initial parameters,
        those are used instead.
        """
        trace, n = self.trace, self.trace.n_workers
        if self.initial is not None:

            def widen(array, leaf):
                copies = np.broadcast_to(array, (n, *leaf.shape))
                return np.tile(copies, (len(trace.replicas),) + (1,) * leaf.ndim)

            return jax.tree.map(widen, self._given, self._shapes)
        parts = []
        for root, problem in zip(roots, self.problems, strict=True):
            if problem.initial_per_worker:
                keys = worker_keys([root], n)
                points = jax.vmap(
                    lambda key, p=problem: p.initial(jax.random.fold_in(key, int(Draw.INITIAL_POINT)))
                )(keys)
            else:
                point = problem.initial(jax.random.fold_in(root, int(Draw.INITIAL_POINT)))
                points = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (n, *leaf.shape)), point)
            parts.append(points)
        return jax.tree.map(lambda *leaves: jnp.concatenate(leaves), *parts)

    def states_at(self, params: Any, context: ExecutionContext) -> Any:
        """Create the algorithm's initial states from the workers' initial parameters ``params``. This works under ``jax.jit``.

        ``context`` provides the hyperparameters and the random keys.

        Returns:
            The states of all models, stacked along a leading axis. If the algorithm has separate states for workers and servers,
            the result is instead a dictionary with one such stack under ``"worker"`` and one under ``"server"``. The servers
            start from the parameters of the first worker.
        """
        servers = self.trace.persistent["server"] if self.served else 0
        return _starter(self.program, self.models, servers)(params, context)


def starts_differ(problems: Sequence[Problem], initial: Any) -> bool:
    """Return whether each worker has its own initial parameters, from ``initial`` or else from the problem."""
    if initial is None:
        return any(problem.initial_per_worker for problem in problems)
    shapes = jax.eval_shape(problems[0].initial, jax.random.key(0))
    given_ranks = [np.ndim(leaf) for leaf in jax.tree.leaves(initial)]
    return given_ranks != [leaf.ndim for leaf in jax.tree.leaves(shapes)]


def initial_state(algorithm: Any, name: str, params: Any, key: jax.Array) -> Any:
    """Return the initial state of one worker or server, given its parameters and its random key.

    ``name`` is the method of the algorithm that creates the state, ``"init"`` for a worker or ``"init_server"`` for a server.
    """
    state = getattr(algorithm, name)(params, jax.random.fold_in(key, int(Draw.INITIAL_STATE)))
    return own_noise(state, jax.random.fold_in(key, int(Draw.OPTIMIZER_NOISE)))


def server_key(key: jax.Array, number: Any) -> jax.Array:
    """Return the random key that initializes the server with index ``number``, derived from the first worker's ``key``."""
    return jax.random.fold_in(jax.random.fold_in(key, int(Draw.INITIAL_SERVER_STATE)), number)


def initial_model_states(problems: Sequence[Problem]) -> Any:
    """Return the models' initial non-trainable states, such as BatchNorm statistics, stacked over the seeds.

    None is returned if the problems have no model.
    """
    states = [problem.model.initial_state() for problem in problems if problem.model is not None]
    if not states:
        return None
    stacked = jax.tree.map(lambda *leaves: np.stack(leaves), *unwrap_keys(states))
    return wrap_keys(jax.device_put(stacked), states[0])


def checked_states(given: Any, like: Any) -> Any:
    """Check the initial states that the user has given, and return them as NumPy arrays.

    ``like`` has the required shapes and dtypes. JAX random keys are converted to their raw uint32 data.

    Raises:
        InvalidInput: The states have other shapes, or a cast would lose information.
    """
    plain, given = jax.eval_shape(unwrap_keys, like), unwrap_keys(given)
    shapes, theirs = (jax.tree.map(np.shape, tree) for tree in (plain, given))
    if shapes != theirs:
        raise InvalidInput(
            "states",
            theirs,
            f"states of the shapes {shapes}",
            "These are the shapes that the algorithm's init method returns, stacked over all workers.",
        )
    check_storable("states", given, plain, "Use the dtypes that the algorithm's init returns.")
    return jax.tree.map(lambda own, value: np.asarray(value, own.dtype), plain, given)


@lru_cache(maxsize=KEPT_PROGRAMS)
def _starter(program: Program, models: int, servers: int) -> Callable:
    n = program.n_workers

    def states_at(params: Any, context: ExecutionContext) -> Any:
        def begun(name: str, first: slice | np.ndarray, keys: jax.Array) -> Any:
            def start(params, key, replica):
                return initial_state(program.algorithm_of(context, replica), name, params, key)

            own = jax.tree.map(lambda leaf: leaf[first], params)
            return jax.vmap(start)(own, keys, context.replica_of[first])

        first = slice(None) if servers else slice(None, None, n // models)
        states = begun("init", first, context.keys[first])
        if not servers:
            return states
        firsts = np.repeat(np.arange(0, len(context.keys), n), servers)
        keys = jax.vmap(server_key)(context.keys[firsts], np.arange(len(firsts)) % servers)
        return {"worker": states, "server": begun("init_server", firsts, keys)}

    return compiled(states_at, program.mesh, BLOCKS)


class Targets(NamedTuple):
    """The reference values that metrics need: held-out samples, the workers to evaluate, and the optima if they are known."""

    validation: Any
    recorded: Any
    optimum: Any
    optimal_value: Any
    weighted_optimum: Any
    members: Any = None

    def among(self, members: np.ndarray | None) -> Targets:
        """Restrict the metrics to the workers in the mask ``members``, of shape ``(seeds, workers)``.

        A worker that was to be evaluated individually but is down is replaced by one that is up, if there are enough.
        """
        if members is None:
            return self
        recorded = np.asarray(self.recorded)
        is_recorded = np.zeros_like(members)
        np.put_along_axis(is_recorded, recorded, True, axis=1)
        preferred = np.lexsort((~is_recorded, ~members))[:, : recorded.shape[1]]
        return self._replace(recorded=np.sort(preferred).astype(recorded.dtype), members=members)


def targets_of(
    problems: Sequence[Problem],
    trace: Trace,
    per_problem: bool,
    models: int,
    workers: int,
    rates: np.ndarray | None,
) -> Targets:
    """Collect the data that the metrics need besides the models, such as the optimum and the held-out samples.

    This function also draws the random subset of workers whose models are evaluated individually.

    Args:
        problems: The problem of each seed.
        trace: The events of the run. Only its seeds are used, to draw the subset.
        per_problem: Whether the seeds have different problems.
        models: The number of models per seed.
        workers: The largest number of workers in the subset.
        rates: Each worker's gradient rate relative to the mean, or None. If rates are given, the result also includes the optimum
            of the objective in which each worker's loss is weighted by its rate.
    """
    dtype, chosen = problems[0].dtype, []
    for replica in trace.replicas:
        draws = uniforms(replica.seed or 0, int(Purpose.RECORDED_WORKERS), (0, 0), 0, models)
        chosen.append(np.sort(np.argsort(draws)[:workers]))

    def stacked(items: Sequence[Any], each: bool = per_problem, dtype: Any = dtype) -> Any:
        """Convert a list with one pytree per seed to JAX arrays with a leading seed axis.

        If ``each`` is false, only the first pytree is converted, without that axis. If any item is None, None is returned.
        """
        if any(item is None for item in items):
            return None
        cast = [jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), item) for item in items]
        return jax.tree.map(lambda *leaves: jnp.stack(leaves), *cast) if each else cast[0]

    own = problems if per_problem else problems[:1]
    weighted = None
    if rates is not None:
        found = [problem.weighted_optimum(of) for problem, of in zip(problems, rates, strict=True)]
        weighted = stacked(found, each=True)
    return Targets(
        stacked([problem.device_validation for problem in own], dtype=None),
        jnp.asarray(np.stack(chosen)),
        stacked([problem.optimum for problem in own]),
        stacked([problem.optimal_value for problem in own]),
        weighted,
    )


def feedback_keys(trace: Trace, algorithm: Algorithm, keys: jax.Array) -> jax.Array | None:
    """Return the random key that generates each worker's feedback matrix for direct feedback alignment.

    Depending on the algorithm, the workers of a seed share one matrix, or each has its own. If the run uses optical processing
    units (OPUs), each worker instead uses the matrix of the OPU that serves it.

    The result is None if the algorithm uses backpropagation.
    """
    feedback = algorithm.feedback
    if feedback is None:
        return None
    requested = [code for code, op in enumerate(trace.ops) if op.name == REQUEST.name]
    if feedback.units == "private" and not requested:
        return jax.vmap(lambda key: jax.random.fold_in(key, int(Draw.FEEDBACK)))(keys)
    units = [
        jax.random.fold_in(jax.random.key(replica.seed or 0), int(Draw.FEEDBACK))
        for replica in trace.replicas
    ]
    shared = jnp.repeat(jnp.stack(units), trace.n_workers)
    unit = np.zeros(trace.total_workers, np.uint32)  # The first OPU has the shared matrix.
    if requested:
        requests = trace.operands[np.isin(trace.op, requested)]
        unit[requests[:, 0]] = requests[:, 1]
        if trace.has_stages:  # The last stage of a pipeline requests the projections of all its stages.
            stages = pipeline_length(trace)
            unit = np.repeat(unit[stages - 1 :: stages], stages)
    return jnp.where(jnp.asarray(unit == 0), shared, jax.vmap(jax.random.fold_in)(shared, jnp.asarray(unit)))


def worker_weights(problems: Sequence[Problem], n: int) -> np.ndarray | None:
    """Return the weight of each worker's loss in the global objective, or None if all weights are equal.

    The array has the shape ``(total_workers,)``, with the ``n`` workers of each seed one after another.
    """
    found = [problem.worker_weights(problem.shards) for problem in problems]
    if found[0] is None:
        return None
    return np.concatenate([np.broadcast_to(np.asarray(weights), n) for weights in found])


def unequal_samples(problems: Sequence[Problem]) -> np.ndarray | None:
    """Return each worker's number of samples per gradient, or None if all workers of a seed have the same number.

    The array has the shape ``(total_workers,)``, with the workers of all seeds one after another.
    """
    found = np.stack([problem.samples_of_workers for problem in problems])
    return found.ravel() if np.ptp(found, axis=1).any() else None


def with_objective_weights(trace: Trace, weights: np.ndarray | None) -> Trace:
    """Return a copy of a trace whose averaging events compute weighted averages of the workers' models.

    Each model gets the weight that its worker's loss has in the global objective.

    Args:
        trace: The events of the run.
        weights: The weight of each worker's loss in the objective, of shape ``(total_workers,)``, or None if all are equal.
    """
    code = next((code for code, op in enumerate(trace.ops) if op.pattern == AVERAGE.pattern), None)
    if weights is None or code is None:
        return trace
    # Replicas may share a table, but not when they weigh their workers differently.
    means, count = np.flatnonzero(trace.op == code), len(trace.groups)
    pairs, number = np.unique(
        trace.replica_of_event[means].astype(np.int64) * count + trace.operands[means, 1], return_inverse=True
    )
    groups = trace.groups.taken(np.concatenate([np.arange(count), pairs % max(1, count)]))
    table = np.repeat(np.arange(len(groups)), groups.sizes)
    first = trace.n_workers * np.concatenate([np.zeros(count, np.int64), pairs // max(1, count)])
    own = groups.weight * weights[first[table] + groups.sender]
    before, after = (np.bincount(table, each, len(groups)) for each in (groups.weight, own))
    weight = np.where(table >= count, own * (before / after)[table], groups.weight)
    operands = trace.operands.copy()
    operands[means, 1] = count + number
    return dataclasses.replace(trace, operands=operands, groups=dataclasses.replace(groups, weight=weight))


def relative_rates(trace: Trace, models: int) -> np.ndarray:
    """Return how many gradients each worker applied relative to the mean over workers, with shape ``(seeds, workers)``.

    A seed without any gradients gets the value 1 for all workers.

    ``models`` matters only for pipeline parallelism, where it is the number of pipelines per seed. All workers (stages) of one
    pipeline get the same value, which is their mean.
    """
    applied = trace.gradients_of_workers.reshape(len(trace.replicas), -1).astype(float)
    if trace.has_stages:
        whole = applied.reshape(len(applied), models, -1)
        applied = np.broadcast_to(whole.mean(2, keepdims=True), whole.shape).reshape(applied.shape)
    mean = applied.mean(1, keepdims=True)
    return np.where(mean > 0, applied / np.maximum(mean, 1e-300), 1.0)


def step_weights(
    algorithms: Sequence[Algorithm], environments: Sequence[Environment | None], dtype
) -> tuple[EdgeWeights | None, jax.Array | None]:
    """Collect the per-edge and per-worker factors with which an algorithm adapts its step sizes to a cluster.

    For example, an algorithm may give less weight to exchanges over edges with long delays, in order to stay stable.

    Returns:
        A pair ``(edge_factors, worker_factors)``. The first is a lookup table with the factor for the exchanges on each edge. The
        second is an array with the factor for each worker's updates, listing the workers seed by seed. Either is None if no such
        scaling is needed.
    """
    known = [
        environment
        for environment in environments
        if environment is not None and environment.exchanges_overlap is not None
    ]
    if len(known) < len(environments):
        return None, None
    pairs = list(zip(algorithms, known, strict=True))
    exchanges = [algorithm.exchange_weights(environment) for algorithm, environment in pairs]
    updates = [algorithm.update_weights(environment) for algorithm, environment in pairs]
    n, of_edges, of_workers = known[0].topology.n, None, None
    if any(weights is not None for weights in exchanges):
        of_edges = EdgeWeights.of(
            n, [environment.undirected.edges for environment in known], exchanges, dtype
        )
    if any(weights is not None for weights in updates):
        of_workers = jnp.asarray(
            np.concatenate([np.ones(n) if each is None else each for each in updates]), dtype
        )
    return of_edges, of_workers


ONE_MODEL = {"server": "a single global model at a server", "stage": "the stages of a pipeline"}
"""Descriptions, for error messages, of the ways to store a model other than one state per worker."""


def checked_shapes(program: Program, trace: Trace, algorithm: Algorithm, holder: str, served: bool) -> Shapes:
    """Check that an algorithm can run on a trace, and return the shapes of its states and messages.

    Raises:
        InvalidInput: The events were generated for another kind of algorithm or problem, or several devices were requested for an
            algorithm that does not keep one model per worker.
    """
    kind = name_in_messages(algorithm)
    own = [op for op in trace.ops if op.name in program.occurs and op.is_of_workers]
    sending = [op for op in own if op.messages or op.is_group]

    def reject(ops: Sequence[Op], conflict: str) -> None:
        names = ", ".join(op.name for op in ops)
        message = (
            f"The trace does not fit the algorithm. It has events ({names}) {conflict}. Use a trace that was generated for this "
            "kind of algorithm."
        )
        raise Conflict("trace", message, names)

    if own and holder != "worker" and not served:
        reject(own, f"that need one model per worker, but its other events need {ONE_MODEL[holder]}")
    if holder == "stage":
        _check_pipeline(trace, program.problem, algorithm)
    if program.mesh is not None and (served or holder != "worker"):
        message = (
            f"The batched executor can shard a run over {program.mesh.size} devices only if each worker has its own model, but "
            f"{kind} uses {ONE_MODEL['server' if served else holder]}. Set devices.count to 1."
        )
        raise Conflict("devices.count", message, program.mesh.size)
    if trace.persistent["server"] > 1 and program.active_groups():
        reject(
            program.active_groups(),
            "that synchronize all workers with one server, but it has several servers",
        )
    shapes = shapes_of(program.problem, algorithm)
    if served and shapes.server is None:
        syncs = [op for op in trace.ops if op.pattern == SYNC.pattern]
        reject(syncs, f"in which workers synchronize with a server, but {kind} has no server")
    if COLLECT.name in program.occurs and not isinstance(algorithm, QuorumAlgorithm):
        reject(
            [COLLECT],
            f"in which a server waits for a quorum before it replies, but {kind} does not support that",
        )
    if sending and shapes.message is None:
        reject(sending, f"in which workers send messages, but {kind} defines no message")
    return shapes


def _check_pipeline(trace: Trace, problem: Problem, algorithm: Algorithm) -> None:
    """Check that the events of a pipeline-parallel run fit the algorithm and the stages of the problem.

    An :class:`InvalidInput` is raised if the algorithm lacks the kind of backward pass that the events use, or if the events were
    generated for other stages.
    """
    stages, own = problem.stages.shapes, type(algorithm)
    broadcasts = broadcasts_errors(trace)
    if not isinstance(algorithm, StageAlgorithm) or algorithm.broadcasts_error != broadcasts:
        action, example = ("broadcasts the error", "DFA") if broadcasts else ("backpropagates", "PETRA")
        message = (
            f"The events were generated for a pipeline that {action}, but {own.__name__} does not support this kind of backward "
            f"pass. Use an algorithm that does, such as {example}."
        )
        raise Conflict("algorithm", message, own.__name__)
    sizes = {f"stage:{stage.kind}": 0 for stage in stages}
    for stage in stages:
        sizes[f"stage:{stage.kind}"] += trace.n_workers // len(stages)
    computed = {op for op in trace.ops if op.kind or not op.is_mark}
    if dict(trace.banks) != sizes or not computed <= {*pipeline_ops(stages), *feedback_ops(stages)}:
        message = (
            f"The event types of the trace ({', '.join(op.name for op in trace.ops)}) do not match the {len(stages)} pipeline "
            "stages of the problem. Use a trace that was generated for the same kinds, shapes and number of stages."
        )
        raise Conflict("trace", message)


def each(name: str, value: Any, count: int) -> tuple:
    """Return a tuple with one value for each of ``count`` seeds, given either a single value or a list of that length.

    If the list has another length, the error refers to the value as ``name``.
    """
    if not isinstance(value, list | tuple) or hasattr(value, "_fields"):
        return (value,) * count
    if len(value) != count:
        message = f"The list has length {len(value)}, but the number of seeds is {count}. Pass a single value or one per seed."
        raise Conflict(name, message)
    return tuple(value)


def resolved(algorithm: Algorithm, problem: Problem, environment: Environment | None) -> Algorithm:
    """Check that an algorithm can train a problem, and return a copy of the algorithm with all its step sizes set.

    Unset step sizes are derived from the problem and from the gradient and communication rates in ``environment``.
    """
    if not isinstance(algorithm, Algorithm):
        raise InvalidInput("algorithm", algorithm, "an instance of decentral.Algorithm")
    check_trains_model(problem, algorithm)
    if algorithm.feedback is not None:
        algorithm = dataclasses.replace(algorithm, feedback=as_feedback(algorithm.feedback))
        check_feedback(algorithm.feedback, algorithm.oracle, name_in_messages(algorithm), problem)
    return with_layouts(bound_to(algorithm.resolve(problem, environment), problem), problem)


def stack_algorithms(algorithms: Sequence[Algorithm], dtype) -> tuple[Algorithm, bool]:
    """Combine the algorithms of all seeds into one pytree.

    Returns:
        The pytree, and whether the hyperparameters differ between the seeds. If they differ, every leaf has a leading seed axis.
    """
    flat = [jax.tree.flatten(algorithm) for algorithm in algorithms]
    leaves, structure = flat[0]
    for _, other in flat:
        if other != structure:
            message = (
                f"The algorithms of all seeds need the same class and static fields, but {other} differs from {structure}. "
                "Vary only numeric hyperparameters between seeds, or run the algorithms separately."
            )
            raise Conflict("algorithm", message, other)
    # A scalar is broadcast if another replica has an array in its place, such as one step size per edge.
    columns = [
        np.stack(np.broadcast_arrays(*(np.asarray(one[k], dtype) for one, _ in flat)))
        for k in range(len(leaves))
    ]
    varies = any((column != column[:1]).any() for column in columns)
    chosen = [jnp.asarray(column if varies else column[0]) for column in columns]
    return jax.tree.unflatten(structure, chosen), varies
