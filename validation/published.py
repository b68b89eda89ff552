"""The reading of published measurements, and the rules that fill in what a source does not state.

1. If the network is not stated, each device has one NIC of its generation (``NIC_BITS_PER_S``).
   Jean-Zay's Omni-Path reaches 135 of its 400 Gb/s per node.
2. Attention stores its scores, and collectives do not overlap, in sources of 2022 or before, in
   those of BigScience, and on V100.
3. Elementwise kernels are fused in Megatron-LM and its derivatives (NeMo, MegaScale, MLPerf), and
   if a source mentions compilation. Otherwise they run eagerly.
4. An unstated batch is one micro-batch per replica. An unstated micro-batch is one sequence in a
   pipeline, and otherwise the whole batch of a replica.
5. An unstated pipeline schedule is 1F1B until 2022. Later, it is interleaved with one layer per
   virtual stage (at most 8 virtual stages), if the number of micro-batches allows it.
6. Recomputation of every second layer counts as half of the layers, that of some operations as
   torchtitan's selective policy, and "selective" in Megatron's sense as recomputation of the
   attention scores.
7. Tensor-parallel collectives overlap with matrix products in NeMo, Megatron-Bridge, MLPerf and
   MegaScale. Nothing overlaps in MegaScale's Megatron-LM baseline, because table 3 of that paper
   adds all three overlaps to it.
8. FSDP shards over all replicas unless the source names a group (HSDP).

The rules for memory figures are in ``published_memory.py``.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import published_memory

from decentral.cluster import DEVICES, Device
from decentral.errors import InvalidInput, suggest
from decentral.workload.models import LatentAttention, MoE, Transformer
from decentral.workload.step import network
from decentral.workload.step.estimate import estimate
from decentral.workload.step.kernels import Constants
from decentral.workload.step.layout import Layout
from decentral.workload.step.machine import Machine, of_device
from decentral.workload.step.memory import Memory, memory
from decentral.workload.step.method import MethodCosts
from decentral.workload.step.mfu import flops_per_token
from decentral.workload.step.model import CONSTANTS, step
from decentral.workload.step.moe import all_to_all_bytes

FIT_SCALE = 0.08
"""The log error beyond which a row pulls less on a fit (soft L1 loss)."""
NIC_BITS_PER_S = {"V100": 100e9, "A100": 200e9, "A40": 25e9, "L40S": 100e9, "TPU": 100e9}
"""The assumed NIC rate per device if a source states none, by the prefix of the device's name.

Other devices get 400 Gb/s.
"""
HIDDEN_TENSOR = ("NeMo", "Megatron-Bridge", "MLPerf", "MegaScale", "async")
"""The keywords that identify sources whose tensor-parallel collectives overlap with
matrix products.
"""
FUSED = (
    "Megatron",
    "NeMo",
    "MegaScale",
    "MLPerf",
    "Narayanan",
    "Korthikanti",
    "compile",
    "MaxText",
    "Transformer Engine",
)
REGIMES = {
    "dense, 16 bit": "dense transformers in 16 bits on A100, H100, H200 and H800",
    "dense, 16 bit, V100": "dense transformers in 16 bits on V100",
    "dense, 8 bit": "dense transformers whose layers are in 8 bits on H100 and later",
    "4 bit": "transformers whose layers are in NVFP4",
    "dense, TPU": "dense transformers on TPU",
    "sparse": "mixtures of experts",
    "memory": "the peak memory of a device",
    "low communication": "the share of the time that local SGD and DiLoCo spend computing",
    "gossip": "the time per iteration of gossip and one-peer averaging",
    "data parallel over TCP": "the samples per second of BAGUA's all-reduces and parameter server",
    "wide area": "TCP throughput between sites, and the rounds of Hivemind and torchft",
    "slow pipelines": "the step of a flushed pipeline whose stages are joined by slow links",
    "unverified": (
        "communication between workers (second-hand or not checked against the paper, "
        "and never fitted)"
    ),
    "all-reduce": "the bandwidth of an all-reduce",
    "all-to-all": "the bandwidth of the all-to-all between experts",
}
"""The description of the measurements in each validation regime."""


@dataclass(frozen=True)
class Measurement:
    """One published value, together with the configuration from which it is predicted.

    Attributes:
        name: The identifier of the row.
        source: The publication.
        regime: A key of ``REGIMES``.
        quantity: The name of the measured quantity, such as "tokens/s".
        published: The published value.
        model: The model, or None if only communication was measured.
        layout: The parallel layout, or None if there is no model.
        cluster: The machine on which it was measured.
        extra: Further inputs of the prediction.
    """

    name: str
    source: str
    regime: str
    quantity: str
    published: float
    cluster: Machine
    model: Transformer | None = None
    layout: Layout | None = None
    extra: Mapping[str, Any] | None = None

    def predict(self, constants: Constants = CONSTANTS) -> float:
        """Return the cost model's prediction of the published value."""
        if self.regime == "all-reduce":
            return float(_bus_bandwidth(self))
        if self.regime == "all-to-all":
            return float(_dispatch_bandwidth(self))
        assert self.model is not None
        assert self.layout is not None
        if self.regime == "memory":
            assert self.extra is not None
            used = self.estimate_memory(self.extra["optimizer_bytes"], constants)
            kinds = {
                "allocated": used.allocated_bytes,
                "reserved": used.reserved_bytes,
                "device": used.total_bytes,
            }
            return float(kinds[self.quantity])
        if self.layout.n_workers > 1:
            seconds = estimate(self.model, self.layout, self.cluster, constants=constants).step_s
        else:  # The fits call this often, and need no memory estimate.
            seconds = step(self.model, self.layout, self.cluster, constants).total_s
        return float(self.layout.global_batch * self.model.sequence / seconds)

    def estimate_memory(self, optimizer_bytes: float, constants: Constants = CONSTANTS) -> Memory:
        """Return the memory estimate of the measured run."""
        assert self.model is not None
        assert self.layout is not None
        method = MethodCosts(optimizer_bytes=optimizer_bytes)
        return memory(self.model, self.layout, self.cluster, method, constants)


@cache
def measurements() -> tuple[dict[str, Any], ...]:
    """The rows of ``published.json``, followed by those of ``published_memory.json``, which
    report only memory.
    """
    files = (Path(__file__).with_name(name) for name in ("published.json", "published_memory.json"))
    return tuple(row for file in files for row in json.loads(file.read_text("utf-8"))["rows"])


def read(
    row: Mapping[str, Any],
    readers: Mapping[str, Callable[..., Sequence[Measurement]]] | None = None,
) -> list[Measurement] | str:
    """Return the measurements of a published row, or a description of what the row lacks.

    Args:
        row: A row with the keys ``id``, ``regime``, ``source``, ``model``, ``hardware``, ``batch``,
            ``parallelism``, ``precision``, ``measured`` and ``mfu_definition``.
        readers: The readers of further regimes, see ``between_workers.py``.
    """
    try:
        tables = ("source", "model", "hardware", "batch", "parallelism", "measured")
        row = _known_keys({**row, **{table: row.get(table) or {} for table in tables}})
        kind = {**_READERS, **(readers or {})}.get(str(row.get("regime")), _training)
        found = list(kind({"id": "?", **row, "source": {"paper": "?", **row["source"]}}))
        wrong = [
            one.name for one in found if not (_positive(one.published) and _positive(one.predict()))
        ]
        return found if not wrong else f"positive, finite values in {wrong[0]}"
    except MissingField as missing:
        return str(missing)
    except KeyError as error:
        return f"the field {error}"
    except (
        InvalidInput,
        TypeError,
        ValueError,
        AttributeError,
        ZeroDivisionError,
        OverflowError,
    ) as error:
        return f"fields that match the schema: {error}"


KEYS = {
    "model": (
        "name arch layers hidden heads kv_heads head_dim v_head_dim ffn glu seq vocab "
        "tied_embeddings sliding_window mtp_layers moe mla params params_estimated active_params"
    ),
    "moe": (
        "experts top_k expert_ffn shared_experts shared_ffn dense_layers node_limit capacity_factor"
    ),
    "mla": "q_lora_rank kv_lora_rank qk_nope_head_dim qk_rope_head_dim v_head_dim",
    "hardware": (
        "gpu count count_range gpus_per_node inter_Gbps_per_node intra_GBps_unidir "
        "ici_GBps_link_oneway network cluster peak_bf16_tflops peak_note memory_note "
        "usd_per_hour_cluster sites largest_rtt_ms peers mean_contributing_peers"
    ),
    "batch": (
        "global_seqs global_tokens global_samples micro grad_accum seqs_per_dp local_batch "
        "local_batch_per_dp_rank local_steps_H inner_steps tokens_per_gpu tokens_per_device "
        "tokens_per_batch seqs_per_node_inner_step tokens_per_node_inner_step epochs "
        "accumulation seqs_per_peer"
    ),
    "parallelism": (
        "tp pp vp dp cp ep etp zero zero1_size hsdp_shard sequence_parallel recompute schedule "
        "overlap a2a_overlap dispatcher cuda_graph routing algorithm collective topology outer "
        "strategy library streams activation_bits"
    ),
}
"""The allowed keys of each table of a row, separated by spaces."""
ALIASES = {"topk": "top_k", "shared": "shared_experts", "nvlink_domain": "gpus_per_node"}
"""The alternative key names that some sources use, with their standard names."""


def _known_keys(row: Mapping[str, Any], table: str = "") -> dict[str, Any]:
    """Return a row with aliases replaced by standard keys.

    An unknown key raises ``MissingField``, so that it is not ignored.
    """
    known, found = KEYS.get(table, "").split(), {}
    for name, value in row.items():
        key = ALIASES.get(name, name)
        if known and key not in known:
            raise MissingField(
                f"valid keys: {table}.{name} is unknown. {suggest(name, known)}".strip()
            )
        found[key] = (
            _known_keys(value, key) if key in KEYS and isinstance(value, Mapping) else value
        )
    return found


def _positive(value: float) -> bool:
    return math.isfinite(value) and value > 0


class MissingField(Exception):
    """The error for a row that lacks information.

    Its message is a noun phrase that names what is missing.
    """


# -- training --------------------------------------------------------------------------------------


def device_of(row: Mapping[str, Any]) -> Device:
    name = str(row["hardware"].get("gpu") or "")
    cleaned = re.sub(r"^\d+ ?x ?|nvidia|tesla", "", name.lower().replace("tpuv", "tpu v")).strip(
        " -"
    )
    for known in DEVICES:
        if cleaned == known.lower():
            return DEVICES[known]
    if re.match(r"[ah]100", cleaned):
        if "nvl" in cleaned:
            raise MissingField(f"a device from the catalog instead of {name!r}")
        if "pci" in cleaned:
            return DEVICES["A100-PCIe-80GB" if cleaned.startswith("a") else "H100-PCIe-80GB"]
        if cleaned.startswith("a100") and "80" in cleaned.removeprefix("a100"):
            return DEVICES["A100-SXM4-80GB"]
    for short, known in _SHORT.items():
        if cleaned.startswith(short):
            return DEVICES[known]
    raise MissingField(f"a device from the catalog instead of {name!r}")


_SHORT = {
    "a100-80": "A100-SXM4-80GB",
    "a100": "A100-SXM4-40GB",
    "h100-96": "H100-96GB-HBM2e-500W",
    "h100": "H100-SXM5-80GB",
    "h800": "H800-SXM",
    "h200": "H200-SXM",
    "gb300": "GB300 (per GPU)",
    "gb200": "GB200 (per GPU)",
    "b200": "B200-SXM",
    "b300": "B300-SXM",
    "v100": "V100-SXM2-32GB",
    "l40s": "L40S",
    "a40": "A40",
    "t4": "T4",
    "mi300x": "MI300X",
    "rtx 4090": "RTX 4090",
    "tpu v3": "TPU v3 (chip)",
    "tpu v4": "TPU v4",
    "tpu v5e": "TPU v5e",
    "tpu v5p": "TPU v5p",
    "tpu v6e": "TPU v6e (Trillium)",
}


def _precision(row: Mapping[str, Any]) -> str:
    stated = str(row.get("precision") or "").lower()
    if "fp4" in stated:
        return "nvfp4"
    if "mxfp8" in stated or "mx-fp8" in stated:
        return "mxfp8"
    if "fp8" in stated or "float8" in stated:
        return "fp8"
    return "bf16"


def _dtype(device: Device, precision: str = "bf16") -> str:
    """Return the precision, with bf16 replaced by fp16 on devices that lack bf16.

    Other devices have the same peak in both.
    """
    return "fp16" if precision == "bf16" and "bf16" not in device.peaks else precision


def _cluster(row: Mapping[str, Any], device: Device, precision: str, count: float) -> Machine:
    hardware = row["hardware"]
    node_size = hardware.get("gpus_per_node") or (count if "TPU" in device.name else 8)
    bits = hardware.get("inter_Gbps_per_node")
    if bits is None:
        each = next(
            (bits for start, bits in NIC_BITS_PER_S.items() if device.name.startswith(start)), 400e9
        )
        rate = node_size * each / 8
    else:
        rate = bits * 1e9 / 8
    measured = False
    stated = f"{hardware.get('network')} {hardware.get('cluster')}"
    if "Omni" in stated or "Jean-Zay" in stated or "Jean Zay" in stated:
        rate, measured = 135e9 / 8 * (node_size / 8), True
    try:
        return of_device(
            device, count, node_size, rate, precision=_dtype(device, precision), measured=measured
        )
    except InvalidInput as error:
        is_rate_unknown = str(error).startswith("device.dtype")
        missing = f"the peak rate of {device.name}" if is_rate_unknown else str(error)
        raise MissingField(missing) from None


def _transformer(row: Mapping[str, Any], old: bool) -> Transformer:
    model = row["model"]
    needed = ("layers", "hidden", "heads", "seq")
    lacking = [key for key in needed if not isinstance(model.get(key), int | float)]
    if lacking:
        raise MissingField(f"the model's {', '.join(lacking)}")
    moe = model.get("moe")
    ffn = model.get("ffn") or 4 * model["hidden"]
    latent = model.get("mla")
    window = re.match(r"\d+", str(model.get("sliding_window") or ""))
    return Transformer(
        layers=model["layers"] + (model.get("mtp_layers") or 0),
        hidden=model["hidden"],
        heads=model["heads"],
        ffn=ffn,
        vocab=model.get("vocab") or 51200,
        sequence=model["seq"],
        kv_heads=model.get("kv_heads"),
        head_dim=model.get("head_dim"),
        gated=bool(model.get("glu")),
        tied=bool(model.get("tied_embeddings", not model.get("glu"))),
        flash=not old,
        window=window and int(window[0]),
        windowed=0.5 if "every other" in str(model.get("sliding_window")) else 1.0,
        moe=None
        if not moe
        else MoE(
            experts=moe["experts"],
            top_k=moe.get("top_k") or 1,
            ffn=moe.get("expert_ffn") or ffn,
            shared_ffn=(moe.get("shared_experts") or 0)
            * (moe.get("shared_ffn") or moe.get("expert_ffn") or 0),
            dense_layers=moe.get("dense_layers") or 0,
            node_limit=moe.get("node_limit"),
            capacity_factor=moe.get("capacity_factor") or 0,
        ),
        latent=None
        if not latent
        else LatentAttention(
            latent["q_lora_rank"] or 0,
            latent["kv_lora_rank"],
            latent["qk_nope_head_dim"],
            latent["qk_rope_head_dim"],
            latent["v_head_dim"],
        ),
    )


def _training(row: Mapping[str, Any]) -> list[Measurement]:
    """Return the throughput and the memory figures of a training run.

    It needs only one of the two.
    """
    figures = published_memory.figures(row)
    try:
        found = _throughput(row)
    except MissingField:
        if not figures:
            raise
        found = []
    if figures:
        model, layout = _configuration(row)
        layout, optimizer_bytes = published_memory.implementation(row, model, layout)
        # The memory that a run needs does not depend on the device, so rows of unknown devices
        # can be scored too.
        cluster = (
            found[0].cluster
            if found
            else of_device(DEVICES["H100-SXM5-80GB"], layout.devices, 1, 1.0)
        )
        found += [
            Measurement(
                f"{row['id']}-{kind}",
                row["source"]["paper"],
                "memory",
                kind,
                size,
                cluster,
                model,
                layout,
                extra={"optimizer_bytes": optimizer_bytes},
            )
            for kind, size in figures.items()
        ]
    return found


def _configuration(row: Mapping[str, Any]) -> tuple[Transformer, Layout]:
    hardware, batch, laid = row["hardware"], row["batch"], row["parallelism"]
    source, precision = row["source"]["paper"], _precision(row)
    stated = " ".join(
        str(part) for part in (source, row["id"], row.get("notes"), row["source"].get("file"))
    )
    year = re.search(r"\b(20[12]\d)\b", source)
    old = (
        (year is not None and int(year[1]) <= 2022)
        or "BigScience" in stated
        or "V100" in str(hardware.get("gpu")).upper()
    )
    count = hardware.get("count") or max(hardware.get("count_range") or [0])
    if not count:
        raise MissingField("the number of devices")
    model = _transformer(row, old)
    tp, pp, cp = (int(laid.get(key) or 0) for key in ("tp", "pp", "cp"))
    cp = cp or 1
    if not tp or not pp:
        raise MissingField("the parallel layout")
    dp = count / (tp * pp * cp)
    if dp < 1 or dp % 1:
        raise MissingField(
            f"a consistent layout instead of tp {tp} x pp {pp} x cp {cp} on {count} devices"
        )
    sharding = _sharding(row)
    sequences = batch.get("global_seqs") or (batch.get("seqs_per_dp") or 0) * dp
    if not sequences and batch.get("global_tokens"):
        sequences = max(1.0, round(float(batch["global_tokens"]) / model.sequence / dp)) * dp
    micro = batch.get("micro")
    sequences = sequences or (micro or 0) * dp
    if not sequences:
        raise MissingField("the batch")
    micro = min(micro or (1 if pp > 1 else sequences / dp), sequences / dp)
    virtual = laid.get("vp")
    if virtual is None and pp > 1 and not old and (sequences / dp / micro) % pp == 0:
        virtual = min(8, max(1, round(model.layers / pp)))
    virtual = int(virtual or 1)
    recompute, share = _recompute(row)
    dispatcher = (
        str(laid.get("dispatcher") or "alltoall")
        .replace("own", "deepep")
        .replace("none", "alltoall")
    )
    group = laid.get("hsdp_shard")
    baseline = "MegaScale" in source and str(row.get("notes")).startswith("Megatron-LM")
    layout = Layout(
        tp=tp,
        pp=pp,
        dp=dp,
        cp=cp,
        ep=laid.get("ep") or 1,
        workers=dp / group if group else 1.0,
        global_batch=sequences,
        micro_batch=micro,
        virtual=virtual,
        schedule="interleaved" if virtual > 1 else "1f1b",
        sharding=sharding,
        recompute=recompute,
        recompute_share=share,
        sequence_parallel=bool(laid.get("sequence_parallel")),
        async_tensor=any(word in stated for word in HIDDEN_TENSOR) and not baseline,
        overlap=not (old or baseline) or sharding == "zero_3",
        fused=any(word.lower() in stated.lower() for word in FUSED),
        precision=precision,
        etp=laid.get("etp") or 1,
        dispatcher=dispatcher,
        exchange_overlap=bool(laid.get("a2a_overlap")),
        cuda_graph=laid.get("cuda_graph") or "none",
    )
    return model, layout


def _throughput(row: Mapping[str, Any]) -> list[Measurement]:
    source, device, (model, layout) = row["source"]["paper"], device_of(row), _configuration(row)
    precision = layout.precision
    cluster = _cluster(row, device, precision, float(layout.devices))
    published = _tokens_per_s(row, model, layout, cluster)
    regime = "dense, 16 bit"
    if precision == "nvfp4":
        regime = "4 bit"
    elif model.moe is not None:
        regime = "sparse"
    elif precision in ("fp8", "mxfp8"):
        regime = "dense, 8 bit"
    elif "TPU" in device.name:
        regime = "dense, TPU"
    elif "V100" in device.name:
        regime = "dense, 16 bit, V100"
    return [Measurement(row["id"], source, regime, "tokens/s", published, cluster, model, layout)]


def _sharding(row: Mapping[str, Any]) -> str:
    stated = str(row["parallelism"].get("zero"))
    if stated in ("0", "1", "2", "3"):
        return f"zero_{stated}" if stated != "0" else "none"
    if "stage 3" in stated or (stated == "None" and "fsdp" in str(row["regime"]).lower()):
        return "zero_3"
    return "zero_1"


def _recompute(row: Mapping[str, Any]) -> tuple[str, float]:
    """Return a row's ``(recompute, recompute_share)``.

    The recomputation of single cheap modules is ignored.
    """
    stated = str(row["parallelism"].get("recompute") or "none").lower()
    if stated in ("full", "yes", "true"):
        return "full", 1.0
    if ":" in stated:
        return "none", 1.0
    if some := re.match(r"(\d+) layers", stated):
        return "full", int(some[1]) / row["model"]["layers"]
    if re.search(r"selective\s*\(op|per.op", stated):
        return "selective", 1.0
    if re.search(r"selective\s*\((layer|every)|n-th|partial|block", stated):
        return "full", 0.5
    if "selective" in stated and "torchtitan" in str(row["source"]).lower():
        return "selective", 1.0
    return ("attention" if "selective" in stated else "none"), 1.0


def _tokens_per_s(
    row: Mapping[str, Any], model: Transformer, layout: Layout, cluster: Machine
) -> float:
    """Return a row's throughput in tokens/s, converting a published step time, FLOP/s or
    MFU if necessary.
    """
    measured = row["measured"]
    if measured.get("tokens_per_s"):
        return float(measured["tokens_per_s"])
    if measured.get("tokens_per_s_per_gpu"):
        return float(measured["tokens_per_s_per_gpu"]) * float(cluster.devices)
    for key in ("step_time_s", "step_time_s_derived"):
        if measured.get(key):
            return float(layout.global_batch * model.sequence / measured[key])
    convention, embedding = convention_of(row)
    flops = flops_per_token(
        model, convention, embedding=embedding, recomputed=layout.recompute == "full"
    )
    if measured.get("tflops_per_gpu"):
        return float(measured["tflops_per_gpu"] * 1e12 * cluster.devices / flops)
    share = measured.get("mfu_pct") or measured.get("hfu_pct")
    if share:
        return float(share / 100 * cluster.peak_flops * cluster.devices / flops)
    raise MissingField("a throughput")


def convention_of(row: Mapping[str, Any]) -> tuple[str, bool]:
    """Return the FLOP convention of a row and whether it counts the input embedding, inferred
    from the source's description.
    """
    stated = str(row.get("mfu_definition") or "").lower()
    again = (
        "with" in stated
        and "recompu" in stated
        and "no recompu" not in stated
        and "without" not in stated
    )
    if "96" in stated or "hfu-like" in stated or ("megatron" in stated and again):
        return "M96", True
    if "72" in stated or "mfu as above" in stated or "megatron" in stated:
        return "M72", True
    if "8*n" in stated or "8n" in stated:
        return "8N", True
    if "causal" in stated and "non-causal" not in stated and "not halved" not in stated:
        return "6N+causal", False
    if any(
        name in str(row["source"]["paper"]) for name in ("Llama 3", "Megatron-Bridge", "AutoModel")
    ):
        return "6N+causal", False
    return "6N+full", True


# -- collectives -----------------------------------------------------------------------------------


def _all_reduces(row: Mapping[str, Any]) -> list[Measurement]:
    hardware, measured = row["hardware"], row["measured"]
    count, node = hardware.get("count"), hardware.get("gpus_per_node") or 8
    if not count:
        raise MissingField("the number of devices")
    device = device_of(row)
    cluster = _cluster(row, device, "bf16", count)
    rates = measured["busbw_GBps"]
    sizes: Any = measured.get("payload_bytes") or 8 * 2**30
    pairs = zip(sizes, rates, strict=True) if isinstance(rates, list) else [(sizes, rates)]
    return [
        Measurement(
            f"{row['id']}-{size / 2**20:g}MiB",
            row["source"]["paper"],
            "all-reduce",
            "GB/s",
            float(rate),
            cluster,
            extra={"size": float(size), "n": count, "per_node": min(node, count)},
        )
        for size, rate in pairs
        if size >= 2**20  # Smaller payloads mostly measure the benchmark's own latency.
    ]


def _bus_bandwidth(one: Measurement) -> Any:
    assert one.extra is not None
    n, size = one.extra["n"], one.extra["size"]
    seconds = network.all_reduce_s(size, n, one.extra["per_node"], one.cluster)
    return 2 * (n - 1) / n * size / seconds / 1e9


def _all_to_alls(row: Mapping[str, Any]) -> list[Measurement]:
    hardware, measured = row["hardware"], row["measured"]
    cluster = _cluster(row, device_of(row), "bf16", hardware["count"])
    extra = {
        "n": hardware["count"],
        "per_node": min(8, hardware["count"]),
        "tokens": row["batch"]["tokens_per_gpu"],
    }
    return [
        Measurement(
            f"{row['id']}-{what}",
            row["source"]["paper"],
            "all-to-all",
            "GB/s",
            float(measured[f"{what}_GBps_per_gpu"]),
            cluster,
            extra=extra | {"width": width},
        )
        for what, width in (("dispatch", 1.0), ("combine", 2.0))
    ]


def _dispatch_bandwidth(one: Measurement) -> Any:
    """Return the predicted all-to-all bandwidth in GB/s, with bytes counted as in
    DeepEP's benchmark.

    A token counts once for each of up to 4 nodes, including its own, or once per rank if there is
    one node. This rule is not checked against the source, but without it the published 58 GB/s
    would exceed the NIC's 50 GB/s.
    """
    assert one.extra is not None
    n, per_node = one.extra["n"], one.extra["per_node"]
    row = 7168 * one.extra["width"]
    sent = all_to_all_bytes(one.extra["tokens"], row, 8, n, per_node, 4, once=True)
    seconds = network.all_to_all_s(*sent, n, per_node, one.cluster)
    counted = sent.outside / (1 - per_node / n) if n > per_node else sent.inside
    return counted / seconds / 1e9


_READERS = {
    "collective": _all_reduces,
    "collective-alltoall": _all_to_alls,
}
"""The reader of each ``regime`` of a row. Rows of all other regimes are training runs."""
