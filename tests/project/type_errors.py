"""Mistakes that the type checker must find.

`make lint` fails if one of the suppressions is unnecessary.
"""

# pyright: reportUnnecessaryTypeIgnoreComment=error

from typing import NamedTuple

import jax
import optax

import decentral

decentral.A2CiD2(optax.adam(0.1), compressor="int8", rescale="realized_rate")
decentral.A2CiD2(rescale="realised")  # pyright: ignore[reportArgumentType]  # codespell:ignore
decentral.Gossip(compressor=0.1)  # pyright: ignore[reportArgumentType]
decentral.Rendezvous(pairing="random")  # pyright: ignore[reportArgumentType]


class State(NamedTuple):
    x: jax.Array


@decentral.pytree
class ReturnsParameters(decentral.Algorithm[State]):
    def update(self, state, gradient, key):  # pyright: ignore[reportIncompatibleMethodOverride]
        return state.x
