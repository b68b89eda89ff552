"""A way to choose the batched executor's plan, whatever the size of the model."""

from unittest import mock

from decentral.simulation.setup import Setup


def in_series(is_serial: bool = True):
    """Return a context in which all batched runs have a serial plan, or none has."""
    return mock.patch.object(Setup, "is_serial", is_serial)
