"""Tests of ``check_algorithm`` on a few built-in algorithms and on faulty ones.

The golden matrix covers all algorithms.
"""

import pytest

import decentral
from decentral.algorithm import DPSGD
from decentral.testing import AlgorithmCheckFailed, check_algorithm
from tests.helpers import golden
from tests.helpers.errors import raises_with

MOMENTUM = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.9}


@pytest.mark.slow
@pytest.mark.sample("async_local_sgd")
@pytest.mark.parametrize("kind", ["adpsgd", "dpsgd", "async_local_sgd", "acco"])
def test_built_in_algorithms_pass_the_checks(kind):
    check_algorithm(golden.ALGORITHMS[kind])


@pytest.mark.slow
@pytest.mark.parametrize("clients", [None, 2])
def test_fedavg_is_checked_with_a_server_that_waits_for_its_clients(clients):
    check_algorithm(decentral.FedAvg(0.05, clients=clients))


@pytest.mark.slow
def test_an_unsupported_pattern_is_rejected():
    with raises_with(AlgorithmCheckFailed, "'push'", "'mix'"):
        check_algorithm(DPSGD(optimizer=MOMENTUM), pattern="push")


@decentral.pytree
class Leaks(DPSGD):
    def receive(self, state, message, mine, weight):
        state = super().receive(state, message, mine, weight)
        return state._replace(x={name: 0.99 * leaf for name, leaf in state.x.items()})


@pytest.mark.slow
def test_what_a_mixing_matrix_does_not_conserve_is_found():
    with raises_with(AlgorithmCheckFailed, "conserved"):
        check_algorithm(Leaks(optimizer=MOMENTUM))


@decentral.pytree
class ChangesTheServersDtype(decentral.AsyncLocalSGD):
    def serve(self, server, message, key):
        server, reply = super().serve(server, message, key)
        return server._replace(version=server.version * 1.0), reply


@pytest.mark.slow
def test_a_server_that_becomes_another_is_found():
    with raises_with(AlgorithmCheckFailed, "serve", ".version"):
        check_algorithm(ChangesTheServersDtype(optimizer=MOMENTUM))
