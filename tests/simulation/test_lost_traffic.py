"""Lost messages are counted by every route."""

import numpy as np
import pytest

import decentral
from decentral.analysis.traffic import bytes_per_link

PROBLEM = decentral.problem.quadratic(n=4, d=3)
LOSSY = decentral.Cluster(faults=decentral.Faults(loss=0.2), links=decentral.Links(latency_s=0.01))
RECORD = decentral.Record(count=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm", [decentral.SGD(0.01), decentral.LocalSGD(0.01, local_steps=2)]
)
def test_the_bytes_of_an_all_reduce_include_its_retransmissions(algorithm):
    stop = decentral.StopAtRounds(5)
    result = decentral.simulate(PROBLEM, "ring", algorithm, cluster=LOSSY, stop=stop, record=RECORD)
    messages = 5 * 2 * (4 - 1)
    assert result.metrics["bytes"][0, -1] == pytest.approx(
        messages * result.info["message_bytes"] / 0.8
    )


@pytest.mark.slow
def test_a_lost_mixing_message_loads_its_link():
    stop = decentral.StopAtRounds(50)
    result = decentral.simulate(
        PROBLEM, "ring", decentral.DPSGD(0.01), cluster=LOSSY, stop=stop, record=RECORD
    )
    traffic = bytes_per_link(result.trace, 1.0)
    np.testing.assert_array_equal(traffic.messages, np.full(8, 50))
    assert (
        traffic.lost.sum() == result.info["timeline"]["messages_lost"] == pytest.approx(80, abs=25)
    )


@pytest.mark.slow
def test_a_server_with_batches_counts_its_lost_pulls():
    def messages(protocol):
        result = decentral.simulate(
            PROBLEM, "ring", decentral.SGD(0.01), protocol, cluster=LOSSY, stop=50.0
        )
        return result.metrics["messages"][0, -1]

    # Both servers answer every push at once. They differ only in whether a pull in
    # progress is counted yet.
    assert 0 <= messages(decentral.Server()) - messages(decentral.Server(batch=3)) <= 4
