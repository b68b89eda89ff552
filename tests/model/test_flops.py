"""Operations whose inside is not visible get a lower estimate from their sizes."""

import jax
import numpy as np

from decentral.model.flops import count_operations


def test_a_callback_is_charged_for_each_value_that_it_reads_or_writes():
    def doubled(values):
        return jax.pure_callback(lambda x: 2 * x, jax.ShapeDtypeStruct((3, 5), np.float32), values)

    operations = count_operations(jax.make_jaxpr(doubled)(np.ones((3, 5), np.float32)).jaxpr)
    assert (operations.flops, operations.unknown) == (2 * (15 + 15), {"pure_callback"})
