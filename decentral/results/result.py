"""What a run gave, in memory or as it lies in its folder. Reading a folder costs no JAX."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral import files
from decentral.analysis.statistics import axis_name, final_metrics, mean_interval, time_to_target
from decentral.engine.metrics import require_direction, require_recorded
from decentral.errors import NotHeld
from decentral.results import folder as folders

if TYPE_CHECKING:
    from pandas import DataFrame

    from decentral.analysis.optical_units import UnitAccount
    from decentral.engine.trace import Trace
    from decentral.plotting.figure import ShownFigure


@dataclass(frozen=True, eq=False)
class Session:
    """What only the Python session that ran an algorithm has of it: see the properties of :class:`Result`."""

    algorithms: tuple[Any, ...]
    problems: tuple[Any, ...]
    protocol: Any
    trace: Trace | None
    states: list[Any]
    final: Any
    networks: tuple[Any, ...] = ()
    kept: dict[int, Any] | None = None  # of a live run: seed -> what its processes held
    record: Any = None  # of a live run: the Record with which verify recomputes its metrics

    @cached_property
    def problem_hash(self) -> str:
        """The same for problems that compute the same of the same data, whatever they are called."""
        import jax
        import jax.numpy as jnp

        from decentral.engine.arrays import unwrap_keys
        from decentral.problem.base import take

        digest, zero = hashlib.sha256(), jnp.int32(0)
        for problem in {id(one): one for one in self.problems}.values():

            def compute(shards: Any, key: jax.Array, problem: Any = problem) -> Any:
                params, shard = problem.initial(key), take(problem.measured(shards), zero)
                gradient = problem.gradient(params, shards, zero, key, jnp.uint32(0))
                return params, problem.loss(params, shard), gradient

            with jax.enable_x64(bool(problem.dtype == np.float64)):
                program = jax.make_jaxpr(compute)(problem.shards, jax.random.key(0))
            digest.update(str(program.jaxpr).encode())
            for array in jax.tree.leaves((program.consts, problem.shards, problem.held_out)):
                digest.update(np.asarray(unwrap_keys(array)).tobytes())
        return digest.hexdigest()


class Place(NamedTuple):
    """Where a result lies: in which run, and under which name there.

    Attributes:
        run: the folder.
        algorithm: its name in it.
        settings: dotted key -> value: what its run has of its own in a sweep; None where it is of none.
    """

    run: RunFolder
    algorithm: str
    settings: dict[str, Any] | None = None


@dataclass(frozen=True, eq=False, repr=False)
class Result:
    """One algorithm's run: from ``simulate``, from ``decentral.run``, or read from a folder by ``decentral.load``.

    A folder holds numbers and events. What it does not hold (final states, for example) says so when it is asked for.

    Attributes:
        name: the algorithm's name in the run; among results of several folders with the folder's where names clash.
        seeds: the seeds, one per replica.
        metrics: metric -> float64 array ``(seeds, records)``; ``time_s``, ``gradients``, ``samples``, ``messages``, ``bytes``
            and, where workers meet in pairs, ``exchanges`` are axes to draw against, the others are listed in
            ``decentral.engine.record``.
        constants: numbers about the run: rates as assumed and as realised, noise and heterogeneity, rows and their fill; of a run
            folder also ``hyper_parameters``, ``timeline`` (utilisation, staleness) and ``to_target``.
        wall_s: wall times by stage (timeline, plan, compile, run, record).
        problem: what the problem calls itself.
        topology: what the topology calls itself; empty where a trace was replayed without one.
        session: what only the session that ran it has; None where it was read from a folder.
        place: where it lies; None where it was not written.
    """

    name: str
    seeds: tuple[int, ...]
    metrics: dict[str, np.ndarray]
    constants: dict[str, Any]
    wall_s: dict[str, float]
    problem: str = ""
    topology: str = ""
    session: Session | None = field(default=None)
    place: Place | None = field(default=None)

    def __repr__(self) -> str:
        records = next(iter(self.metrics.values())).shape[1] if self.metrics else 0
        return f"<Result {self.name}: seeds {list(self.seeds)}, {records} records, metrics {', '.join(self.metrics)}>"

    # -- what a folder does not hold, or only in a file of its own -----------------------------------------------------

    @property
    def algorithm(self) -> Any:
        """The algorithm as it ran, step sizes resolved (of the first seed)."""
        return self.algorithms[0]

    @property
    def algorithms(self) -> tuple[Any, ...]:
        """The same for every seed; they differ where the seeds draw different problems or graphs."""
        return self._session(
            "the algorithm as an object (constants['hyper_parameters'] has its numbers)"
        ).algorithms

    @property
    def problems(self) -> tuple[Any, ...]:
        """The problem of every seed."""
        return self._session("its data").problems

    @property
    def networks(self) -> tuple[Any, ...]:
        """The :class:`~decentral.Network` of every seed, which has the edge rates and the exchange weights that were used."""
        return self._session("the network as an object").networks

    @property
    def protocol(self) -> Any:
        """What decided when things happened; None where a trace was replayed."""
        return self._session("the protocol as an object").protocol

    @property
    def states(self) -> list[Any]:
        """One pytree per record, leaves ``(seeds * workers, ...)``, when ``Record(states=True)``."""
        return self._session("states").states

    @property
    def final(self) -> Any:
        """The stored state of every worker at the end, as NumPy arrays. Random keys appear as ``jax.random.key_data``."""
        return self._session("final states").final

    @property
    def trace(self) -> Trace | None:
        """The events it ran on, read from the folder now if they lie there.

        None where they were not kept (``Record(trace=False)``): ``constants["trace_hash"]`` then has their hash, per seed.
        """
        if self.session is None and self.place is not None:
            return self.place.run.trace(self.place.algorithm)
        return self._session("events").trace

    def _session(self, what: str) -> Session:
        if self.session is None:
            where = "This result" if self.place is None else f"The folder {self.place.run.path}"
            raise NotHeld(f"{where} does not hold {what}: only the Python session that ran it does.")
        return self.session

    # -- numbers -------------------------------------------------------------------------------------------------------

    @property
    def warnings(self) -> tuple[str, ...]:
        """The messages of this run's :class:`~decentral.RunWarning` warnings: divergence, poor mixing, saturation, starvation."""
        return tuple(self.constants.get("warnings", ()))

    @property
    def diverged_seeds(self) -> tuple[int, ...]:
        """The seeds whose error grew by orders of magnitude while staying finite."""
        return tuple(self.constants.get("diverged_seeds", ()))

    @property
    def units(self) -> tuple[tuple[UnitAccount, ...], ...]:
        """Per seed what each optical unit of the topology did; empty where gradients asked none."""
        from decentral.analysis.optical_units import UnitAccount

        kept, names = self.constants.get("units", ()), UnitAccount._fields
        return tuple(tuple(UnitAccount(*map(unit.get, names)) for unit in of_seed) for of_seed in kept)

    @property
    def idle_share(self) -> float | None:
        """The share of the workers' time, from 0 to 1, in which they neither computed nor communicated.

        The mean over workers and seeds. None where it is not known: the events were not kept, or nothing takes time in them
        (Poisson clocks say when something happens, not how long it takes).
        """
        from decentral.analysis.activity import utilisation

        if "timeline" in self.constants:
            return self.constants["timeline"]["idle_mean"]
        if (trace := self.trace) is None or trace.duration_s is None or not trace.horizon_s:
            return None
        found = [utilisation(trace.replica(index)) for index in range(len(trace.replicas))]
        return float(np.mean([each.idle_share for each in found]))

    def interval(self, metric: str) -> tuple[np.ndarray, np.ndarray]:
        """``(mean, half_width)`` of a metric over the seeds at every record, 95 % Student t (NaN for one seed)."""
        return mean_interval(self.metrics[require_recorded("metric", metric, self.metrics)])

    def time_to_target(
        self, metric: str, target: float, *, axis: str = "seconds", direction: str | None = None
    ) -> np.ndarray:
        """When each seed first reaches a target, in units of ``axis``; inf where it never does.

        Args:
            metric: one of :attr:`metrics`.
            target: its value.
            axis: what is counted until then: ``"seconds"``, ``"gradients"``, ``"bytes"`` or another of :attr:`metrics`.
            direction: ``"below"`` where less of the metric is better, ``"above"`` where more is; needed for scores of your own.

        Raises:
            InvalidInput: a metric or an axis that was not recorded; a direction that is missing.
        """
        axis = axis_name(axis)
        for name, value in (("metric", metric), ("axis", axis)):
            require_recorded(name, value, self.metrics)
        side = require_direction(metric, direction)
        return np.atleast_1d(time_to_target(self.metrics[axis], self.metrics[metric], target, side))

    def summary(self) -> dict[str, Any]:
        """Final metrics with mean and interval, counts and rates, as plain JSON-able data."""
        final = final_metrics(self.metrics)
        return {"seeds": list(self.seeds), "final": final, **self.constants}

    # -- to look at ----------------------------------------------------------------------------------------------------

    def to_dataframe(self) -> DataFrame:
        """Every metric at every record as a tidy pandas table: a row per seed and record.

        Columns: ``algorithm``, ``seed``, ``record`` (0, 1, ...), then ``time_s`` and every other metric by its name in
        :attr:`metrics`.

        Raises:
            MissingExtra: pandas is not installed.

        Example:
            >>> from decentral import Gossip, problem, simulate, topology
            >>> quadratic = problem.quadratic(n=16, d=5, dtype="float32")
            >>> result = simulate(quadratic, topology.named("ring", n=16), Gossip(), stop=10.0, seeds=3)
            >>> result.to_dataframe().groupby("record")["loss"].agg(["mean", "std"]).shape
            (101, 2)
        """
        return self._alone().to_dataframe()

    def plot(
        self, metric: str | None = None, against: str = "seconds", *, log: bool | None = None
    ) -> ShownFigure:
        """The mean over the seeds, in the band of its 95 % interval: :meth:`decentral.Comparison.plot` of one result.

        Returns:
            A matplotlib figure, which a notebook shows where it is the last value of a cell;
            ``decentral.plotting.save_figure`` writes it.

        Raises:
            InvalidInput: a metric that was not recorded, or an axis that is none.
        """
        return self._alone().plot(metric, against, log=log)

    def _repr_html_(self) -> str:
        return self._alone()._repr_html_()

    def _alone(self):
        from decentral.results.comparison import Comparison

        return Comparison([self])


class RunFolder:
    """The folder of a run, its files read when they are asked for; those of an unfinished run may be missing.

    Args:
        path: of the folder.

    Raises:
        InvalidInput: it is no run folder. Every attribute: its file is damaged.
    """

    def __init__(self, path: str | os.PathLike) -> None:
        self.path: Path = folders.require_run(path)

    @cached_property
    def manifest(self) -> dict[str, Any]:
        """``manifest.json``: provenance, and how it went."""
        return folders.read_manifest(self.path)

    @property
    def name(self) -> str:
        """Of the run."""
        return str(self.manifest.get("name") or self.path.name)

    @property
    def finished(self) -> bool:
        """It is whole."""
        return self.manifest.get("status") == "finished"

    @property
    def diverged(self) -> bool:
        """It ended with a state that is not finite."""
        return self.manifest.get("status") == "failed" and self.manifest.get("diverged", False)

    @cached_property
    def spec_text(self) -> str:
        """``spec.toml``, or nothing."""
        return folders.read_spec(self.path)

    @cached_property
    def spec(self) -> dict[str, Any]:
        """Its tables."""
        return files.read_toml(self.path / "spec.toml", "spec.toml") if self.spec_text else {}

    @cached_property
    def tuning(self) -> dict[str, Any]:
        """``tuning.json``, or nothing."""
        file = self.path / "tuning.json"
        return folders.read_json(file, "tuning") if file.is_file() else {}

    @cached_property
    def metrics(self) -> dict[str, dict[str, np.ndarray]]:
        """Algorithm -> metric -> ``(seeds, records)``, in the order of the spec."""
        there = self.finished or (self.path / "metrics.npz").is_file()
        found: dict[str, dict[str, np.ndarray]] = {}
        for key, values in (folders.read_metrics(self.path) if there else {}).items():
            name, _, metric = key.rpartition("/")
            found.setdefault(name, {})[metric] = values
        order = [*(name for name in self.manifest.get("trace", {}) if name in found), *found]
        return {name: found[name] for name in dict.fromkeys(order)}

    @property
    def algorithms(self) -> list[str]:
        """Names of those that recorded something, in the order of the spec."""
        return list(self.metrics)

    def metric(self, algorithm: str, name: str) -> np.ndarray:
        """``(seeds, records)``.

        Raises:
            InvalidInput: it was not recorded.
        """
        recorded = {
            f"{own}/{key}": values for own, found in self.metrics.items() for key, values in found.items()
        }
        return recorded[require_recorded("metric", f"{algorithm}/{name}", recorded)]

    @cached_property
    def summary(self) -> dict[str, Any]:
        """``summary.json``; of a run without one what the metrics say."""
        if self.finished or (self.path / "summary.json").is_file():
            return folders.read_json(self.path / "summary.json", "summary")
        seeds = self.manifest.get("seeds") or []
        entries = {name: {"seeds": seeds, "final": final_metrics(of)} for name, of in self.metrics.items()}
        return {
            "name": self.name, "seeds": seeds, "paired": self.manifest.get("paired"), "algorithms": entries,
        }  # fmt: skip

    def trace(self, algorithm: str) -> Trace | None:
        """The events an algorithm ran on; None where they were not kept."""
        from decentral.engine.trace import Trace

        file = self.path / f"trace_{self.manifest.get('trace', {}).get(algorithm, algorithm)}.npz"
        return Trace.load(file) if file.is_file() else None

    @cached_property
    def results(self) -> dict[str, Result]:
        """Name -> result of every algorithm that recorded something."""
        with files.blaming(self.path / "summary.json", "summary", advice=folders.DAMAGED):
            spec, wall_s = self.spec, self.manifest.get("wall_s", {})
            return {
                name: Result(
                    name,
                    tuple(entry["seeds"]),
                    self.metrics[name],
                    {key: value for key, value in entry.items() if key not in ("seeds", "final")},
                    dict(wall_s.get(name, {})),
                    problem=str(spec.get("problem", {}).get("kind", "")),
                    topology=str(spec.get("topology", {}).get("kind", "")),
                    place=Place(self, name),
                )
                for name, entry in self.summary["algorithms"].items()
                if entry["final"] and name in self.metrics
            }
