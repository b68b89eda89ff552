"""Layouts that frameworks reject, memory against published runs, and the launch floor
of small models.
"""

import re
from dataclasses import replace

import published
import pytest
import validate_cost

import decentral
from decentral import cost
from decentral.workload.step.model import step
from tests.helpers.devices import step_on
from tests.helpers.errors import mentions, raises_invalid

TEN_KV_HEADS = {
    "layers": 40,
    "hidden": 5120,
    "heads": 40,
    "kv_heads": 10,
    "ffn": 17920,
    "vocab": 100352,
    "sequence": 4096,
}
SMALL = cost.Transformer(
    layers=6, hidden=256, heads=16, ffn=768, vocab=50257, sequence=512, gated=True
)


def searched(model, **parallelism):
    return step_on("nvlink_node", model=model, workers=1, batch=16, parallelism=parallelism)


def memory_of(model="llama3_8b", device="H100-SXM5-80GB", **layout):
    layout = {"dp": 8, "global_batch": 16, "sharding": "zero_3"} | layout
    machine = cost.of_device(decentral.cluster.device(device), 8, 8, 400e9)
    return cost.memory(cost.model_from(model), cost.Layout(**layout), machine)


def test_tensor_parallelism_must_not_split_a_key_value_head():
    with raises_invalid("cluster.parallelism", 4, 10, "model.kv_heads"):
        searched(TEN_KV_HEADS, tp=4, dp=2)
    assert searched(TEN_KV_HEADS).estimate.layout.tp in (1, 2)


def test_context_parallelism_needs_two_equal_chunks_per_rank():
    with raises_invalid("cluster.parallelism", 4098):
        searched(TEN_KV_HEADS | {"sequence": 4098}, cp=2, dp=4)


def test_a_sequence_must_not_exceed_the_learned_positions():
    with raises_invalid("cluster.model.sequence", 2048, 1024):
        searched({"model_type": "gpt2", "sequence": 2048})


def test_torchtitans_selective_recomputation_saves_memory_with_flash_attention():
    none, attention, selective, full = (
        memory_of(micro_batch=2, recompute=how)
        for how in ("none", "attention", "selective", "full")
    )
    assert none.total_bytes == attention.total_bytes > selective.total_bytes > full.total_bytes
    assert none.too_large
    assert selective.fits


@pytest.mark.parametrize(
    "setting",
    [
        {"recompute": "attention"},
        {"recompute_share": 0.5},
        {"async_tensor": True},
        {"schedule": "zero_bubble"},
    ],
)
def test_a_setting_without_effect_is_reported(setting):
    (note,) = searched("1b", dp=8, **setting).warnings
    assert mentions(note, f"cluster.parallelism.{next(iter(setting))}")


def test_a_published_mixture_of_experts_fits():
    layout = {
        "ep": 8,
        "global_batch": 512,
        "micro_batch": 4,
        "sharding": "zero_1",
        "dispatcher": "hybridep",
    }
    assert memory_of("qwen3_30b_a3b", "B200-SXM", **layout).fits


@pytest.mark.parametrize(
    ("share", "verdict"),
    [(0.8, "fits"), (0.95, "marginal"), (1.1, "marginal"), (1.5, "does not fit")],
)
def test_an_estimate_near_the_capacity_is_marginal(share, verdict):
    used = memory_of()
    assert replace(used, available_bytes=used.total_bytes / share).verdict.startswith(verdict)


def test_a_model_state_beyond_the_capacity_is_never_marginal():
    used = memory_of({"name": "llama3_8b", "sequence": 128}, sharding="none")
    assert replace(used, available_bytes=used.total_bytes / 1.2).too_large


@pytest.mark.slow
def test_no_published_run_is_estimated_not_to_fit():
    verdicts = validate_cost.verdicts(published.measurements())
    assert len(verdicts) > 400
    assert [name for name, one in verdicts.items() if one.too_large] == []


@pytest.mark.xslow
def test_memory_is_within_15_percent_of_sources_left_out():
    scores = validate_cost.leave_one_out(validate_cost.cases()[0], "memory")
    assert len(scores) >= 8
    assert validate_cost.mean_over_sources(scores) <= 0.15


@pytest.mark.parametrize(
    "measured", [{"peak_mem_GiB": 48.0}, {"max_reserved_MiB": 49152}, {"peak_mem_GB": 51.5396}]
)
def test_memory_of_other_rows_is_scored_without_a_throughput_or_a_known_device(measured):
    row = next(row for row in published.measurements() if row["id"] == "titan-h200-8b-fp8-32")
    row = row | {"measured": measured, "hardware": {"gpu": "unlisted", "count": 32}}
    (one,) = published.read(row)
    assert (one.regime, one.quantity, one.published) == (
        "memory",
        "reserved",
        pytest.approx(48 * 2**30),
    )
    assert re.search(r"(?m)^## Memory$", validate_cost.report([row]))


def test_a_small_model_waits_for_its_host():
    """An eager run of this model took 26.3 ms per step (diloco-measured
    in validation/published.json).
    """
    device = cost.of_device(decentral.cluster.device("L40S"), 1, 1, 1e9)

    def seconds(**settings):
        return float(
            step(SMALL, cost.Layout(global_batch=4, micro_batch=4, **settings), device).total_s
        )

    assert seconds(fused=False) == pytest.approx(26.3e-3, rel=0.15)
    assert seconds(cuda_graph="full") < 26.3e-3 / 2 < seconds() < seconds(fused=False)


def test_torchtitans_convention_counts_the_window_but_not_causality():
    model = cost.model_from(
        {"model_type": "gpt_oss", "num_hidden_layers": 24, "num_local_experts": 32}
    )
    attention = cost.flops_per_token(model, "torchtitan") - cost.flops_per_token(model, "6N")
    assert attention == pytest.approx(12 * 64 * 64 * 12 * (4096 + 128))


def test_dualpipe_keeps_two_stages_on_a_device():
    machine = cost.of_device(
        decentral.cluster.device("H100-SXM5"), devices=8, node_size=8, node_bytes_per_s=400e9
    )
    plain, dual = (
        cost.memory(
            cost.model_from("llama3_8b"),
            cost.Layout(pp=4, dp=2, global_batch=32, sharding="zero_1", schedule=schedule),
            machine,
        ).parts
        for schedule in ("1f1b", "dualpipe")
    )
    assert [dual[part] / plain[part] for part in ("parameters", "gradients", "optimizer")] == [
        2,
        2,
        1,
    ]
    assert dual["activations"] >= 5 / 4 * plain["activations"]
