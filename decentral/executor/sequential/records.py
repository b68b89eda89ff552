"""The metrics and final models of a run with the sequential executor."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.executor.base import (
    RunLayout,
    stacked_metrics,
)
from decentral.executor.devices import fetched
from decentral.executor.evaluation import (
    Models,
    algorithm_metrics,
    distance_metrics,
    loss_recorder,
    model_view,
)
from decentral.executor.sequential.initial import stage_places
from decentral.executor.sequential.interpreter import EventInterpreter, scalars
from decentral.executor.sequential.statistics import Moments, magnitude
from decentral.executor.sequential.store import Buffer, Element, Store
from decentral.executor.targets import Targets
from decentral.model.pipeline import pipeline_state
from decentral.results.model import FinalModels


class Recorder:
    """A reader of the states in an interpreter's store."""

    def __init__(self, layout: RunLayout, interpreter: EventInterpreter) -> None:
        self.layout = layout
        self.interpreter = interpreter
        self.devices = interpreter.store.devices

    def _model(self, store: Store, model: int) -> Element:
        """Fetch the state of one trained model from ``store``, the container of all states, as a flat sequence of arrays.

        ``model`` is an index among the models of all seeds. Depending on the algorithm, the state is that of a worker, that of a
        seed's first server, or the stacked states of a pipeline's stages.

        The arrays are reference-counted, so the caller must pass them to ``store.release`` afterward.
        """
        layout = self.layout
        if layout.holder != "stage":
            stride = layout.trace.persistent["server"] if layout.holder == "server" else 1
            return store.hold(store.elements[layout.holder, model * stride])
        stages = {
            bank: jax.tree.map(
                lambda *leaves: jnp.stack([jax.device_put(leaf, self.devices[0]) for leaf in leaves]),
                *(self._tree(layout.elements[bank], store.elements[place]) for place in places),
            )
            for bank, places in stage_places(self.layout, model).items()
        }
        network = layout.problems[model // layout.models].model
        assert network is not None
        initial = network.initial_state()
        return store.adopt(
            self.interpreter.packed(pipeline_state(layout.program.problem.stages, initial, stages))
        )

    def _tree(self, shapes: Any, element: Iterable[Buffer]) -> Any:
        return self.interpreter.packing(shapes).unpack([buffer.value for buffer in element])

    def _view_routine(self, interpreter: EventInterpreter) -> Any:
        program, (index, elapsed, _) = self.layout.program, interpreter.scalar_shapes()

        def compute(context, replica, elapsed, state):
            return model_view(program.algorithm_of(context, replica), state, elapsed)

        return interpreter.routine("view", compute, [index, elapsed, self.layout.state_shapes])

    def _view(self, interpreter: EventInterpreter, model: int, elapsed: float) -> list[Element]:
        """Extract from one model's state everything that the metrics need.

        ``model`` is an index among the models of all seeds, and ``elapsed`` is the time since that model's last update.

        Returns:
            A list of four items, whose arrays the caller must free with ``interpreter.store.release``.

            * The parameters right after the last update.
            * The parameters at the current time. They differ only if the algorithm changes its state continuously between
              updates.
            * The number of messages sent.
            * The metrics that the algorithm itself defines.
        """
        layout, state = self.layout, self._model(interpreter.store, model)
        numbers = [scalars([model // layout.models], np.int32), scalars([elapsed], layout.dtype)]
        device = interpreter.placement.of_worker(model) if layout.holder == "worker" else 0
        view = interpreter.runner.run(
            self._view_routine(interpreter), [interpreter.context, *numbers, state], device
        )
        interpreter.store.release(state)
        return view

    def measure(
        self, elapsed: np.ndarray, members: np.ndarray | None, model_metrics: Callable
    ) -> dict[str, np.ndarray]:
        layout, record, summaries = self.layout, self.layout.record, []
        targets = layout.targets.among(layout.among_models(members))

        def models(replica: int) -> Iterator[tuple[int | None, Any]]:
            return self._summarize(replica, elapsed, targets, summaries)

        # Diverging states overflow, which the caller reports from the values.
        with np.errstate(all="ignore"):
            if layout.program.model_state is not None:
                losses = model_metrics(models, members, self.devices[0])
            else:
                found = [dict(models(replica)) for replica in range(layout.replicas)]
                losses = self._losses(found, targets) if record.evaluate else {}
            finite = np.asarray(
                np.isfinite(self.magnitudes()).reshape(layout.replicas, -1).all(1), np.float64
            )
        return stacked_metrics(summaries) | {"finite": finite} | losses

    def _summarize(
        self, replica: int, elapsed: np.ndarray, targets: Targets, summaries: list
    ) -> Iterator[tuple[int | None, Any]]:
        """Go through the models of one seed in order to compute its metrics, and yield those whose loss should be evaluated.

        The same pass computes the metrics that need no data, such as the consensus distance. They are not yielded, but appended
        to ``summaries`` as one dictionary.

        Args:
            replica: The position of the seed in the run.
            elapsed: The time since the last update of each model of the run.
            targets: The optima, the workers that are up, and those to evaluate individually.
            summaries: The list that receives the dictionary of metrics.

        Yields:
            Pairs ``(worker, parameters)``. For the average of the workers that are up, ``worker`` is None.
        """
        layout = self.layout
        store = self.interpreter.store
        members = np.ones(layout.models, bool) if targets.members is None else targets.members[replica]
        routine, structure = (
            self._view_routine(self.interpreter),
            self.interpreter.packing(self.layout.parameter_shapes),
        )
        stored, flowed = Moments(structure, self.devices[0]), Moments(structure, self.devices[0])
        sources = [[routine.kernel.first_equal[k] for k in routine.results[part]] for part in (0, 1)]
        stored = flowed if sources[0] == sources[1] else stored
        evaluated = set(np.asarray(targets.recorded)[replica].tolist()) if layout.record.evaluate else set()
        reported = []
        for worker in range(layout.models):
            model = replica * layout.models + worker
            view = self._view(self.interpreter, model, elapsed[model])
            if members[worker]:
                flowed.add(view[1])
                if stored is not flowed:
                    stored.add(view[0])
            reported.append(
                [routine.tree(k, [np.asarray(buffer.value) for buffer in view[k]]) for k in (2, 3)]
            )
            if worker in evaluated and members[worker]:
                yield worker, self._tree(self.layout.parameter_shapes, view[1])
            store.release(buffer for part in view for buffer in part)
        optimum = (
            jax.tree.map(lambda leaf: leaf[replica], targets.optimum)
            if layout.per_problem
            else targets.optimum
        )
        weighted = jax.tree.map(lambda leaf: leaf[replica], targets.weighted_optimum)
        sent, own = jax.tree.map(lambda *values: np.array([values], np.float64), *reported)
        metrics = {name: values[0] for name, values in algorithm_metrics(sent, own, members[None]).items()}
        summaries.append(distance_metrics(stored, flowed, optimum, weighted) | metrics)
        if layout.record.evaluate:
            yield None, flowed.mean

    def _losses(self, found: Sequence[dict[int | None, Any]], targets: Targets) -> dict[str, np.ndarray]:
        """Evaluate the loss and the other metrics that need data, and return them by name with one value per seed.

        ``found`` holds the parameters to evaluate, as one dictionary per seed. Each key is the index of a worker, or None for the
        average of the workers' parameters.

        For a ``ModelProblem``, use ``model_metrics`` instead of this method.
        """
        layout = self.layout
        context = layout.context
        no_workers = jax.tree.map(
            lambda leaf: np.zeros((0, *leaf.shape), leaf.dtype), self.layout.parameter_shapes
        )
        recorded = []
        for parameters, workers in zip(found, np.asarray(targets.recorded).tolist(), strict=True):
            # The average fills the place of a worker that is down, so that the shapes stay the same.
            of_workers = [parameters.get(worker, parameters[None]) for worker in workers]
            recorded.append(_stack(of_workers) if workers else no_workers)
        means = _stack([parameters[None] for parameters in found])
        is_up = None if targets.members is None else np.take_along_axis(targets.members, targets.recorded, 1)
        models = Models(means, _stack(recorded), is_up)
        problem, norm = layout.program.problem, layout.record.gradient_norm
        metrics = loss_recorder(problem, layout.per_problem, norm)(
            models, context.shards, targets.validation, targets.optimal_value
        ).as_dict()
        return metrics

    def _trees(self, bank: str | None) -> list[Any]:
        """Return the algorithm's current states as a list of pytrees.

        ``bank`` is ``"worker"`` for the states of all workers, or ``"server"`` for those of all servers. With None, the list has
        one state per trained model, whether a worker, a server or a pipeline holds it.
        """
        layout, store = self.layout, self.interpreter.store
        if bank is not None:
            return [
                self._tree(layout.elements[bank], store.elements[bank, k])
                for k in range(layout.state_banks[bank])
            ]
        trees = []
        for model in range(layout.models * layout.replicas):
            state = self._model(store, model)
            trees.append(self._tree(self.layout.state_shapes, state))
            store.release(state)
        return trees

    def states(self, select: Callable[[Any], Any] = lambda state: state, bank: str | None = None) -> Any:  # noqa: D102
        return _stack([select(tree) for tree in self._trees(bank)])

    def magnitudes(self) -> np.ndarray:  # noqa: D102
        states = [jax.tree.leaves(tree) for tree in self._trees(None)]
        found = {
            key: magnitude(leaf)
            for key, leaf in {id(leaf): leaf for state in states for leaf in state}.items()
        }
        return np.array([max((found[id(leaf)] for leaf in state), default=0.0) for state in states])

    def final(  # noqa: D102
        self, models: slice, algorithms: Sequence[Algorithm], elapsed: np.ndarray
    ) -> tuple[Callable[[], Any], Callable[[], FinalModels]]:
        count, parameters = self.layout.models, []
        for model in range(models.start, models.stop):
            view = self._view(self.interpreter, model, elapsed[model])
            parameters.append([buffer.value for buffer in view[1]])
            self.interpreter.store.release(buffer for part in view for buffer in part)
        states, parameters = _on_host((self._trees(None)[models], parameters))
        parameters = self.interpreter.packing(self.layout.parameter_shapes).unpack_each(parameters)
        found = FinalModels.of_workers(
            [parameters[first : first + count] for first in range(0, len(parameters), count)]
        )
        return partial(_stack, states), lambda: found


def _stack(trees: Sequence[Any]) -> Any:
    return jax.tree.map(lambda *leaves: np.stack(leaves), *fetched(list(trees)))


def _on_host(tree: Any) -> Any:
    """Convert the leaves of a pytree to NumPy arrays, transferring an array that occurs several times only once.

    On a CPU, the NumPy arrays are views and not copies.
    """
    distinct = {id(leaf): leaf for leaf in jax.tree.leaves(tree)}
    found = {key: fetched(leaf) for key, leaf in distinct.items()}
    return jax.tree.map(lambda leaf: found[id(leaf)], tree)
