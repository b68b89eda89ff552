"""The metrics of a run with the sequential executor.

Every rank reduces the states of its own workers and evaluates a share of the samples. All ranks end up with the
same numbers, so they agree on whether the run has diverged.

A *rank* is one process of a job, and a *replica* is the workers of one seed. ``members`` are the workers that are up, and
``recorded`` those that are selected for individual evaluation. *Stored* parameters are those after the last update, and
*flowed* ones have been advanced to the current time. A *view* is a pytree in buffers that its receiver must release.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from decentral import ranks
from decentral.executor.base import model_state_of
from decentral.executor.evaluation import (
    WORKER_METRICS,
    Models,
    distance_metrics,
    loss_recorder,
    over_workers,
    with_worker_metrics,
    worker_metrics,
)
from decentral.executor.model_metrics import batch_metrics, gradient_metrics, log_of, stacked_metrics
from decentral.executor.sequential.gathering import gather, gather_numbers, stack
from decentral.executor.sequential.statistics import Moments, magnitudes
from decentral.executor.sequential.views import StateReader, View
from decentral.pytrees import PyTree


class Reduction(NamedTuple):
    """The summary of one seed's models.

    Attributes:
        mean: The average parameters of the workers that are up.
        distances: The metrics that are distances. They are empty except on the rank that holds ``mean``.
        reported: The algorithm's own numbers for each model.
    """

    mean: View
    distances: dict[str, float]
    reported: list[View]


def model_magnitudes(reader: StateReader) -> np.ndarray:
    """Return the largest absolute value in each model's state, which is infinite if any value is not finite."""
    return magnitudes(reader.store, [reader.places(model) for model in range(reader.count())])


class Measurement:
    """One evaluation of the metrics, with the arguments of ``Executor.measure``."""

    def __init__(self, reader: StateReader, elapsed: np.ndarray, members: np.ndarray | None) -> None:
        self._reader = reader
        self._layout = reader.layout
        self._store = reader.store
        self._elapsed = elapsed
        self._members = members
        self._targets = self._layout.targets.among(self._layout.among_models(members))
        self._recorded = np.asarray(self._targets.recorded)
        # A rank evaluates on one device, which is the only one that needs the samples.
        self._device = self._store.local_devices[0]

    @np.errstate(all="ignore")  # Diverging states overflow, which the caller reports from the values.
    def metrics(self) -> dict[str, np.ndarray]:
        """Return all metrics by name, with one value per seed."""
        layout = self._layout
        is_finite = np.isfinite(model_magnitudes(self._reader)).reshape(layout.replicas, -1).all(1)
        distances = []
        reported = []
        of_workers = []

        def means() -> Iterator[View]:
            """Reduce the next seed only after the caller has released the mean of the previous one."""
            for replica in range(layout.replicas):
                reduction = self.reduce(replica)
                distances.append(reduction.distances)
                reported.extend(reduction.reported)
                of_workers.append(self._worker_metrics(replica, reduction.mean))
                yield reduction.mean

        losses = self._losses(means())  # This also fills the three lists.
        metrics = _distances_on_all_ranks(distances)
        # The algorithm's reports and the logs of the training batches are gathered together.
        gathered = gather_numbers(self._store, reported + self._logs())
        reports = gathered[: len(reported)]
        logs = gathered[len(reported) :]
        algorithm_values = jax.tree.map(
            lambda *values: np.array(values, np.float64).reshape(layout.replicas, -1), *reports
        )
        worker_values = stacked_metrics(of_workers) | algorithm_values
        metrics |= over_workers(worker_values, self._targets.members)
        metrics["finite"] = np.asarray(is_finite, np.float64)
        metrics |= losses
        if logs:
            metrics |= batch_metrics(layout, stack(logs), self._members)
        return metrics

    def reduce(self, replica: int) -> Reduction:
        """Summarize the models of one seed in a single pass. This also works in a dry run."""
        reader = self._reader
        members = set(reader.of_replica(replica, self._targets.members))
        flowed = Moments(reader.runner, self._layout.dtype)
        stored = None
        reported = []
        for index in reader.of_replica(replica, members=None):
            model = reader.model(index, self._elapsed[index])
            reported.append(model.reported)
            if index not in members:
                self._store.release(model.stored.buffers + model.flowed.buffers)
                continue
            flowed.add(model.flowed)
            # There are no stored parameters if they never differ from the flowed ones.
            if model.stored.buffers:
                stored = stored or Moments(reader.runner, self._layout.dtype)
                stored.add(model.stored)
        distances = self._distances(replica, stored or flowed, flowed)
        if stored is not None:
            self._store.release(stored.finish().buffers)
        return Reduction(flowed.finish(), distances, reported)

    def _distances(self, replica: int, stored: Moments, flowed: Moments) -> dict[str, float]:
        stored.move_to(flowed.mean.device)
        if not self._store.computes_on(flowed.mean.device):
            return {}
        targets = self._targets
        optimum = _row(targets.optimum, replica) if self._layout.per_problem else targets.optimum
        return distance_metrics(stored, flowed, optimum, _row(targets.weighted_optimum, replica))

    def _worker_metrics(self, replica: int, mean: View) -> dict[str, np.ndarray]:
        """Evaluate ``WORKER_METRICS`` in a second pass over one seed's models, with one value per model."""
        if not WORKER_METRICS:
            return {}
        reader = self._reader
        mean_params = self._copy_on_all_ranks(mean)
        of_this_rank = []
        for index in reader.of_replica(replica, members=None):
            params = reader.parameters(index, self._elapsed[index])
            if self._store.is_local(params.device):
                of_this_rank.append((index, _as_json(worker_metrics(self._tensors(params), mean_params))))
            self._store.release(params.buffers)
        by_worker = dict(itertools.chain(*ranks.all_gather(of_this_rank, "the workers' metrics")))
        return stacked_metrics([by_worker[index] for index in sorted(by_worker)])

    def _logs(self) -> list[View]:
        if self._layout.program.model_state is None:
            return []
        bank = self._layout.log_bank
        return [self._reader.part(log_of, index, bank) for index in range(self._reader.count(bank))]

    def _losses(self, means: Iterator[View]) -> dict[str, np.ndarray]:
        """Compute the metrics that need data, and release the average model of each seed."""
        if not self._layout.record.evaluate:
            self._store.release(buffer for mean in means for buffer in mean.buffers)
            return {}
        if self._layout.program.model_state is None:
            return self._objective_losses(means)
        return stacked_metrics([self._model_losses(replica, mean) for replica, mean in enumerate(means)])

    def _objective_losses(self, means: Iterator[View]) -> dict[str, np.ndarray]:
        """Evaluate a problem without a model, which rank 0 does in one call for all seeds and selected workers."""
        layout = self._layout
        targets = self._targets
        # The indices count over all seeds, and have the shape (seeds, selected workers).
        indices = self._recorded + layout.models * np.arange(layout.replicas)[:, None]
        selected = (
            self._reader.parameters(index, self._elapsed[index]) for index in indices.ravel().tolist()
        )
        trees = gather(self._store, itertools.chain(means, selected), to_all=False)
        metrics = {}
        if ranks.is_first():
            # The stack has each seed's mean, followed by the selected workers of all seeds.
            stacked = stack(trees)
            models = Models(
                mean=_row(stacked, slice(layout.replicas)),
                recorded=jax.tree.map(
                    lambda leaf: leaf[layout.replicas :].reshape(indices.shape + leaf.shape[1:]), stacked
                ),
                is_up=None if targets.members is None else targets.members.ravel()[indices],
            )
            evaluate = loss_recorder(layout.program.problem, layout.per_problem, layout.record.gradient_norm)
            metrics = evaluate(
                models, layout.context.shards, targets.validation, targets.optimal_value
            ).as_dict()
        shared = ranks.broadcast(_as_json(metrics), "the losses")
        return {name: np.array(values, np.float64) for name, values in shared.items()}

    def _model_losses(self, replica: int, mean: View) -> dict[str, Any]:
        """Evaluate one seed of a ``ModelProblem``."""
        state = self._on_all_ranks(self._mean_model_state(replica))
        of_this_rank = (self._evaluate_mean(replica, mean, state), self._evaluate_own_workers(replica, state))
        of_ranks = ranks.all_gather(of_this_rank, "the losses")
        of_mean, _ = of_ranks[0]
        by_worker = dict(entry for _, entries in of_ranks for entry in entries)
        of_workers = stack([by_worker[index] for index in sorted(by_worker)]) if by_worker else {}
        return with_worker_metrics(of_mean, of_workers)

    def _mean_model_state(self, replica: int) -> View:
        reader = self._reader
        bank = self._layout.model_state_bank
        moments = Moments(reader.runner, self._layout.dtype)
        for index in reader.of_replica(replica, self._layout.among_model_states(self._members), bank):
            moments.add(reader.part(model_state_of, index, bank))
        return moments.finish()

    def _evaluate_mean(self, replica: int, mean: View, state: PyTree) -> dict[str, Any]:
        """Evaluate the average model together with the other ranks. Only rank 0 gets all of its metrics."""
        problem: Any = self._layout.problems[replica]
        device = self._store.devices[self._device]
        params = self._on_all_ranks(mean)
        splits = problem.evaluated_splits()
        metrics = problem.evaluator.batchwise_metrics(params, state, splits, device, is_shared=True)
        if ranks.is_first():
            metrics |= gradient_metrics(self._layout, replica, params, state, device)
        return _as_json(metrics)

    def _evaluate_own_workers(self, replica: int, mean_state: PyTree) -> list[tuple[int, dict[str, Any]]]:
        """Evaluate the selected models that are on this rank, and return the index and the metrics of each."""
        layout = self._layout
        reader = self._reader
        problem: Any = layout.problems[replica]
        device = self._store.devices[self._device]
        splits = problem.evaluated_splits(of_workers=True)
        selected = set(self._recorded[replica].tolist())
        results = []
        for index in reader.of_replica(replica, self._targets.members):
            if index % layout.models not in selected:
                continue
            # All ranks must make the same reads, even of models that they do not evaluate.
            params = reader.parameters(index, self._elapsed[index])
            own_state = reader.part(model_state_of, index)
            if self._store.is_local(params.device):
                state = mean_state if layout.holder == "server" else self._tensors(own_state)
                metrics = problem.evaluator.batchwise_metrics(self._tensors(params), state, splits, device)
                results.append((index, _as_json(metrics)))
            self._store.release(params.buffers + own_state.buffers)
        return results

    def _on_all_ranks(self, view: View) -> PyTree:
        """Give every rank the tensors of a view, and release it."""
        tensors = self._copy_on_all_ranks(view)
        self._store.release(view.buffers)
        return tensors

    def _copy_on_all_ranks(self, view: View) -> PyTree:
        copies = self._store.broadcast(view.buffers, [view.device, *range(ranks.count())])
        tensors = self._tensors(view._replace(buffers=copies[self._device]))
        self._store.release(itertools.chain(*copies.values()))
        return tensors

    def _tensors(self, view: View) -> PyTree:
        """Return the tensors of one of this rank's views on the device that evaluates."""
        return view.packing.unpack(self._store.values(view.buffers, self._device))


def _distances_on_all_ranks(distances: list[dict[str, float]]) -> dict[str, np.ndarray]:
    """Stack the distances of all seeds. Those of a seed are empty except on the rank that has computed them."""
    by_rank = ranks.all_gather(distances, "the distances between the models")
    return stacked_metrics([next(filter(None, answers)) for answers in zip(*by_rank, strict=True)])


def _row(tree: PyTree, index: int | slice) -> PyTree:
    return jax.tree.map(lambda leaf: np.asarray(leaf)[index], tree)


def _as_json(metrics: Mapping[str, Any]) -> dict[str, Any]:
    return {name: np.asarray(value, np.float64).tolist() for name, value in metrics.items()}
