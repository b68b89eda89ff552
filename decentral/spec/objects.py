"""A spec whose parts are Python objects instead of TOML tables, so that ``compare`` and ``run`` share their code."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Mapping
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

import optax

from decentral.algorithm import Algorithm, Optimizer
from decentral.cluster import Cluster
from decentral.errors import Conflict, suggest
from decentral.optimizer import LearningRateSchedule
from decentral.optimizer.base import as_optimizer
from decentral.problem import Problem
from decentral.protocol import Protocol
from decentral.simulation.tables import as_problem, as_protocol, as_topology, takes_seed
from decentral.spec.registry import REGISTRIES
from decentral.spec.spec import Spec
from decentral.topology import DirectedTopology, Topology


class PerSeed(NamedTuple):
    """A graph or problem as the user gave it, and as it was built for the first seed."""

    given: Any
    first: Any
    n: int


@dataclasses.dataclass(frozen=True)
class Method:
    """An algorithm with its protocol, which takes the place of an ``[[algorithm]]`` table."""

    name: str
    algorithm: Algorithm
    protocol: Protocol
    constants: str
    tuned: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    def has_setting(self, key: str) -> bool:
        """Return whether a dotted key starts with an argument of the algorithm, or names one of the protocol."""
        first, _, rest = key.partition(".")
        if first == "protocol":
            return not rest or rest in _settings(self.protocol)
        return first in _settings(self.algorithm)

    def value_of(self, key: str) -> Any:
        """Return the setting with a dotted key, or None if it is unset."""
        if key in self.tuned:
            return self.tuned[key]
        value = self if key.partition(".")[0] == "protocol" else self.algorithm
        for part in key.split("."):
            value = _settings(value).get(part)
        return value

    def at(self, values: Mapping[str, Any]) -> Method:
        """Return a copy with new values for some dotted keys."""
        where = f"tune.{self.name}"
        protocol = as_protocol(values.get("protocol", self.protocol))
        protocol = _replaced(protocol, _below("protocol", values), f"{where}.protocol")
        algorithm_values = {
            key: value for key, value in values.items() if key.partition(".")[0] != "protocol"
        }
        algorithm = _replaced(self.algorithm, algorithm_values, where)
        return dataclasses.replace(self, algorithm=algorithm, protocol=protocol, tuned=values)


def _settings(component: Any) -> Mapping[str, Any]:
    """Return the arguments of an algorithm, a protocol, a compressor, an optimizer or a schedule."""
    if isinstance(component, Optimizer | LearningRateSchedule):
        return {"kind": component.kind, **component.arguments}
    if dataclasses.is_dataclass(component):
        return {
            field.name: getattr(component, field.name)
            for field in dataclasses.fields(component)
            if field.init
        }
    return {}


def _below(name: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries whose dotted keys start with ``name``, without that part."""
    prefix = f"{name}."
    return {key.removeprefix(prefix): value for key, value in values.items() if key.startswith(prefix)}


def _replaced(component: Any, values: Mapping[str, Any], where: str) -> Any:
    """Return a copy with new values for dotted keys, which are validated together.

    ``where`` is the component's own dotted key, for error messages.
    """
    if not values:
        return component
    if isinstance(component, Optimizer | optax.GradientTransformation | optax.MultiSteps):
        component = _tunable_optimizer(component, where)
    settings = _settings(component)
    # These two classes take arbitrary keyword arguments, and check them themselves.
    accepts_new_keys = isinstance(component, Optimizer | LearningRateSchedule)
    changes = {}
    top_level_names = dict.fromkeys(key.partition(".")[0] for key in values)
    for name in top_level_names:
        if not settings:
            raise Conflict(
                f"{where}.{name}", f"{where} is {component!r}, which has no settings. Tune it as a whole."
            )
        if name not in settings and not accepts_new_keys:
            message = f"{type(component).__name__} has no argument {name}. {suggest(name, settings)}"
            raise Conflict(f"{where}.{name}", message)
        # The key "a" replaces a setting as a whole, and keys such as "a.b" then change its parts.
        child = values.get(name, settings.get(name))
        changes[name] = _replaced(child, _below(name, values), f"{where}.{name}")
    if accepts_new_keys:
        return type(component)(**{**settings, **changes})
    return dataclasses.replace(component, **changes)


def _tunable_optimizer(value: Any, where: str) -> Optimizer:
    optimizer = as_optimizer(value, where)
    if isinstance(optimizer.kind, optax.GradientTransformation):
        raise Conflict(
            where,
            "An optax transformation such as optax.adamw(1e-3) does not reveal its arguments, so they cannot be tuned. Pass "
            "optax.adamw without calling it, or a dictionary such as {'kind': 'adamw', 'weight_decay': 0.1}.",
        )
    return optimizer


@dataclasses.dataclass(frozen=True)
class ObjectSpec(Spec):
    """A spec whose ``topology`` and ``problem`` are :class:`PerSeed`, and whose ``algorithm`` holds :class:`Method` objects.

    Its other fields hold the objects that the tables of a TOML file would describe.
    """

    # The results may exist only in memory, so an error would lose them.
    survives_divergence: ClassVar[bool] = True
    chosen_seeds: tuple[int, ...] = (0,)
    initial: Any = None

    @property
    def seed_list(self) -> list[int]:
        return list(self.chosen_seeds)

    @property
    def dtype(self) -> str:
        return str(self.problem.first.dtype)

    def with_seeds(self, first: int, count: int) -> Spec:
        return dataclasses.replace(
            self, seed=first, seeds=count, chosen_seeds=tuple(range(first, first + count))
        )

    def as_dict(self) -> dict[str, Any]:
        """Return a description of the run, from which it cannot be repeated."""
        return {
            "name": self.name,
            "seeds": self.seeds,
            "topology": {"description": self.topology.first.name, "n": self.topology.n},
            "problem": {"description": self.problem.first.name},
            "algorithm": [{"name": name} for name in self.algorithm_names()],
        }

    def drawn_per_seed(self, category: str) -> bool:
        return takes_seed(getattr(self, category).given, REGISTRIES[category])

    def identity_of(self, category: str) -> Hashable:
        return id(getattr(self, category).given)

    def initial_params(self) -> Any:
        return self.initial

    def topology_of(self, seed: int) -> Topology | DirectedTopology:
        if self.drawn_per_seed("topology"):
            return as_topology(self.topology.given, seed, self.topology.n)
        return self.topology.first

    def problem_of(self, seed: int, workers: int | None = None) -> Problem:
        if self.drawn_per_seed("problem"):
            return as_problem(self.problem.given, seed, workers or self.problem.n)
        return self.problem.first

    @cached_property
    def _built(self) -> dict[str, Any]:
        return {
            "algorithms": {method.name: method.algorithm for method in self.algorithm},
            "stop": self.stop,
            "record": self.record,
            "tune": self.tune,
            "devices": self.devices,
        }

    def protocols(self) -> dict[str, Protocol]:
        return {method.name: method.protocol for method in self.algorithm}

    def cluster_object(self) -> Cluster | None:
        return self.cluster

    def value_of(self, name: str, key: str) -> Any:
        return self.algorithm[self.algorithm_names().index(name)].value_of(key)

    def at(self, values: Mapping[str, Mapping[str, Any]]) -> Spec:
        methods = [
            method.at(values[method.name]) if method.name in values else method for method in self.algorithm
        ]
        return dataclasses.replace(self, algorithm=tuple(methods))
