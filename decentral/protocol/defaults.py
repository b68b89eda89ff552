"""The usual protocol for each communication pattern, and the description of a protocol in results."""

from __future__ import annotations

import dataclasses

from decentral.protocol.base import Protocol
from decentral.protocol.federated import Federated
from decentral.protocol.mailbox import Mailbox
from decentral.protocol.pipeline import Pipeline
from decentral.protocol.poisson import Poisson
from decentral.protocol.synchronous.all_reduce import AllReduce
from decentral.protocol.synchronous.overlapped import Overlapped
from decentral.protocol.synchronous.rounds import Rounds

_Scalar = int | float | str | None

USUAL_PROTOCOLS: dict[str, Protocol] = {
    "exchange": Poisson(),
    "dual_exchange": Poisson(),
    "mix": Rounds(),
    "push_sum": Rounds(),
    "average": Rounds(),
    "pairs": Rounds(),
    "push": Mailbox(),
    "sync": Federated(),
    "quorum": Federated(),
    "gradient": AllReduce(),
    "batches": Overlapped(),
    "stages": Pipeline(),
    "feedback": Pipeline(schedule="dfa"),
}
"""The protocols from which ``Algorithm.default_protocol`` chooses, by communication pattern."""


def changed_settings(protocol: Protocol) -> dict[str, object]:
    """Return the fields of a protocol whose values differ from their defaults."""
    if not dataclasses.is_dataclass(protocol):
        return {}
    settings = {}
    for field in dataclasses.fields(protocol):
        value = getattr(protocol, field.name)
        is_default = value == field.default if isinstance(value, _Scalar) else value is field.default
        if not is_default:
            settings[field.name] = value
    return settings


def describe_protocol(protocol: Protocol) -> str:
    """Return text such as ``"Rounds(local_steps=4)"``, which omits default settings."""
    settings = [
        f"{name}={value!r}" if isinstance(value, _Scalar) else f"{name}=..."
        for name, value in changed_settings(protocol).items()
    ]
    return f"{type(protocol).__name__}({', '.join(settings)})"
