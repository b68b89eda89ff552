"""The cost model gives the stored outputs for random layouts, projections and models, and
for whole tables.
"""

import dataclasses
import itertools
import random

import pytest

from decentral import cost
from decentral.cluster import device
from decentral.cluster.devices import optical_unit
from decentral.cost import what_if
from decentral.workload.config import MODELS
from decentral.workload.huggingface import ARCHITECTURES
from decentral.workload.models import Product, ProjectionSize
from decentral.workload.step import layout as layouts
from decentral.workload.step import optical
from decentral.workload.step.layout_rules import ineffective_settings, problems
from decentral.workload.step.pipeline import SCHEDULES
from tests.helpers.outputs import outcome

DENSE = cost.Transformer(layers=16, hidden=1024, heads=16, ffn=2816, vocab=32768, sequence=2048)
EXPERTS = cost.MoE(experts=16, top_k=3, ffn=768)
WORKLOADS = {
    "dense": dataclasses.replace(
        DENSE, learned_positions=True, tied=True, flash=False, causal=False
    ),
    "gated": dataclasses.replace(
        DENSE, hidden=4096, kv_heads=4, gated=True, window=600, windowed=0.75
    ),
    "lora": dataclasses.replace(DENSE, lora_rank=12, head_dim=96),
    "experts": dataclasses.replace(
        DENSE, moe=dataclasses.replace(EXPERTS, capacity_factor=1.25, skew=0.4)
    ),
    "latent": dataclasses.replace(
        DENSE,
        gated=True,
        latent=cost.LatentAttention(384, 256),
        moe=dataclasses.replace(
            EXPERTS, shared_ffn=512, dense_layers=3, imbalance=1.3, node_limit=2
        ),
    ),
    "resnet": cost.ResNet(50, side=160),
    "measured": cost.Measured(
        3e7, 5e9, 7e7, frozen_parameters=1e6, products=(Product(70, 300, 900, 3),)
    ),
}
LAYOUT_CHOICES = {
    "tp": [1, 1, 2, 4, 8],
    "pp": [1, 1, 2, 4],
    "dp": [1, 2, 4, 16],
    "cp": [1, 1, 1, 2, 4],
    "ep": [1, 1, 2, 8],
    "etp": [1, 1, 1, 2],
    "workers": [None, None, 1, 2],
    "global_batch": [16, 96, 384],
    "micro_batch": [1, 2, 3],
    "virtual": [1, 1, 2],
    "schedule": SCHEDULES,
    "sharding": layouts.SHARDINGS,
    "recompute": layouts.RECOMPUTES,
    "recompute_share": [1.0, 0.4],
    "precision": layouts.PRECISIONS,
    "dispatcher": layouts.DISPATCHERS,
    "cuda_graph": layouts.CUDA_GRAPHS,
    "gradient_bytes": [2, 4],
    "logit_bytes": [None, 3],
} | {field.name: [False, True] for field in dataclasses.fields(cost.Layout) if field.type == "bool"}
METHODS = [
    cost.MethodCosts(),
    cost.MethodCosts(
        state_bytes=6, buffer_bytes=3, state_shards=2, message_bits=8, optimizer_steps=0.3
    ),
    cost.MethodCosts(stage_flops_share=0.6, stage_parameters_share=0.7, stashed_batches=3),
    cost.MethodCosts(is_reversible=True, optimizer_bytes=4),
    cost.MethodCosts(gradient_share=0.7, projection=ProjectionSize(500, 9000, 30, 3000)),
]


def drawn(generator: random.Random, choices: dict) -> dict:
    return {name: generator.choice(list(options)) for name, options in choices.items()}


def machine_of(generator: random.Random, devices: float, precision: str = "bf16") -> cost.Machine:
    chip = device("B200" if precision in ("mxfp8", "nvfp4") else "H100-SXM5-80GB")
    node_size = generator.choice([2, 8])
    return cost.of_device(
        chip, devices, node_size, generator.choice([3e9, 2e11]), precision=precision, latency_s=7e-6
    )


def described(estimate: cost.Estimate) -> dict:
    rates = ("step_s", "samples_per_s", "tokens_per_s", "mfu", "hfu", "busy")
    totals = ("reserved_bytes", "allocated_bytes", "fits", "too_large", "verdict")
    return {
        "rates": {name: getattr(estimate, name) for name in rates},
        "conventions": estimate.conventions(),
        "parts": estimate.parts,
        "step": estimate.step,
        "memory": estimate.memory,
        "memory_totals": {name: getattr(estimate.memory, name) for name in totals},
    }


@pytest.mark.parametrize("name", WORKLOADS)
def test_random_layouts(name, golden_output):
    model = WORKLOADS[name]
    generator = random.Random(name)
    estimates = []
    rejections = []
    while len(estimates) < 60:
        # With fewer settings, a layout also suits models that cannot be split.
        names = generator.sample(list(LAYOUT_CHOICES), generator.randint(3, len(LAYOUT_CHOICES)))
        layout = cost.Layout(
            **{"global_batch": 48} | drawn(generator, {key: LAYOUT_CHOICES[key] for key in names})
        )
        if reasons := problems(model, layout):
            rejections += map(str, reasons)
            continue
        estimate = cost.estimate(
            model,
            layout,
            machine_of(generator, layout.devices, layout.precision),
            generator.choice(METHODS),
        )
        estimates.append(
            described(estimate) | {"ineffective": len(ineffective_settings(model, layout))}
        )
    golden_output({"estimates": estimates, "rejections": rejections})


def test_the_search_for_a_layout(golden_output):
    generator = random.Random(0)

    def best_layout(model, devices, batch):
        estimate = cost.search(model, machine_of(generator, devices), batch)
        return {"layout": estimate.layout, "step_s": estimate.step_s}

    models = [WORKLOADS["gated"], WORKLOADS["latent"], WORKLOADS["resnet"], cost.model_from("70b")]
    golden_output(
        [outcome(best_layout, *case) for case in itertools.product(models, [2, 24], [48])]
    )


def test_the_counts_of_models(golden_output):
    config = {
        "num_hidden_layers": 6,
        "hidden_size": 512,
        "num_attention_heads": 8,
        "intermediate_size": 1280,
        "vocab_size": 5000,
    }
    variants = [
        {},
        {
            "tie_word_embeddings": False,
            "sliding_window": 300,
            "use_sliding_window": True,
            "max_window_layers": 2,
        },
    ]

    def counts(model):
        names = (
            "parameters",
            "trainable_parameters",
            "forward_flops",
            "gradient_flops",
            "projection",
        )
        return {name: getattr(model, name) for name in names} | {"stages": outcome(model.stages, 3)}

    sources = [*MODELS, "30m", "300m", "5b", "1t"]
    sources += [
        config | variant | {"model_type": kind} for kind in ARCHITECTURES for variant in variants
    ]
    named = [outcome(lambda given: counts(cost.model_from(given)), source) for source in sources]
    golden_output({"named": named, "built": list(map(counts, WORKLOADS.values()))})


def test_random_projections(golden_output):
    generator = random.Random(0)
    task_choices = {
        "inputs": [30, 7000, 400_000, 3_000_000],
        "outputs": [50, 9000, 900_000],
        "batch": [1, 70, 5000],
        "mode": ["intensity", "anchor"],
        "complex_rows": [False, True],
        "bits": [1, 3],
        "signed": [False, True],
    }
    hardware_choices = {
        "unit": list(map(optical_unit, ["LightOn OPU Gen-2", "LightOn OPU Gen-3"])),
        "cluster": [machine_of(generator, 8)],
        "units": [1, 3],
        "devices": [1, 4],
        "overlap": [False, True],
        "exposure_s": [0.0, 7e-4],
        "host": [optical.NO_HOST, optical.OpticalHost(3e-4, 5e-5, 7e-10, 90.0)],
        "matrix": optical.MATRICES,
        "watts": [None, 130.0],
        "link_bytes_per_s": [3e8, float("inf")],
    }

    def costs(with_verdict):
        task = optical.RandomProjection(**drawn(generator, task_choices))
        hardware = optical.ProjectionHardware(**drawn(generator, hardware_choices))
        projections = [
            *optical.project_on_each(task, hardware).values(),
            *optical.feedback(300, 1000, 7, 512, hardware, shared=task.signed).values(),
        ]
        return {
            "costs": [
                dataclasses.replace(projection, task=None, hardware=None)
                for projection in projections
            ],
            "verdict": optical.verdict(task, hardware) if with_verdict else None,
        }

    golden_output([outcome(costs, with_verdict=index < 6) for index in range(60)])


CLUSTERS = {
    "equal": {"file": "a40_25gbe", "model": "300m", "workers": 8},
    "stragglers": {
        "file": "a40_25gbe",
        "model": "300m",
        "workers": 4,
        "speed_sigma": 0.2,
        "compute": {"kind": "log_normal", "sigma": 0.3},
    },
    "sites": {"file": "wan_five", "model": "300m"},
    "faults": {
        "file": "a40_25gbe",
        "model": "300m",
        "workers": 4,
        "faults": {"crash_every_s": 900.0, "down_s": 70.0},
    },
}
PRICED = ["sgd", "acco", "dpsgd", "diloco", "streaming_diloco", "a2cid2", "sgp", "fedbuff", "petra"]


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_prices(cluster, golden_output):
    def priced(algorithm):
        price = cost.price(algorithm, CLUSTERS[cluster])
        return {
            "price": dataclasses.replace(
                price, protocol=None, environment=None, own_time=None, on_free_network=None
            ),
            "performance": price.performance,
            "shares": [price.useful_share, price.goodput, price.misses_exchanges],
            "totals": price.performance.totals(5000.0),
        }

    golden_output({algorithm: outcome(priced, algorithm) for algorithm in PRICED})


@pytest.mark.parametrize("spec", ["plain", "opu_sites", "slow_network"])
def test_tables(spec, golden_output):
    report = cost.compare_methods(spec)
    analyses = [what_if.why(report), what_if.against(report, ["cluster.model=300m"])]
    golden_output(
        {
            "table": str(report.table()),
            "parts_s": report.parts_s(),
            "analyses": [str(row) for analysis in analyses for row in analysis.rows],
        }
    )
