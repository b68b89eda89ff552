"""One candidate on one proxy: tune it, and find how long it takes to the target.

A run's learning rate falls to 0 at its end, so only its end counts. Each run is as long as the one before says it should be; what
is missing then, or too much, is read off the power law by which the loss of all-reduce falls with the data.
"""

from __future__ import annotations

import dataclasses
import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from decentral.apps.planner.candidates import Candidate, estimate
from decentral.apps.planner.question import NOISE, SMALL, Question
from decentral.engine.batching import BatchPlan
from decentral.engine.trace import Trace, merge
from decentral.simulation.events import with_events
from decentral.simulation.record import Record
from decentral.simulation.setup import make_setup, replay_setup
from decentral.simulation.simulation import Simulation
from decentral.spec.spec import validate

REPLICAS = 6
"""Of every simulation, so that all of one method are the same program."""
SEEDS, TUNING_SEEDS = 12, range(100, 105)
RATES = tuple(0.004 * 2.5**k for k in range(REPLICAS))
SHORTEST, LONGEST = 0.5, 6.0
"""Of a run, in the question's tokens."""
RECORDS = 24


class Law(NamedTuple):
    """The loss of all-reduce on a proxy, with ``length`` times the question's tokens: target x length^-slope."""

    target: float
    slope: float


@dataclass(frozen=True, eq=False)
class Trial:
    """What is known of a candidate on one proxy.

    Attributes:
        candidate: what.
        width: of the proxy.
        pass_s: real seconds for the question's tokens, by closed forms.
        length: of its last run, or its first, in these.
        learning_rate: the best so far.
        seconds: (seeds,), real ones to the target; one value after tuning, none before.
        losses: (seeds, records) of its last run, over the target; None while it is tuned.
        gradients_per_s: of all workers.
    """

    candidate: Candidate
    width: int
    pass_s: float
    length: float
    learning_rate: float = math.nan
    seconds: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0))
    losses: np.ndarray | None = None
    gradients_per_s: float = math.nan

    @property
    def mean_s(self) -> float:
        """Geometric mean over the seeds."""
        return float(np.exp(np.log(self.seconds).mean()))

    def next(self) -> Trial:
        """With the length that should reach the target."""
        length = self.mean_s / self.pass_s if len(self.seconds) else self.length
        return dataclasses.replace(self, length=min(max(length, SHORTEST), LONGEST))

    @property
    def reached(self) -> bool:
        """Its last run came near enough to the target to say when it would be there."""
        return self.mean_s <= 2 * self.length * self.pass_s

    def spec(self, question: Question, stride: float) -> dict[str, Any]:
        """The tables of its run, in the cluster's seconds; with ``stride`` 1 it has every step and message of the real one."""
        one = self.candidate
        gradients = (
            question.steps
            / stride
            * question.workers
            * question.table["batch"]
            / one.gradient_batch(question)
        )
        # Adam's best rate goes with the root of the batch.
        rate = self.learning_rate * math.sqrt(stride / question.stride)
        return _spec(one.tables(question, stride), self.width, gradients, self.length * self.pass_s, rate)


def _spec(tables: dict, width: int, gradients: float, time_s: float, learning_rate: float) -> dict[str, Any]:
    """``gradients``: that hold the question's tokens."""
    adam = {"kind": "adam", "learning_rate": learning_rate, "b2": 0.99}
    inner = tables["algorithm"] | {"optimizer": adam | tables["algorithm"].get("optimizer", {})}
    return {
        "name": "planned",
        **tables,
        "problem": {"kind": "proxy", "width": width, "noise": math.sqrt(NOISE * gradients)},
        "algorithm": [{"name": inner["kind"], "kind": "annealed", "until_s": time_s, "inner": inner}],
        "stop": {"kind": "time", "time_s": time_s},
        "record": {"count": RECORDS},
    }


class _Run(Simulation):
    """Its shapes do not depend on length, seeds or times, so that all runs of a method share what is compiled."""

    def _capacities(self, plan: BatchPlan) -> tuple[int, int]:
        return 256, 64

    def next_window(self) -> None:
        # Without rounds, about an eighth of the workers can do the same at once.
        if not self.program.active_groups():
            width, active = max(self.trace.total_workers // 8, 2), self.program.active()
            self._widths = tuple(width * (op in active) for op in self.trace.ops)
        super().next_window()


def _decided(tables: dict[str, Any], seeds: range) -> tuple[Trace, Any, Any, Any]:
    """Events, problem, algorithm and clocks of a spec."""
    # The protocol has them; here each number would be compiled.
    tables["algorithm"][0]["inner"].pop("local_steps", None)
    spec = validate(tables | {"seed": seeds[0], "seeds": len(seeds)})
    problem, (name,) = spec.problem_of(0), spec.algorithm_names()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        setup = make_setup(
            name, [problem] * len(seeds), [spec.topology_of(0)] * len(seeds), spec.algorithms()[name], spec.protocols()[name],
            cluster=spec.cluster_object(), stop=spec.stop_object(), record=spec.record_object(), seeds=seeds,
            constants=spec.constants_of(name),
        )  # fmt: skip
        (setup,) = with_events([setup])
    return setup.trace, problem, setup.algorithms[0], setup.environments[0]


def _simulate(tables: dict[str, Any], rates: Sequence[float], seeds: range) -> tuple[np.ndarray, float]:
    """Losses ``(rates, seeds, records)``, never above that of the start, and the gradients of all workers per second."""
    losses, per_s, together = [], [], REPLICAS // len(rates)
    for first in range(0, len(seeds), together):
        trace, problem, algorithm, environment = _decided(tables, seeds[first : first + together])
        each = np.repeat(rates, together)
        each[0] *= 1 + 1e-6  # replicas that all have one rate would be another program
        algorithms, record = list(map(algorithm.with_learning_rate, each.tolist())), Record(RECORDS)
        setup = replay_setup(
            merge([trace] * len(rates)), problem, algorithms, environment=environment, record=record
        )
        run = _Run(setup, tolerant=True)
        while not run.done:
            run.step()
        losses.append(
            np.stack([metrics["loss"] for metrics in run.recorded], 1).reshape(len(rates), together, -1)
        )
        per_s.append(trace.realized_rates()["gradient"] * trace.n_workers)
    whole = np.concatenate(losses, 1)
    return np.fmin(whole, whole[..., :1]), float(np.mean(per_s))


def _best(rates: Sequence[float], losses: np.ndarray) -> tuple[float, float]:
    """The best learning rate and its final loss, by a parabola through the best three in logarithms."""
    x, y = np.log(rates), np.log(losses[..., -1]).mean(1)
    k = int(y.argmin())
    if k in (0, len(x) - 1):
        return rates[k], math.exp(y[k])
    near = np.minimum(y[k - 1 : k + 2], y[k] + 1)  # one that diverged says no more
    a, b, c = np.polyfit(x[k - 1 : k + 2], near, 2)
    return math.exp(-b / (2 * a)), math.exp(c - b * b / (4 * a))


def ideal_loss(width: int, steps: float, length: float = 1.0) -> float:
    """Of all-reduce, tuned, if the question's tokens make so many steps and it takes ``length`` times as many."""
    alone = {
        "topology": {"kind": "ring", "n": 1},
        "protocol": {"kind": "all_reduce"},
        "algorithm": {"kind": "sgd"},
    }
    tables, rates = _spec(alone, width, steps, steps * length, 1.0), [0.01 * 1.8**k for k in range(REPLICAS)]
    rate, _ = _best(rates, _simulate(tables, rates, TUNING_SEEDS)[0])
    return math.exp(np.log(_simulate(tables, [rate], range(3 * SEEDS))[0][..., -1]).mean())


def law(question: Question, width: int) -> Law:
    """From the question's tokens, and a quarter of them."""
    whole, quarter = (ideal_loss(width, question.steps / question.stride, length) for length in (1.0, 0.25))
    return Law(whole, math.log(quarter / whole) / math.log(4))


def _run(question: Question, law: Law, trial: Trial, rates: Sequence[float], seeds: range) -> Trial:
    trial = dataclasses.replace(trial.next(), learning_rate=rates[0])
    losses, per_s = _simulate(trial.spec(question, question.stride), rates, seeds)
    rate, final = _best(rates, losses) if len(rates) > 1 else (rates[0], losses[0, :, -1])
    seconds = trial.length * trial.pass_s * (np.atleast_1d(final) / law.target) ** (1 / law.slope)
    curves = losses[0] / law.target if len(rates) == 1 else None
    return dataclasses.replace(
        trial, learning_rate=rate, seconds=seconds, losses=curves, gradients_per_s=per_s * question.stride
    )


def tune(question: Question, law: Law, trial: Trial) -> Trial:
    """Six learning rates on one seed; the next time three around the best, on more. None of these seeds is reported."""
    if math.isnan(trial.learning_rate):
        return _run(question, law, trial, RATES, TUNING_SEEDS[:1])
    rates = [trial.learning_rate * factor for factor in (0.5, 1.0, 2.0)]
    return _run(question, law, trial, rates, TUNING_SEEDS[1 : 5 if trial.width == SMALL else 3])


def measure(question: Question, law: Law, trial: Trial) -> Trial:
    """The best learning rate, on the seeds that all candidates have."""
    return _run(question, law, trial, [trial.learning_rate], range(SEEDS))


def slowdown(question: Question, law: Law, trial: Trial, changes: dict[str, Any]) -> float:
    """How many times as long a measured candidate takes, as it is tuned, on a worse cluster: at least by its fewer gradients."""
    other = question.but(**changes)
    there = dataclasses.replace(trial, pass_s=estimate(other, trial.candidate).pass_s, seconds=np.zeros(0))
    before, after = (
        _decided(one.spec(asked, asked.stride), range(1))[0].realized_rates()
        for one, asked in ((trial, question), (there, other))
    )
    slower = max(before["gradient"] / after["gradient"], 1.0)
    # New runs would only add their noise where the same steps come at other times.
    if trial.candidate.waits or all(math.isclose(before[key], after[key], rel_tol=0.02) for key in before):
        return slower
    return max(measure(other, law, there).mean_s / trial.mean_s, slower)
