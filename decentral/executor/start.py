"""The initial parameters, states and random keys of a run's workers and servers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.arrays import check_storable, unwrap_keys, wrap_keys
from decentral.data.conversion import as_array
from decentral.errors import Conflict, InvalidInput
from decentral.executor.program import KEPT_PROGRAMS, ExecutionContext, Program
from decentral.optimizer.noise import own_noise
from decentral.problem import Problem
from decentral.random_keys import Draw, worker_keys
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

    return jax.jit(states_at)
