"""The source, the size and the duration of a state's download after an outage."""

import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links, Rounds
from decentral.protocol import Requirements, StepCosts
from decentral.protocol.recovery import StateDownloads
from decentral.topology import named
from tests.helpers.laws import events_of


@pytest.mark.parametrize(("loss", "duration_s"), [(0.0, 3.0), (0.25, 4.0)])
def test_losses_lengthen_a_download(loss, duration_s):
    cluster = Cluster(links=Links(bandwidth_bytes_per_s=100.0), faults=Faults(loss=loss))
    environment = Rounds().environment(
        named("ring", n=3), Requirements(), cluster, StepCosts(state_bytes=300)
    )
    assert list(StateDownloads(environment, seed=0).arrivals_ns([0], [1], 0)) == [duration_s * 1e9]


def test_a_download_avoids_a_source_only_while_it_is_busy():
    """A state takes 1 s from worker 0 and 1.5 s from worker 1, and twice that if it shares."""
    cluster = Cluster(links=Links(up_bytes_per_s=(300.0, 200.0, 1.0, 1.0, 1.0, 1.0)))
    environment = Rounds().environment(
        named("ring", n=6), Requirements(), cluster, StepCosts(state_bytes=300)
    )
    downloads = StateDownloads(environment, seed=0)
    sources = np.array([1, 0])
    assert [downloads.assign_source(sources, worker, 0) for worker in (2, 3, 4)] == [0, 1, 0]
    assert downloads.assign_source(sources, 5, 10**10) == 0
    # A worker that crashes and returns at once does not compete with its own earlier download.
    assert downloads.assign_source(sources, 5, 10**10 + 1) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "settings", "bytes_per_parameter"),
    [
        (decentral.SGD(0.1), {}, 12),
        (decentral.SGD(0.1), {"optimizer_bytes": 4}, 6),  # The weights have no master copy.
        (decentral.DiLoCo(0.1, local_steps=2), {}, 16),  # The outer momentum adds four bytes.
    ],
)
def test_a_named_model_is_downloaded_as_it_is_stored(algorithm, settings, bytes_per_parameter):
    cluster = {"hardware": {"device": "H100-SXM5"}, "model": "1b", "workers": 2, **settings}
    cluster |= {"links": {"nic_bytes_per_s": 1e10}, "faults": {"down": [(1, 1.0, 2.0)]}}
    problem = decentral.problem.quadratic(n=2, d=3)
    _, _, environment = events_of(problem, "complete", algorithm, None, cluster=cluster, stop=9.0)
    parameters = environment.costs.model_bytes / 2
    assert environment.costs.state_bytes == pytest.approx(bytes_per_parameter * parameters)
