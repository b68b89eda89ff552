"""The planner's search by successive halving.

Estimates from simulated events select the first candidates. These are tuned with equal budgets, and the fastest get more seeds.
A *candidate* is a method with one choice of its settings. A *trial* holds its time to the target loss on a
*proxy model*, which is one of two small networks (``SMALL``, ``LARGE``) that stand in for the user's model.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from decentral.analysis.statistics import mean_interval, paired
from decentral.apps.planner import trials
from decentral.apps.planner.candidates import Candidate, CandidateEstimate
from decentral.apps.planner.question import LARGE, SMALL, Question
from decentral.apps.planner.trials import Trial
from decentral.errors import RunFailed
from decentral.progress import bar
from decentral.runner.launchers import Launcher, run_tasks

CANDIDATES_PER_STAGE = (20, 10, 5)
"""The number of candidates in each stage of the planner's search: first tuning, second tuning, and final measurement.

The final measurement uses both proxy models.
"""
MOST_PER_METHOD = (4, 3, 2)
"""The largest number of candidates of one method in each of the three stages.

The limit keeps the search diverse, because the first estimates rank the settings of one method more reliably than they
rank different methods.
"""
MARGIN = 1.05
"""The smallest ratio of two training times that counts as a difference.

The error of the step times is larger than this, but it is similar for all methods.
"""


@dataclass(frozen=True, eq=False)
class Finalist:
    """A candidate that has been measured on both proxy models, the small one first.

    ``seconds`` holds its times to the target, with shape ``(proxy models, seeds)``.
    """

    trials: tuple[Trial, Trial]
    seconds: np.ndarray

    @property
    def small_trial(self) -> Trial:
        """The trial on the small proxy model."""
        return self.trials[0]

    @property
    def candidate(self) -> Candidate:
        """The training method and its settings."""
        return self.trials[0].candidate

    @property
    def mean_s(self) -> float:
        """The time to the target, as a geometric mean over the proxy models and seeds."""
        return float(np.exp(np.log(self.seconds).mean()))

    @property
    def band_s(self) -> tuple[float, float]:
        """The smallest range that contains the 95% confidence intervals of both proxy models."""
        mean, half = mean_interval(np.log(self.seconds).T)
        return math.exp((mean - half).min()), math.exp((mean + half).max())

    @property
    def reached(self) -> bool:
        """Whether both proxy models came close to the target. If not, the time is extrapolated."""
        return all(trial.reached for trial in self.trials)

    def beats(self, other: Finalist) -> bool:
        """Return whether this finalist is significantly faster, and by ``MARGIN`` on both proxy models."""
        interval = paired(other.seconds.ravel(), self.seconds.ravel()).ratio_interval
        ahead = np.log(other.seconds / self.seconds).mean(1) > math.log(MARGIN)
        return bool(self.reached and interval and interval[0] > 1 and ahead.all())


def leaders(finalists: Sequence[Finalist]) -> list[Finalist]:
    """Return the fastest finalists, up to the slowest one that the first does not beat."""
    order = sorted(finalists, key=lambda finalist: finalist.mean_s)
    while order[0].beats(order[-1]):
        order.pop()
    return order


class WhatIf(NamedTuple):
    """The training times on a degraded cluster.

    ``finalists`` keep their original order. ``others_s`` has the rough times of the eliminated methods that beat them all.
    """

    finalists: list[Finalist]
    others_s: dict[Candidate, float]


def _fastest(
    seconds: Mapping[Candidate, float], count: int, *, keep_all_methods: bool, per_method: int
) -> list[Candidate]:
    """Return the ``count`` fastest candidates, or more if that is needed to keep all methods."""
    method_counts = Counter[str]()
    rank_in_method = {}
    for candidate in sorted(seconds, key=seconds.__getitem__):
        rank_in_method[candidate] = method_counts[candidate.asked]
        method_counts[candidate.asked] += 1
    eligible = [candidate for candidate, rank in rank_in_method.items() if rank < per_method]
    if keep_all_methods:
        eligible.sort(key=lambda candidate: rank_in_method[candidate] > 0)
        count = max(count, len(method_counts))
    return eligible[:count]


class Race:
    """The search for one question, in which each stage eliminates the slowest candidates.

    ``where`` is a launcher and its number of simultaneous tasks. ``tuned`` has each candidate's latest tuning result on the
    small proxy model.
    """

    def __init__(
        self, question: Question, where: tuple[Launcher, float], log: Callable[[str], Any], progress: bool
    ) -> None:
        self.question = question
        self.where = where
        self.log = log
        self.progress = progress
        self.tuned: dict[Candidate, Trial] = {}
        self.laws = self._run_all(
            "finding the target loss on both proxy models",
            trials.law,
            {width: (width,) for width in (SMALL, LARGE)},
        )

    def _run_all(self, stage: str, function: Callable, tasks: dict[Any, tuple]) -> dict:
        """Call ``function(question, *arguments)`` for each task, and return the results by key, in order."""
        if tasks:
            self.log(f"{stage} ...")
        results = dict.fromkeys(tasks)  # This fixes the order, because tasks may finish in any order.
        work = {key: (self.question, *arguments) for key, arguments in tasks.items()}
        with bar(shown=self.progress, total=len(tasks), leave=False, unit="run") as progress_bar:
            for key, outcome in run_tasks(*self.where, f"{function.__module__}:{function.__name__}", work):
                if outcome.error is not None:
                    raise RunFailed(f"The simulation of {key} failed while {stage}: {outcome.error}")
                results[key] = outcome.value
                progress_bar.update()
        return results

    def _round(self, stage: str, function: Callable, field: Sequence[Trial]) -> dict[Candidate, Trial]:
        # Sorting puts the trials of one method next to each other, so that a process can reuse its compiled program.
        field = sorted(field, key=lambda trial: trial.candidate)
        tasks = {trial.candidate: (self.laws[trial.width], trial) for trial in field}
        return self._run_all(stage.format(len(field)), function, tasks)

    def run(
        self, estimates: Mapping[Candidate, CandidateEstimate], *, named: bool, halving: bool = True
    ) -> list[Finalist]:
        """Run all stages, and return the finalists, fastest first.

        If the user has ``named`` the methods, each keeps its best candidate. Without ``halving``, none is eliminated.
        """
        # Both limits have one entry per stage: first tuning, second tuning and final measurement.
        stage_sizes = CANDIDATES_PER_STAGE if halving else [len(estimates)] * len(CANDIDATES_PER_STAGE)
        per_method = MOST_PER_METHOD if halving and not named else stage_sizes
        seconds = {candidate: estimate.seconds for candidate, estimate in estimates.items()}
        fastest = _fastest(seconds, stage_sizes[0], keep_all_methods=True, per_method=per_method[0])
        survivors = [
            Trial(candidate, SMALL, estimates[candidate].pass_s, estimates[candidate].length)
            for candidate in fastest
        ]
        for stage, title in enumerate(("tuning {} candidates", "tuning the best {} again"), 1):
            tuned = self._round(title, trials.tune, survivors)
            self.tuned |= tuned
            seconds = {candidate: trial.mean_s for candidate, trial in tuned.items()}
            fastest = _fastest(
                seconds, stage_sizes[stage], keep_all_methods=named, per_method=per_method[stage]
            )
            survivors = [tuned[candidate] for candidate in fastest]
        return sorted(self._measure(survivors), key=lambda finalist: finalist.mean_s)

    def _measure(self, field: Sequence[Trial]) -> list[Finalist]:
        """Measure tuned candidates with many seeds, on both proxy models."""
        small = self._round("running more seeds for the best {}", trials.measure, field)
        field = [
            dataclasses.replace(trial, width=LARGE, learning_rate=trial.learning_rate * SMALL / LARGE)
            for trial in small.values()
        ]
        large = self._round("tuning these {} on the large proxy model", trials.tune, field)
        large = self._round(
            "running more seeds on the large proxy model", trials.measure, list(large.values())
        )
        return [
            Finalist(
                (small[candidate], large[candidate]),
                np.stack([small[candidate].seconds, large[candidate].seconds]),
            )
            for candidate in small
        ]

    def dropped(self, finalists: Sequence[Finalist]) -> list[Trial]:
        """Return the best trial of each eliminated method, fastest first."""
        final_methods = {finalist.candidate.asked for finalist in finalists}
        seconds = {
            candidate: trial.mean_s
            for candidate, trial in self.tuned.items()
            if candidate.asked not in final_methods
        }
        fastest = _fastest(seconds, len(seconds), keep_all_methods=True, per_method=1)
        return [self.tuned[candidate] for candidate in fastest]

    def what_if(self, finalists: Sequence[Finalist]) -> dict[str, WhatIf]:
        """Return the training times on three degraded clusters, by the description of the change.

        Each result has all finalists, and the eliminated methods that would beat them on that cluster.
        """
        cluster = self.question.description
        # The listed speeds repeat cyclically over the workers.
        first_speed, *other_speeds = np.resize(cluster.base.speeds, self.question.workers).tolist()
        changes = {
            "twice the latency": {"latency_factor": 2 * cluster.latency_factor},
            "half the bandwidth": {"bandwidth_factor": cluster.bandwidth_factor / 2},
            "one worker half as fast": {"speeds": [first_speed / 2, *other_speeds]},
        }

        def slowdowns(stage: str, cases: list[tuple[str, Trial]]) -> dict[tuple[str, Trial], float]:
            """Return the factor by which the time grows for each pair of a change and a trial."""
            # The scaling law converts a run's final loss into a time to the target.
            tasks = {
                (change, trial.candidate): (self.laws[SMALL], trial, changes[change])
                for change, trial in cases
            }
            return dict(zip(cases, self._run_all(stage, trials.slowdown, tasks).values(), strict=True))

        small_trials = [finalist.small_trial for finalist in finalists]
        cases = [(change, trial) for trial in small_trials for change in changes]
        factors = slowdowns("simulating degraded clusters", cases)
        predictions = {}
        to_beat_s = {}
        for change in changes:
            slowed_finalists = [
                Finalist(finalist.trials, finalist.seconds * factors[change, finalist.small_trial])
                for finalist in finalists
            ]
            predictions[change] = WhatIf(slowed_finalists, others_s={})
            # The eliminated methods were run only on the small proxy model, so they are compared on that one.
            # They must be faster than the best finalist by the factor MARGIN.
            to_beat_s[change] = min(trial.mean_s * factors[change, trial] for trial in small_trials) / MARGIN

        # No method gets faster on a degraded cluster, so only one whose original time is below the limit can win there.
        eliminated = [trial for trial in self.dropped(finalists) if trial.reached]
        cases = [
            (change, trial) for trial in eliminated for change in changes if trial.mean_s < to_beat_s[change]
        ]
        factors = slowdowns("simulating eliminated methods on the degraded clusters", cases)
        for (change, trial), factor in factors.items():
            if trial.mean_s * factor < to_beat_s[change]:
                predictions[change].others_s[trial.candidate] = trial.mean_s * factor
        return predictions
