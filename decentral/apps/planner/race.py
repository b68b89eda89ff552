"""The planner's search by successive halving.

Estimates from simulated events select the first candidates. These are tuned with equal budgets, and the fastest get more seeds.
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

FIELDS = (20, 10, 5)
"""The number of candidates in each stage of the planner's search: first tuning, second tuning, and final measurement.

The final measurement uses both proxy models.
"""
OF_A_METHOD = (4, 3, 2)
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
    """A training method, with its settings, that has reached the last stage of the planner's search.

    It has been measured on both proxy models, which are the two small neural networks that stand in for the user's model.

    Attributes:
        trials: The tuned learning rates and results on the smaller and on the larger proxy model.
        seconds: The times to reach the target in seconds, with shape ``(proxy models, seeds)``.
    """

    trials: tuple[Trial, Trial]
    seconds: np.ndarray

    @property
    def candidate(self) -> Candidate:
        """The training method and its settings."""
        return self.trials[0].candidate

    @property
    def mean_s(self) -> float:
        """The time in seconds that this method needs to reach the target loss.

        It is measured on two proxy models (small stand-ins for the user's model), and is the geometric mean over both models and
        all seeds.
        """
        return float(np.exp(np.log(self.seconds).mean()))

    @property
    def band_s(self) -> tuple[float, float]:
        """The uncertainty of the time to reach the target loss, as a pair ``(low, high)`` in seconds.

        The time is measured on two proxy models (small stand-ins for the user's model). Each gives a 95% confidence interval over
        its seeds. The pair is the smallest range that contains both intervals.
        """
        mean, half = mean_interval(np.log(self.seconds).T)
        return math.exp((mean - half).min()), math.exp((mean + half).max())

    @property
    def reached(self) -> bool:
        """Whether this method came close to the target loss on both proxy models (small stand-ins for the user's model).

        If not, its time to the target is only an extrapolation.
        """
        return all(trial.reached for trial in self.trials)

    def beats(self, other: Finalist) -> bool:
        """Return whether this method clearly reaches the target loss sooner than the method ``other``.

        Three conditions must hold:

        * The difference in time is statistically significant in a comparison that is paired over seeds.
        * The speedup exceeds 5% (``MARGIN``) on both proxy models, which are small stand-ins for the user's model.
        * This method's runs came close to the target loss, so that its time is not just an extrapolation.
        """
        interval = paired(other.seconds.ravel(), self.seconds.ravel()).ratio_interval
        ahead = np.log(other.seconds / self.seconds).mean(1) > math.log(MARGIN)
        return bool(self.reached and interval and interval[0] > 1 and ahead.all())


def leaders(finalists: Sequence[Finalist]) -> list[Finalist]:
    """Return the fastest training method among ``finalists`` and those that may be tied with it, fastest first.

    The methods are sorted by their mean time to reach the target loss. The list ends with the slowest method that the fastest one
    does not beat by a statistically significant margin (see :meth:`Finalist.beats`).
    """
    order = sorted(finalists, key=lambda one: one.mean_s)
    while order[0].beats(order[-1]):
        order.pop()
    return order


class WhatIf(NamedTuple):
    """The planner's predictions for a degraded version of the user's cluster, such as one with half the bandwidth.

    Attributes:
        finalists: The methods that did best on the original cluster, with their training times on the degraded one. They keep
            their original order.
        others_s: A mapping from other methods to their rough training times on the degraded cluster, in seconds. It lists only
            methods that are faster there than all of ``finalists``.
    """

    finalists: list[Finalist]
    others_s: dict[Candidate, float]


def _ahead(seconds: Mapping[Candidate, float], count: int, *, everyone: bool, each: int) -> list[Candidate]:
    """Return the fastest candidates, which advance to the next stage of the planner's search.

    A candidate is a training method with one choice of its settings, such as DiLoCo with 100 local steps.

    Args:
        seconds: A mapping from each candidate to its training time.
        count: The number of candidates to return.
        everyone: Whether every method must keep at least its fastest candidate. The result may then be longer than ``count``.
        each: The maximum number of returned candidates that belong to the same method.
    """
    seen, place = Counter[str](), {}
    for one in sorted(seconds, key=seconds.__getitem__):
        place[one] = seen[one.asked]
        seen[one.asked] += 1
    order = sorted((one for one in place if place[one] < each), key=lambda one: everyone and place[one] > 0)
    return order[: max(count, len(seen) * everyone)]


class Race:
    """The successive-halving search that simulates and ranks the candidates for one model and cluster.

    A candidate is a training method with one choice of its settings. Each stage trains small proxy models with the remaining
    candidates, and eliminates the slowest of them.

    Args:
        question: The model, the cluster and the target.
        where: A pair ``(launcher, count)``. The launcher runs the simulations, at most ``count`` at a time.
        log: A function that is called with a line of text at the start of each stage.
        progress: Whether to show progress bars.

    Attributes:
        tuned: The latest tuning result of each candidate on the smaller proxy model.
    """

    def __init__(
        self, question: Question, where: tuple[Launcher, float], log: Callable[[str], Any], progress: bool
    ) -> None:
        self.question, self.where, self.log, self.progress = question, where, log, progress
        self.tuned: dict[Candidate, Trial] = {}
        self.laws = self._all(
            "finding the target loss on both proxy models",
            trials.law,
            {width: (width,) for width in (SMALL, LARGE)},
        )

    def _all(self, stage: str, function: Callable, tasks: dict[Any, tuple]) -> dict:
        if tasks:
            self.log(f"{stage} ...")
        found = dict.fromkeys(tasks)
        work = {key: (self.question, *arguments) for key, arguments in tasks.items()}
        with bar(shown=self.progress, total=len(tasks), leave=False, unit="run") as shown:
            for key, outcome in run_tasks(*self.where, f"{function.__module__}:{function.__name__}", work):
                if outcome.error is not None:
                    raise RunFailed(f"The simulation of {key} failed while {stage}: {outcome.error}")
                found[key] = outcome.value
                shown.update()
        return found

    def _round(self, stage: str, function: Callable, field: Sequence[Trial]) -> dict[Candidate, Trial]:
        # Sorting puts the trials of one method next to each other, so that a process can reuse its compiled program.
        field = sorted(field, key=lambda trial: trial.candidate)
        return self._all(
            stage.format(len(field)), function, {one.candidate: (self.laws[one.width], one) for one in field}
        )

    def run(
        self, estimates: Mapping[Candidate, CandidateEstimate], *, named: bool, halving: bool = True
    ) -> list[Finalist]:
        """Run all stages of the planner's search, and return the candidates that reach the last stage, fastest first.

        A candidate is a training method with one choice of its settings.

        Args:
            estimates: The first estimates of the candidates that can run on the cluster.
            named: Whether the user selected the methods by name. If so, the best candidate of each method is kept, however slow
                it is.
            halving: Whether to eliminate candidates between the stages. If False, all candidates reach the last stage.
        """
        counts = FIELDS if halving else [len(estimates)] * len(FIELDS)
        most = OF_A_METHOD if halving and not named else counts
        guessed = {one: estimate.seconds for one, estimate in estimates.items()}
        first = _ahead(guessed, counts[0], everyone=True, each=most[0])
        field = [Trial(one, SMALL, estimates[one].pass_s, estimates[one].length) for one in first]
        for stage, count, each in zip(
            ("tuning {} candidates", "tuning the best {} again"), counts[1:], most[1:], strict=True
        ):
            self.tuned |= (found := self._round(stage, trials.tune, field))
            field = [
                found[one]
                for one in _ahead({one: found[one].mean_s for one in found}, count, everyone=named, each=each)
            ]
        small = self._round("running more seeds for the best {}", trials.measure, field)
        field = [
            dataclasses.replace(trial, width=LARGE, learning_rate=trial.learning_rate * SMALL / LARGE)
            for trial in small.values()
        ]
        large = self._round("tuning these {} on the large proxy model", trials.tune, field)
        large = self._round(
            "running more seeds on the large proxy model", trials.measure, list(large.values())
        )
        finalists = [
            Finalist((small[one], large[one]), np.stack([small[one].seconds, large[one].seconds]))
            for one in small
        ]
        return sorted(finalists, key=lambda one: one.mean_s)

    def dropped(self, finalists: Sequence[Finalist]) -> list[Trial]:
        """Return the best result of each method that was eliminated before the last stage of the search, fastest first."""
        stayed = {one.candidate.asked for one in finalists}
        seconds = {one: trial.mean_s for one, trial in self.tuned.items() if one.asked not in stayed}
        return [self.tuned[one] for one in _ahead(seconds, len(seconds), everyone=True, each=1)]

    def what_if(self, finalists: Sequence[Finalist]) -> dict[str, WhatIf]:
        """Estimate how the training times of the best methods change if the cluster is degraded.

        Three degradations are tried separately: twice the latency, half the bandwidth, and one worker at half its speed. The
        slowdown of each method is measured by simulating a small proxy model that stands in for the user's model.

        Returns:
            A dictionary from the description of each degradation to the training times under it.
        """
        cluster = self.question.description
        first, *speeds = np.resize(cluster.base.speeds, self.question.workers).tolist()
        changes = {
            "twice the latency": {"latency_factor": 2 * cluster.latency_factor},
            "half the bandwidth": {"bandwidth_factor": cluster.bandwidth_factor / 2},
            "one worker half as fast": {"speeds": [first / 2, *speeds]},
        }

        def slowdowns(stage: str, field: list[tuple[str, Trial]]) -> dict[tuple[str, Trial], float]:
            tasks = {
                (change, one.candidate): (self.laws[SMALL], one, changes[change]) for change, one in field
            }
            return dict(zip(field, self._all(stage, trials.slowdown, tasks).values(), strict=True))

        factors = slowdowns(
            "simulating degraded clusters",
            [(change, one.trials[0]) for one in finalists for change in changes],
        )
        found = {
            change: WhatIf(
                [Finalist(one.trials, one.seconds * factors[change, one.trials[0]]) for one in finalists], {}
            )
            for change in changes
        }
        # No method gets faster on a degraded cluster, so only a method whose original time is below these limits can win there.
        # The limits use the small proxy model, because the eliminated methods were run only on that one.
        best_s = {
            change: min(one.trials[0].mean_s * factors[change, one.trials[0]] for one in finalists) / MARGIN
            for change in changes
        }
        others = [trial for trial in self.dropped(finalists) if trial.reached]
        field = [(change, trial) for trial in others for change in changes if trial.mean_s < best_s[change]]
        for (change, trial), factor in slowdowns(
            "simulating eliminated methods on the degraded clusters", field
        ).items():
            if trial.mean_s * factor < best_s[change]:
                found[change].others_s[trial.candidate] = trial.mean_s * factor
        return found
