"""The statistics of a trace over all its seeds, for result files and for ``decentral trace``."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from decentral.analysis.activity import Outcome, activity, staleness, utilization
from decentral.analysis.pipeline import changes_of, delays, in_flight
from decentral.analysis.tables import comparison_table, format_interval
from decentral.trace.trace import Trace


def _quantities(trace: Trace) -> dict[str, np.ndarray]:
    """Collect the measurements from which a run's utilization, staleness and message statistics are computed.

    Returns:
        A dictionary from the name of each quantity to a flat array of its values, in which all seeds are concatenated. For
        example, ``"utilization"`` has one value per worker, ``"staleness"`` has one per gradient, and ``"lost"`` has one per
        message.
    """
    found: dict[str, list] = {}
    for index in range(len(trace.replicas)):
        one = trace.replica(index)
        done, stale = activity(one), staleness(one)
        busy, transfers, span_s = utilization(one, done), done.communication, one.horizon_s or np.nan
        for name, values in {
            "utilization": busy.compute_s / span_s,
            "communication": busy.communication_s / span_s,
            "idle": busy.idle_share,
            "staleness": stale.updates,
            "staleness_s": stale.delay_s,
            "message_age_s": stale.message_age_s,
            "message_s": (transfers.end_s - transfers.start_s)[transfers.outcome == Outcome.DONE],
            "server_steps": stale.server_steps,
            "lost": done.messages.outcome == Outcome.LOST,
        }.items():
            untimed = name in ("utilization", "communication", "idle") and (
                trace.duration_s is None or not one.horizon_s
            )
            found.setdefault(name, []).append(values[:0] if untimed else values)
    return {name: np.concatenate(values) for name, values in found.items()}


def summary_of(trace: Trace) -> dict[str, float | None]:
    """Return statistics of utilization, staleness and message loss over all replicas of a trace, as a dictionary for JSON.

    The keys, such as ``staleness_mean``, combine a quantity and a statistic:

    - The fractions of time spent computing (utilization), communicating and idle are summarized over the workers.
    - Staleness is summarized over the applied gradients.
    - ``message_s_mean`` is the mean duration of exchanges, messages and collectives.

    A value is None if the trace has no data for it, for example no durations or no gradients.
    """
    found, statistics = _quantities(trace), ("mean", "p95", "max")
    wanted = {"utilization": ("mean", "min"), "communication": ("mean",), "idle": ("mean", "max")}
    wanted |= {
        "staleness": statistics,
        "staleness_s": statistics,
        "message_age_s": statistics,
        "message_s": ("mean",),
    }
    numbers = {
        f"{name}_{which}": _spread(found[name])[which] for name, ways in wanted.items() for which in ways
    }
    return numbers | {
        "messages": int(trace.messages_of_events.sum()),
        "messages_lost": int(found["lost"].sum()),
    }


def _spread(values: np.ndarray) -> dict[str, float | None]:
    if not values.size:
        return dict.fromkeys(("mean", "min", "median", "p95", "max"))
    low, middle, high, most = np.percentile(values, [0, 50, 95, 100]).tolist()
    return {"mean": float(values.mean()), "min": low, "median": middle, "p95": high, "max": most}


def trace_table(traces: Mapping[str, Trace]) -> str:
    """Return the text tables that ``decentral trace`` prints, which summarize the events, utilization and staleness of traces.

    - The first table counts the events of each type over all seeds, and gives their mean number per simulated second.
    - The second table gives the distributions of quantities such as utilization and staleness. Its column ``count`` is the number
      of workers, gradients or messages in each distribution.
    - For a pipeline, a third table has one row per stage, for the first seed. It gives the delay between a batch's forward and
      backward pass. This delay is counted in backward passes instead of updates, because a trace does not record how many passes
      are accumulated into one update.

    Args:
        traces: The traces, by name.
    """
    counts, spreads, lines, stages = {}, {}, "", ""
    for name, trace in traces.items():
        seconds = sum(replica.horizon_s for replica in trace.replicas)
        for op, events in trace.counts.items():
            if events:
                counts[f"{name}, {op}"] = {
                    "events": events,
                    "events per second": events / seconds if seconds else None,
                }
        found = {"gradients per worker": trace.gradients_of_workers, **_quantities(trace)}
        titles = {
            "gradients per worker": "gradients per worker", "utilization": "computing (fraction of time)",
            "communication": "communicating (fraction of time)", "idle": "idle (fraction of time)",
            "staleness": f"staleness ({changes_of(trace)})",
            "staleness_s": "staleness (s)", "message_age_s": "message age (s)", "server_steps": "message age (server steps)",
        }  # fmt: skip
        for quantity, title in titles.items():
            if (values := found[quantity]).size:
                spread = {
                    way: format_interval(float(f"{value:.4g}")) for way, value in _spread(values).items()
                }
                spreads[f"{name}, {title}"] = {"count": values.size, **spread}
        lines += f"{name}: {trace.messages_of_events.sum()} messages sent, {found['lost'].sum()} lost\n"
        lines += f"{name}: hash {', '.join(one[:12] for one in trace.hashes)}\n"
        if trace.has_stages:
            stages += f"\n{name}, seed {trace.replicas[0].seed}\n{_stage_table(trace.replica(0))}"
    tables = (
        comparison_table(counts, first="trace, event type"),
        comparison_table(spreads, first="trace, quantity"),
    )
    return "\n".join([*tables, lines]) + stages


def _stage_table(trace: Trace) -> str:
    """Return a text table that summarizes a pipeline-parallel run, with one row per stage.

    A row shows the mean delay between a batch's forward and backward pass, the largest number of batches that were in flight at
    once, and the fraction of the time that the stage spent computing.
    """
    delayed, most = delays(trace), in_flight(trace).batches.max(0)
    stage = delayed.worker % delayed.shape[1]
    busy = (utilization(trace).compute_s / (trace.horizon_s or 1.0)).reshape(delayed.shape).mean(0)
    rows = {}
    for j, steady in enumerate(delayed.steady().mean(0)):
        seconds = delayed.seconds[stage == j]
        rows[str(j + 1)] = {
            f"delay ({changes_of(trace)})": None if np.isnan(steady) else float(steady),
            "delay (s)": float(seconds.mean()) if seconds.size else None,
            "peak batches in flight": int(most[j]),
            "time computing": f"{100 * busy[j]:.1f} %",
        }
    return comparison_table(rows, first="stage")
