"""Run a spec into a run folder, and take up a run that was cut off."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import warnings
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np

from decentral.analysis.activity import summary_of
from decentral.analysis.link_load import link_load
from decentral.analysis.statistics import AXES, time_to_target_summary
from decentral.config.overrides import overridden, read_tables
from decentral.config.plugins import flags
from decentral.engine.metrics import DECIDING, require_direction
from decentral.engine.stream import Stream
from decentral.engine.trace import Trace
from decentral.errors import InvalidInput, RunFailed, RunWarning, described, warning_kind
from decentral.plotting.gantt import gantt_figure
from decentral.plotting.metrics import plot_metric, save_figure
from decentral.plotting.tuning import plot_tuning
from decentral.protocol import Network
from decentral.results import folder as folders
from decentral.results.comparison import Comparison, load
from decentral.results.result import Result
from decentral.runner.checkpoints import CHECKPOINT_EVERY_S, Checkpoints
from decentral.runner.interrupt import interruptible
from decentral.runner.tuning import trial_runs, trials_of, tune_algorithm
from decentral.simulation.divergence import Diverged
from decentral.simulation.record import Record
from decentral.simulation.simulation import Simulation
from decentral.spec.build import Prepared, prepare_run, resolved_arguments, spec_hash
from decentral.spec.hashing import fingerprints, hash_of
from decentral.spec.input_files import require_same_inputs
from decentral.spec.spec import Spec, load_spec, validate
from decentral.topology import Topology

if TYPE_CHECKING:
    from decentral.apps.live.api import Processes

RATES_WARNING = 0.2
"""Relative difference of a constant as it happened from the one assumed, from which on the user hears of it."""
ENOUGH = 100
"""Exchanges per edge from which on that is no chance."""


def run(
    spec: str | Path | Mapping[str, Any] | Spec,
    *,
    out: str | Path | None = None,
    overwrite: bool = False,
    seeds: int | None = None,
    smoke: bool = False,
    live: Processes | None = None,
    progress: bool = False,
    command_line: list[str] | None = None,
    checkpoint_every_s: float = CHECKPOINT_EVERY_S,
    **overrides: Any,
) -> Comparison:
    """Run every algorithm of a spec on common random tapes and write a run folder: ``decentral run`` from Python.

    Args:
        spec: a TOML file, the name of a packaged experiment, or the tables themselves. (A validated spec is taken as it is.)
        out: the folder; ``runs/NAME-001`` and counting by default.
        overwrite: replace a run folder that exists.
        seeds: replaces the number of seeds.
        smoke: apply the spec's ``[smoke]`` table, its small version, before the overrides.
        live: real processes make the events, as in :func:`decentral.live`; ``decentral live``.
        progress: show progress bars.
        command_line: kept in the manifest.
        checkpoint_every_s: wall seconds between checkpoints.
        **overrides: other values for keys of the spec: tables that are merged into its own, ``topology={"n": 64}``, or dotted
            keys, ``**{"algorithm.a2cid2.eta": 0.1}``.

    Returns:
        The results side by side, as :func:`decentral.load` reads them from ``.folder``, and with the final states.

    Raises:
        InvalidInput: something is wrong with the spec or the folder; nothing was written, unless it only comes up with a later
            algorithm or after the tuning: the manifest then says that it failed.
        RunFailed: the run could not finish; what was recorded before is in the folder.

    Example:
        >>> import decentral
        >>> runs = decentral.run("quickstart", topology={"n": 8}, seeds=3, smoke=True, out="runs/a")
        >>> print(runs.table())
        >>> loss = runs["gossip"].metrics["loss"]  # The shape is (seeds, records).
    """
    if isinstance(spec, Spec):
        if overrides or smoke or seeds is not None:
            raise InvalidInput(
                "spec", "a validated spec", "a file, a name or tables, where something is overridden"
            )
    else:
        where = "spec" if isinstance(spec, Mapping) else str(spec)
        given = overrides if seeds is None else overrides | {"seeds": seeds}
        spec = validate(overridden(read_tables(spec, smoke=smoke), given), where)
    folders.require_free(out, overwrite)
    told, kinds = list[str](), dict[str, str]()
    with interruptible() as way_on, keeping_warnings(told, kinds), precision(spec.dtype == "float64"):
        manifest = {
            "status": "running",
            "name": spec.name,
            "start": folders.now(),
            "end": None,
            **folders.provenance(command_line),
            **fingerprints(spec),
            "warnings": told,
            "warning_kinds": kinds,
        }
        if live is not None:
            live.check_protocols(*spec.protocols().values())
        begin = (
            _begin(spec, manifest, progress, live)
            if spec.tune is None
            else _tuning(spec, {}, manifest, progress, live)
        )
        manifest |= (
            {}
            if live is None
            else {"live": {"executor": str(live.executor), "clock_error": live.clock_error}}
        )
        path = folders.create(out, spec.name, manifest, overwrite=overwrite)
        way_on(_way_on(path, manifest, flags(spec.as_dict())))
        with folders.exclusive(path):
            return _execute(path, manifest, begin, checkpoint_every_s, progress)


def precision(float64: bool) -> contextlib.AbstractContextManager[Any]:
    """64 bits for a run that asks for them, unless the environment says no."""
    return (
        jax.enable_x64(True) if float64 and "JAX_ENABLE_X64" not in os.environ else contextlib.nullcontext()
    )


def resume(
    folder: str | Path,
    *,
    progress: bool = False,
    checkpoint_every_s: float = CHECKPOINT_EVERY_S,
) -> Comparison:
    """Take up a run where its last checkpoint left it; the result is that of a run never interrupted, bit for bit.

    A run that diverged ends alike. Algorithms that are tuned already are not tuned again.

    Raises:
        InvalidInput: not a run folder, already finished, a damaged checkpoint, or something that differs from the first
            start and would change the numbers. Nothing was written.
        RunFailed: as for :func:`run`.
    """
    path = folders.require_run(folder)
    manifest = folders.read_manifest(path)
    if manifest.get("status") == "finished":
        advice = "This one is; decentral compare shows it."
        raise InvalidInput("DIR", str(path), "a run that is not finished", advice)
    if "live" in manifest:
        raise InvalidInput("DIR", str(path), "a simulated run", _way_on(path, manifest))
    chosen = (path / "spec.toml").is_file()  # else it was cut off while it was tuned
    if not chosen and not (path / "tuning.json").is_file():
        advice = "It was cut off before it began. Start it again: decentral run SPEC --out DIR --overwrite."
        raise InvalidInput("DIR", str(path), "a run folder with spec.toml", advice)
    told, x64 = manifest.setdefault("warnings", []), manifest.get("flags", {}).get("x64")
    with (
        interruptible() as way_on,
        folders.exclusive(path),
        keeping_warnings(told, manifest.setdefault("warning_kinds", {})),
        precision(x64 is True),
    ):
        here = folders.provenance(None)
        if here["flags"]["x64"] != x64:
            advice = f"Set JAX_ENABLE_X64={int(bool(x64))} as at the first start."
            raise InvalidInput("jax_enable_x64", here["flags"]["x64"], str(x64), advice)
        record = {} if chosen else folders.read_json(path / "tuning.json", "tuning")
        tables = record.get("spec", {})
        spec = _unchanged_spec(path, manifest) if chosen else validate(tables, str(path / "tuning.json"))
        require_same_inputs(spec.as_dict(), manifest.get("input_hashes", {}))
        if fingerprints(spec).get("code_hash") != manifest.get("code_hash"):
            advice = "Put it back, or start a new run."
            raise InvalidInput("--import", "another text", "the code that this run began with", advice)
        way_on(f"To go on: decentral resume {path}{flags(spec.as_dict())}")
        if chosen:
            begin = _begin(spec, now := {}, progress)
            if now["trace_hash"] != manifest.get("trace_hash"):
                advice = "This installation draws other events than the one that began. Start a new run, or go back to its "
                advice += f"versions: {manifest.get('versions')}"
                raise InvalidInput("trace_hash", now["trace_hash"], "that of the first start", advice)
        else:
            begin = _tuning(spec, record.get("algorithms", {}), manifest, progress)
        for checkpoint in (path / "checkpoint").glob("*.npz"):
            folders.read_arrays(checkpoint, "checkpoint")
        if (path / "metrics.npz").exists():
            folders.read_metrics(path)
        again = {"start": folders.now(), "versions": here["versions"], "commit": here["commit"]}
        manifest |= {"status": "running", "resumed": [*manifest.get("resumed", []), again], "error": None}
        manifest.pop("diverged", None)
        return _execute(path, manifest, begin, checkpoint_every_s, progress)


def _unchanged_spec(path: Path, manifest: Mapping[str, Any]) -> Spec:
    """The spec that a run began with.

    Raises:
        InvalidInput: it was changed since.
    """
    advice = "Put it back, or start a new run."
    if hash_of(folders.read_spec(path).encode()) != manifest.get("spec_hash"):
        raise InvalidInput("spec.toml", "another text", "the spec this run began with", advice)
    return load_spec(path / "spec.toml")


class Ready(NamedTuple):
    """A run with nothing left to choose."""

    prepared: Prepared
    simulations: Iterator[Simulation]


Begin = Callable[[Path], Ready]
"""What is left to do in the run folder before the first simulation: tuning, if there is any."""


def _way_on(path: Path, manifest: Mapping[str, Any], flags: str = "", when: str = "To go on") -> str:
    return (
        "A live run has to start again." if "live" in manifest else f"{when}: decentral resume {path}{flags}"
    )


def _begin(spec: Spec, manifest: dict[str, Any], progress: bool, live: Processes | None = None) -> Begin:
    """Events are drawn now; those of a live run happen when there is a folder.

    Raises:
        InvalidInput: what does not fit together.
    """
    prepared = prepare_run(spec, stream=spec.devices is None, live=live is not None)
    if live is None:
        ready = _ready(prepared, manifest)
        return lambda path: ready
    live.check(prepared)
    manifest["trace"] = prepared.trace_of

    def begin(path: Path) -> Ready:
        def keep(name: str, trace: Trace, kept: Mapping[int, Any]) -> None:
            trace.save(path / f"trace_{name}.npz")
            folders.write_arrays(
                path / f"states_{name}.npz", ChainMap(*(own.arrays(seed) for seed, own in kept.items()))
            )

        processes = dataclasses.replace(live, folder=live.folder or path / "checkpoint")
        return _ready(processes.run(prepared, keep, progress=progress), manifest)

    return begin


def _ready(prepared: Prepared, manifest: dict[str, Any]) -> Ready:
    """The run; the manifest then says on which events."""
    simulations = prepared.simulations()
    manifest |= {"spec_hash": spec_hash(prepared), **prepared.pairing, "steps": prepared.steps}
    return Ready(prepared, simulations)


def _tuning(
    spec: Spec,
    done: Mapping[str, Any],
    manifest: dict[str, Any],
    progress: bool,
    live: Processes | None = None,
) -> Begin:
    """What tunes, then makes the run ready; ``tuning.json`` keeps what is known already.

    Args:
        spec: with its grids.
        done: what ``tuning.json`` says of algorithms that are tuned already.
        manifest: of the run.
        progress: show progress bars.
        live: for the run itself; trials are simulated.

    Raises:
        InvalidInput: what does not fit together.
    """
    # Every trial would repeat what the run with the chosen values reports once.
    with warnings.catch_warnings(action="ignore", category=RunWarning):
        tune, trials = spec.tune_object(), prepare_run(trials_of(spec))
    assert tune is not None
    record: dict[str, Any] = {"spec": spec.as_dict(), "seeds": trials.spec.seed_list, "target": tune.target}
    record["algorithms"] = dict(done)
    runs = trial_runs(spec, trials, done)
    metric = tune.metric or spec.record.target_metric or ""
    if metric.startswith("test_"):
        warnings.warn(
            f"tune.metric = {metric!r}: held-out samples decide that are then reported, unless every seed draws its own split. "
            "Decide by loss.",
            stacklevel=2,
        )

    def begin(path: Path) -> Ready:
        folders.write_json(path / "tuning.json", record)
        for name, own in itertools.groupby(runs, key=lambda run: run.algorithm):
            record["algorithms"][name] = tune_algorithm(spec, own, progress=progress)
            folders.write_json(path / "tuning.json", record)
        plot_tuning(record, path / "tuning.png")
        entries = {name: record["algorithms"][name] for name in spec.grids()}
        manifest["tuning_wall_s"] = {name: entry["wall_s"] for name, entry in entries.items()}
        chosen = spec.at({name: entry["chosen"] for name, entry in entries.items()})
        return _begin(chosen, manifest, progress, live)(path)

    return begin


@contextlib.contextmanager
def keeping_warnings(
    told: list[str], kinds: dict[str, str] | None = None, *, aloud: bool = True
) -> Iterator[None]:
    """What a person at the terminal is warned of is in the manifest too.

    Args:
        told: gets every message, once.
        kinds: Receives the kind of each message, as :func:`decentral.errors.warning_kind` names it.
        aloud: show them as well; else whoever called this does.
    """
    usual = warnings.showwarning

    def show(message, category, filename, lineno, file=None, line=None) -> None:
        ours = issubclass(category, UserWarning)
        if ours and str(message) not in told:
            told.append(str(message))
        if ours and kinds is not None:
            kinds[str(message)] = warning_kind(category)
        if aloud or not ours:
            usual(message, category, filename, lineno, file, line)

    # It makes Python forget what it has shown: of two runs in one process both are to hear of the same.
    with warnings.catch_warnings():
        warnings.showwarning = show
        if (
            not aloud
        ):  # The caller decides what becomes of them, so the filters must not hide or raise them here.
            warnings.simplefilter("always", RunWarning)
        yield


def _execute(
    path: Path, manifest: dict[str, Any], begin: Begin, checkpoint_every_s: float, progress: bool
) -> Comparison:
    """Run every algorithm; whatever ends it, what was recorded before is in the folder."""
    checkpoints = Checkpoints(path / "checkpoint", checkpoint_every_s)
    results: dict[str, Result] = {}
    simulation = None

    def close(status: str, error: str | None = None) -> None:
        wall_s = {name: result.wall_s for name, result in results.items()}
        wall_s |= {} if simulation is None else {simulation.name: dict(simulation.wall_s)}
        manifest.update(status=status, end=folders.now(), wall_s=wall_s, error=error)
        folders.write_json(path / "manifest.json", manifest)

    def keep(status: str, error: str) -> None:
        """Write what there is; what a full disk does not take is lost, and the user hears of the disk."""
        metrics = {name: result.metrics for name, result in results.items()}
        if simulation is not None and simulation.recorded:  # its state may be lost between two steps
            metrics[simulation.name] = simulation.metrics()
        with contextlib.suppress(OSError, InvalidInput):
            write_metrics(path, metrics)
        with contextlib.suppress(OSError):
            close(status, error)

    try:
        prepared, simulations = begin(path)
        for simulation in simulations:
            checkpoints.restore(simulation)
            if not results:  # nothing is written before the first checkpoint has been found good
                write_inputs(path, manifest, prepared)
            results[simulation.name] = simulation.run(
                progress=progress, after_step=partial(checkpoints.after_step, simulation)
            )
            write_metrics(path, {name: result.metrics for name, result in results.items()})
            simulation = None  # its state goes before the next one comes
        write_summary(path, prepared, results)
        close("finished")
    except KeyboardInterrupt:
        keep("interrupted", "interrupted")
        raise
    except InvalidInput as error:
        if results or not any(checkpoints.folder.glob("*.npz")):
            keep("failed", str(error))
        raise
    except (OSError, MemoryError, jax.errors.JaxRuntimeError) as error:
        words = f"{type(error).__name__}: {error}"
        keep("failed", words)
        raise RunFailed(f"{words}\n{_way_on(path, manifest, when='When there is room again')}") from error
    except Exception as error:
        diverged = manifest["diverged"] = isinstance(error, Diverged)
        keep("failed", f"{'Diverged: ' if diverged else ''}{described(error)}")
        if diverged:
            where = f"What was recorded before is in {path / 'metrics.npz'}. (To resume it would end alike.)"
            error.args = (f"{error}\n{where}",)
        raise
    folders.tidy(path)
    return Comparison(
        [dataclasses.replace(read, session=results[read.name].session) for read in load(path)], path
    )


def write_summary(path: Path, prepared: Prepared, results: dict[str, Result]) -> None:
    """Write ``summary.json``, the curves, and ``gantt_NAME.png`` for every trace in which something takes time."""
    folders.write_json(path / "summary.json", summarise(prepared, results))
    curves = {name: result.metrics for name, result in results.items()}
    save_figure(plot_metric(curves, title=prepared.spec.name), path / "overview.png")
    for name, trace in prepared.traces.items() if prepared.record.trace else ():
        if isinstance(trace, Trace) and trace.duration_s is not None:
            demand = prepared.networks[name][0].demand
            figure = gantt_figure(
                trace, title=f"{prepared.spec.name}: {name}", message_bytes=results[name].constants["message_bytes"],
                model_bytes=demand.reply_bytes or demand.model_bytes,
            )  # fmt: skip
            save_figure(figure, path / f"gantt_{name}.png")


def write_inputs(path: Path, manifest: dict[str, Any], prepared: Prepared) -> None:
    """Manifest, and what a first start has not written already: spec, traces and the load per link."""
    folders.write_json(path / "manifest.json", manifest)
    if not (path / "spec.toml").exists():
        folders.write_bytes(path / "spec.toml", prepared.resolved_toml())
    for name, trace in prepared.traces.items() if prepared.record.trace else ():
        assert isinstance(trace, Trace)
        if not (path / f"trace_{name}.npz").exists():
            trace.save(path / f"trace_{name}.npz")
    if prepared.record.trace and not (path / "links.npz").exists():
        folders.write_arrays(path / "links.npz", _link_loads(prepared))


def _link_loads(prepared: Prepared) -> dict[str, np.ndarray]:
    """Return the arrays of ``links.npz``: ``"ALGORITHM/FIELD"`` for the fields of each first seed's ``LinkLoad``.

    The load is stored because a report cannot rebuild the capacities without running the spec's code.
    """
    arrays, loads = {}, {}
    for name, networks in prepared.networks.items():
        trace, demand = prepared.traces[prepared.trace_of[name]], networks[0].demand
        assert isinstance(trace, Trace)
        same = prepared.trace_of[name], demand.message_bytes, demand.reply_bytes, demand.model_bytes
        if same not in loads:
            loads[same] = link_load(trace.replica(0), prepared.conditions[name].protocol, networks[0])
        arrays |= {f"{name}/{field}": np.asarray(value) for field, value in loads[same]._asdict().items()}
    return arrays


def write_metrics(path: Path, metrics: Mapping[str, Mapping[str, np.ndarray]]) -> None:
    """Bring ``metrics.npz`` up to date; what a start before this one recorded further on stays.

    Args:
        path: the run folder.
        metrics: algorithm -> metric -> ``(seeds, records)``.
    """
    file = path / "metrics.npz"
    arrays = folders.read_metrics(path) if file.exists() else {}
    for name, recorded in metrics.items():
        for key, values in recorded.items():
            before = arrays.get(f"{name}/{key}")
            if before is None or before.shape[1] <= values.shape[1]:
                arrays[f"{name}/{key}"] = values
    if arrays:
        folders.write_arrays(file, arrays)


def summarise(prepared: Prepared, results: dict[str, Result]) -> dict[str, Any]:
    """The contents of ``summary.json``."""
    pairing, algorithms = prepared.pairing, {}
    target = target_of(results, prepared.record)
    for name, result in results.items():
        networks, trace = prepared.networks[name], prepared.traces[prepared.trace_of[name]]
        hyper = [resolved_arguments([algorithm]) for algorithm in result.algorithms]
        entry = result.summary() | {
            "hyper_parameters": hyper[0] if all(one == hyper[0] for one in hyper) else hyper,
            "trace": prepared.trace_of[name],
        }
        if isinstance(trace, Trace) and prepared.record.trace:
            entry["timeline"] = summary_of(trace)
        if 1 < networks[0].topology.n <= 1000 and isinstance(networks[0].topology, Topology):
            # Beyond, the constants cost more than small runs; decentral topology prints them.
            theirs = resolved_arguments([prepared.spec.algorithms()[name]]) != hyper[0]
            theirs &= prepared.spec.constants_of(name) == "assumed"
            entry |= constants_of_exchanges(name, trace, networks, warn=theirs)
        if target is not None:
            entry["to_target"] = target | {
                axis: time_to_target_summary(result.time_to_target(**target, axis=axis))
                for axis in AXES
                if axis in result.metrics
            }
        algorithms[name] = entry
    return {
        "name": prepared.spec.name,
        "seeds": pairing["seeds"],
        "paired": pairing["paired"],
        "algorithms": algorithms,
    }


def constants_of_exchanges(
    name: str, trace: Trace | Stream, networks: Sequence[Network], *, warn: bool
) -> dict[str, Any]:
    """chi_1 and chi_2 per seed, as assumed and as the exchanges happened; may warn where they differ."""
    realised = [trace.realised_topology(network.time_unit_s, index) for index, network in enumerate(networks)]
    found: dict[str, Any] = {}
    for constant in ("chi_1", "chi_2"):
        found[constant] = [getattr(network, constant) for network in networks]
        found[f"realised_{constant}"] = [None if one is None else getattr(one, constant) for one in realised]
    first, network = realised[0], networks[0]
    # Few exchanges are far from their mean by chance; of graphs that change the worst is assumed, not their mean.
    if (
        warn
        and first is not None
        and network.worst is None
        and first.total_rate * trace.horizon_s >= ENOUGH * len(first.edges)
    ):
        for constant in ("chi_1", "chi_2"):
            assumed, happened = found[constant][0], found[f"realised_{constant}"][0]
            # Step sizes on a cluster already account for the expected losses and waits.
            expected = getattr(network.delayed.expected_topology, constant)
            if min(abs(happened / assumed - 1), abs(happened / expected - 1)) > RATES_WARNING:
                warnings.warn(
                    f"{name}: {constant} of the exchanges as they happened is {happened:.3g}; {assumed:.3g} was assumed "
                    '(in units of time). Step sizes from the former: constants = "realised" in the algorithm\'s table.',
                    stacklevel=2,
                )
    return found


def target_of(results: dict[str, Result], record: Record) -> dict[str, Any] | None:
    """``metric``, ``target`` and perhaps ``direction`` of times to target: as given, or the best level that every seed reaches.

    None where there is no such metric, or a seed was never better than at time 0: that level takes no time.
    """
    available = [m for m in DECIDING if all(m in result.metrics for result in results.values())]
    metric, level = record.target_metric or next(iter(available), None), record.target
    if metric is None:
        return None
    side = require_direction(metric, record.target_direction)
    if level is None:
        sign = 1 if side == "below" else -1
        curves, time_s = (
            np.concatenate([result.metrics[name] for result in results.values()])
            for name in (metric, "time_s")
        )
        best = np.nanmin(sign * curves, axis=1)
        worst = np.argmax(best)
        if time_s[worst, 0] == 0 and sign * curves[worst, 0] == best[worst]:
            return None
        level = float(sign * best[worst])
    given = {"direction": side} if record.target_direction else {}  # else it is known by the metric's name
    return {"metric": metric, "target": level} | given
