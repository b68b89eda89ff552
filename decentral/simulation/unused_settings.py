"""Warnings about settings that have no effect in combination with the other settings of a run."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from decentral.errors import shown
from decentral.protocol import Environment

Components = Mapping[str, Any]
"""The components of one algorithm's run, such as its cluster and its protocol, by their dotted keys in a spec."""


def warn_of_unused(runs: Iterable[tuple[Components, Environment]]) -> None:
    """Warn about every setting that the user changed but that has no effect in any of the given runs.

    The settings belong to the components of a run, such as its cluster, protocol and algorithm. Each component's attribute
    ``needs`` lists the conditions under which its settings take effect.

    Args:
        runs: One pair ``(components, environment)`` per run. ``components`` is a dictionary of the run's components, with keys
            such as ``"cluster"``. A component that several runs share must have the same key in all of them. ``environment``
            holds the run's rates and communication requirements.
    """
    seen: dict[str, list[str | None]] = {}
    for components, environment in runs:
        messages = [*getattr(components.get("cluster"), "warnings", ())]
        if environment.worker_step is not None:
            messages += environment.worker_step.warnings
        job = environment.cluster_or_default.workload
        if job is not None and job.failures is not None:
            messages.append(
                "cluster.failures is not used: only decentral cost counts restarts from checkpoints. To simulate "
                "outages, set cluster.faults."
            )
        seen |= {message: [message] for message in messages}
        inside = dict(pair for path, component in components.items() for pair in _inside(path, component))
        settings = {
            f"{path}.{field.name}": (getattr(component, field.name), field.default)
            for path, component in inside.items()
            for field in dataclasses.fields(component)
        }
        unused = {}
        for path, component in inside.items():
            for name, (reason, needed) in getattr(component, "needs", {}).items():
                key = name if "." in name else f"{path}.{name}"
                value, default = settings.get(key, (None, None))
                if _differ(value, default) and not needed(component, environment):
                    assignment = f" = {shown(value)}" if isinstance(value, str | int | float) else ""
                    unused[key] = f"{key}{assignment} is not used: {reason}."
        for key in settings:
            seen.setdefault(key, []).append(unused.get(key))
    for found in seen.values():
        if all(found):
            warnings.warn(str(found[0]), stacklevel=4)


def _differ(value: Any, default: Any) -> bool:
    try:
        return bool(value != default)
    except ValueError:  # The value is an array, and no default is one.
        return True


def _inside(path: str, component: Any) -> Iterator[tuple[str, Any]]:
    """Yield a dataclass and all dataclasses nested in it, each with its dotted key."""
    if dataclasses.is_dataclass(component):
        yield path, component
        for field in dataclasses.fields(component):
            yield from _inside(f"{path}.{field.name}", getattr(component, field.name))
