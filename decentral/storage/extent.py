"""The seeds and the stops of a call. The planner imports this module, so it reads no file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Extent(NamedTuple):
    """The seeds and the stops that a call has asked for. An empty field is unknown or unused.

    A stop is given as in ``Result.info``, such as ``{"time_s": 40.0}``.
    """

    seeds: tuple[int, ...] = ()
    stop: Mapping[str, float] = {}
    tuning_seeds: tuple[int, ...] = ()
    tuning_stop: Mapping[str, float] = {}

    def or_else(self, other: Extent) -> Extent:
        """Fill the empty fields with those of another extent."""
        return Extent._make(own or default for own, default in zip(self, other, strict=True))

    def ends_by(self, stop: Mapping[str, float]) -> bool:
        """Return whether the stop has the unit of another one, and is not later."""
        return any(unit in stop and end <= stop[unit] for unit, end in self.stop.items())
