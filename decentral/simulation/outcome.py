"""What a run comes to, up to its last record: counts, metrics and constants."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from decentral.analysis.optical_units import accounts_of
from decentral.analysis.pipeline import in_flight, stage_bytes
from decentral.cost.simulated_cluster import Projected
from decentral.engine.ops import EXCHANGE
from decentral.engine.plan import assign_slots
from decentral.engine.stream import count_events
from decentral.engine.trace import Trace
from decentral.protocol import Demand
from decentral.results.result import Result, Session
from decentral.simulation.divergence import HUGE, Growth, error_metrics, growth, magnitude, remedy
from decentral.simulation.gradient_time import optimizer_costs
from decentral.simulation.initial_state import unequal_samples
from decentral.simulation.sharding import fetched

if TYPE_CHECKING:
    from decentral.simulation.simulation import Simulation


class Outcome:
    """A run up to its last record; or some of its replicas, as if they had run by themselves.

    Wall times, and rows and their fill, are those of the whole.

    Args:
        run: the run.
        first: the first of its replicas that are meant.
        trace: the events of these; None: the whole run.
        trace_warnings: The warnings about ``trace``, if that is given.
    """

    def __init__(
        self, run: Simulation, first: int = 0, trace: Trace | None = None, trace_warnings: Sequence[str] = ()
    ) -> None:
        self.run = run
        self.trace_warnings = run.trace_warnings if trace is None else trace_warnings
        self.trace = run.trace if trace is None else trace
        self.mine = mine = slice(first, first + len(self.trace.replicas))
        self.problems, self.algorithms = run.problems[mine], run.algorithms[mine]
        self.networks = run.networks[mine]
        if trace is None:
            self.times_s, self.events, self.slots = run.times_s, run.events, run.slots
        else:
            self.times_s, self.events = run.record.schedule(trace)
            self.slots = {bank: size for bank, size in assign_slots(trace)[1].items() if bank in run.slots}

    @property
    def bad(self) -> np.ndarray:
        """Bool ``(replicas,)``: which have become NaN or infinite."""
        return self.run.bad[self.mine]

    @property
    def diverged(self) -> np.ndarray:
        """Bool ``(replicas,)``: which have become NaN or infinite, or ended with an error that grew by orders of magnitude."""
        return self.bad | np.array([found is not None for found in self._growths])

    @cached_property
    def _growths(self) -> list[Growth | None]:
        """For each replica, what grew by orders of magnitude while staying finite. An unfinished run is not judged."""
        run = self.run
        if not run.done or not run.recorded:
            return [None] * len(self.trace.replicas)
        before, after = (
            [run.unrecorded[end]] if end in run.unrecorded else [] for end in ("initial", "final")
        )
        points = [*before, *run.recorded, *after]
        names = [*error_metrics(points[0]), "consensus_distance"]
        curves = {name: np.stack([point[name][self.mine] for point in points], axis=1) for name in names}
        found = []
        for k, replica in enumerate(self.trace.replicas):
            shares = self.times_s[k] / (replica.horizon_s or 1.0)
            progress = np.concatenate([np.zeros(len(before)), shares, np.ones(len(after))])
            own = {name: values[k] for name, values in curves.items()}
            found.append(growth(own, progress, float(np.finfo(run.dtype).eps)))
        if not error_metrics(curves):
            # The consensus distance misses a single model that diverges, and workers that diverge together.
            sizes = magnitude(run.held()).reshape(len(run.bad), -1).max(1)[self.mine]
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
            + remedy(self.algorithms[k], self.networks[k], self.run.holder)
        )

    def metrics(self) -> dict[str, np.ndarray]:
        """What was recorded so far, ``(seeds, records)`` each; the state is not asked."""
        recorded = self.run.recorded
        records = len(recorded)
        metrics = {"time_s": self.times_s[:, :records].copy()}
        for name, values in self._counts().items():
            metrics[name] = values[:, :records]
        if not self._in_pairs:
            del metrics["exchanges"]  # none is no measure of what was sent otherwise
        per_message = self.algorithms[0].gradients_per_message
        if per_message:
            metrics["gradients"] = metrics["gradients"] + per_message * metrics["messages"]
        if "samples" in metrics:
            metrics["samples"] += per_message * metrics.pop("sent_samples")
        else:
            samples = np.array([problem.samples_per_gradient for problem in self.problems])
            metrics["samples"] = metrics["gradients"] * samples[:, None]
        for key in recorded[0] if records else ():
            metrics[key] = np.stack([entry[key][self.mine] for entry in recorded], axis=1)
        if "messages_sent" in metrics:  # the trace has what could have been sent
            metrics["messages"] = metrics.pop("messages_sent")
        metrics["bytes"] = metrics.pop("token_bytes", metrics["messages"] * self.run.message_bytes)
        return metrics

    def result(self) -> Result:
        """All of it."""
        run, held = self.run, self.run.held()
        if self.trace is not run.trace:
            models = slice(self.mine.start * run.models, self.mine.stop * run.models)
            held = jax.tree.map(lambda leaf: leaf[models], held)
        kept = run.stream is None
        accounts = accounts_of(self.trace, self.networks) if kept else ()
        units = [[unit._asdict() for unit in of_seed] for of_seed in accounts]
        return Result(
            run.name,
            tuple(replica.seed or 0 for replica in self.trace.replicas),
            self.metrics(),
            self._constants() | ({"units": units} if units else {}),
            dict(run.wall_s),
            problem=self.problems[0].name,
            topology="" if self.networks[0] is None else self.networks[0].topology.name,
            session=Session(
                self.algorithms,
                self.problems,
                run.protocol,
                self.trace if run.record.trace and kept else None,
                run.states,
                fetched(held),
                self.networks,
            ),
        )

    @property
    def _in_pairs(self) -> bool:
        """Workers may exchange messages two by two."""
        return any(op.meeting == EXCHANGE.meeting for op in self.trace.ops)

    def _counts(self) -> dict[str, np.ndarray]:
        """What was done at each record: name -> float64 ``(replicas, records)``."""
        trace, records = self.trace, len(self.events)
        if self.run.stream is not None:
            totals = self.run.stream.totals
        else:
            segment = np.searchsorted(self.events, np.arange(len(trace)), side="right")
            totals = count_events(trace, segment, records + 1, unequal_samples(self.problems))
        done = {name: values.cumsum(-1)[..., :records] for name, values in totals.items()}
        # One copy of the parameters may be updated by every so-manieth event alone.
        updates = done["updates"] // self.algorithms[0].events_per_update
        done["updates"] = updates.reshape(len(trace.replicas), -1, records).sum(1)
        ops = done.pop("ops")
        if self.run.holder == "stage" or self.run.served:
            done["token_bytes"] = np.tensordot(np.array(self.run.op_bytes, float), ops, 1)
        return done

    def _constants(self) -> dict[str, Any]:
        run, trace, network = self.run, self.trace, self.networks[0]
        rates = run.rates[self.mine]
        constants: dict[str, Any] = {
            "events": len(trace),
            "counts": trace.counts,
            "message_bytes": run.message_bytes,
            "realised_per_worker_and_s": trace.realised_rates(),
            "rate_spread": float(rates.std(1).mean()) if trace.gradients_of_workers.any() else None,
            "slots_in_flight": self.slots,
            "memory_bytes": self._memory_bytes(),
            "time_unit_s": run.unit_s,
        }
        if messages := [*self.trace_warnings, *filter(None, [self.divergence_warning])]:
            constants["warnings"] = messages
        if self.divergence_warning:
            constants["diverged_seeds"] = [trace.replicas[k].seed or 0 for k in np.flatnonzero(self.diverged)]
        if run.mesh is not None:
            constants["devices"] = {"count": run.mesh.size, "platform": run.mesh.devices.flat[0].platform}
        if not self._in_pairs:
            del constants["realised_per_worker_and_s"]["exchange"]
        if network is not None:
            constants["assumed_per_worker_and_s"] = {"gradient": network.gradients_per_s}
            # there the protocol counts passes between exchanges
            if run.holder != "stage" and self._in_pairs:
                constants["assumed_per_worker_and_s"]["exchange"] = network.exchanges_per_s
            if isinstance(network.cluster, Projected):
                seconds = float(np.mean([replica.horizon_s for replica in trace.replicas]))
                constants["cost"] = network.cluster.cost(
                    seconds, float(trace.gradients_of_workers.sum()) / len(trace.replicas)
                )
        if any(optimizer_costs(self.algorithms[0])):
            demand = Demand() if network is None else network.demand
            constants["optimizer"] = {  # zeros where nothing is charged
                "share_of_gradient": demand.optimizer_share,
                "after_meeting_s": demand.optimizer_s,
            }
        if not run.record.trace:
            constants["trace_hash"] = list(trace.hashes)
        if run.plan is not None and run.stream is None:
            plan = run.plan
            constants["rows"] = {"count": plan.n_rows, "widths": list(plan.widths), "fill": plan.fill()}
        return constants

    def _memory_bytes(self) -> dict[str, Any]:
        """What the algorithm keeps at most: states, what is in flight (of all replicas), and in a pipeline by stage.

        Stages: of the first replica, one list per pipeline; state, remembered batches, tokens and cotokens that were sent.
        """
        size = self.run.element_bytes
        if self.run.holder != "stage":
            banks = ("worker", "server") if self.run.served else (self.run.holder,)
            slots = {bank: count * size[bank] for bank, count in self.slots.items()}
            return {bank: size[bank] for bank in banks} | {"in_flight": slots}
        if self.run.stream is not None:
            return {"stages": None}  # what is in flight at most is read off all events
        order = self.problems[0].stages.shapes
        held = stage_bytes(
            in_flight(self.trace.replica(0)),
            [size[f"stage:{stage.kind}"] for stage in order],
            stash=[size.get(f"stash:{stage.kind}", 0) for stage in order],
            token=[size.get(f"token:{stage.gives}", 0) for stage in order],
            cotoken=[size.get(f"cotoken:{stage.takes}", 0) for stage in order],
            error=size.get("error", 0),
        )
        return {"stages": held.tolist()}
