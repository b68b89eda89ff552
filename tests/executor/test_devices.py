"""The choice of devices, and its effect on the choice of the executor."""

import pytest

from decentral import Devices
from decentral.experiment.experiment import checked_setups
from decentral.experiment.spec import load_spec
from tests.helpers.errors import raises_invalid

SPEC = {
    "name": "spread",
    "topology": {"kind": "ring", "n": 8},
    "problem": {"kind": "quadratic", "d": 3},
    "stop": {"kind": "time", "time_s": 20.0},
    "algorithm": [{"kind": "a2cid2"}],
    "seeds": 2,
}


def test_a_spec_specifies_its_devices():
    assert load_spec(SPEC | {"devices": {"count": 4}}).experiment().devices == Devices(4)
    assert "devices" not in load_spec(SPEC).as_dict()
    for table, rejected in (
        ({"count": 0}, raises_invalid("devices.count", got=0)),
        ({"processes": 2}, raises_invalid("devices.processes")),  # of versions before
    ):
        with rejected:
            load_spec(SPEC | {"devices": table})
    with raises_invalid("devices.count", "JAX", "xla_force_host_platform_device_count", got=64):
        Devices(64).chosen()


@pytest.mark.slow
def test_several_devices_need_the_sequential_executor():
    def executor_for(**tables):
        (setup,) = checked_setups(load_spec(SPEC | tables).experiment())
        return setup.executor

    assert executor_for(devices={"count": 1}) == "batched"
    # The count need not divide the workers.
    assert executor_for(devices={"count": 3}) == "sequential"
    with raises_invalid("executor", "several devices"):
        executor_for(devices={"count": 3}, executor="batched")
