"""Rounding errors do not choose among equally good links, schedules and layouts."""

import networkx as nx
import numpy as np
import pytest

from decentral import cost
from decentral._internal import ties


def test_the_first_of_tied_values_is_chosen():
    values = [np.nan, 0.1 + 0.2, 0.3, 0.6, 0.4 + 0.2]
    assert ties.argmin(values) == 1
    assert ties.argmax(values) == 3
    assert ties.argsort(values).tolist() == [1, 2, 3, 4, 0]
    assert ties.argmin([1e-20, 0.999999e-20]) == 1
    assert ties.argmax([1.0, np.inf, np.inf]) == 1


def test_a_later_entry_of_a_key_breaks_a_tie():
    keys = {"a": (0.3, 2), "b": (0.1 + 0.2, 1)}
    assert ties.smallest(keys, keys.get) == "b"
    assert ties.largest(keys, keys.get) == "a"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["a2cid2", "dpsgd", "all_reduce"])
def test_the_last_bits_of_a_symmetric_network_change_no_note(method):
    notes = set()
    for seed in range(4):
        random = np.random.default_rng(seed)
        graph = nx.cycle_graph(["Bern", "Graz", "Lyon", "Oslo", "Pisa"])
        for link in graph.edges.values():
            link["latency_s"] = 0.01 * random.normal(1, 1e-14)
            link["bandwidth_bytes_per_s"] = 1e9 * random.normal(1, 1e-14)
        cluster = {"file": graph, "model": "300m", "hardware": {"device": "H100-SXM5-80GB"}}
        notes.add(tuple(cost.price(method, cluster).network_notes))
    (shared_notes,) = notes
    assert any("busiest" in note for note in shared_notes)
