"""A cluster accepts a NumPy array wherever it accepts a list."""

import numpy as np
import pytest

from decentral import Cluster, Faults, Links, load_cluster
from decentral.cluster import Prices

LATENCIES_S = [[0.0, 0.1], [0.1, 0.0]]
CLUSTERS = {
    "uplinks": lambda listed: Cluster(links={"up_bytes_per_s": listed([1e3, 2e3])}),
    "units": lambda listed: Cluster(links=Links(nic_bytes_per_s=listed(["1 Gb/s", "2 Gb/s"]))),
    "speeds": lambda listed: Cluster(speeds=listed([1.0, 0.5])),
    "outages": lambda listed: Cluster(faults=Faults(down=listed([[1, 1.5, 2.0]]))),
    "partitions": lambda listed: Cluster(faults={"partitions": listed([[1.5, 2.0, 1]])}),
    "times": lambda listed: Cluster({"kind": "recorded", "values": listed([1.0, 2.0])}),
    "prices": lambda listed: Cluster(prices=Prices(listed([1, 2]), device_hour=listed([1.0, 2.0]))),
    "rows": lambda listed: Cluster(
        links={"kind": "table", "latency_s": list(map(listed, LATENCIES_S))}
    ),
    "sites": lambda listed: Cluster(
        links={
            "kind": "table",
            "sites": listed(["Oslo", "Paris"]),
            "lines": listed([[0, 1], [1, 0]]),
            "line_latency_s": listed([0.1, 0.1]),
            "line_loss": listed([0.1, 0.2]),
            "same_bytes_per_s": listed([1e4, 1e5]),
            "placement": listed([0, 1, 1]),
        }
    ),
    "loaded": lambda listed: load_cluster(
        {"workers": 2, "faults": {"down": listed([[1, 1.5, 2]])}}
    ),
}


@pytest.mark.parametrize("name", CLUSTERS)
def test_arrays_and_lists_give_the_same_cluster(name):
    from_lists, from_arrays = map(CLUSTERS[name], (list, np.array))
    assert {from_arrays} == {from_lists}
