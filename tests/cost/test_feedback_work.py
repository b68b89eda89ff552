"""The work that a method is charged is that of the matrix products in its traced gradient."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.interpreters.partial_eval import dce_jaxpr

import decentral
from decentral import cost
from decentral._internal.random_keys import stage_key
from decentral.model.flops import count_operations
from decentral.optical.feedback import KINDS, Feedback

pytestmark = pytest.mark.slow
GPU = {"hardware": {"device": "H100-SXM5"}}
MODELS = {
    "mlp": functools.partial(decentral.problem.mlp, hidden=(256,) * 3, batch_size=8),
    "convnet": functools.partial(decentral.problem.image_classifier, batch_size=8),
    "transformer": functools.partial(
        decentral.problem.language_model, width=256, layers=2, heads=2
    ),
}
KEY = jax.random.key(0)


def traced_flops(function, *arguments):
    jaxpr = jax.make_jaxpr(function)(*arguments).jaxpr
    return count_operations(dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[0]).flops


def needed_flops(stages, feedback):
    """Count a gradient that keeps its activations, whereas the simulator recomputes them."""

    def gradient(params, state, batch):
        x = stages.inputs(batch)
        passes = []
        for j, stage in enumerate(stages.stages):

            def forward(params, x, j=j, stage=stage):
                key = stage_key(KEY, stages.streams[j])
                return stage.forward(params, stages.state.part(j, state), x, key).output

            x, pull_back = jax.vjp(forward, stages.params.part(j, params), x)
            passes.append((j, x, pull_back))
        error = cotangent = stages.error(x, batch).error
        gradients = []
        for j, output, pull_back in reversed(passes):
            if gradients and feedback.kind == "shallow":
                break
            if gradients and feedback.is_random:
                cotangent = feedback.cotangent(error, output, j, KEY, KEY)
            of_params, cotangent = pull_back(cotangent)
            gradients.append(of_params)
        return gradients

    return traced_flops(gradient, stages.params.shapes, stages.state.shapes, stages.batch)


def oracle_flops(problem, oracle):
    params = jax.eval_shape(problem.initial, KEY)
    return traced_flops(oracle, params, problem.shards, jnp.int32(0), KEY, jnp.uint32(0))


@pytest.mark.parametrize("model", MODELS)
def test_feedback_is_charged_the_products_of_its_gradient(model):
    problem = MODELS[model](1)
    exact_flops = oracle_flops(problem, problem.gradient)
    recomputed_flops = oracle_flops(problem, Feedback("backprop").oracle(problem)) - exact_flops
    for kind in KINDS:
        feedback = Feedback(kind)
        share = needed_flops(problem.stages, feedback) / exact_flops
        if feedback.is_random:  # The simulator's own gradient has the same products.
            own_flops = oracle_flops(problem, feedback.oracle(problem)) - recomputed_flops
            assert own_flops / exact_flops == pytest.approx(share, rel=0.02)
        algorithm = decentral.SGD(0.1, feedback=feedback)
        price = cost.price(algorithm, decentral.Cluster(), problem=problem)
        assert price.step_s == pytest.approx(share, rel=0.02), kind
        step = cost.price(algorithm, GPU, problem=problem).environment.worker_step
        size = step.estimate.method.projection
        projection_flops = 2 * step.batch * np.prod(size[:3]) if size else 0
        assert (step.flops + projection_flops) / exact_flops == pytest.approx(share, rel=0.1), kind


@pytest.mark.parametrize("model", MODELS)
def test_petra_is_charged_a_second_forward_pass(model):
    n = len(MODELS[model](1).stages)
    problem = MODELS[model](n)
    stages = problem.stages
    arguments = stages.params.shapes, stages.state.shapes, stages.batch, KEY
    # Every stage but the last rebuilds its activations from its input or its output.
    rebuilt_flops = traced_flops(lambda *args: stages.forward(*args).output[:-1], *arguments)
    share = 1 + rebuilt_flops / oracle_flops(problem, problem.gradient)
    step = cost.price("petra", GPU, problem=problem).environment.worker_step.estimate.step
    assert step.hardware_flops / step.model_flops == pytest.approx(share, rel=0.1)
    assert sum(decentral.Pipeline("petra").costs[:2]) / 3 == pytest.approx(share, rel=0.1)


@pytest.mark.parametrize(("model", "passes"), [("mlp", 2), ("transformer", 3)])
def test_a_stage_of_a_dfa_pipeline_saves_only_what_it_omits(model, passes):
    problem = MODELS[model](4)
    price = cost.price("dfa", decentral.Cluster(), {"forward": 1.0}, problem=problem)
    assert price.step_s / 4 == pytest.approx(passes, rel=0.1)


@pytest.mark.parametrize(
    ("model", "share"), [("1b", 1.0), ({"kind": "resnet", "depth": 18}, 0.86)], ids=str
)
def test_the_blocks_of_a_named_model_backpropagate(model, share):
    price = cost.price({"kind": "sgd", "feedback": "dfa"}, GPU | {"model": model, "workers": 1})
    assert price.environment.worker_step.estimate.method.gradient_share == pytest.approx(
        share, abs=0.01
    )


def test_a_pytorch_layer_saves_its_input_gradient_unless_a_normalization_needs_it():
    torch = pytest.importorskip("torch")
    nn = torch.nn
    data = torch.zeros(16, 256), torch.arange(16) % 2
    for has_norm, share in ((False, 8 / 11), (True, 1.0)):
        blocks = [
            nn.Sequential(nn.LayerNorm(256, elementwise_affine=has_norm), nn.Linear(256, 256))
            for _ in range(4)
        ]
        module = nn.Sequential(*blocks, nn.Linear(256, 2))
        problem = decentral.Problem.from_torch(
            module, data=data, n=1, batch_size=8, stages=list(module)
        )
        price = cost.price({"kind": "sgd", "feedback": "dfa"}, decentral.Cluster(), problem=problem)
        assert price.step_s == pytest.approx(share, rel=0.02)
