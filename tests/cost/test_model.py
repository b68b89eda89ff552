"""The cost model counts FLOPs correctly, its parts add up, it broadcasts, and it reproduces
published measurements.
"""

import json
import math
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import validate_cost
from hypothesis import given, settings
from hypothesis import strategies as st
from published import convention_of, measurements, read

import decentral
from decentral import cost, problem
from decentral.cluster.job import Job
from decentral.cost import trust
from decentral.workload.config import MODELS
from decentral.workload.step import kernels, network
from decentral.workload.step.layout_rules import problems
from decentral.workload.step.model import step
from decentral.workload.step.pipeline import bubble_s
from tests.helpers.errors import raises_invalid

H100 = decentral.cluster.device("H100-SXM5")
CLUSTER = cost.of_device(H100, devices=64, node_size=8, node_bytes_per_s=400e9)
GPT = cost.Transformer(
    layers=48, hidden=4096, heads=32, ffn=16384, vocab=51200, sequence=2048, flash=False
)
LLAMA = cost.Transformer(
    layers=32, hidden=4096, heads=32, kv_heads=8, ffn=14336, vocab=128256, sequence=8192, gated=True
)
MOE = replace(LLAMA, moe=cost.MoE(experts=64, top_k=4, ffn=2048, shared_ffn=2048, dense_layers=2))


# -- what is counted -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "total", "active", "tolerance"),
    [
        ("gpt3_175b", 175e9, 175e9, 0.003),
        ("llama3_8b", 8.03e9, 8.03e9, 0.001),
        ("llama3_70b", 70.55e9, 70.55e9, 0.001),
        ("llama3_405b", 405.85e9, 405.85e9, 0.001),  # Source: The Llama 3 Herd of Models
        ("mixtral_8x7b", 46.7e9, 12.9e9, 0.003),
        # 37 B is published; the input embedding is counted here
        ("deepseek_v3", 671e9, 37.6e9, 0.002),
        ("bloom_176b", 176.2e9, 176.2e9, 0.002),
    ],
)
def test_models_have_the_published_number_of_parameters(name, total, active, tolerance):
    model = cost.model_from(name)
    assert float(model.parameters) == pytest.approx(total, rel=tolerance)
    assert float(model.active_parameters) == pytest.approx(active, rel=tolerance)


@pytest.mark.parametrize(
    ("depth", "millions", "giga"),
    [(18, 11.7, 3.6), (34, 21.8, 7.3), (50, 25.6, 8.2), (101, 44.5, 15.7)],
)
def test_residual_networks_have_the_published_parameters_and_operations(depth, millions, giga):
    model = cost.ResNet(depth)
    assert model.parameters / 1e6 == pytest.approx(millions, abs=0.06)
    # twice the multiply-adds of the paper
    assert model.forward_flops / 1e9 == pytest.approx(giga, rel=0.02)


def test_forward_flops_of_a_layer_by_hand():
    h, a, k, d, f, s, vocab, layers = 4096, 32, 8, 128, 14336, 8192, 128256, 32
    per_layer = 2 * h * d * (a + 2 * k) + 2 * a * d * h + 6 * h * f + 2 * s * a * d  # causal
    assert float(LLAMA.forward_flops) == layers * per_layer + 2 * h * vocab
    linear = layers * (h * d * (a + 2 * k) + a * d * h + 3 * h * f)
    assert float(LLAMA.parameters) == linear + 2 * vocab * h + (2 * layers + 1) * h


def test_conventions_are_the_formulas_of_the_literature():
    h, s, layers, vocab = 4096, 2048, 48, 51200
    by_hand = 72 * layers * h**2 * (1 + s / (6 * h) + vocab / (12 * layers * h))
    assert float(cost.flops_per_token(GPT, "M72")) == pytest.approx(by_hand, rel=1e-12)
    assert float(cost.flops_per_token(GPT, "8N")) == 8 * float(GPT.parameters)
    full, causal, none = (
        float(cost.flops_per_token(GPT, name)) for name in ("6N+full", "6N+causal", "6N")
    )
    assert full - none == 12 * layers * s * h == 2 * (causal - none)
    # M72 counts the matrix products of three forward passes of such a model, including the masked
    # attention scores.
    needed = 3 * float(GPT.linear_flops + GPT.core_flops(full=True) + GPT.logits.flops)
    assert by_hand == pytest.approx(needed, rel=1e-12)
    # The model needs 6N+causal, except for the normalization layers, whose FLOPs are negligible.
    assert 3 * float(GPT.forward_flops) == pytest.approx(
        float(cost.flops_per_token(GPT, "6N+causal", embedding=False)), rel=1e-3
    )


def published_tflops():
    """Yield each row with its published TFLOP/s, and the TFLOP/s recomputed from its throughput
    in its own convention.
    """
    for row in measurements():
        measured = row["measured"]
        what = read(row)
        known = {"tokens_per_s", "tokens_per_s_per_gpu", "step_time_s"} & measured.keys()
        if "tflops_per_gpu" not in measured or isinstance(what, str) or not known:
            continue
        one = what[0]
        convention, embedding = convention_of(row)
        flops = cost.flops_per_token(
            one.model, convention, embedding=embedding, recomputed=one.layout.recompute == "full"
        )
        yield (
            row,
            measured["tflops_per_gpu"],
            float(flops) * one.published / float(one.cluster.devices) / 1e12,
        )


@pytest.mark.slow
def test_published_tflops_follow_from_throughput_in_the_rows_own_convention():
    errors = {}
    for row, published, recomputed in published_tflops():
        errors.setdefault(validate_cost.source_of(row), []).append(abs(recomputed / published - 1))
    assert len(errors["MosaicML llm-foundry MPT training benchmarks"]) == 216
    worst = {
        "MosaicML llm-foundry MPT training benchmarks": 0.005,  # biases are not counted here
        "BigScience BLOOM prequel / tr11 notes": 0.02,
        "BigScience Jean-Zay V100 GPT-2 experiments": 0.01,
        "InternEvo training performance": 0.01,
        "NVIDIA NeMo 24.07 performance summary": 0.015,
        "NVIDIA Megatron-Bridge performance summary": 0.05,
    }
    for source, bound in worst.items():
        assert np.mean(errors[source]) < bound, (source, np.mean(errors[source]))


def test_what_is_counted_of_a_problem_is_what_its_layers_multiply():
    """Simulations and cost estimates both take their FLOPs from the worker's own
    gradient function.
    """
    from decentral.workload.of_problem import workload_of

    inputs, hidden, classes, batch = 64, 512, 10, 32
    counted = workload_of(problem.mlp(2, hidden=(hidden,), batch_size=batch))
    assert counted.parameters == (inputs + 1) * hidden + (hidden + 1) * classes
    # The products are the forward pass and the gradients of the weights and the hidden layer. The
    # inputs need no gradient.
    products = 2 * (inputs * hidden * 2 + hidden * classes * 3)
    assert counted.gradient_flops == products
    assert counted.activation_bytes == 2 * (inputs + 2 * hidden) + 6 * classes


# -- kernels and collectives -----------------------------------------------------------------------


@given(st.integers(1, 20000), st.integers(16, 20000), st.integers(16, 20000))
@settings(max_examples=50, deadline=None, derandomize=True)
def test_a_product_is_never_faster_than_its_peak_and_parts_are_ordered(rows, inputs, outputs):
    one = kernels.product(rows, inputs, outputs, CLUSTER, kernels.Constants())
    assert 0 < one.peak_s < one.ceiling_s < one.products_s
    assert (
        one.products_s
        >= 2 * (rows * inputs + inputs * outputs + rows * outputs) / H100.memory_bytes_per_s
    )


def test_a_large_product_nearly_reaches_the_sustained_ceiling():
    constants = kernels.Constants()
    one = kernels.product(65536, 65536, 65536, CLUSTER, constants)
    assert float(one.ceiling_s / one.products_s) > 0.98
    assert float(one.ceiling_s) == pytest.approx(2 * 65536**3 / (794.5e12 * constants.sustained))


def test_collectives_are_their_formulas():
    size, n = 4 * 2**30, 32
    cluster = replace(CLUSTER, node_bytes_per_s=376e9, scaleup_bytes_per_s=682e9)
    ring_s = (
        8.4e-6 + 2 * (n - 1) * (4 / n * 14e-6 + 28 / n * 3.4e-6) + 2 * (n - 1) / n * size / 376e9
    )
    assert float(network.all_reduce_s(size, n, 8, cluster)) == pytest.approx(ring_s)
    # 4 nodes of 8 B200, 4 GiB: 22.05 ms were measured (stas00/ml-engineering).
    assert ring_s == pytest.approx(22.05e-3, rel=0.02)
    gather = float(network.gather_s(size, n, 8, cluster))
    assert gather == pytest.approx(8.4e-6 + (ring_s - 8.4e-6) / 2)
    assert float(network.all_reduce_s(size, 1, 1, cluster)) == 0
    # With one rank per node in the group, seven other groups share the node's NICs.
    alone = float(network.all_reduce_s(size, 4, 1, cluster))
    assert alone > 8 * 2 * 3 / 4 * size / 376e9
    small, large = (float(s / network.all_reduce_s(s, n, 8, cluster)) for s in (2**20, 2**33))
    assert small < 0.1 * large  # The achieved bandwidth grows with the payload.


@pytest.mark.parametrize(
    ("limits", "expected_s"),
    [
        ({}, 1 / 0.92),  # The tree achieves 92% of the rate.
        # A measured bus bandwidth holds for every algorithm.
        ({"bus_bytes_per_s": 1e9}, 2 * 15 / 16),
        ({"scaleup_bytes_per_s": 1e9}, 2 * 15 / 16),  # Within a node, the tree saves nothing.
    ],
)
def test_an_all_reduce_on_two_nodes_crosses_the_network_once(limits, expected_s):
    cluster = replace(CLUSTER, node_bytes_per_s=1e9, **limits)
    assert float(network.all_reduce_s(1e9, 16, 8, cluster)) == pytest.approx(expected_s, rel=1e-3)
    assert float(network.all_reduce_s(1e9, 24, 8, cluster)) == pytest.approx(2 * 23 / 24, rel=1e-3)


def test_a_tree_is_faster_than_a_ring_of_thousands_for_little():
    n = 8192
    little = float(network.all_reduce_s(2**20, n, 8, CLUSTER))
    assert little < 1e-3 < float(network.gather_s(2**20, n, 8, CLUSTER))


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        ("1f1b", 21.0),
        ("gpipe", 21.0),
        ("interleaved", 10.5),
        ("zero_bubble", 21 - 14),
        ("dualpipe", 3 * 2),
        ("petra", 0.0),
    ],
)
def test_bubbles(schedule, expected):
    """There are 8 stages, and 2 virtual stages if interleaved.

    Forward takes 1 s, and backward 2 s with 1 s for the weights.
    """
    assert (
        float(bubble_s(schedule, 32, 8, 1.0, 2.0, 1.0, 2 if schedule == "interleaved" else 1))
        == expected
    )


# -- a step ----------------------------------------------------------------------------------------

LAYOUTS = {
    "ddp": (LLAMA, cost.Layout(dp=64, workers=1, global_batch=128, micro_batch=1)),
    "fsdp": (
        LLAMA,
        cost.Layout(dp=64, global_batch=256, micro_batch=2, sharding="zero_3", recompute="full"),
    ),
    "hsdp": (
        LLAMA,
        cost.Layout(dp=64, workers=8, global_batch=128, micro_batch=1, sharding="zero_3"),
    ),
    "3d": (
        GPT,
        cost.Layout(
            tp=4,
            pp=4,
            dp=4,
            global_batch=64,
            micro_batch=2,
            recompute="attention",
            sequence_parallel=True,
        ),
    ),
    "interleaved": (
        GPT,
        cost.Layout(
            tp=2, pp=8, dp=4, virtual=3, schedule="interleaved", global_batch=128, micro_batch=1
        ),
    ),
    "context": (LLAMA, cost.Layout(cp=4, dp=16, global_batch=32, micro_batch=1, sharding="zero_1")),
    "experts": (
        MOE,
        cost.Layout(dp=64, workers=1, ep=16, global_batch=128, micro_batch=2, precision="fp8"),
    ),
    "experts in stages": (
        MOE,
        cost.Layout(pp=2, dp=32, workers=1, ep=8, global_batch=128, micro_batch=1),
    ),
}


def machine(layout):
    precision = layout.precision
    return cost.of_device(
        H100, devices=64, node_size=8, node_bytes_per_s=400e9, precision=precision
    )


@pytest.mark.parametrize("name", LAYOUTS)
def test_parts_add_up_and_work_is_conserved(name):
    model, layout = LAYOUTS[name]
    cluster = machine(layout)
    assert problems(model, layout, 64) == []
    done = step(model, layout, cluster)
    assert all(np.all(np.asarray(seconds) >= -1e-12) for seconds in done.parts.values()), done.parts
    assert float(done.total_s) == pytest.approx(sum(float(s) for s in done.parts.values()))
    # All devices together compute what the model needs, whatever the layout.
    needed = 3 * float(model.forward_flops) * float(layout.global_batch) * model.sequence
    assert float(done.model_flops) * 64 == pytest.approx(needed, rel=1e-9)
    at_peak = needed / 64 / cluster.peak_flops
    if layout.precision == "bf16":
        assert float(done.parts["peak"]) == pytest.approx(at_peak, rel=1e-6)
    else:
        assert 0.5 * at_peak < float(done.parts["peak"]) < at_peak
    assert float(done.hardware_flops) >= float(done.model_flops) * (1 - 1e-12)


@pytest.mark.parametrize("name", LAYOUTS)
def test_arrays_of_configurations_give_what_each_alone_gives(name):
    model, layout = LAYOUTS[name]
    micro = np.array([1.0, 2.0])
    batch = np.asarray(layout.global_batch) * np.array([2.0, 4.0])
    cluster = machine(layout)
    both = cost.estimate(model, replace(layout, micro_batch=micro, global_batch=batch), cluster)
    for index in range(2):
        one = replace(layout, micro_batch=micro[index], global_batch=batch[index])
        alone = cost.estimate(model, one, cluster)
        assert np.broadcast_to(both.step_s, (2,))[index] == pytest.approx(
            float(alone.step_s), rel=1e-12
        )
        total = np.broadcast_to(both.memory.total_bytes, (2,))[index]
        assert total == pytest.approx(float(alone.memory.total_bytes), rel=1e-12)


@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.parametrize(
    "number", ["ceiling_flops", "memory_bytes_per_s", "scaleup_bytes_per_s", "node_bytes_per_s"]
)
def test_better_hardware_is_never_slower(name, number):
    model, layout = LAYOUTS[name]
    cluster = machine(layout)
    factors = {number: getattr(cluster, number) * 2}
    if number == "ceiling_flops" and layout.precision == "fp8":
        factors["low_ceiling_flops"] = cluster.low_ceiling_flops * 2
    before, after = step(model, layout, cluster), step(model, layout, replace(cluster, **factors))
    assert float(after.total_s) <= float(before.total_s) * (1 + 1e-9)


def test_recomputation_costs_a_forward_pass_and_saves_memory():
    layout = cost.Layout(dp=64, workers=1, global_batch=128, micro_batch=1)
    whole = replace(layout, recompute="full")
    done, again = step(LLAMA, layout, CLUSTER), step(LLAMA, whole, CLUSTER)
    assert float(again.hardware_flops / done.hardware_flops) == pytest.approx(4 / 3, rel=0.02)
    assert float(again.total_s) > 1.25 * float(done.total_s)
    first, second = (
        cost.memory(LLAMA, one, CLUSTER).parts["activations"] for one in (layout, whole)
    )
    assert second < 0.3 * first


# -- memory ----------------------------------------------------------------------------------------


def test_activations_are_korthikantis():
    """A layer stores s b h (34 + 5 a s / h) bytes of activations.

    The factor 34 becomes 10 + 24 / t with tensor parallelism, and 34 / t if sequence
    parallelism is added.
    """
    s, h, a, layers, b = 2048, 4096, 32, 48, 2
    scores = 6 * s * b * 51200

    def stored(**words):
        layout = cost.Layout(dp=8, workers=1, global_batch=64, micro_batch=b, **words)
        parts = cost.memory(GPT, layout, CLUSTER).parts
        return float(parts["activations"] + parts["logits"])

    tp = words = {}
    assert stored() == pytest.approx(layers * s * b * h * (34 + 5 * a * s / h) + scores)
    words = {"recompute": "attention"}
    assert stored(**words) == pytest.approx(layers * s * b * h * 34 + scores)
    tp = {"tp": 8} | words
    assert stored(**tp) == pytest.approx(layers * s * b * h * (10 + 24 / 8) + scores / 8)
    assert stored(sequence_parallel=True, **tp) == pytest.approx(
        layers * s * b * h * 34 / 8 + scores / 8
    )


def test_devices_that_share_an_expert_all_store_its_inputs():
    """Each further device that shares an expert adds one 16-bit copy of the routed tokens."""
    top_k = 2
    model = replace(LLAMA, moe=cost.MoE(experts=8, top_k=top_k, ffn=2048))

    def stored(etp):
        layout = cost.Layout(dp=64, workers=1, global_batch=64, micro_batch=1, ep=8, etp=etp)
        return float(cost.memory(model, layout, CLUSTER).parts["activations"])

    routed_bytes = model.layers * model.sequence * top_k * model.hidden * 2
    assert stored(4) - stored(1) == pytest.approx(3 * routed_bytes)


def test_each_sharding_level_divides_its_state():
    def parts(sharding):
        layout = cost.Layout(dp=64, workers=1, global_batch=64, sharding=sharding)
        return cost.memory(LLAMA, layout, CLUSTER).parts

    p = float(LLAMA.parameters)
    held = [
        tuple(float(parts(sharding)[name]) / p for name in ("parameters", "gradients", "optimizer"))
        for sharding in ("none", "zero_1", "zero_2")
    ]
    assert held[0] == pytest.approx((2, 2, 12))
    assert held[1] == pytest.approx((2, 2, 12 / 64))
    assert held[2] == pytest.approx((2, 2 / 64, 12 / 64))
    whole = parts("zero_3")
    assert float(whole["gradients"]) == pytest.approx(2 * p / 64)
    assert float(whole["parameters"]) == pytest.approx(2 * p / 64)
    layers = float(LLAMA.layer_parameters)
    assert float(whole["unsharded copies"]) == pytest.approx(2 * (p - layers) + 10 * layers / 32)


# -- algorithms ------------------------------------------------------------------------------------


def test_utilization_of_intellect_1():
    """The published compute utilization follows from the 38 minutes of compute and the median
    all-reduce times.
    """
    rows = [row for row in measurements() if row["id"].startswith("intellect1-")]
    shown = 0
    for row in rows:
        measured = row["measured"]
        if measured.get("median_allreduce_s") is None:
            continue
        inner, outer = measured["inner_phase_s"], measured["median_allreduce_s"]
        # The published times are rounded to minutes.
        assert 100 * inner / (inner + outer) == pytest.approx(
            measured["compute_utilization_pct"], abs=0.1
        )
        shown += 1
    assert shown == 3


def test_islands_send_their_own_part_of_the_model():
    layout = cost.Layout(tp=4, dp=16, global_batch=64)  # 16 workers of 4 devices, two to a node
    done = step(LLAMA, layout, CLUSTER)
    assert float(done.held.shard) == pytest.approx(float(LLAMA.parameters) / 4)


@pytest.mark.parametrize("sharding", ["zero_1", "zero_3"])
def test_experts_are_shared_once(sharding):
    """However the experts are distributed, the devices together hold 12 bytes of optimizer state
    per parameter of a worker.
    """
    for ep in (1, 8, 64):
        layout = cost.Layout(dp=64, workers=1, ep=ep, global_batch=64, sharding=sharding)
        parts = cost.memory(MOE, layout, CLUSTER).parts
        assert float(parts["optimizer"]) * 64 == pytest.approx(12 * float(MOE.parameters))
        islands = replace(layout, workers=8, ep=min(ep, 8))
        sent = step(MOE, islands, CLUSTER).held.shard
        assert float(sent) * 8 == pytest.approx(float(MOE.parameters))


@pytest.mark.parametrize("cp", [1, 2, 4])
def test_what_an_island_sends_does_not_depend_on_how_it_is_cut(cp):
    layout = cost.Layout(cp=cp, dp=64 // cp, workers=8, global_batch=64, sharding="zero_1")
    sent = step(LLAMA, layout, CLUSTER).held.shard
    assert float(sent) * 8 == pytest.approx(float(LLAMA.parameters))


def test_synchronizing_in_islands_costs_about_what_synchronizing_all_at_once_does():
    slow = replace(CLUSTER, node_bytes_per_s=1.25e9)
    found = [
        float(cost.estimate(LLAMA, layout, slow).step_s)
        for layout in (
            cost.Layout(dp=64, workers=workers, global_batch=64, sharding=sharding)
            for workers, sharding in ((1, "zero_1"), (8, "zero_1"), (64, "none"))
        )
    ]
    assert max(found) / min(found) < 1.3


def test_sends_between_stages_cost_what_the_network_makes_them_cost():
    layout = cost.Layout(tp=8, pp=8, global_batch=64)
    slow = replace(CLUSTER, node_bytes_per_s=1.25e8)
    parts = step(LLAMA, layout, slow).parts
    sent = 2 * 64 * 2 * 8192 * 4096 / 8 * 8 / 1.25e8  # All ranks of a node send at the same time.
    assert float(parts["sends"]) > 0.9 * sent - float(step(LLAMA, layout, CLUSTER).total_s)
    together = cost.Layout(pp=8, dp=1, global_batch=8)
    node = replace(slow, devices=8)
    assert float(step(LLAMA, together, node).parts["sends"]) < 0.1


def test_masked_and_recomputed_work_counts_for_hfu_alone():
    layout = cost.Layout(dp=64, workers=1, global_batch=128, micro_batch=1)
    stored = replace(LLAMA, flash=False)
    plain, masked = (step(model, layout, CLUSTER) for model in (LLAMA, stored))
    assert float(plain.hardware_flops) == float(plain.model_flops) == float(masked.model_flops)
    assert float(masked.hardware_flops) > float(masked.model_flops)
    capacity = replace(MOE, moe=replace(MOE.moe, capacity_factor=2.0))
    spread = cost.Layout(dp=64, workers=1, ep=8, global_batch=128, micro_batch=1)
    dropless, padded = (step(model, spread, CLUSTER) for model in (MOE, capacity))
    assert float(padded.hardware_flops) > 1.1 * float(dropless.hardware_flops)
    assert float(padded.sent_bytes["expert parallel"]) == pytest.approx(
        2 * float(dropless.sent_bytes["expert parallel"])
    )
    kept = [
        float(cost.memory(model, spread, CLUSTER).parts["activations"]) for model in (MOE, capacity)
    ]
    # Activations are stored for an expert's whole capacity, even if it is unused.
    assert 1.1 * kept[0] < kept[1] < 2 * kept[0]


def test_fields_of_sparse_models_broadcast_too():
    layout = cost.Layout(dp=64, workers=1, ep=8, global_batch=128, micro_batch=1)
    for change in (
        {"shared_ffn": [0, 2048]},
        {"dense_layers": [0, 3]},
        {"capacity_factor": [0, 1.25]},
        {"skew": [0, 0.5]},
    ):
        ((name, values),) = change.items()
        both = step(
            replace(MOE, moe=replace(MOE.moe, **{name: np.array(values)})), layout, CLUSTER
        ).total_s
        for index, value in enumerate(values):
            one = step(replace(MOE, moe=replace(MOE.moe, **{name: value})), layout, CLUSTER).total_s
            assert np.broadcast_to(both, (2,))[index] == pytest.approx(float(one), rel=1e-12), (
                change
            )


def test_small_convolutions_reach_a_good_part_of_the_ceiling():
    """ResNet-50 on an A100 in 16 bits typically reaches 2,000 to 3,000 images/s (not checked
    against a source).
    """
    cluster = cost.of_device(decentral.cluster.device("A100-SXM4-80GB"), 1, 1, 1e9)
    rate = 256 / float(
        step(cost.ResNet(50), cost.Layout(global_batch=256, micro_batch=256), cluster).total_s
    )
    assert 1000 < rate < 4000


def test_the_published_parts_of_a_step_of_deepseek_v3_add_up():
    """The published parts are 1F 1.13, bubble 2.06, 1B 1.99, 1W 0.48, 1F1B 13.95 and optimizer
    0.29 s, of a 19.926 s step.
    """
    parts = (1.13, 2.06, 1.99, 0.48, 13.95, 0.29)
    assert sum(parts) == pytest.approx(19.90)
    row = next(row for row in measurements() if row["id"] == "deepseek-v3-paper")
    assert row["measured"]["step_time_s"] == pytest.approx(sum(parts), rel=2e-3)


# -- measurements ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def found():
    """The measurements of a worker's own step.

    Those between workers are in test_between_workers.py.
    """
    return validate_cost.cases(
        row for row in measurements() if not row["regime"].startswith("decentralized")
    )[0]


@pytest.mark.slow
def test_dense_training_is_predicted_within_ten_percent(found):
    """The error is the mean |log(predicted / published)| over sources, for dense 16-bit models
    on A100, H100, H200 and H800.
    """
    each = validate_cost.scores(found, "dense, 16 bit")
    assert len(each) >= 14
    assert validate_cost.mean_over_sources(each) < 0.10
    baseline = validate_cost.constant_hfu(found, "dense, 16 bit")
    assert validate_cost.mean_over_sources(each) < 0.7 * validate_cost.mean_over_sources(baseline)


@pytest.mark.slow
@pytest.mark.sample("sparse", "memory")
@pytest.mark.parametrize("regime", validate_cost.FITTED)
def test_constants_in_use_are_those_the_fit_gives(found, regime):
    fitted = validate_cost.fit(found, regime=regime)
    for name in validate_cost.FITTED[regime]:
        assert getattr(kernels.Constants(), name) == pytest.approx(getattr(fitted, name), rel=0.03)


@pytest.mark.slow
@pytest.mark.sample("Narayanan et al. 2021")
@pytest.mark.parametrize("source", ["Zhao et al. 2023", "Narayanan et al. 2021"])
def test_stored_errors_are_of_sources_left_out(found, source):
    """Recompute the entries of two sources in errors.json, which `make validate-cost` writes."""
    left = validate_cost.fit(found, source)
    score = next(
        score
        for score in validate_cost.scores(found, "dense, 16 bit", left)
        if score.source == source
    )
    assert trust.known_errors()["dense, 16 bit"][source] == pytest.approx(score.errors, abs=1e-3)


def test_sources_left_out_are_predicted_within_ten_percent():
    means = [np.mean(np.abs(errors)) for errors in trust.known_errors()["dense, 16 bit"].values()]
    assert len(means) >= 14
    assert np.mean(means) < 0.10


def test_mixtures_of_experts_and_eight_bits_are_predicted():
    """The mean cross-validated error over the sources is below 14 % for mixtures of experts and
    13 % for 8 bits.
    """
    for regime, sources, most in (("sparse", 9, 0.14), ("dense, 8 bit", 5, 0.13)):
        means = [np.mean(np.abs(errors)) for errors in trust.known_errors()[regime].values()]
        assert len(means) >= sources
        assert np.mean(means) < most


def test_unknown_keys_are_rejected_and_aliases_are_accepted():
    row = next(row for row in measurements() if row["id"] == "olmoe-1b7b-h100-128")
    experts = row["model"]["moe"]
    (known,) = read(row)
    other = {"topk" if key == "top_k" else key: value for key, value in experts.items()}
    assert read(row | {"model": row["model"] | {"moe": other}}) == [known]
    wrong = experts | {"top_kk": 8}
    output = read(row | {"model": row["model"] | {"moe": wrong}})
    assert "moe.top_kk is unknown. Did you mean 'top_k'?" in output


def test_a_window_counts_the_pairs_it_lets_through():
    tokens, window = 12, 5
    # A token's own position counts half, as it does without a window.
    seen = sum(min(t + 0.5, window) for t in range(tokens)) / tokens
    whole, some = (replace(LLAMA, sequence=tokens, window=size) for size in (None, window))
    ratio = some.core_flops(full=False) / whole.core_flops(full=False)
    assert ratio == pytest.approx(seen / (tokens / 2), rel=0.03)
    both_ways = [replace(one, causal=False).core_flops(full=False) for one in (some, whole)]
    assert both_ways[0] / both_ways[1] == pytest.approx(window / tokens)
    half = replace(some, windowed=0.5)
    assert half.core_flops(full=False) == pytest.approx(
        (1 + ratio) / 2 * whole.core_flops(full=False)
    )


def test_expert_settings_change_the_step_time():
    """DeepEP dispatch, overlap, CUDA graphs and a capacity limit each save time, but splitting
    experts in two does not.
    """
    layout = cost.Layout(tp=2, dp=32, ep=16, global_batch=64, workers=1, sequence_parallel=True)
    plain = step(MOE, layout, CLUSTER)
    for better in (
        {"dispatcher": "deepep"},
        {"exchange_overlap": True},
        {"cuda_graph": "partial"},
        {"cuda_graph": "full"},
    ):
        assert step(MOE, replace(layout, **better), CLUSTER).total_s < plain.total_s, better
    dropped = replace(MOE, moe=replace(MOE.moe, capacity_factor=1.0))
    assert step(dropped, layout, CLUSTER).parts["routing"] < plain.parts["routing"]
    cut = replace(layout, etp=2)
    assert step(MOE, cut, CLUSTER).total_s > plain.total_s
    assert step(MOE, cut, CLUSTER).held.experts == plain.held.experts / 2
    assert (
        step(MOE, cut, CLUSTER).sent_bytes["expert parallel"] > plain.sent_bytes["expert parallel"]
    )


def test_stored_errors_are_those_of_this_code(found):
    """Recompute the errors of the regimes without fitted constants, which is cheap."""
    stored = trust.known_errors()
    for regime in (
        set(validate_cost.REGIMES) - set(validate_cost.FITTED) - set(validate_cost.SIMULATED)
    ):
        for score in validate_cost.scores(found, regime):
            assert stored[regime][score.source] == pytest.approx(score.errors, abs=1e-4), (
                regime,
                score.source,
            )


@pytest.mark.slow
def test_whole_runs_are_scored_by_the_command_and_never_fitted(found):
    rows = validate_cost.unfitted_rows()
    assert {row["id"] for row in rows}.isdisjoint(one.name for _, one in found)
    for source, errors in validate_cost.whole_run_errors(rows).items():
        assert trust.known_errors()[trust.WHOLE_RUNS][source] == pytest.approx(errors, abs=2e-3)


def test_an_interval_needs_three_sources():
    assert trust.trust("dense, 16 bit").low is not None
    few = trust.trust("low communication")
    assert few.low is None
    assert "one source (diloco-measured), too few for an interval" in str(few)
    assert "3 measurements from one source (Wang et al.)" in str(
        trust.trust(trust.gossip("alternating_ring"))
    )
    estimate = cost.estimate(LLAMA, cost.Layout(dp=64, global_batch=64), CLUSTER)
    for kind in ("adpsgd", "a2cid2", "dadao", "acco", "petra", "dfa"):
        output = [str(one) for one in trust.trust_of(kind, estimate, 0.5, Job(LLAMA))]
        assert any("not validated against any measurement" in line for line in output), kind


def test_an_interval_holds_most_of_what_it_was_learned_from():
    trusted = trust.trust("dense, 16 bit")
    errors = trust.known_errors()["dense, 16 bit"]
    inside = [
        np.mean([math.log(trusted.low) <= -e <= math.log(trusted.high) for e in one])
        for one in errors.values()
    ]
    assert 0.75 < np.mean(inside) < 0.9


def copy_of(name):
    return json.loads(json.dumps(next(row for row in measurements() if row["id"] == name)))


@pytest.mark.parametrize(
    "table", ["model", "hardware", "batch", "parallelism", "measured", "source", "id", "regime"]
)
@pytest.mark.parametrize("name", ["narayanan21-t1-1.7B", "deepep-h800-ep16"])
def test_incomplete_rows_are_named_and_not_guessed(name, table):
    row = copy_of(name)
    row[table] = None
    found = read(row)
    assert isinstance(found, str) or table in (
        "id",
        "source",
        "regime",
        "batch",
        "parallelism",
        "model",
    )
    del row[table]
    assert isinstance(validate_cost.report([row]), str)


def test_odd_values_in_rows_are_no_reason_to_stop():
    for table, key, value in (
        ("parallelism", "tp", "auto"),
        ("model", "ffn", "4h"),
        ("measured", "step_time_s_derived", "n/a"),
        ("model", "seq", 0),
        ("model", "layers", -1),
        ("hardware", "gpu", "Cray-1"),
        ("hardware", "gpu", "H100 NVL"),
        ("hardware", "count", 0),
    ):
        row = copy_of("narayanan21-t1-1.7B")
        row[table][key] = value
        assert isinstance(read(row), str), (table, key, value)


SPELLINGS = {
    "NVIDIA H100 80GB HBM3": "H100-SXM5-80GB",
    "A100-SXM4-80GB (DGX)": "A100-SXM4-80GB",
    "8x A100 80GB": "A100-SXM4-80GB",
    "A100": "A100-SXM4-40GB",
    "NVIDIA A40": "A40",
    "Tesla T4": "T4",
    "2xA40": "A40",
    "H100 PCIe": "H100-PCIe-80GB",
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_devices_have_many_spellings(spelling):
    row = copy_of("deepep-h800-ep16")
    row["hardware"]["gpu"] = spelling
    assert read(row)[0].cluster.device.name == SPELLINGS[spelling]


# -- the search for a layout --------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "fixed",
    [{"tp": 8}, {"pp": 4, "schedule": "1f1b"}, {"sharding": "zero_3"}, {"recompute": "full"}],
)
def test_a_search_keeps_the_given_settings_and_is_fastest_without_any(fixed):
    best = cost.search(LLAMA, CLUSTER, 256, fixed=fixed)
    assert problems(LLAMA, best.layout, 64) == []
    assert best.memory.fits
    assert fixed.items() <= vars(best.layout).items()
    assert cost.search(LLAMA, CLUSTER, 256).step_s <= best.step_s


# -- no JAX ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_cost_of_one_job_imports_no_jax():
    code = (
        "import sys; from decentral import cluster, cost; machine = "
        "cost.of_device(cluster.device('A40'), 4, 4, 1e9); assert "
        "cost.search(cost.model_from('1b'), machine, 8).memory.fits; assert 'jax' "
        "not in sys.modules"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_models_name_their_source():
    for name, entry in MODELS.items():
        assert entry["source"].startswith(("read: ", "not checked: ")), name


def test_bad_workloads():
    with raises_invalid("model.depth", got=51):
        cost.ResNet(51)
    with raises_invalid("convention"):
        cost.flops_per_token(LLAMA, "7N")
    with raises_invalid("device.dtype", got="fp8"):
        cost.of_device(decentral.cluster.device("A100-SXM4-80GB"), 8, 8, 1e9, precision="fp8")
    with raises_invalid("parallelism.precision", "nvfp4", "H100"):
        cost.of_device(decentral.cluster.device("H100-SXM5-80GB"), 8, 8, 1e9, precision="nvfp4")


def test_four_bits_save_half_of_what_eight_bits_saved_at_peak():
    """The layers' products take 1, 1/2 and 1/4 of the time; attention and the output
    stay in 16 bits.
    """
    peak_s = []
    for precision in ("bf16", "mxfp8", "nvfp4"):
        cluster = cost.of_device(
            decentral.cluster.device("B200-SXM"), 8, 8, 1e9, precision=precision
        )
        layout = cost.Layout(dp=8, global_batch=8, micro_batch=1, precision=precision)
        peak_s.append(step(LLAMA, layout, cluster).parts["peak"])
    assert 0 < peak_s[1] - peak_s[2] == pytest.approx((peak_s[0] - peak_s[1]) / 2)
