"""Every numeric setting accepts the same values at the edges of its range, and cluster files
give the same clusters.
"""

import contextlib
import dataclasses
import math

import pytest

import decentral
from decentral._internal.omitted import unmarked
from decentral.algorithm.compression.registry import COMPRESSORS
from decentral.cluster import cluster_names
from decentral.cluster.compute import COMPUTE
from tests.helpers import golden
from tests.helpers.outputs import outcome

EDGES = (-1, 0, 0.5, 1, 2, 3.5, math.inf)


def with_defaults(classes) -> list:
    """Return an instance of each class that is valid without arguments."""
    instances = []
    for cls in classes:
        with contextlib.suppress(TypeError, decentral.InvalidInput):
            instances.append(cls())
    return instances


COMPONENTS = {
    "algorithms": lambda: list(golden.ALGORITHMS.values()),
    "protocols": lambda: [protocol for protocol, _ in golden.PROTOCOLS.values()],
    "compressors": lambda: with_defaults(COMPRESSORS.values()),
    "compute": lambda: with_defaults(COMPUTE.values()),
    "links": lambda: [cluster.links for cluster in golden.CLUSTERS.values() if cluster],
    "faults": lambda: [cluster.faults for cluster in golden.CLUSTERS.values() if cluster],
    "others": lambda: [
        golden.CLUSTERS["unequal"],
        decentral.Record(count=3),
        decentral.StopAtTime(3.0),
    ],
}


@pytest.mark.parametrize("category", COMPONENTS)
def test_ranges(category, golden_output):
    def values_of(component):
        fields = (field.name for field in dataclasses.fields(component) if field.init)
        return {name: unmarked(getattr(component, name)) for name in fields}

    def try_value(component, name, value):
        # With all defaults stated, no setting lacks its other half.
        type(component)(**values_of(component) | {name: value})

    verdicts = {}
    for component in COMPONENTS[category]():
        for field in dataclasses.fields(component):
            if field.init and type(values_of(component)[field.name]) in (int, float):
                accepted = [
                    value
                    for value in EDGES
                    if "" in outcome(try_value, component, field.name, value)
                ]
                verdicts.setdefault(f"{type(component).__name__}.{field.name}", []).append(
                    f"accepts {accepted}"
                )
    golden_output(verdicts)


def test_cluster_files(golden_output):
    def described(name, settings):
        cluster = decentral.load_cluster(name, **settings)
        n = len(cluster.hardware) or 10
        return {"text": repr(cluster), "gradient_s": cluster.gradient_s(n, 1)}

    variants = [
        {},
        {"workers": 2},
        {"model": "300m", "devices": 16},
        {"workers": 5, "slow_workers": 2, "slow_factor": 3.0},
    ]
    golden_output(
        {
            name: [outcome(described, name, settings) for settings in variants]
            for name in sorted(cluster_names())
        }
    )
