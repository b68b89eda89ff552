"""Both executors accept random keys in an optimizer's state and parameters without entries, and
agree on the result.
"""

import jax
import numpy as np
import optax
import pytest

import decentral
from decentral.algorithm.compression.registry import (
    COMPRESSORS,
    as_compressor,
    contraction,
    decompress,
)

PARAMS = {"w": np.arange(3.0), "empty": np.zeros(0), "no_rows": np.zeros((0, 2))}
NOISY = optax.chain(optax.add_noise(0.01, 0.5, key=0), optax.sgd(0.05, momentum=0.5))
ALGORITHMS = {
    "choco": decentral.CHOCO(NOISY, compressor="int8"),
    "sparse_loco": decentral.SparseLoCo(NOISY, local_steps=2),
    "averaged": decentral.LocalSGD(NOISY, local_steps=2, accumulators="average"),
}


@pytest.mark.slow
@pytest.mark.sample("averaged")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_the_executors_agree(name):
    inputs = np.random.default_rng(0).normal(size=(16, 3))
    problem = decentral.Problem.from_loss(
        lambda params, x: ((x @ params["w"] - 1) ** 2).mean(), PARAMS, inputs, n=2
    )
    options = {"stop": 4.0, "record": decentral.Record(count=1)}
    batched, sequential = (
        decentral.simulate(
            problem, "complete", ALGORITHMS[name], executor=executor, **options
        ).model()
        for executor in ("batched", "sequential")
    )
    assert not np.allclose(batched["w"], PARAMS["w"])
    np.testing.assert_allclose(sequential["w"], batched["w"], rtol=1e-10)
    assert sequential["no_rows"].shape == batched["no_rows"].shape == (0, 2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", COMPRESSORS)
def test_an_empty_tensor_adds_no_bytes_to_a_message(kind):
    compressor = as_compressor(kind)

    def message_of(params):
        return jax.eval_shape(compressor.compress, params, jax.random.key(0))

    assert not any(leaf.size for leaf in jax.tree.leaves(message_of({"empty": PARAMS["empty"]})))
    assert jax.eval_shape(decompress, message_of(PARAMS))["no_rows"].shape == (0, 2)
    assert contraction(compressor, PARAMS) == compressor.delta(3)
