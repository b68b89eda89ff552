"""The download of a state after an outage sends lost packets again."""

import pytest

from decentral import Cluster, Faults, Links, Rounds
from decentral.protocol import Requirements, StepCosts
from decentral.protocol.recovery import StateDownloads
from decentral.topology import named


@pytest.mark.parametrize(("loss", "duration_s"), [(0.0, 3.0), (0.25, 4.0)])
def test_losses_lengthen_a_download(loss, duration_s):
    cluster = Cluster(links=Links(bandwidth_bytes_per_s=100.0), faults=Faults(loss=loss))
    environment = Rounds().environment(
        named("ring", n=3), Requirements(), cluster, StepCosts(state_bytes=300)
    )
    assert list(StateDownloads(environment, seed=0).arrivals_ns([0], [1], 0)) == [duration_s * 1e9]
