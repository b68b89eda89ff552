"""The built-in tasks of meta-training, with a single worker or with a distributed run."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.pytrees import PyTree, pytree, static
from decentral._internal.random_keys import Draw
from decentral.algorithm import Algorithm, Optimizer
from decentral.cluster import Cluster
from decentral.errors import InvalidInput, check_integer
from decentral.optimizer.base import as_optimizer
from decentral.optimizer.meta_parameters import MetaParameters
from decentral.problem import Problem
from decentral.protocol import Protocol
from decentral.protocol.stop import AnyStop
from decentral.results.record import Record
from decentral.simulation.inputs import setup_of
from decentral.simulation.simulation import Simulation
from decentral.simulation.traces import with_events
from decentral.simulation.unroll import Chunk, Moment, Unroll
from decentral.topology import Topology


@pytree
class ProblemTask:
    """A task in which a single worker trains a problem's model with the learned optimizer.

    Each episode (inner training run) uses one of the data sets in ``shards``, drawn at random. The
    loss of a step is the loss on its mini-batch before the update.

    Args:
        problem: The problem to train.
        optimizer: An ``Optimizer("learned", ...)``. Its ``parametrization`` must match that of the
            problem's model, which is either standard or µP (the maximal update parametrization).
            Its weights (meta-parameters) are only a placeholder, which meta-training replaces.
        shards: The data sets from which the episodes draw, stacked along a leading axis. By
            default, the data of each of the problem's workers is one data set. Use
            ``decentral.problem.stack_shards`` to combine the data of several problems.
        name: The name of the task in tables, files and messages. The default is the problem's name.

    Raises:
        InvalidInput: The optimizer is not a learned one, or it uses µP and the model does not.
    """

    problem: Problem = static()
    optimizer: Optimizer
    shards: PyTree = None
    name: str = static(default="")
    max_steps = None  # An episode may have any length.

    def __post_init__(self) -> None:
        optimizer = as_optimizer(self.optimizer)
        if optimizer.kind != "learned":
            advice = "Only a learned optimizer has meta-parameters."
            raise InvalidInput("task.optimizer.kind", optimizer.kind, "'learned'", advice)
        bound = jax.tree.map(
            lambda leaf: jnp.asarray(leaf, self.problem.dtype), optimizer.bound_to(self.problem)
        )
        object.__setattr__(self, "optimizer", bound)
        if self.shards is None:
            object.__setattr__(self, "shards", self.problem.device_shards)
        object.__setattr__(self, "name", self.name or self.problem.name)

    @property
    def parametrization(self) -> str:
        """The parametrization of the optimizer, which the trained meta-parameters record."""
        return self.optimizer.parametrization

    def start(self, meta: PyTree, key: jax.Array) -> PyTree:
        """Start an episode with a freshly initialized model and a random data set.

        Args:
            meta: The meta-parameters of the learned optimizer.
            key: The JAX key that determines the initialization, the data set and the mini-batches.

        Returns:
            The episode's state, which is a tuple of the model's parameters, the optimizer's state,
            the index of the data set, the key of the mini-batches, and the step count.
        """
        init_key, data_key, batch_key = jax.random.split(key, 3)
        params = self.problem.initial(init_key)
        optimizer_state = self.optimizer.with_meta_parameters(meta).transformation().init(params)
        worker = jax.random.randint(
            data_key, (), 0, len(jax.tree.leaves(self.shards)[0]), jnp.int32
        )
        return params, optimizer_state, worker, batch_key, jnp.zeros((), jnp.uint32)

    def step(self, meta: PyTree, state: PyTree) -> tuple[PyTree, jax.Array]:
        """Take one training step: compute a mini-batch gradient and apply the learned optimizer.

        Args:
            meta: The meta-parameters of the learned optimizer.
            state: The state of the training run, from :meth:`start` or from the previous step.

        Returns:
            The new state, and the loss on the mini-batch before the update.
        """
        params, optimizer_state, worker, key, count = state
        loss, gradient = self.problem.value_and_gradient(params, self.shards, worker, key, count)
        optimizer = self.optimizer.with_meta_parameters(meta)
        params, optimizer_state = optimizer.descend(params, gradient, optimizer_state)
        return (params, optimizer_state, worker, key, count + 1), loss


@pytree
class TraceTask:
    """A task in which the workers of a distributed run train with the learned optimizer.

    The run follows a fixed trace, which is a sequence of events such as gradients and exchanges.
    The trace is divided into chunks of consecutive events, and one step of the task executes one
    chunk. The loss of the step is the mean mini-batch loss of all workers' models at the end of the
    chunk. Each model is evaluated on the data of a randomly drawn worker, so this loss estimates
    the global objective.

    Every episode (inner training run) has the same events, but its own initialization and
    mini-batches. Create the task with :func:`trace_task`.

    Args:
        name: The name of the task in tables and messages.
        unroll: An ``Unroll`` object, which executes the run one chunk at a time.
        chunks: The events of the run, divided into chunks.
    """

    name: str = static()
    unroll: Unroll = static()
    chunks: Chunk | None = None  # type: ignore[assignment]

    @property
    def max_steps(self) -> int:
        """The largest number of steps in an episode (one training run with the learned optimizer).

        The run's events are divided into this many chunks, and each step executes one chunk.
        """
        return self.unroll.n_chunks

    @property
    def parametrization(self) -> str | None:
        """The parametrization of the learned optimizers, or None if they differ."""
        nodes = jax.tree.leaves(self.unroll.algorithm, is_leaf=_is_learned)
        used = {node.parametrization for node in nodes if _is_learned(node)}
        return used.pop() if len(used) == 1 else None

    def start(self, meta: MetaParameters, key: jax.Array) -> tuple[Moment, jax.Array]:
        """Start an episode, which is one distributed training run with the learned optimizer.

        Args:
            meta: The meta-parameters of the learned optimizer.
            key: The JAX key that determines the initial model and the mini-batches.

        Returns:
            The state of the run before its first event, and the number of steps taken so
            far, which is 0.
        """
        return self.unroll.start(self._algorithm(meta), key), jnp.zeros((), jnp.int32)

    def step(
        self, meta: MetaParameters, state: tuple[Moment, jax.Array]
    ) -> tuple[PyTree, jax.Array]:
        """Advance the distributed run by one step, which is the next chunk of events.

        Args:
            meta: The meta-parameters of the learned optimizer.
            state: The state of the run, from :meth:`start` or from the previous step.

        Returns:
            The new state, and the mean mini-batch loss of the workers' models after these events.
        """
        algorithm = self._algorithm(meta)
        run_state, step = state
        chunk = jax.tree.map(lambda column: column[step], self.chunks)
        run_state = self.unroll.advance(algorithm, run_state, chunk)
        models = self.unroll.models(algorithm, run_state, chunk)
        simulation = self.unroll.simulation
        problem = simulation.problems[0]
        context = simulation.layout.context
        n_workers = simulation.trace.n_workers
        objective_weights = problem.worker_weights(context.shards)

        def evaluate(params, key, seed_index):
            """Return a model's loss on a mini-batch of a random worker of its seed."""
            key = jax.random.fold_in(jax.random.fold_in(key, int(Draw.META_LOSS)), step)
            worker_key, batch_key = jax.random.split(key)
            # The workers of all seeds are numbered consecutively.
            worker = seed_index * n_workers + jax.random.randint(
                worker_key, (), 0, n_workers, jnp.int32
            )
            shard = context.shard_of[worker]
            batch_index = jnp.zeros((), jnp.uint32)
            loss, _ = problem.value_and_gradient(
                params, context.shards, shard, batch_key, batch_index
            )
            return (
                loss
                if objective_weights is None
                else loss * objective_weights[shard].astype(loss.dtype)
            )

        # Select one worker per model: every worker, or the first of each seed if
        # they share a model.
        workers_per_model = n_workers // simulation.layout.holders.per_seed
        model_owners = jnp.arange(0, len(context.keys), workers_per_model, jnp.int32)
        losses = jax.vmap(evaluate)(models, run_state.keys[model_owners], model_owners // n_workers)
        is_up = None if chunk.members is None else chunk.members.ravel()
        return (run_state, step + 1), losses.mean(where=is_up)

    def _algorithm(self, meta: MetaParameters) -> Algorithm:
        """Return the run's algorithm with these meta-parameters in its learned optimizers."""
        return jax.tree.map(
            lambda node: node.with_meta_parameters(meta) if _is_learned(node) else node,
            self.unroll.algorithm,
            is_leaf=_is_learned,
        )


def trace_task(
    problem: Problem,
    topology: Topology,
    algorithm: Algorithm,
    protocol: Protocol | None = None,
    *,
    cluster: Cluster | None = None,
    stop: AnyStop | float,
    steps: int,
    seeds: int | Sequence[int] = 1,
    name: str | None = None,
) -> TraceTask:
    """Create a task that meta-trains a learned optimizer inside a distributed run.

    The run is described by the same arguments as in :func:`decentral.simulate`. Its trace (the
    sequence of gradients and messages) is simulated once and then reused. Every episode (inner
    training run) of the meta-training replays it with a newly initialized model.

    Args:
        problem: A finite-sum problem, that is, a mean of losses over samples. Every worker must
            hold the whole model.
        topology: The communication graph.
        algorithm: An algorithm with one or more learned optimizers. Their meta-parameters (weights)
            are only placeholders, which meta-training replaces.
        protocol: The rule for when workers compute and communicate.
        cluster: The compute times, links and failures.
        stop: The length of the run: simulated seconds, a ``StopAtTime`` or a ``StopAtGradients``.
        steps: The number of steps in the longest possible episode. The trace is divided into this
            many chunks of consecutive events, and one step of an episode executes one chunk.
        seeds: The number of seeds, or a list of seeds. Each seed gives an independent copy of the
            run with its own events.
        name: The name of the task. The default combines the names of the problem and the algorithm.

    Returns:
        The task, which can be passed to :func:`meta_train`.

    Raises:
        InvalidInput: The algorithm has no learned optimizer, the problem is not a finite sum or
            splits the model over several workers, or ``steps`` exceeds the number of
            events in the trace.
    """
    if (
        not isinstance(problem, Problem)
        or problem.samples_per_epoch is None
        or problem.workers_per_model > 1
    ):
        allowed = "a finite-sum problem in which every worker holds the whole model"
        raise InvalidInput(
            "problem",
            getattr(problem, "name", problem),
            allowed,
            "Use a problem such as problem.mlp.",
        )
    check_integer("steps", steps)
    setup = setup_of(
        problem,
        topology,
        algorithm,
        protocol,
        cluster=cluster,
        stop=stop,
        seeds=seeds,
        record=Record(count=1, evaluate=False),
        executor="batched",
    )
    (setup,) = with_events([setup])
    if not any(map(_is_learned, jax.tree.leaves(setup.algorithms[0], is_leaf=_is_learned))):
        allowed = 'an algorithm with Optimizer("learned", ...) in it'
        raise InvalidInput(
            "algorithm",
            type(algorithm).__name__,
            allowed,
            "Only a learned optimizer has meta-parameters.",
        )
    events = len(setup.trace)
    if steps > events:
        raise InvalidInput(
            "steps",
            steps,
            f"at most {events}, the number of events in the simulated run",
            "Each step of the task needs at least one event of the run. Use fewer steps, or "
            "lengthen the run with stop.",
        )
    # Chunks of equal duration would have different numbers of events and would need padding.
    chunk_ends = np.linspace(0, events, steps + 1).round().astype(int)[1:]
    record = Record(events=tuple(chunk_ends.tolist()), evaluate=False)
    unroll = Unroll(Simulation(dataclasses.replace(setup, record=record)))
    return TraceTask(name or f"{problem.name}, {setup.name}", unroll, unroll.chunks)


def _is_learned(node: object) -> bool:
    return isinstance(node, Optimizer) and node.kind == "learned"
