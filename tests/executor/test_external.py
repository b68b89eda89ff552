"""External calls, which run Python functions between the compiled parts of a traced function."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral import InvalidInput
from decentral._internal.jaxpr.external import external_call
from decentral.executor.sequential.runner import Routine, Runner, jit_between_calls
from decentral.executor.sequential.store import Store

X = np.linspace(0, 1, 8, dtype=np.float32)


def chain(x, sine=lambda x: external_call(np.sin, x, x), length=4):
    total = 0
    for _ in range(length):
        x = jnp.tanh(x + sine(x))
        total += x.sum()
    return x, total


@pytest.mark.slow
@pytest.mark.parametrize("function", [chain, jit_between_calls(chain)])
def test_chained_calls_equal_jax(function):
    for result, expected in zip(function(X), chain(X, jnp.sin), strict=True):
        np.testing.assert_allclose(result, expected, rtol=1e-6)


@pytest.mark.slow
def test_unused_calls_are_skipped_and_effects_run_once():
    seen = []

    def function(x):
        external_call(pytest.fail, x, x)
        y, _ = external_call(lambda x, scale: (scale * x, x), (x, x), x + 1, 2.0)
        jax.debug.callback(seen.append, y[0])
        return y + 1

    np.testing.assert_allclose(jit_between_calls(function)(X), 2 * X + 3, rtol=1e-6)
    assert seen == [2]


def test_a_chain_takes_linear_work_and_constant_memory():
    store = Store(jax.devices()[:1], is_dry=True)
    runner = Runner(store)
    programs = []
    runner.on_call = lambda kernel, call, device: programs.append(
        jax.make_jaxpr(call.function)(*(kernel.input_shapes[k] for k in call.inputs))
    )
    runner.run(Routine(lambda x: chain(x, length=12)[:1], [X], {0: None}), [store.adopt(X)], 0)
    assert str(programs).count("tanh") == 12
    assert store.peak_bytes <= 5 * X.nbytes
    assert sum(store.resident_bytes) == X.nbytes


@pytest.mark.slow
@pytest.mark.parametrize("transformation", [jax.jit, jax.vmap, jax.jacfwd])
def test_transformations_are_rejected(transformation):
    with pytest.raises(InvalidInput, match="top level"):
        transformation(chain)(X)


def test_changing_shapes_are_rejected():
    with pytest.raises(InvalidInput, match="pad all batches"):
        external_call(lambda x: x[1:], X, X)
