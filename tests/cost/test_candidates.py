"""The listing of the methods and settings that a plan compares."""

import pytest

from decentral.algorithm import ALGORITHMS
from decentral.cost.candidates import METHODS, Candidate, candidates
from tests.helpers.errors import raises_invalid


def test_every_method_is_listed_and_names_an_algorithm():
    assert {candidate.name for candidate in candidates(8)} == set(METHODS)
    assert {method.kind for method in METHODS.values()} - set(ALGORITHMS) == {"all_reduce"}


def test_an_option_fixes_one_setting_and_leaves_the_others_open():
    assert candidates(8, ["a2cid2:4:ring:plain"], [1.0]) == [Candidate("a2cid2", False, "ring", 4, 1.0)]
    assert {(one.int8, one.steps) for one in candidates(8, ["diloco:100"])} == {(False, 100), (True, 100)}


@pytest.mark.parametrize(
    ("workers", "graphs"), [(3, {"ring"}), (4, {"ring", "exponential"}), (6, {"ring", "complete"})]
)
def test_gossip_is_tried_on_a_sparse_and_a_dense_graph(workers, graphs):
    assert {candidate.graph for candidate in candidates(workers, ["gossip"])} == graphs


@pytest.mark.parametrize("entry", ["all_reduce:4", "diloco:ring", "streaming_diloco:30", "dpsgd:int8"])
def test_an_option_that_the_method_lacks_is_rejected(entry):
    with raises_invalid("--algorithms", got=entry):
        candidates(8, [entry])
