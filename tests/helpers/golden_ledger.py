"""The ledger that ties each change of a golden value to an entry of ``formats.CHANGES``.

Users' folders reuse a result unless its events have changed or a repair concerns it. Golden values
that change for the same events therefore need a new entry. The ledger has a digest of each case's
values and of its events, and the *revision*, which is the number of entries that it has seen.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, NamedTuple

from tests.helpers.paths import DATA

PATH = DATA / "golden_ledger.txt"
ADVICE = (
    "These golden values have changed, although their events have not. Add a Repair or a "
    "NewDefault to CHANGES in decentral/storage/formats.py, as CONTRIBUTING.md describes, and run "
    "python -m tests.helpers.golden --write."
)


class Digests(NamedTuple):
    """The digests of a case's golden values and of the events from which they were computed."""

    values: str
    events: str


class Ledger(NamedTuple):
    """The digests of all cases at a revision."""

    revision: int
    cases: dict[str, Digests]


def digest_of(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]


def read() -> Ledger:
    heading, *lines = PATH.read_text().splitlines()
    rows = [line.split(maxsplit=2) for line in lines]
    cases = {case: Digests(values, events) for values, events, case in rows}
    return Ledger(int(heading.removeprefix("revision ")), cases)


def unexplained(old: Ledger, new: Ledger) -> list[str]:
    """Return the cases whose values have changed without new events or a new revision."""
    if new.revision > old.revision:
        return []
    return [
        case
        for case, after in new.cases.items()
        if (before := old.cases.get(case))
        and before.values != after.values
        and before.events == after.events
    ]


def update(new: Ledger) -> None:
    """Replace the ledger, or leave it unchanged and exit if a change has no explanation."""
    if cases := unexplained(read(), new):
        raise SystemExit("\n".join([ADVICE, *cases]))
    lines = [f"{values} {events} {case}\n" for case, (values, events) in new.cases.items()]
    PATH.write_text(f"revision {new.revision}\n{''.join(lines)}")
