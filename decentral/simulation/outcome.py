"""Assembly of a :class:`~decentral.Result` from a simulation: metrics, counters, summary values and final models."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import jax
import numpy as np

from decentral.algorithm import Algorithm
from decentral.analysis.link_load import link_load, traffic_routes
from decentral.analysis.optical_units import accounts_of
from decentral.analysis.pipeline import in_flight, stage_bytes
from decentral.analysis.trace_summary import summary_of
from decentral.cluster import DeviceTime, MeasuredTime
from decentral.cost.step.worker import performance
from decentral.errors import DivergenceWarning, RunWarning
from decentral.files import LazyArrays
from decentral.protocol import Environment, StepCosts
from decentral.protocol.defaults import describe_protocol
from decentral.results.model import FinalModels
from decentral.results.result import KEPT_STATE_BYTES, Info, Result, Session
from decentral.simulation.device_costs import optimizer_costs
from decentral.simulation.divergence import HUGE, Growth, error_metrics, growth, remedy, worsening
from decentral.simulation.extension import ExtendedRecord
from decentral.simulation.fingerprint import Fingerprint, problem_hash
from decentral.simulation.graph_constants import has_graph_constants
from decentral.simulation.hyperparameters import hyperparameters
from decentral.simulation.model_warnings import model_warnings
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.weights import unequal_samples
from decentral.trace.ops import EXCHANGE, FETCH
from decentral.trace.slots import assign_slots
from decentral.trace.stream import Stream, count_events
from decentral.trace.trace import Trace


class RunOutcome:
    """A builder of the metrics and the ``Result`` of a simulation, which may be finished or still in progress.

    If the simulation computes several runs together, ``first`` and ``member`` select one of them. The result then looks as if
    that run had been computed alone, except that wall times and execution statistics cover the whole simulation.

    Args:
        run: The simulation.
        first: The position of the selected run's first seed among all seeds of the simulation.
        member: The inputs of the selected run, or None to select the whole simulation.
    """

    def __init__(self, run: Simulation, first: int = 0, member: Setup | None = None) -> None:
        self.run, self.setup = run, member or run.setup
        trace = None if member is None else member.trace
        self.trace = run.trace if trace is None else trace
        self.mine = mine = slice(first, first + len(self.trace.replicas))
        self.problems, self.algorithms = run.problems[mine], run.algorithms[mine]
        self.environments = run.environments[mine]
        if trace is None:
            self.times_s, self.events, self.slots = run.times_s, run.events, run.slots
        else:
            self.times_s, self.events = run.record.schedule(trace)
            self.slots = {bank: size for bank, size in assign_slots(trace)[1].items() if bank in run.slots}

    @property
    def bad(self) -> np.ndarray:
        """A boolean mask of shape ``(replicas,)`` of the seeds whose state has become NaN or infinite."""
        return self.run.bad[self.mine]

    @property
    def diverged(self) -> np.ndarray:
        """A boolean mask ``(replicas,)`` of the seeds that became NaN or infinite, or whose error grew by orders of magnitude."""
        return self.bad | np.array([found is not None for found in self._growths])

    @cached_property
    def _error_curves(self) -> dict[str, np.ndarray]:
        """The error metrics from the start to the end, of shape ``(replicas, points)``. An unfinished run has none."""
        run = self.run
        if not run.done or run.has_diverged or not run.recorded:
            return {}
        points = list(
            filter(None, [run.unrecorded.get("initial"), *run.recorded, run.unrecorded.get("final")])
        )
        names = [*error_metrics(points[0]), "consensus_distance"]
        return {name: np.stack([point[name][self.mine] for point in points], axis=1) for name in names}

    @cached_property
    def _growths(self) -> list[Growth | None]:
        """A list that shows for each seed whether its error grew by orders of magnitude while staying finite.

        An entry is a ``Growth`` that describes the metric that grew, or None if no metric did. All entries are None until the run
        has finished.
        """
        run = self.run
        curves = self._error_curves
        if not curves:
            return [None] * len(self.trace.replicas)
        before = [0.0] if "initial" in run.unrecorded else []
        after = [1.0] if "final" in run.unrecorded else []
        found = []
        for k, replica in enumerate(self.trace.replicas):
            shares = self.times_s[k] / (replica.horizon_s or 1.0)
            progress = np.concatenate([before, shares, after])
            own = {name: values[k] for name, values in curves.items()}
            found.append(growth(own, progress, float(np.finfo(run.dtype).eps)))
        if not error_metrics(curves):
            # The consensus distance misses a single model that diverges, and workers that diverge together.
            sizes = run.executor.magnitudes().reshape(len(run.bad), -1).max(1)[self.mine]
            for k in np.flatnonzero(sizes > HUGE):
                found[k] = found[k] or Growth("the largest entry of the state", np.nan, float(sizes[k]))
        return [None if bad else one for one, bad in zip(found, self.bad, strict=True)]

    @cached_property
    def divergence_warning(self) -> str | None:
        """The warning about the seeds whose error grew by orders of magnitude while staying finite, or None."""
        grown = [(k, found) for k, found in enumerate(self._growths) if found is not None]
        if not grown:
            return None
        (k, found), replicas = grown[0], self.trace.replicas
        initial = "" if np.isnan(found.initial) else f" from {found.initial:.2g}"
        return (
            f"{self.run.name}: the run diverged in {len(grown)} of {len(replicas)} seeds. In seed {replicas[k].seed or 0}, "
            f"{found.quantity} grew{initial} to {found.final:.2g} within {replicas[k].horizon_s:.6g} s. "
            + remedy(self.algorithms[k], self.environments[k], self.run.holder)
        )

    @cached_property
    def warning(self) -> RunWarning | None:
        """The most serious warning about the finished run, or None."""
        if message := self._overflow_message() or self.divergence_warning:
            return DivergenceWarning(message)
        messages = []
        if message := self._worsening_message() or self._idle_server_message():
            messages.append(message)
        if self.run.done:
            messages += model_warnings(self.problems[0], self.algorithms[0], self.trace, self.run.elements)
        return RunWarning(f"{self.run.name}: {' Also, '.join(messages)}") if messages else None

    def _overflow_message(self) -> str | None:
        """Return a message if the run went on although a state had become NaN or infinite."""
        if not self.run.tolerant or not self.bad.any():
            return None
        k = int(self.bad.argmax())
        advice = remedy(self.algorithms[k], self.environments[k], self.run.holder)
        if not all(np.isfinite(values[k, 0]) for values in self._error_curves.values()):
            advice = "It was so at the first evaluation. Check the initial parameters, the loss function and the data."
        return f"{self.run.name}: the run diverged to NaN or infinity in {self.bad.sum()} of {len(self.bad)} seeds. {advice}"

    def _worsening_message(self) -> str | None:
        replicas = self.trace.replicas
        increases = {}
        for k in range(len(replicas)):
            curves = {name: values[k] for name, values in self._error_curves.items()}
            if increase := worsening(curves, self.problems[k].optimum):
                increases[k] = increase
        if not increases:
            return None
        k, increase = next(iter(increases.items()))
        return (
            f"the run ended worse than it began in {len(increases)} of {len(replicas)} seeds. In seed {replicas[k].seed or 0}, "
            f"{increase.quantity} rose from {increase.initial:.3g} to {increase.final:.3g}. "
            + remedy(self.algorithms[k], self.environments[k], self.run.holder)
        )

    def _idle_server_message(self) -> str | None:
        """Return a message if uploads arrived, but buffers or regional servers kept them from the global model."""
        if not self.run.served or self.setup.warnings:
            return None
        names = error_metrics(self._error_curves)
        if not names:
            return None
        errors = self._error_curves[names[0]]
        is_solved = np.abs(errors).max() <= np.finfo(self.run.dtype).eps
        if is_solved or np.ptp(errors, axis=1).any():
            return None
        return "the run ended before the global server's model had changed. Use a later stop, unless a step size is zero."

    def metrics(self, first: int = 0) -> dict[str, np.ndarray]:
        """Return the recorded metrics by name, from the evaluation with index ``first`` on, as arrays ``(seeds, records)``."""
        recorded, chosen = self.run.recorded[first:], slice(first, len(self.run.recorded))
        records = len(recorded)
        metrics = {"time_s": self.times_s[:, chosen].copy()}
        for name, values in self._counts.items():
            metrics[name] = values[:, chosen].copy()
        if not self._in_pairs:
            del metrics["exchanges"]  # A count of zero would wrongly suggest that nothing was sent.
        per_message = self.algorithms[0].gradients_per_message
        if per_message:
            metrics["gradients"] = metrics["gradients"] + per_message * metrics["messages"]
        if "samples" in metrics:
            metrics["samples"] += per_message * metrics.pop("sent_samples")
        else:
            samples = np.array([problem.samples_per_gradient for problem in self.problems])
            metrics["samples"] = metrics["gradients"] * samples[:, None]
        if all(problem.model is not None for problem in self.problems):
            metrics["epochs"] = metrics["samples"] / [
                [problem.samples_per_epoch] for problem in self.problems
            ]
            if all(problem.tokens_per_sample for problem in self.problems):
                metrics["tokens"] = metrics["samples"] * [
                    [problem.tokens_per_sample] for problem in self.problems
                ]
        for key in recorded[0] if records else ():
            metrics[key] = np.stack([entry[key][self.mine] for entry in recorded], axis=1)
        if "messages_sent" in metrics:  # The trace also counts messages that the algorithm chose not to send.
            metrics["messages"] = metrics.pop("messages_sent")
        metrics["bytes"] = metrics.pop("activation_bytes", metrics["messages"] * self.run.message_bytes)
        metrics["bytes"] += metrics.pop("state_bytes", 0)
        return metrics

    def result(self) -> Result:
        """Build the ``Result`` of the run, with the metrics that have been recorded so far.

        The time to reach the target is not included. :func:`with_target` adds it.
        """
        run, setup = self.run, self.setup
        own = slice(self.mine.start * run.models, self.mine.stop * run.models)
        layout = run.executor.layout
        final, models = run.executor.final(
            own, self.algorithms, run.elapsed_at_end(), layout.among_models(run.members)
        )
        members = None if run.members is None else run.members[self.mine]
        models = partial(_with_members, models, layout.among_models(members))
        if run.program.model_state is not None:
            states = jax.tree.map(lambda leaf: leaf[self.mine], run.executor.model_states())
            models = partial(
                _with_model_states, models, states, len(self.algorithms), layout.among_model_states(members)
            )
        trace = self.trace if run.record.trace and run.stream is None else None
        # The trace does not record which workers stayed silent.
        has_link_load = (
            trace is not None
            and setup.protocol is not None
            and not setup.environments[0].requirements.may_stay_silent
        )
        session = Session(
            # The events are left out so that a trace which is not kept can be freed.
            setup=dataclasses.replace(setup, events=None),
            trace=trace,
            states=run.states,
            final=final,
            models=models,
            state_bytes=self._state_bytes(),
            checkpoint=self._checkpoint(),
            link_load=partial(_link_load, setup) if has_link_load else None,
        )
        return Result(
            setup.name,
            setup.seeds,
            self.metrics(),
            self._info(),
            dict(run.wall_s),
            problem=self.problems[0].name,
            topology="" if self.environments[0] is None else self.environments[0].topology.name,
            session=session,
        )

    def _checkpoint(self) -> partial | None:
        """Return a function that builds the final checkpoint, from which the run can later be extended.

        None is returned in any of these cases:

        * The run is unfinished or has diverged.
        * The run was computed together with other runs in one simulation.
        * The option ``Record.final`` requests no checkpoint.
        """
        run = self.run
        if (
            self.trace is not run.trace
            or run.bad.any()
            or not run.done
            or run.record.final in ("model", "none")
        ):
            return None
        arrays = run.state_arrays()
        # Larger states are dropped, or go straight from their devices to a run folder.
        if run.record.final == "checkpoint" or self._state_bytes() <= KEPT_STATE_BYTES:
            arrays = dict(arrays)
        if run.record.trace:
            return partial(_with_fingerprint, arrays, run.fingerprint())
        return partial(LazyArrays.merge, _with_fingerprint(arrays, run.fingerprint()))

    def _state_bytes(self) -> int:
        layout = self.run.executor.layout
        return sum(layout.element_bytes[bank] * count for bank, count in layout.state_banks.items())

    def _info(self) -> Info:
        """Return the mapping that becomes ``Result.info``. Its expensive entries are computed when they are first read."""
        trace, values = self.trace, self._constants()
        if money := self._money():
            values["cost"] = money | values.get("cost", {})
        accounts = accounts_of(trace, self.environments) if self.run.stream is None else ()
        if units := [[unit._asdict() for unit in of_seed] for of_seed in accounts]:
            values["optical_units"] = units
        deferred = {
            ("hyper_parameters",): partial(_hyperparameters, self.algorithms),
            ("problem_hash",): partial(_problem_hash, self.problems),
        }
        of_events = {("trace_hash",): partial(_trace_hash, trace)}
        if has_graph_constants(self.environments[0]):
            of_events[_GRAPH_CONSTANTS] = partial(_graph_constants, trace, self.environments)  # type: ignore[index]
        if self.run.record.trace:
            return Info(values, deferred | of_events | {("timeline",): partial(_timeline, trace)})
        # Deferring these would keep the trace in memory.
        return Info(values | dict(Info({}, of_events)), deferred)

    @property
    def _in_pairs(self) -> bool:
        """Whether the protocol has pairwise exchanges."""
        return any(op.pattern == EXCHANGE.pattern for op in self.trace.ops)

    @cached_property
    def _counts(self) -> dict[str, np.ndarray]:
        """The cumulative counters, such as gradients and messages, as float64 arrays of shape ``(replicas, records)``."""
        trace, records = self.trace, len(self.events)
        if self.run.stream is not None:
            totals = self.run.stream.totals
        else:
            segment = np.searchsorted(self.events, np.arange(len(trace)), side="right")
            totals = count_events(trace, segment, records + 1, unequal_samples(self.problems))
        done = {name: values.cumsum(-1)[..., :records] for name, values in totals.items()}
        # A model that accumulates gradients is updated only once per events_per_update events.
        updates = done["updates"] // self.algorithms[0].events_per_update
        done["updates"] = updates.reshape(len(trace.replicas), -1, records).sum(1)
        ops = done.pop("ops")
        if FETCH in trace.ops:
            done["state_bytes"] = ops[trace.ops.index(FETCH)] * self.run.state_bytes
        if self.run.holder == "stage" or self.run.served:
            done["activation_bytes"] = np.tensordot(np.array(self.run.op_bytes, float), ops, 1)
        return done

    def _money(self) -> dict[str, float | None]:
        """Return the monetary cost of the run's devices and network traffic, as means over the seeds.

        The dictionary is empty if the cluster specifies no prices.
        """
        trace, environment = self.trace, self.environments[0]
        cluster = None if environment is None else environment.cluster
        if environment is None or cluster is None or not cluster.prices.devices:
            return {}
        sent_bytes, routes = 0.0, None
        if cluster.prices.traffic_gb is not None:
            sent_bytes = float(self.metrics()["bytes"][:, -1:].sum()) / len(trace.replicas)
            if self.run.stream is None and not trace.has_stages:
                routes = traffic_routes(trace.replica(0), self.setup.protocol, environment)
            elif self._in_pairs:
                source, target = np.concatenate([edges := environment.topology.edges, edges[:, ::-1]]).T
                routes = source, target, np.ones(len(source))
        return {
            "money": cluster.prices.of_devices(
                float(np.mean([replica.horizon_s for replica in trace.replicas]))
            ),
            "traffic_money": cluster.prices.of_traffic(sent_bytes, routes, cluster.server_site),
        }

    def _constants(self) -> dict[str, Any]:
        run, trace, environment = self.run, self.trace, self.environments[0]
        rates = run.rates[self.mine]
        constants: dict[str, Any] = {
            "workers": trace.n_workers,
            "events": len(trace),
            "counts": trace.counts,
            "message_bytes": run.message_bytes,
            "realized_per_worker_and_s": trace.realized_rates(),
            "rate_spread": float(rates.std(1).mean()) if trace.gradients_of_workers.any() else None,
            "slots_in_flight": self.slots,
            "memory_bytes": self._memory_bytes(),
            "time_unit_s": run.unit_s,
        }
        if self.setup.protocol is not None:
            constants["protocol"] = describe_protocol(self.setup.protocol)
        if self.setup.tuned:
            constants["tuned"] = self.setup.tuned
        messages = list(self.setup.warnings)
        if self.warning:
            messages.append(str(self.warning))
        if messages:
            constants["warnings"] = messages
        if isinstance(self.warning, DivergenceWarning):
            constants["diverged_seeds"] = [trace.replicas[k].seed or 0 for k in np.flatnonzero(self.diverged)]
        if self.setup.cluster is not None and isinstance(
            self.setup.cluster.compute, DeviceTime | MeasuredTime
        ):
            constants["gradient_s"] = self.setup.cluster.compute.mean_s
        cluster = environment.cluster if environment and environment.worker_step else self.setup.cluster
        if cluster is not None and cluster.faults.outage and run.holder != "stage":
            possible = sum(
                replica.horizon_s * (1 / cluster.gradient_s(trace.n_workers, replica.seed or 0)).sum()
                for replica in trace.replicas
            )
            constants["goodput"] = float(trace.gradients_of_workers.sum() / possible)
        if isinstance(run.record, ExtendedRecord):
            constants["earlier_stops"] = run.record.earlier_stops
        if not self._in_pairs:
            del constants["realized_per_worker_and_s"]["exchange"]
        if environment is not None:
            constants["assumed_per_worker_and_s"] = {"gradient": environment.gradients_per_s}
            # In a pipeline, the protocol counts the passes between exchanges instead of assuming a rate.
            if run.holder != "stage" and self._in_pairs:
                constants["assumed_per_worker_and_s"]["exchange"] = environment.exchanges_per_s
            seconds = float(np.mean([replica.horizon_s for replica in trace.replicas]))
            if (step := environment.worker_step) is not None and seconds > 0:
                gradients = float(trace.gradients_of_workers.sum()) / len(trace.replicas)
                achieved = performance(step, environment.cluster_or_default, gradients / seconds)
                constants["cost"] = dataclasses.asdict(achieved) | achieved.totals(seconds)
                compute_s = environment.cluster_or_default.compute.mean_s
                constants["gradient_s"] = step.step_s if step.stages > 1 else compute_s
        if any(optimizer_costs(self.algorithms[0])):
            costs = StepCosts() if environment is None else environment.costs
            constants["optimizer"] = {  # The values are zero if the optimizer's time is not simulated.
                "share_of_gradient": costs.optimizer_share,
                "after_meeting_s": costs.optimizer_s,
            }
        return constants | {"executor": run.executor.name} | run.executor.info()

    def _memory_bytes(self) -> dict[str, Any]:
        """Return a dictionary that breaks down the memory that the algorithm needs, in bytes.

        Without pipeline parallelism, the dictionary has these entries:

        * ``"worker"`` and ``"server"`` give the size of one worker's or one server's state, if the algorithm has such a state.
        * ``"in_flight"`` gives the peak size of each kind of pending data, such as gradients or messages, over all seeds
          together.

        With pipeline parallelism, the only entry is ``"stages"``. It has one list per pipeline of the first seed, with the peak
        memory of each stage. This memory includes the stage's state, the data stashed for its backward passes, and its
        activations and activation gradients in flight. The entry is None if the events were generated part by part.
        """
        size = self.run.element_bytes
        if self.run.holder != "stage":
            banks = ("worker", "server") if self.run.served else (self.run.holder,)
            slots = {bank: count * size[bank] for bank, count in self.slots.items()}
            return {bank: size[bank] for bank in banks} | {"in_flight": slots}
        if self.run.stream is not None:
            return {"stages": None}  # The peak in flight can only be computed from the whole trace.
        order = self.problems[0].stages.shapes
        held = stage_bytes(
            in_flight(self.trace.replica(0)),
            [size[f"stage:{stage.kind}"] for stage in order],
            stash=[size.get(f"stash:{stage.kind}", 0) for stage in order],
            activation=[size.get(f"token:{stage.gives}", 0) for stage in order],
            activation_gradient=[size.get(f"cotoken:{stage.takes}", 0) for stage in order],
            error=size.get("error", 0),
        )
        return {"stages": held.tolist()}


def _hyperparameters(algorithms: Sequence[Algorithm]) -> dict[str, Any]:
    of_seeds = [hyperparameters([algorithm]) for algorithm in algorithms]
    return {"hyper_parameters": of_seeds[0] if all(one == of_seeds[0] for one in of_seeds) else of_seeds}


def _problem_hash(problems: Sequence[Any]) -> dict[str, Any]:
    return {"problem_hash": problem_hash(problems)}


def _trace_hash(trace: Trace | Stream) -> dict[str, Any]:
    return {"trace_hash": list(trace.hashes)}


def _timeline(trace: Trace) -> dict[str, Any]:
    return {"timeline": summary_of(trace)}


_GRAPH_CONSTANTS = ("chi_1", "realized_chi_1", "chi_2", "realized_chi_2")


def _graph_constants(trace: Trace | Stream, environments: Sequence[Environment]) -> dict[str, Any]:
    """Return the constants chi_1 and chi_2, which measure how well the communication graph is connected.

    The result is a dictionary of lists with one value per seed. The entries ``"chi_1"`` and ``"chi_2"`` are computed from the
    exchange rates that the protocol predicts. ``"realized_chi_1"`` and ``"realized_chi_2"`` are computed from the exchanges that
    occurred.
    """
    realized = [
        trace.realized_topology(environment.time_unit_s, index)
        for index, environment in enumerate(environments)
    ]
    found: dict[str, Any] = {}
    for constant in ("chi_1", "chi_2"):
        found[constant] = [getattr(environment, constant) for environment in environments]
        found[f"realized_{constant}"] = [None if one is None else getattr(one, constant) for one in realized]
    return found


def _link_load(setup: Setup) -> dict[str, np.ndarray]:
    """Return the traffic and the utilization of every link of the communication network in the first seed, as named arrays.

    The arrays are stored with the run's result for use in its report. The report cannot compute them later, because finding the
    link capacities would require running the user's code.
    """
    load = link_load(setup.trace.replica(0), setup.protocol, setup.environments[0])
    return {field: np.asarray(value) for field, value in load._asdict().items()}


def _with_fingerprint(arrays: Mapping[str, np.ndarray], fingerprint: Fingerprint) -> LazyArrays:
    return LazyArrays.merge(arrays, fingerprint.arrays())


def _with_members(models: Callable[[], FinalModels], members: np.ndarray | None) -> FinalModels:
    return dataclasses.replace(models(), members=members)


def _with_model_states(
    models: Callable[[], FinalModels], states: Any, seeds: int, members: np.ndarray | None
) -> FinalModels:
    """Return a run's final parameters together with the models' non-trainable state, such as BatchNorm statistics.

    Args:
        models: A function without arguments that returns the final parameters.
        states: The non-trainable state, as a pytree whose leaves have the leading axes ``(seeds, workers)``.
        seeds: The number of seeds.
        members: A mask of the states that count in the average, or None for all.
    """
    if not jax.tree.leaves(states):
        return models()
    of_seeds = [jax.tree.map(lambda leaf, k=k: leaf[k], states) for k in range(seeds)]
    state = dataclasses.replace(FinalModels.of(of_seeds), members=members)
    return dataclasses.replace(models(), state=state)
