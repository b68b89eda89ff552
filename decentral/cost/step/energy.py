"""The energy of a training run, and its price and CO2 emissions for rates that the user provides."""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike

from decentral.cluster import Device
from decentral.cost.step.checks import check_numbers
from decentral.errors import Conflict

LOAD_OVER_TDP = 1.22
"""A training node's power per GPU, including fans, CPUs, memory and NICs, divided by the GPU's thermal design power.

The power logs of mlcommons/training_results_v4.0 show a mean of 6.85 kW over 64 nodes of 8 H100 (700 W each) that train GPT-3.
The same ratio is assumed for other devices.
"""
IDLE_OVER_LOAD = 0.3
"""A node's idle power divided by its power under load: about 2.09 of 6.85 kW in the logs of mlcommons/training_results_v4.0."""
JOULES_PER_KWH = 3.6e6


def load_power_w(device: Device) -> float:
    """Return the power of a device under load in watts, estimated as 1.22 times its thermal design power.

    The factor accounts for the device's share of the power of the rest of its node.

    Raises:
        InvalidInput: The thermal design power is not known.
    """
    if device.power_w is None:
        message = f"The thermal design power of {device.name} is not known. Set cluster.hardware.power_w or prices.load_power_w."
        raise Conflict("device.power_w", message)
    return LOAD_OVER_TDP * device.power_w


def power_w(load_w: ArrayLike, utilization: ArrayLike = 1.0, idle_w: ArrayLike | None = None) -> np.ndarray:
    """Return the mean power in watts of a device that is under load for part of the time and idle otherwise.

    Args:
        load_w: The power under load.
        utilization: The share of the time under load.
        idle_w: The idle power. The default is 0.3 times ``load_w``.
    """
    load_w, share = check_numbers("load_w", load_w, 0), check_numbers("utilization", utilization, 0, 1)
    idle_w = IDLE_OVER_LOAD * load_w if idle_w is None else check_numbers("idle_w", idle_w, 0)
    return idle_w + share * (load_w - idle_w)


def energy_j(
    watts: ArrayLike, seconds: ArrayLike, devices: ArrayLike = 1, pue: ArrayLike = 1.0
) -> np.ndarray:
    """Return the energy in joules that a number of devices use in a given time.

    Args:
        watts: The mean power of each device, for example from :func:`power_w`.
        seconds: The duration.
        devices: The number of devices.
        pue: The power usage effectiveness, which is the facility's energy divided by that of its computers (typically 1.1 to
            1.4).
    """
    devices, pue = check_numbers("devices", devices, 0), check_numbers("pue", pue, 1)
    return devices * check_numbers("seconds", seconds, 0) * check_numbers("watts", watts, 0) * pue


def money(
    seconds: ArrayLike, devices: ArrayLike, price_per_device_hour: ArrayLike | None
) -> np.ndarray | None:
    """Return the price of using a number of devices for ``seconds``, or None if ``price_per_device_hour`` is None."""
    if price_per_device_hour is None:
        return None
    price = check_numbers("price_per_device_hour", price_per_device_hour, 0)
    return check_numbers("seconds", seconds, 0) / 3600 * check_numbers("devices", devices, 0) * price


def co2_kg(joules: ArrayLike, kg_per_kwh: ArrayLike | None) -> np.ndarray | None:
    """Return the CO2 emissions of an amount of energy in kilograms, or None if the grid's carbon intensity is None.

    ``kg_per_kwh`` is about 0.05 in France and 0.45 worldwide. These are checked against the data of CodeCarbon
    (https://github.com/mlco2/codecarbon), which gives slightly higher values: 0.056 for France in 2023, and 0.475 worldwide.
    """
    if kg_per_kwh is None:
        return None
    return check_numbers("joules", joules, 0) / JOULES_PER_KWH * check_numbers("kg_per_kwh", kg_per_kwh, 0)
