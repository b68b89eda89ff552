"""Small specs, and the routes by which a study can compute one setting and seed of them.

The keys of the algorithm, the protocol, the problem and the graph are read from their signatures,
so a new setting is varied without an edit here.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import inspect
import itertools
import json
import random
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

import decentral
from decentral._internal.config import plugins
from decentral.experiment.registry import REGISTRIES
from decentral.experiment.spec import load_spec

N = 4


class Bowl(decentral.Problem):
    """A user's problem, whose precision follows JAX's x64 mode."""

    def __init__(self, n: int, slope: float) -> None:
        self.n_workers = n
        self.slope = slope
        self.optimum = jnp.asarray(np.array([0.1, 0.7]))

    def initial(self, key):
        return jnp.ones(2)

    def loss(self, params, worker):
        return self.slope * jnp.sum((params - self.optimum) ** 2) / 2


def bowl(n: int, seed: int = 0, slope: float = 1.0, per_seed: float = 0.0):
    """A bowl whose code follows the seed, unless ``per_seed`` is 0."""
    return Bowl(n, slope + per_seed * seed)


def torch_network(n: int, batch_size: int = 4):
    """A user's PyTorch model."""
    import torch

    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        module = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))
    inputs = np.random.default_rng(0).normal(size=(48, 3)).astype(np.float32)
    data = inputs, (inputs.sum(1) > 0).astype(np.int64)

    def loss(module, batch):
        return torch.nn.functional.cross_entropy(module(batch[0]), batch[1])

    return decentral.Problem.from_torch(module, data, loss, n=n, batch_size=batch_size)


def uneven_network(n: int, seed: int = 0, loss: float = 0.0):
    """A ring with a chord, whose speeds, losses and degrees depend on the seed."""
    import networkx as nx

    graph = nx.cycle_graph(n)
    graph.add_edges_from([(0, 2)] * (seed % 2))
    nx.set_node_attributes(graph, {k: 1.0 + seed * (1 + k % 2) for k in graph}, "speed")
    nx.set_edge_attributes(graph, 0.01, "latency_s")
    nx.set_edge_attributes(graph, loss * (1 + seed), "loss")
    return graph


@contextlib.contextmanager
def own_kinds() -> Iterator[None]:
    """Register the problems and the graph of this module for the duration of a block."""
    with (
        mock.patch.dict(plugins._registered),
        mock.patch.dict(REGISTRIES["problem"]),
        mock.patch.dict(REGISTRIES["topology"]),
    ):
        decentral.register("problem")(bowl)
        decentral.register("problem")(torch_network)
        decentral.register("topology")(uneven_network)
        yield


# -- what is drawn ---------------------------------------------------------------------------------

QUADRATIC = {"kind": "quadratic", "d": 3}
SKEWED = {"kind": "breast_cancer", "partition": "dirichlet", "weights": "samples", "batch_size": 4}
MLP = {"kind": "mlp", "hidden": [3], "batch_size": 4, "dtype": "float64"}
BOWL = {"kind": "bowl"}
TORCH = {"kind": "torch_network"}
CONVEX = [QUADRATIC, QUADRATIC | {"noise": 0.1}, {"kind": "logistic", "samples_per_worker": 6}]
PROBLEMS = [*CONVEX, SKEWED, SKEWED, MLP, BOWL, TORCH]
RING = {"kind": "ring", "n": N}
RANDOM_GRAPH = {"kind": "erdos_renyi", "n": 6}
GRAPHS = [RING, {"kind": "star", "n": N}, RANDOM_GRAPH]

FAMILIES = {  # The methods, and the protocols to try besides each method's default.
    "gossip a2cid2 dadao continuized adpsgd sgp dgd rfast": "poisson rendezvous mailbox rounds",
    "dpsgd choco msda adom extra d2 gradient_tracking quasi_global_momentum": "rounds",
    "relay_sgd clipped_gossip lt_admm noloco gasloc": "rounds",
    "sgd acco dpu wp ringleader": "all_reduce server spanning_tree overlapped",
    "local_sgd diloco sparse_loco demo streaming_diloco sparta": "rounds",
    "async_local_sgd momentum_look_ahead fedavg fedbuff halos decoupled_diloco": "federated",
    "petra gpipe pipedream 1f1b": "pipeline",
}
PROTOCOLS = {kind: names.split() for kinds, names in FAMILIES.items() for kind in kinds.split()}
LINKS = {"latency_s": 0.05, "bandwidth_bytes_per_s": 2e4}
RANDOM_TIMES = {"compute": {"kind": "log_normal", "mean_s": 1.0, "sigma": 0.3}, "links": LINKS}
CONSTANT_TIMES = {"compute": {"kind": "constant", "mean_s": 1.0}}
CLUSTERS = [
    None,
    CONSTANT_TIMES,
    RANDOM_TIMES,
    RANDOM_TIMES | {"speed_sigma": 0.4},
    RANDOM_TIMES
    | {"links": {"latency_s": 0.3, "latency_sigma": 0.5}, "slow_workers": 1, "slow_factor": 3.0},
    RANDOM_TIMES | {"faults": {"crash_every_s": 15.0, "down_s": 2.0}},
    {
        "hardware": {"device": "H100-SXM5"},
        "model": "125m",
        "speed_sigma": 0.3,
        "links": {"latency_s": 0.01, "bandwidth_bytes_per_s": 1e9},
    },
]
METHOD = "algorithm.m"
OTHER_KEYS = {
    "seed": [0, 1, 2],
    "executor": ["batched", "sequential"],
    "topology.kind": ["ring", "star", "complete", "path"],
    "record.count": [2, 3],
    "record.workers": [1, 2],
    "algorithm.m.constants": ["assumed", "realized"],
    "algorithm.m.optimizer.learning_rate": [0.01, 0.03],
    "algorithm.m.optimizer.momentum": [0.0, 0.5],
    "algorithm.m.optimizer.weight_decay": [0.0, 0.1],
    "algorithm.m.optimizer.clip": [0.1, 10.0],
    "algorithm.m.compressor": ["sign", "bfloat16", {"kind": "top_k", "fraction": 0.5}],
    "algorithm.m.protocol.round_s": [2.5, 4.0],
    "cluster.compute.mean_s": [1.0, 0.5, 0.25],
    "cluster.message_bits": [32, 16, 8],
    "cluster.speeds": [[1.0], [1.0, 0.5], [0.5, 1.0]],
    "cluster.speed_sigma": [0.0, 0.2, 0.5],
    "cluster.slow_workers": [0, 1, 2],
    "cluster.links.latency_s": [0.0, 0.05, 0.4],
    "cluster.links.latency_sigma": [0.0, 0.5],
    "cluster.links.bandwidth_bytes_per_s": [1e3, 1e9],
    "cluster.links.duplex": ["full", "half"],
    "cluster.faults.loss": [0.0, 0.1, 0.3],
    "cluster.faults.down": [[], [[1, 2.0, 5.0]], [[0, 1.0, 3.0]]],
    "cluster.faults.on_return": ["keep", "reset", "copy"],
    "cluster.hardware.devices_per_worker": [1, 2],
    "cluster.hardware.device": ["H100-SXM5", "A100-SXM4-80GB"],
}
NOT_VARIED = {"n", "dtype", "path", "precision", "time_unit", "round_s", "per_seed"}


@dataclasses.dataclass
class Variation:
    """A spec with one method, which is named "m", and some values of one dotted key."""

    spec: dict
    key: str
    values: list
    has_x64: bool = False

    def at(self, value) -> dict:
        """Return the spec with one of the values."""
        spec = copy.deepcopy(self.spec)
        *parents, last = self.key.split(".")
        table = spec
        if self.is_of_method:
            table, parents = spec["algorithm"][0], parents[2:]
        for name in parents:
            table = table.setdefault(name, {})
        table[last] = value
        return spec

    @property
    def is_of_method(self) -> bool:
        return self.key.startswith(METHOD)


def spec_of(method, problem=QUADRATIC, topology=RING, cluster=None, **tables) -> dict:
    spec = {
        "name": "routes",
        "topology": topology,
        "problem": problem,
        "stop": {"kind": "gradients", "gradients": 48},
        "record": {"count": 2},
        "algorithm": [{"name": "m"} | method],
    }
    return copy.deepcopy(spec | ({"cluster": cluster} if cluster else {}) | tables)


def _values_of(hint, default) -> list:
    """Return values to try for an argument with a type and a default."""
    hint = getattr(hint, "__value__", hint)
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        return next(filter(None, (_values_of(part, default) for part in typing.get_args(hint))), [])
    if typing.get_origin(hint) is typing.Literal:
        return [value for value in typing.get_args(hint) if value is not None]
    if hint is float and isinstance(default, float) and default:
        return [default, default / 2]
    known = (bool, [False, True]), (int, [1, 2, 3, 4]), (float, [0.25, 0.5])
    return next((values for cls, values in known if hint is cls), [])


@functools.cache
def _keys_of(category: str, kind: str) -> dict[str, list]:
    """Return the numeric and categorical keys of a table, with values to try."""
    maker = REGISTRIES[category][kind]
    hints = {}
    with contextlib.suppress(NameError, TypeError):
        hints = typing.get_type_hints(maker)
    keys = {
        name: _values_of(hints.get(name, type(parameter.default)), parameter.default)
        for name, parameter in inspect.signature(maker).parameters.items()
        if name not in NOT_VARIED
    }
    return {name: values for name, values in keys.items() if len(values) > 1}


def _with_random_key(spec: dict, rng: random.Random) -> Variation:
    method = spec["algorithm"][0]
    tables = {METHOD: ("algorithm", method["kind"])}
    tables |= {name: (name, spec[name]["kind"]) for name in ("problem", "topology")}
    if "kind" in method.get("protocol", ()):
        tables[f"{METHOD}.protocol"] = "protocol", method["protocol"]["kind"]
    keys = {
        prefix: {f"{prefix}.{name}": values for name, values in _keys_of(*table).items()}
        for prefix, table in tables.items()
    }
    # Devices would finish the gradients of a toy problem in microseconds, which makes runs long.
    has_devices = "hardware" in spec.get("cluster", {})
    unfit = ("cluster.compute", "cluster.links.bandwidth") if has_devices else "cluster.hardware"
    keys["other"] = {key: values for key, values in OTHER_KEYS.items() if not key.startswith(unfit)}
    # Runs with different problems are not merged, so these keys are drawn less often.
    weights = [bool(keys[name]) * (1 if name in ("problem", "topology") else 4) for name in keys]
    (table,) = rng.choices(list(keys.values()), weights)
    key, values = rng.choice(list(table.items()))
    return Variation(spec, key, rng.sample(values, 2), has_x64=rng.random() < 0.3)


def random_variation(kind: str, rng: random.Random) -> Variation:
    """Draw a spec of a method and one of its keys, which decentral may refuse."""
    method: dict = {"kind": kind}
    arguments = inspect.signature(REGISTRIES["algorithm"][kind]).parameters
    if "optimizer" in arguments:
        method["optimizer"] = {"kind": rng.choice(["sgd", "sgd", "adam"]), "learning_rate": 0.02}
        if rng.random() < 0.2:
            unit, steps = rng.choice([("gradients", 48), ("budget", 1)])
            method["optimizer"]["schedule"] = {"kind": "cosine", "steps": steps, "unit": unit}
    if kind == "demo":  # It has no default learning rate.
        method["outer_optimizer"] = {"kind": "sgd", "learning_rate": 0.02}
    short = {"local_steps": 2, "fragments": 2, "accumulate": 2, "buffer": 2, "delay": 0}
    method |= {name: value for name, value in short.items() if name in arguments}
    if rng.random() < 0.85:
        method["protocol"] = {"kind": rng.choice(PROTOCOLS[kind])}
    problem, graph = rng.choice(PROBLEMS), rng.choice(GRAPHS)
    if PROTOCOLS[kind] == ["pipeline"]:
        problem = MLP | {"hidden": [3, 5, 3]}
        graph = {"kind": "pipelines", "n": N, "stages": rng.choice([2, 4])}
    cluster = rng.choice(CLUSTERS)
    if kind == "continuized":  # It needs conjugates, and gradients that take no time.
        problem, cluster = QUADRATIC, None
    executor = rng.choice(["auto", "batched", "batched", "sequential"])
    spec = spec_of(method, problem, graph, cluster, executor=executor)
    if rng.random() < 0.5 and "model" not in (cluster or {}):
        spec["stop"] = {"kind": "time", "time_s": 12.0}
        if rng.random() < 0.3:
            spec["record"] = {"times_s": [2.0, 6.0]}
    # Some faults need two unusual settings at once.
    for _ in range(rng.randrange(3)):
        variation = _with_random_key(spec, rng)
        if variation.key not in ("seed", "executor"):
            spec = variation.at(variation.values[0])
    return _with_random_key(spec, rng)


# -- the routes ------------------------------------------------------------------------------------

Arrays = dict[str, np.ndarray]
Pairs = Iterator[tuple[str, Arrays, Arrays]]


class NoPlainRun(Exception):
    """The plain run is refused or diverges, so nothing can be compared with it."""


def _arrays(result: decentral.Result, seed: int) -> Arrays:
    """Return the metrics and the model of one seed."""
    row = list(result.seeds).index(seed)
    arrays = {name: np.asarray(values)[row] for name, values in result.metrics.items()}
    leaves = jax.tree.leaves(result.model(seed=seed))
    # A folder may store the leaves in another order.
    return arrays | {"model": np.sort(np.concatenate([np.ravel(leaf) for leaf in leaves]))}


class Routes:
    """The routes of a variation, each of which yields a label, its arrays and the plain run's."""

    def __init__(self, variation: Variation, folder: Path) -> None:
        self.variation = variation
        self._folders = (folder / str(number) for number in itertools.count())
        self._plain_runs: dict[str, Arrays] = {}
        self._last_spec = variation.at(variation.values[-1]) | {"seed": 0}

    def _run(self, spec: dict, out: Path) -> decentral.Comparison:
        # Work is reused from a PyTorch model only with resume.
        return decentral.run(spec, out=out, resume=True, plot=False, progress=False)

    def plain(self, spec: dict, seed: int | None = None) -> Arrays:
        """Return the arrays of a run with one setting and one seed."""
        spec = spec | {"seed": spec.get("seed", 0) if seed is None else seed, "seeds": 1}
        key = json.dumps(spec, sort_keys=True)
        if key not in self._plain_runs:
            try:
                (result,) = self._run(spec, next(self._folders))
            except (decentral.InvalidInput, decentral.Diverged) as error:
                raise NoPlainRun(str(error)) from None
            if result.diverged_seeds:
                raise NoPlainRun("It diverges.")
            self._plain_runs[key] = _arrays(result, spec["seed"])
        return self._plain_runs[key]

    def has_plain_runs(self) -> bool:
        """Return whether every value can run alone."""
        specs = list(map(self.variation.at, self.variation.values))
        try:
            for check in load_spec, self.plain:  # The first refuses most draws at no cost.
                for spec in specs:
                    check(spec)
        except (decentral.InvalidInput, NoPlainRun):
            return False
        return True

    def _swept(self, seeds: int, out: Path) -> Pairs:
        variation = self.variation
        specs = list(map(variation.at, variation.values))
        last_seeds = [spec.get("seed", 0) + seeds - 1 for spec in specs]
        plains = list(map(self.plain, specs, last_seeds))
        axes = {variation.key: variation.values}
        sweep = decentral.sweep(variation.spec | {"seeds": seeds}, axes, out=out, resume=True)
        # Values that describe the same run share it.
        runs = sweep.runs * len(specs) if len(sweep.runs) == 1 else sweep.runs
        for value, run, seed, plain in zip(variation.values, runs, last_seeds, plains, strict=True):
            assert run.status == "finished", run.failure
            (result,) = decentral.load(run.folder)
            assert not [text for text in _warnings_in(run.folder) if "computed alone" in text]
            yield f"{value}, seed {seed}", _arrays(result, seed), plain

    def sweep(self) -> Pairs:
        yield from self._swept(1, next(self._folders))

    def search(self) -> Pairs:
        variation = self.variation
        if not variation.is_of_method or variation.key.endswith("constants"):
            return
        plains = [self.plain(variation.at(value), 0) for value in variation.values]
        metric = "validation_loss" if "validation_loss" in plains[0] else "loss"
        grid = {variation.key.removeprefix(f"{METHOD}."): variation.values}
        for value in variation.values:  # The chosen value runs on this seed.
            self.plain(variation.at(value), 1)
        out = next(self._folders)
        tune = {"algorithm": grid, "seeds": [0], "metric": metric}
        try:
            self._run(variation.spec | {"tune": tune, "seed": 1}, out)
        except decentral.InvalidInput as error:
            if error.name.startswith("tune."):  # A search refuses a setting without effect.
                return
            raise
        trials = json.loads((out / "tuning.json").read_text())["algorithms"]["m"]["trials"]
        for value, trial, plain in zip(variation.values, trials, plains, strict=True):
            final = {metric: np.array(trial["final"], float), "model": plain["model"]}
            yield str(value), final, {metric: plain[metric][-1:], "model": plain["model"]}

    def methods(self) -> Pairs:
        variation = self.variation
        if not variation.is_of_method:
            return
        specs = list(map(variation.at, variation.values))
        methods = [spec["algorithm"][0] | {"name": f"m{k}"} for k, spec in enumerate(specs)]
        results = self._run(variation.spec | {"algorithm": methods}, next(self._folders))
        for value, spec, result in zip(variation.values, specs, results, strict=True):
            yield str(value), _arrays(result, 0), self.plain(spec)

    def seeds(self) -> Pairs:
        plains = [self.plain(self._last_spec, seed) for seed in (0, 1)]
        (result,) = self._run(self._last_spec | {"seeds": 2}, next(self._folders))
        for seed, plain in enumerate(plains):
            arrays = _arrays(result, seed)
            # A run has the metrics of unequal speeds if any of its seeds has them.
            for name in (plains[0].keys() | plains[1].keys()) - plain.keys():
                del arrays[name]
            yield f"seed {seed}", arrays, plain

    def grown_sweep(self) -> Pairs:
        out = next(self._folders)
        yield from self._swept(1, out)
        yield from self._swept(2, out)

    def another_seed(self) -> Pairs:
        plain = self.plain(self._last_spec, 1)
        out = next(self._folders)
        self._run(self._last_spec, out)
        (result,) = self._run(self._last_spec | {"seeds": 2}, out)
        yield "seed 1", _arrays(result, 1), plain

    def later_stop(self) -> Pairs:
        spec = self._last_spec
        unit = "time_s" if "time_s" in spec["stop"] else "gradients"
        shorter = spec | {"stop": spec["stop"] | {unit: spec["stop"][unit] // 2}}
        out = next(self._folders)
        try:
            self._run(shorter, out)
        except decentral.InvalidInput as error:
            raise NoPlainRun(str(error)) from None
        (result,) = self._run(spec, out)
        # A continued run keeps its earlier evaluation times, so only its end is compared.
        got, plain = (
            {name: values if name == "model" else values[-1] for name, values in arrays.items()}
            for arrays in (_arrays(result, 0), self.plain(spec))
        )
        yield "the end", got, plain

    def compared(self, route: str) -> int:
        """Assert that a route gives the plain runs' numbers, and return how many it compared."""
        count = 0
        for label, got, plain in getattr(self, route)():
            count += 1
            where = f"{route} ({label}) of {self.variation}"
            assert got.keys() == plain.keys(), where
            assert got["model"].dtype == plain["model"].dtype, where
            tolerance = 2e-4 if plain["model"].dtype == np.float32 else 1e-7
            for name, values in plain.items():
                scale = np.abs(np.nan_to_num(values)).max(initial=0)
                margin = tolerance * (scale / 100 + 1e-4)
                message = f"{name} in {where}"
                np.testing.assert_allclose(got[name], values, tolerance, margin, err_msg=message)
        return count


def _warnings_in(folder: Path) -> list[str]:
    return json.loads((folder / "manifest.json").read_text()).get("warnings", [])
