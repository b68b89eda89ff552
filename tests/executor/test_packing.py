"""Flat buffers: their layout, and the programs that compute on them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral._internal.jaxpr.packing import Packed, Packing
from decentral.executor.sequential.runner import Routine, Runner
from decentral.executor.sequential.store import Store
from decentral.simulation.api import prepare

SHAPES = [(3,), (2, 4), (3,), (4, 4), (1, 2)]


def tensors(seed, shapes=SHAPES):
    random = np.random.default_rng(seed)
    return {
        f"w{index}": random.standard_normal(shape, np.float32) for index, shape in enumerate(shapes)
    }


@pytest.mark.slow
@pytest.mark.parametrize("as_array", [np.asarray, jnp.asarray])
def test_parts_that_change_separately_have_their_own_buffers(as_array):
    params = tensors(0)
    mixed = [
        np.ones(2, np.float32),
        np.int32(3),
        np.ones(0, np.float32),
        np.arange(2, dtype=np.int32),
    ]
    state = jax.tree.map(as_array, ({"momentum": tensors(1), "x": params}, mixed))
    packed = Packed.of(state, params)
    assert [buffer.size for buffer in packed.buffers] == [32, 32, 2, 3]
    jax.tree.map(np.testing.assert_array_equal, packed.unpack(), state)


@pytest.mark.parametrize(("platform", "count"), [("cpu", 144), ("gpu", 3)])
def test_large_models_are_packed_only_on_accelerators(platform, count, monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: platform)
    params = [jax.ShapeDtypeStruct(shape, np.float32) for shape in [(768, 2304), (7,), (768,)] * 48]
    packing = Packing.of(params, params)
    assert len(packing.buffer_shapes) == count
    starts = [
        segment.start for buffer in packing.segments for segment in buffer if segment.shape != (7,)
    ]
    assert not np.any(np.array(starts) % 64)


def adamw_step(params, gradient, mask=None):
    optimizer = optax.chain(
        optax.clip_by_global_norm(1.0), optax.adamw(0.1, weight_decay=0.5, mask=mask)
    )
    step, state = optimizer.update(gradient, optimizer.init(params), params)
    return optax.apply_updates(params, step), state, optax.tree.vdot(params, gradient)


def unlike_tensors(x, y):
    """Return values that look as if they treated all tensors alike, but do not."""
    sums = [tensor.sum() for tensor in x.values()]
    return (
        adamw_step(x, y, jax.tree.map(lambda tensor: tensor.ndim > 1, x))[0],
        {name: tensor * index for index, (name, tensor) in enumerate(x.items())},
        {name: tensor**index for index, (name, tensor) in enumerate(x.items())},
        jax.tree.map(lambda tensor: tensor / tensor.sum(), x),
        jax.tree.map(lambda a, b: jnp.where(a > 0, b, b.mean(keepdims=True)), x, y),
        x | {"w0": x["w2"], "w2": x["w0"]},
        x | {"w1": y["w1"]},
        sum([sums[0], *sums[:-1]]),
        sum([2.0, y["w0"].sum(), *sums, *sums]),
        sum(jnp.vdot(x[name].T, y[name]) for name in x),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "shapes", "buffer_size"),
    [(adamw_step, SHAPES, 24), (unlike_tensors, SHAPES, 64), (adamw_step, [(24,), (), ()], 24)],
)
def test_a_function_of_buffers_equals_that_of_tensors(function, shapes, buffer_size, monkeypatch):
    monkeypatch.setattr("decentral._internal.jaxpr.packing.LARGEST_BUFFER_SIZE", buffer_size)
    arguments = [tensors(0, shapes), tensors(1, shapes)]
    routine = Routine(function, arguments, {}, arguments[0])
    store = Store(jax.local_devices()[:1])
    results = Runner(store).run(
        routine, [store.adopt(Packed.of(tree, tree)) for tree in arguments], 0
    )
    for index, expected in enumerate(jax.jit(function)(*arguments)):
        actual = routine.tree(index, jax.device_get(store.values(results[index], 0)))
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), actual, expected
        )


@pytest.mark.slow
def test_the_events_of_a_run_do_not_grow_with_the_number_of_tensors(monkeypatch):
    # The events of a small model include its gradient, which does grow.
    monkeypatch.setattr("decentral.executor.choice.LARGE_PARAMETERS", 0)

    def program_sizes(shapes):
        def record(kernel, call, device):
            program = jax.make_jaxpr(call.function)(
                *(kernel.input_shapes[index] for index in call.inputs)
            )
            sizes.add((len(call.inputs), len(program.eqns), len(call.outputs)))

        problem = decentral.Problem.from_loss(
            lambda params, batch: params["w0"].sum(),
            tensors(0, shapes),
            np.ones((2, 1)),
            n=2,
            batch_size=1,
        )
        algorithm = decentral.A2CiD2({"kind": "adamw", "learning_rate": 0.01, "clip": 1.0})
        graph = decentral.topology.named("complete", n=2)
        interpreter = prepare(
            problem, graph, algorithm, stop=3.0, executor="sequential"
        ).executor.interpreter
        sizes = set()
        interpreter.runner.on_call = record
        interpreter.advance(0, len(interpreter.clock.trace))
        assert len(sizes) > 1
        return sizes

    assert program_sizes(SHAPES[:2]) == program_sizes(SHAPES)


@pytest.mark.xslow
def test_gossip_on_a_medium_model_is_sequential_and_equals_the_other_routes(monkeypatch):
    def run(method, **options):
        return decentral.simulate(
            problem, "ring", method, cluster=cluster, stop=3.0, record={"count": 1}, **options
        )

    data = np.random.default_rng(0).normal(size=(12, 257))
    problem = decentral.Problem.from_loss(
        lambda params, batch: ((batch @ params) ** 2).mean(),
        np.ones((257, 256)),
        data,
        n=3,
        batch_size=2,
    )
    cluster = decentral.Cluster(links=decentral.Links(latency_s=0.1))
    result = run(decentral.A2CiD2(0.1))
    assert result.info["executor"] == "sequential"
    assert prepare(problem, "ring", decentral.DPSGD(0.1), stop=3.0).executor.name == "batched"
    batched = run(decentral.A2CiD2(0.1), executor="batched")
    monkeypatch.setattr("decentral.executor.choice.LARGE_PARAMETERS", 0)
    monkeypatch.setattr("decentral.model.state.LARGEST_PACKED_SIZE_ON_CPU", 2**20)
    for other in (batched, run(decentral.A2CiD2(0.1))):
        np.testing.assert_allclose(other.model(), result.model())
        np.testing.assert_allclose(
            other.metrics["batch_gradient_norm"], result.metrics["batch_gradient_norm"]
        )
