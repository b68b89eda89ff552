"""The comparison of reused results with computed ones."""

import jax
import numpy as np

import decentral


def assert_interchangeable(actual: decentral.Comparison, expected: decentral.Comparison) -> None:
    """Check that two comparisons have the same values, types and warnings."""
    assert actual.table() == expected.table()
    for result, other in zip(actual, expected, strict=True):
        assert list(result.metrics) == list(other.metrics)
        assert dict(result.info) == dict(other.info)
        assert (str(result.algorithm), result.protocol) == (str(other.algorithm), other.protocol)
        assert result.trace.hashes == other.trace.hashes
        (leaves, structure), (other_leaves, other_structure) = (
            jax.tree.flatten(
                (each.metrics, each.model(), each.final, each.states, each.link_load())
            )
            for each in (result, other)
        )
        assert structure == other_structure
        np.testing.assert_equal(leaves, other_leaves)
