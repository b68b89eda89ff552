"""The simulation of one candidate method on a small proxy model, to tune its learning rate and measure its time to the target.

The learning rate of a run decays to 0, so only the final loss is meaningful. The length of each run is the amount of data that
is needed to reach the target loss, as predicted from the previous run. The final loss may still be above or below the target.
This gap is converted into time with the power law that relates the loss of all-reduce training to the amount of data.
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
from decentral.executor.batched.schedule import BatchPlan
from decentral.results.record import Record
from decentral.simulation.events import with_events
from decentral.simulation.setup import make_setup, replay_setup
from decentral.simulation.simulation import Simulation
from decentral.spec.spec import validate
from decentral.trace.merging import merge
from decentral.trace.trace import Trace

REPLICAS = 6
"""The number of runs (combinations of a learning rate and a seed) that the planner batches into one simulation.

It is fixed so that all runs of a method share one compiled program.
"""
SEEDS, TUNING_SEEDS = 12, range(100, 105)
RATES = tuple(0.004 * 2.5**k for k in range(REPLICAS))
SHORTEST, LONGEST = 0.5, 6.0
"""The minimum and maximum length of a trial run, as multiples of the token budget that defines the target loss."""
RECORDS = 24


class Law(NamedTuple):
    """A scaling law that predicts the final loss of all-reduce training from the amount of training data.

    The planner fits it on a small stand-in model. With x times as much data as the baseline run, the predicted loss is
    ``target * x ** -exponent``.

    Attributes:
        target: The final loss of the baseline run. Every other method has to reach this loss.
        exponent: The exponent of the power law.
    """

    target: float
    exponent: float


@dataclass(frozen=True, eq=False)
class Trial:
    """The planner's record of how fast one training method is, which is updated after each round of simulated runs.

    The runs train a small stand-in for the user's model, with the timing of the real cluster. They measure the time to reach the
    target, which is the final loss of an all-reduce baseline.

    Attributes:
        candidate: The training method and its settings.
        width: The width of the stand-in model.
        pass_s: The estimated seconds that this method needs to process as much data as the baseline.
        length: The duration of a run divided by ``pass_s``. For example, 2 means about twice as much data as the baseline.
        learning_rate: The best learning rate so far, or NaN before it has been tuned.
        seconds: The measured times to reach the target. The array is empty at first, has one value after the learning rate has
            been tuned, and has one value per seed after the final measurement.
        losses: The loss curves of the final measurement divided by the target, with shape ``(seeds, evaluation points)``. It is
            None during tuning.
    """

    candidate: Candidate
    width: int
    pass_s: float
    length: float
    learning_rate: float = math.nan
    seconds: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0))
    losses: np.ndarray | None = None

    @property
    def mean_s(self) -> float:
        """The time to reach the target in seconds, as a geometric mean over the seeds."""
        return float(np.exp(np.log(self.seconds).mean()))

    def next(self) -> Trial:
        """Return a copy of this trial whose next training run is expected to end just at the target loss.

        Only the field ``length`` changes, which is the duration of a run relative to the time for processing as much data as the
        all-reduce baseline. It is set from the latest measured time to the target, and clipped to ``[SHORTEST, LONGEST]``.
        """
        length = self.mean_s / self.pass_s if len(self.seconds) else self.length
        return dataclasses.replace(self, length=min(max(length, SHORTEST), LONGEST))

    @property
    def reached(self) -> bool:
        """Whether this method's estimated time to the target loss is at most twice the duration of its latest run.

        If not, the run ended far from the target, and the estimate is an unreliable extrapolation.
        """
        return self.mean_s <= 2 * self.length * self.pass_s

    def spec(self, question: Question, stride: float) -> dict[str, Any]:
        """Return the configuration of an experiment that tests this trial's training method on a small stand-in model.

        The experiment imitates the timing of the user's model and cluster, which ``question`` describes. It has ``stride`` times
        fewer steps than the real training, so a stride of 1 simulates every step.
        """
        one = self.candidate
        gradients = (
            question.steps
            / stride
            * question.workers
            * question.table["batch"]
            / one.gradient_batch(question)
        )
        # Adam's best learning rate is proportional to the square root of the batch size.
        rate = self.learning_rate * math.sqrt(stride / question.stride)
        return _spec(one.tables(question, stride), self.width, gradients, self.length * self.pass_s, rate)


def _spec(tables: dict, width: int, gradients: float, time_s: float, learning_rate: float) -> dict[str, Any]:
    """Complete an experiment configuration by adding the planner's small stand-in model, its optimizer and a time limit.

    The optimizer is Adam with a learning rate that decays to 0.

    Args:
        tables: The incomplete configuration, with the topology, protocol, algorithm and cluster.
        width: The width of the stand-in model.
        gradients: The number of minibatches into which a fixed amount of training data is divided. More minibatches mean smaller
            ones and thus noisier gradients. The stand-in model imitates this by adding noise to its labels.
        time_s: The duration of the run in simulated seconds.
        learning_rate: The initial learning rate.
    """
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
    """A simulation with fixed array shapes, so that all of the planner's runs of one method share one compiled program.

    The shapes do not depend on the length of the run, the seeds or the event times.
    """

    def _capacities(self, plan: BatchPlan) -> tuple[int, int]:
        return 256, 64

    def next_window(self) -> None:
        # Without rounds, about an eighth of the workers can execute the same operation in one batch of events.
        if not self.program.active_groups():
            width, active = max(self.trace.total_workers // 8, 2), self.program.active()
            self._widths = tuple(width * (op in active) for op in self.trace.ops)
        super().next_window()


def _simulate_events(
    tables: dict[str, Any], seeds: range, question: Question | None
) -> tuple[Trace, Any, Any, Any]:
    """Simulate when the workers of a run compute and communicate, without training a model.

    Args:
        tables: The run's configuration (spec), as a dictionary.
        seeds: The seeds to simulate.
        question: The source of the hardware within a worker, or None for a run without a cluster.

    Returns:
        A tuple ``(trace, problem, algorithm, environment)``. The trace lists the simulated events, and the environment holds the
        communication graph and the cluster. With these four, the caller can train a model on the same events later.
    """
    # The protocol already sets the local steps. As a setting of the algorithm, each value would trigger a new compilation.
    # An algorithm with a delay must know them, because it stores each message at a fixed step of the round.
    if "delay" not in (inner := tables["algorithm"][0]["inner"]):
        inner.pop("local_steps", None)
    spec = validate(tables | {"seed": seeds[0], "seeds": len(seeds)})
    problem, (name,) = spec.problem_of(0), spec.algorithm_names()
    cluster = spec.cluster_object()
    if cluster is not None and question is not None:
        # The links of a shortened run are slowed down, which must not change the layout within a worker.
        cluster = dataclasses.replace(cluster, hardware=question.cluster.hardware)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        setup = make_setup(
            name, [problem] * len(seeds), [spec.topology_of(0)] * len(seeds), spec.algorithms()[name], spec.protocols()[name],
            cluster=cluster, stop=spec.stop_object(), record=spec.record_object(), seeds=seeds,
            constants=spec.constants_of(name),
        )  # fmt: skip
        (setup,) = with_events([setup])
    return setup.trace, problem, setup.algorithms[0], setup.environments[0]


def _simulate(
    tables: dict[str, Any], rates: Sequence[float], seeds: range, question: Question | None = None
) -> np.ndarray:
    """Simulate the training run that ``tables`` configures, once for each combination of a learning rate and a seed.

    Returns:
        The losses, with shape ``(rates, seeds, evaluation points)``. They are capped at the initial loss.
    """
    losses = []
    together = REPLICAS // len(rates)
    for first in range(0, len(seeds), together):
        trace, problem, algorithm, environment = _simulate_events(
            tables, seeds[first : first + together], question
        )
        each = np.repeat(rates, together)
        each[0] *= 1 + 1e-6  # Identical learning rates in all replicas would compile to a different program.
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
    whole = np.concatenate(losses, 1)
    return np.fmin(whole, whole[..., :1])


def _best(rates: Sequence[float], losses: np.ndarray) -> tuple[float, float]:
    """Return the best learning rate and its final loss, interpolated between the rates that were tried.

    A parabola is fitted in log-log space to the best tried rate and its two neighbors. If the best tried rate is the first or the
    last one, it is returned as it is.
    """
    x, y = np.log(rates), np.log(losses[..., -1]).mean(1)
    k = int(y.argmin())
    if k in (0, len(x) - 1):
        return rates[k], math.exp(y[k])
    near = np.minimum(y[k - 1 : k + 2], y[k] + 1)  # Clipping keeps a diverged run from distorting the fit.
    a, b, c = np.polyfit(x[k - 1 : k + 2], near, 2)
    return math.exp(-b / (2 * a)), math.exp(c - b * b / (4 * a))


def ideal_loss(width: int, steps: float, length: float = 1.0) -> float:
    """Return the final loss of the planner's baseline, which trains a small stand-in model with a tuned learning rate.

    The baseline represents all-reduce training, and is simulated as a single worker with the whole batch.

    Args:
        width: The width of the stand-in model.
        steps: The number of steps of a complete run. The data of a complete run is fixed, so more steps mean a smaller batch.
        length: The fraction of a complete run to simulate. For example, 0.25 uses a quarter of the steps and of the data.
    """
    alone = {
        "topology": {"kind": "ring", "n": 1},
        "protocol": {"kind": "all_reduce"},
        "algorithm": {"kind": "sgd"},
    }
    tables, rates = _spec(alone, width, steps, steps * length, 1.0), [0.01 * 1.8**k for k in range(REPLICAS)]
    rate, _ = _best(rates, _simulate(tables, rates, TUNING_SEEDS))
    return math.exp(np.log(_simulate(tables, [rate], range(3 * SEEDS))[..., -1]).mean())


def law(question: Question, width: int) -> Law:
    """Fit a power law that predicts the final loss of all-reduce training from the amount of data.

    The fit uses two runs of a proxy model, a small neural network of the given ``width`` that stands in for the user's model. One
    run uses the full number of tokens that defines the target loss, and the other uses a quarter of it.
    """
    whole, quarter = (ideal_loss(width, question.steps / question.stride, length) for length in (1.0, 0.25))
    return Law(whole, math.log(quarter / whole) / math.log(4))


def _run(question: Question, law: Law, trial: Trial, rates: Sequence[float], seeds: range) -> Trial:
    trial = dataclasses.replace(trial.next(), learning_rate=rates[0])
    losses = _simulate(trial.spec(question, question.stride), rates, seeds, question)
    rate, final = _best(rates, losses) if len(rates) > 1 else (rates[0], losses[0, :, -1])
    seconds = trial.length * trial.pass_s * (np.atleast_1d(final) / law.target) ** (1 / law.exponent)
    curves = losses[0] / law.target if len(rates) == 1 else None
    return dataclasses.replace(trial, learning_rate=rate, seconds=seconds, losses=curves)


def tune(question: Question, law: Law, trial: Trial) -> Trial:
    """Tune the learning rate of a training method by training a small stand-in model with several rates.

    The first call for a ``trial`` tries six widely spaced rates on one seed. Later calls try 0.5, 1 and 2 times the best rate so
    far on several seeds. None of these seeds is used for the planner's final measurements.

    Returns:
        A copy of ``trial`` with the best learning rate and the time that the method needs to reach the target loss.
    """
    if math.isnan(trial.learning_rate):
        return _run(question, law, trial, RATES, TUNING_SEEDS[:1])
    rates = [trial.learning_rate * factor for factor in (0.5, 1.0, 2.0)]
    return _run(question, law, trial, rates, TUNING_SEEDS[1 : 5 if trial.width == SMALL else 3])


def measure(question: Question, law: Law, trial: Trial) -> Trial:
    """Measure a tuned method's time to the target loss on a small proxy model, and return ``trial`` with the results.

    The runs use the best learning rate so far and the evaluation seeds, which are the same for all methods.
    """
    return _run(question, law, trial, [trial.learning_rate], range(SEEDS))


def slowdown(question: Question, law: Law, trial: Trial, changes: dict[str, Any]) -> float:
    """Return how many times longer a training method takes to reach the target loss on a degraded cluster.

    The result is at least 1. The learning rate is not tuned again for the degraded cluster.

    Args:
        question: The user's model, the original cluster and the target.
        law: The scaling law with which the final loss of a run is converted into a time to reach the target.
        trial: The method, with its learning rate and its results on the original cluster.
        changes: The cluster settings that describe the degradation, such as ``{"bandwidth_factor": 0.5}``.
    """
    other = question.but(**changes)
    there = dataclasses.replace(trial, pass_s=estimate(other, trial.candidate).pass_s, seconds=np.zeros(0))
    before, after = (
        _simulate_events(one.spec(asked, asked.stride), range(1), asked)[0].realized_rates()
        for one, asked in ((trial, question), (there, other))
    )
    # The drop in gradients per second is a lower bound on the result.
    slower = max(before["gradient"] / after["gradient"], 1.0)
    # If the same steps merely happen at other times, new runs would only add noise.
    if trial.candidate.waits or all(math.isclose(before[key], after[key], rel_tol=0.02) for key in before):
        return slower
    return max(measure(other, law, there).mean_s / trial.mean_s, slower)
