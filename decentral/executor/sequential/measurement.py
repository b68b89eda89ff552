"""The metrics of a run with the sequential executor.

Every rank reduces the states of its own workers and evaluates a share of the samples. All ranks end
up with the same numbers, so they agree on whether the run has diverged.

``recorded`` are the workers that are selected for individual evaluation. The receiver of a view
must release it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from decentral._internal import ranks
from decentral._internal.pytrees import PyTree
from decentral.executor.base import global_state_of, has_several, model_state_of
from decentral.executor.evaluation import distance_metrics, over_workers
from decentral.executor.model_metrics import alignments, batch_metrics, log_of
from decentral.executor.sequential.gathering import gather_numbers, stack
from decentral.executor.sequential.statistics import Moments, magnitudes
from decentral.executor.sequential.views import StateReader, View
from decentral.problem.derived import of_each_worker
from decentral.problem.evaluation import stacked_metrics, with_worker_metrics


class Reduction(NamedTuple):
    """The summary of one seed's models.

    Attributes:
        mean: The global model, or else the average parameters of the workers that are up.
        distances: The metrics that are distances. They are empty except on the rank
            that holds ``mean``.
        reported: The algorithm's own numbers for each model.
    """

    mean: View
    distances: dict[str, float]
    reported: list[View]


def model_magnitudes(reader: StateReader) -> np.ndarray:
    """Return the largest absolute value in each model's state, or infinity if any is NaN."""
    return magnitudes(reader.store, [reader.places(model) for model in range(reader.count())])


class Measurement:
    """One evaluation of the metrics, with the arguments of ``Executor.measure``."""

    def __init__(
        self,
        reader: StateReader,
        elapsed: np.ndarray,
        members: np.ndarray | None,
        *,
        is_last: bool = False,
    ) -> None:
        self._reader = reader
        self._layout = reader.layout
        self._store = reader.store
        self._elapsed = elapsed
        self._members = members
        self._is_last = is_last
        self._targets = self._layout.targets.among(self._layout.among_models(members))
        self._recorded = np.asarray(self._targets.recorded)
        if not (is_last or self._layout.tracks_workers):
            self._recorded = self._recorded[:, :0]
        # A rank evaluates on one device, which is the only one that needs the samples.
        self._device = self._store.local_devices[0]

    # Diverging states overflow, which the caller reports from the values.
    @np.errstate(all="ignore")
    def metrics(self) -> dict[str, np.ndarray]:
        """Return all metrics by name, with one value per seed."""
        layout = self._layout
        is_finite = np.isfinite(model_magnitudes(self._reader)).reshape(layout.n_seeds, -1).all(1)
        distances = []
        reported = []
        losses = []
        # Each seed's average model is released before the next one is computed.
        for seed_index in range(layout.n_seeds):
            reduction = self.reduce(seed_index)
            distances.append(reduction.distances)
            reported += reduction.reported
            losses.append(self._losses(seed_index, reduction.mean))
        metrics = _distances_on_all_ranks(distances)
        # The algorithm's reports and the logs of the training batches are gathered together.
        gathered = gather_numbers(self._store, reported + self._logs())
        reports = gathered[: len(reported)]
        logs = gathered[len(reported) :]
        algorithm_values = jax.tree.map(
            lambda *values: np.array(values, np.float64).reshape(layout.n_seeds, -1), *reports
        )
        metrics |= over_workers(algorithm_values, self._targets.members)
        metrics["finite"] = np.asarray(is_finite, np.float64)
        metrics |= stacked_metrics(losses)
        if logs:
            metrics |= batch_metrics(layout, stack(logs), self._members)
        return metrics

    def reduce(self, seed_index: int) -> Reduction:
        """Summarize the models of one seed in a single pass. This also works in a dry run."""
        reader = self._reader
        members = set(reader.of_seed(seed_index, self._targets.members))
        # A model has no stored parameters if they never differ from the flowed ones, and no shared
        # ones without a global model.
        moments = defaultdict(partial(Moments, reader.runner, self._layout.dtype))
        reported = []
        for index in reader.of_seed(seed_index, members=None):
            views = reader.model(index, self._elapsed[index])._asdict()
            reported.append(views.pop("reported"))
            for kind, view in views.items():
                if index in members and view.buffers:
                    moments[kind].add(view)
                else:
                    self._store.release(view.buffers)
        for other in moments.values():
            other.move_to(moments["flowed"].view.device)
        distances = self._distances(seed_index, **moments)
        judged = moments.pop("shared", None) or moments.pop("flowed")
        for other in moments.values():
            self._store.release(other.finish().buffers)
        return Reduction(judged.finish(), distances, reported)

    def _distances(
        self,
        seed_index: int,
        flowed: Moments,
        stored: Moments | None = None,
        shared: Moments | None = None,
    ) -> dict[str, float]:
        if not self._store.computes_on(flowed.view.device):
            return {}
        targets = self._targets
        optimum = (
            _row(targets.optimum, seed_index)
            if has_several(self._layout.setup.problems)
            else targets.optimum
        )
        weighted_optimum = _row(targets.weighted_optimum, seed_index)
        return distance_metrics(stored or flowed, flowed, shared, optimum, weighted_optimum)

    def _logs(self) -> list[View]:
        if self._layout.program.model_state is None:
            return []
        bank = self._layout.log_bank
        return [self._reader.part(log_of, index, bank) for index in range(self._reader.count(bank))]

    def _losses(self, seed_index: int, mean: View) -> dict[str, Any]:
        """Compute one seed's metrics that need data, and release its average model."""
        layout = self._layout
        if not layout.setup.record.evaluate:
            self._store.release(mean.buffers)
            return {}
        state = (
            None
            if layout.program.model_state is None
            else self._on_all_ranks(self._mean_model_state(seed_index))
        )
        of_this_rank = (
            self._evaluate_mean(seed_index, mean, state),
            self._evaluate_own_workers(seed_index, state),
        )
        of_ranks = ranks.all_gather(of_this_rank, "the losses")
        of_mean, _ = of_ranks[0]
        by_worker = dict(entry for _, entries in of_ranks for entry in entries)
        of_workers = stack([by_worker[index] for index in sorted(by_worker)]) if by_worker else {}
        metrics = with_worker_metrics(of_mean, of_workers)
        if layout.program.problem.model is not None:
            metrics |= of_each_worker(of_workers, None, self._recorded.shape[1])
        return metrics

    def _evaluate_mean(self, seed_index: int, mean: View, state: PyTree) -> dict[str, Any]:
        """Evaluate the average model together with the other ranks.

        Only rank 0 gets all of its metrics.
        """
        params = self._on_all_ranks(mean)
        device = self._store.devices[self._device]
        metrics = self._layout.evaluator.of_model(
            seed_index, params, state, device, is_worker=False
        )
        if self._is_last and seed_index == 0:
            self._layout.evaluator.check_scores(params, state, metrics, device)
        if ranks.is_first():
            metrics |= alignments(self._layout, seed_index, params, state)
        return _as_json(metrics)

    def _mean_model_state(self, seed_index: int) -> View:
        reader = self._reader
        bank = self._layout.model_state_bank
        moments = Moments(reader.runner, self._layout.dtype)
        for index in reader.of_seed(
            seed_index, self._layout.among_model_states(self._members), bank
        ):
            moments.add(reader.part(global_state_of, index, bank))
        return moments.finish()

    def _evaluate_own_workers(
        self, seed_index: int, mean_state: PyTree
    ) -> list[tuple[int, dict[str, Any]]]:
        """Return the index and the metrics of each selected model that is on this rank."""
        layout = self._layout
        reader = self._reader
        device = self._store.devices[self._device]
        selected = set(self._recorded[seed_index].tolist())
        results = []
        for index in reader.of_seed(seed_index, self._targets.members):
            if index % layout.holders.per_seed not in selected:
                continue
            # All ranks must make the same reads, even of models that they do not evaluate.
            params = reader.parameters(index, self._elapsed[index])
            has_own_state = (
                layout.program.model_state is not None and layout.holders.kind != "server"
            )
            own_state = reader.part(model_state_of, index) if has_own_state else None
            if self._store.is_local(params.device):
                state = mean_state if own_state is None else self._tensors(own_state)
                metrics = layout.evaluator.of_model(
                    seed_index, self._tensors(params), state, device, is_worker=True
                )
                results.append((index, _as_json(metrics)))
            self._store.release(params.buffers)
            if own_state is not None:
                self._store.release(own_state.buffers)
        return results

    def _on_all_ranks(self, view: View) -> PyTree:
        """Give every rank the tensors of a view, and release it."""
        copies = self._store.broadcast(view.buffers, [view.device, *range(ranks.count())])
        tensors = self._tensors(view._replace(buffers=copies[self._device]))
        self._store.release(itertools.chain(*copies.values(), view.buffers))
        return tensors

    def _tensors(self, view: View) -> PyTree:
        """Return the tensors of one of this rank's views on the device that evaluates."""
        self._store.reserve(self._device, size=0, needed=view.buffers)
        return view.packing.unpack(self._store.values(view.buffers, self._device))


def _distances_on_all_ranks(distances: list[dict[str, float]]) -> dict[str, np.ndarray]:
    """Stack the distances of all seeds.

    Those of a seed are empty except on the rank that has computed them.
    """
    by_rank = ranks.all_gather(distances, "the distances between the models")
    return stacked_metrics([next(filter(None, answers)) for answers in zip(*by_rank, strict=True)])


def _row(tree: PyTree, index: int | slice) -> PyTree:
    return jax.tree.map(lambda leaf: np.asarray(leaf)[index], tree)


def _as_json(metrics: Mapping[str, Any]) -> dict[str, float]:
    return {name: np.asarray(value, np.float64).tolist() for name, value in metrics.items()}
