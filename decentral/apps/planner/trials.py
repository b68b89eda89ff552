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
from typing import Any, NamedTuple, cast

import numpy as np

from decentral.algorithm import Annealed
from decentral.apps.planner.candidates import Candidate, estimate
from decentral.apps.planner.question import NOISE, SMALL, Question
from decentral.executor.batched.schedule import BatchShapes
from decentral.problem import Problem
from decentral.protocol import Environment
from decentral.results.record import Record
from decentral.simulation.events import with_events
from decentral.simulation.setup import Setup, make_setup, replay_setup
from decentral.simulation.simulation import Simulation
from decentral.spec.spec import validate
from decentral.trace.merging import merge
from decentral.trace.trace import Trace

REPLICAS = 6
"""The number of runs (combinations of a learning rate and a seed) that the planner batches into one simulation.

It is fixed so that all runs of a method share one compiled program.
"""
SEEDS = 12
TUNING_SEEDS = range(100, 105)
RATES = tuple(0.004 * 2.5**k for k in range(REPLICAS))
# The limits of a run's length, as multiples of the baseline's tokens.
SHORTEST = 0.5
LONGEST = 6.0
RECORDS = 24


class Law(NamedTuple):
    """The baseline's scaling law: x times as much data gives the loss ``target * x ** -exponent``."""

    target: float
    exponent: float


@dataclass(frozen=True, eq=False)
class Trial:
    """A candidate's results on one proxy model, which are updated after each round of runs.

    Attributes:
        candidate: The training method and its settings.
        width: The width of the proxy model.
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
        """Return a copy whose ``length`` is expected to end just at the target."""
        length = self.mean_s / self.pass_s if len(self.seconds) else self.length
        return dataclasses.replace(self, length=min(max(length, SHORTEST), LONGEST))

    @property
    def reached(self) -> bool:
        """Whether the time to the target is at most twice that of the run, and so is not a guess."""
        return self.mean_s <= 2 * self.length * self.pass_s

    def spec(self, question: Question, stride: float) -> dict[str, Any]:
        """Return the spec of a proxy run with ``stride`` times fewer steps than the real one."""
        sequences = question.steps / stride * question.workers * question.table["batch"]
        gradients = sequences / self.candidate.gradient_batch(question)
        # Adam's best learning rate is proportional to the square root of the batch size.
        rate = self.learning_rate * math.sqrt(stride / question.stride)
        tables = self.candidate.tables(question, stride)
        return _spec(tables, self.width, gradients, self.length * self.pass_s, rate)


def _spec(tables: dict, width: int, gradients: float, time_s: float, learning_rate: float) -> dict[str, Any]:
    """Complete a spec with the proxy model, Adam with a rate that decays to 0, and a time limit.

    A fixed amount of data is divided into ``gradients`` batches. Label noise imitates the noise of smaller batches.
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


def _fixed_shapes(trace: Trace) -> BatchShapes:
    """Return array shapes that do not depend on the times of events, so that a method is compiled only once."""
    used_ops = [op for op in trace.ops if trace.counts[op.name] and not op.is_mark]
    has_rounds = any(op.is_group for op in used_ops)
    # The widths are limited because wider batches of events are slower on a CPU.
    if has_rounds:
        width = min(trace.total_workers, 48)
    else:
        # About an eighth of the workers can execute the same operation at once.
        width = min(max(trace.total_workers // 8, 2), 8)
    widths = tuple(width if op in used_ops and not op.is_group else 0 for op in trace.ops)
    # A run that has more gradients or messages in flight enlarges its buffers, and is compiled again.
    slots = {operand.bank: 4 * trace.total_workers for op in trace.ops for operand in op.operands}
    return BatchShapes(widths, capacities=(256, 64), slots=tuple(slots.items()))


def _simulate_events(
    tables: dict[str, Any], seeds: range, question: Question | None
) -> tuple[Trace, Problem, Annealed, Environment]:
    """Simulate a spec's events without training, and return the inputs of their replay.

    ``tables`` is the spec, which may be modified. ``question`` supplies the hardware of the real cluster.
    """
    # The spec's only algorithm is a wrapper that decays the learning rate of the inner one.
    inner_algorithm = tables["algorithm"][0]["inner"]
    # The protocol already sets the local steps. They are removed from the algorithm, where each value would
    # trigger a new compilation. Only an algorithm with a delay needs them, because it stores each message at
    # a fixed step of the round.
    if "delay" not in inner_algorithm:
        inner_algorithm.pop("local_steps", None)
    spec = validate(tables | {"seed": seeds[0], "seeds": len(seeds)})
    problem = spec.problem_of(0)
    (name,) = spec.algorithm_names()
    cluster = spec.cluster_object()
    if cluster is not None and question is not None:
        # The links of a shortened run are slowed down, which must not change the layout within a worker.
        cluster = dataclasses.replace(cluster, hardware=question.cluster.hardware)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        setup = make_setup(
            name,
            [problem] * len(seeds),
            [spec.topology_of(0)] * len(seeds),
            spec.algorithms()[name],
            spec.protocols()[name],
            cluster=cluster,
            stop=spec.stop_object(),
            record=spec.record_object(),
            seeds=seeds,
            constants=spec.constants_of(name),
        )
        if question is not None:
            setup = _with_slowed_replicas(setup, question, tables["cluster"])
        (setup,) = with_events([setup])
    return setup.trace, problem, cast("Annealed", setup.algorithms[0]), setup.environments[0]


def _with_slowed_replicas(setup: Setup, question: Question, cluster_table: dict[str, Any]) -> Setup:
    """Slow down the links within a worker like those between workers, because an all-reduce uses both."""
    real_factor = question.description.bandwidth_factor
    factor = cluster_table.get("bandwidth_factor", real_factor) / real_factor
    environments = []
    for environment in setup.environments:
        costs = environment.costs
        if costs.replicas is not None:
            costs = dataclasses.replace(costs, replicas=costs.replicas.with_bandwidth_factor(factor))
        environments.append(dataclasses.replace(environment, costs=costs))
    return dataclasses.replace(setup, environments=tuple(environments))


def _simulate(
    tables: dict[str, Any], rates: Sequence[float], seeds: range, question: Question | None = None
) -> np.ndarray:
    """Train a spec with every learning rate and seed, in batches of ``REPLICAS`` such combinations.

    Return the losses, shape ``(rates, seeds, evaluation points)``, capped at the initial loss.
    """
    losses = []
    seeds_per_batch = REPLICAS // len(rates)
    for batch_start in range(0, len(seeds), seeds_per_batch):
        trace, problem, algorithm, environment = _simulate_events(
            tables, seeds[batch_start : batch_start + seeds_per_batch], question
        )
        # A replica is one combination. They are ordered by rate and then by seed, and all rates replay the
        # same events.
        replica_rates = np.repeat(rates, seeds_per_batch)
        # Perturb one rate, because identical rates in all replicas would need another compiled program.
        replica_rates[0] *= 1 + 1e-6
        algorithms = [algorithm.with_learning_rate(rate) for rate in replica_rates.tolist()]
        setup = replay_setup(
            merge([trace] * len(rates)), problem, algorithms, environment=environment, record=Record(RECORDS)
        )
        setup = dataclasses.replace(setup, shapes=_fixed_shapes(setup.trace))
        run = Simulation(setup, tolerant=True)  # A replica that diverges does not stop the others.
        while not run.done:
            run.step()
        replica_losses = np.stack([metrics["loss"] for metrics in run.recorded], axis=1)
        losses.append(replica_losses.reshape(len(rates), seeds_per_batch, -1))
    all_losses = np.concatenate(losses, axis=1)
    initial_losses = all_losses[..., :1]
    return np.fmin(all_losses, initial_losses)  # fmin also replaces the NaNs of diverged runs.


def _best(rates: Sequence[float], losses: np.ndarray) -> tuple[float, float]:
    """Return the best learning rate and its final loss, from a parabola in log-log space."""
    log_rates = np.log(rates)
    log_losses = np.log(losses[..., -1]).mean(1)
    best = int(log_losses.argmin())
    if best in (0, len(log_rates) - 1):
        return rates[best], math.exp(log_losses[best])
    # Clipping keeps a diverged run from distorting the fit.
    near = np.minimum(log_losses[best - 1 : best + 2], log_losses[best] + 1)
    a, b, c = np.polyfit(log_rates[best - 1 : best + 2], near, 2)
    return math.exp(-b / (2 * a)), math.exp(c - b * b / (4 * a))


def ideal_loss(width: int, steps: float, length: float = 1.0) -> float:
    """Return the tuned baseline's final loss, simulated as one worker with the whole batch.

    The data is fixed, so more ``steps`` mean a smaller batch. ``length`` is the fraction of the steps and data to use.
    """
    single_worker = {
        "topology": {"kind": "ring", "n": 1},
        "protocol": {"kind": "all_reduce"},
        "algorithm": {"kind": "sgd"},
    }
    tables = _spec(single_worker, width, steps, steps * length, 1.0)
    rates = [0.01 * 1.8**k for k in range(REPLICAS)]
    rate, _ = _best(rates, _simulate(tables, rates, TUNING_SEEDS))
    return math.exp(np.log(_simulate(tables, [rate], range(3 * SEEDS))[..., -1]).mean())


def law(question: Question, width: int) -> Law:
    """Fit the baseline's scaling law to proxy runs on all of the data and on a quarter of it."""
    steps = question.steps / question.stride
    full_loss = ideal_loss(width, steps)
    quarter_loss = ideal_loss(width, steps, length=0.25)
    return Law(full_loss, math.log(quarter_loss / full_loss) / math.log(4))


def _run(question: Question, law: Law, trial: Trial, rates: Sequence[float], seeds: range) -> Trial:
    trial = dataclasses.replace(trial.next(), learning_rate=rates[0])
    losses = _simulate(trial.spec(question, question.stride), rates, seeds, question)
    if len(rates) > 1:
        rate, final_loss = _best(rates, losses)
        curves = None
    else:
        rate = rates[0]
        final_loss = losses[0, :, -1]
        curves = losses[0] / law.target
    seconds = trial.length * trial.pass_s * (np.atleast_1d(final_loss) / law.target) ** (1 / law.exponent)
    return dataclasses.replace(trial, learning_rate=rate, seconds=seconds, losses=curves)


def tune(question: Question, law: Law, trial: Trial) -> Trial:
    """Tune the learning rate, at first over a wide range and later around the best one so far."""
    if math.isnan(trial.learning_rate):
        return _run(question, law, trial, RATES, TUNING_SEEDS[:1])
    rates = [trial.learning_rate * factor for factor in (0.5, 1.0, 2.0)]
    seeds = TUNING_SEEDS[1:5] if trial.width == SMALL else TUNING_SEEDS[1:3]
    return _run(question, law, trial, rates, seeds)


def measure(question: Question, law: Law, trial: Trial) -> Trial:
    """Measure a tuned trial on the evaluation seeds, which all methods share and tuning never uses."""
    return _run(question, law, trial, [trial.learning_rate], range(SEEDS))


def slowdown(question: Question, law: Law, trial: Trial, changes: dict[str, Any]) -> float:
    """Return how many times longer a trial takes on a changed cluster, without tuning it again."""
    degraded = question.but(**changes)
    degraded_trial = dataclasses.replace(
        trial, pass_s=estimate(degraded, trial.candidate).pass_s, seconds=np.zeros(0)
    )
    before = _event_rates(question, trial)
    after = _event_rates(degraded, degraded_trial)
    # The drop in gradients per second is a lower bound on the result.
    rate_ratio = max(before["gradient"] / after["gradient"], 1.0)
    # If the same steps merely happen at other times, new runs would only add noise.
    if trial.candidate.waits or all(math.isclose(before[key], after[key], rel_tol=0.02) for key in before):
        return rate_ratio
    return max(measure(degraded, law, degraded_trial).mean_s / trial.mean_s, rate_ratio)


def _event_rates(question: Question, trial: Trial) -> dict[str, float]:
    trace, *_ = _simulate_events(trial.spec(question, question.stride), range(1), question)
    return trace.realized_rates()
