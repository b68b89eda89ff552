"""The blocks in which a learned optimizer processes a large tensor."""

import math

import jax.numpy as jnp
import numpy as np
import pytest

from decentral.optimizer.blocks import BLOCK, Blocks


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(1, 1, BLOCK + 1), (2, 131, 257)])
def test_overlapping_blocks_copy_a_tensor_and_count_each_entry_once(shape):
    tensor = jnp.asarray(np.random.default_rng(0).normal(size=shape))
    blocks = Blocks(shape)
    assert BLOCK / 2 < math.prod(blocks.size) <= BLOCK

    def visit(block, carry):
        copy, total = carry
        values = blocks.cut(tensor[None], block)[0]
        return blocks.put(copy, values, block), total + values.sum(where=blocks.new(block))

    copy, total = blocks.fold(visit, (np.zeros(shape), 0.0))
    np.testing.assert_array_equal(copy, tensor)
    assert total == pytest.approx(np.asarray(tensor).sum())
