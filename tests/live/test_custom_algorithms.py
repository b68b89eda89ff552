"""User-defined algorithms in live runs."""

import numpy as np
import pytest

import decentral
from decentral import problem, topology
from decentral.live import Processes, live, verify
from decentral.protocol import Mailbox, Rounds
from tests.helpers.custom_algorithms import (
    QUADRATIC,
    RING,
    AddsOnUpdate,
    AveragesRanks,
    KeepsKey,
    assert_keys_advanced,
)
from tests.helpers.errors import raises_invalid


@pytest.mark.slow
def test_float_update_of_an_integer_state_raises_in_a_live_run():
    with raises_invalid("state['seen']", "int64[]", got="float64[]"):
        live(QUADRATIC, RING, AddsOnUpdate("int"), stop=1.0)


@pytest.mark.slow
@pytest.mark.sample("push-protocol0")
@pytest.mark.parametrize(("preferred", "protocol"), [("push", Mailbox()), ("mix", Rounds())])
def test_a_live_state_may_hold_keys_and_empty_arrays(pool, preferred, protocol):
    pair, graph = problem.quadratic(n=2, d=3), topology.named("path", n=2)
    result = live(
        pair,
        graph,
        KeepsKey(pattern=preferred),
        protocol,
        stop=decentral.StopAtGradients(20),
        processes=Processes(pool),
    )
    assert_keys_advanced(result.final)
    assert verify(result, launcher=pool)


@pytest.mark.slow
def test_the_live_mean_of_integer_messages_is_not_truncated(pool):
    pair, graph = problem.quadratic(n=2, d=3), topology.named("path", n=2)
    result = live(
        pair,
        graph,
        AveragesRanks(pattern="average"),
        Rounds(),
        stop=decentral.StopAtGradients(8),
        processes=Processes(pool),
    )
    np.testing.assert_array_equal(result.final["seen"], [0.5, 0.5])
    assert verify(result, launcher=pool)
