"""Cost model, co-design of sparse training: the estimated time and the toy-model loss of sparsity,
placement and 8 bits.

The first figure needs no experiment. It estimates the step time on 256 B200 GPUs for a family of
mixtures of experts that have the same number of active parameters at every sparsity. The second
figure compares the loss that emulated low precision adds in a tiny mixture of experts with the time
that it saves in the large family. The two models have only the number of experts and
top_k in common.
"""

from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np
from scipy.special import betainc

from decentral.analysis.statistics import mean_interval
from decentral.cluster import DEVICES
from decentral.cost.trust import trust
from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, GRAY, GREEN, INK, KHAKI, ORANGE, PURPLE, SKY
from decentral.workload.models import MoE, Transformer
from decentral.workload.step import kernels
from decentral.workload.step.estimate import estimate
from decentral.workload.step.layout import Layout
from decentral.workload.step.machine import of_device
from decentral.workload.step.model import CONSTANTS
from decentral.workload.step.moe import routing_shares
from paper_figures._lib.claims import Claims, over_seeds
from paper_figures._lib.helpers import dots, final, legend_above, seeds, series, ticks
from paper_figures._lib.runs import Experiment
from paper_figures.cost._expert_placement import packed_imbalance, scattered_imbalance

# -- the large models ------------------------------------------------------------------------------

DEVICE, GPUS, NODE, NIC = DEVICES["B200-SXM"], 256, 8, 50e9
# Tokens per sequence, sequences per micro-batch, and micro-batches per step.
TOKENS, MICRO, ACCUMULATED = 4096, 2, 4
TOP_K, WIDTH = 8, 1024
EXPERTS = 2 ** np.arange(3, 10)
SKEW = 0.3  # The Zipf exponent of the router, in panels that do not vary it.
# The number of experts (4 per rank) and the Zipf exponents in the placement panels.
PLACED, SKEWS = 256, np.linspace(0, 1.2, 13)
GRAINS = 2 ** np.arange(0, 6)  # Values of top_k, each with 16 top_k experts of width 8192 / top_k.
# Label -> the largest number of expert-parallel ranks, and whether a token is limited to half of
# the nodes and sent only once to each.
REGIMES = {
    "experts in a node (ep = 8)": (8, False),
    "across nodes (ep = 64)": (64, False),
    "across, limited to half the nodes": (64, True),
}
INSIDE, ACROSS, LIMITED = REGIMES
PER_TOKEN = "GPU-µs per token"
GROUPS = {  # Label -> components of the step time, color.
    "compute": (("peak", "ceiling", "shape", "attention"), BLUE),
    "memory-bound, launches": (("memory-bound", "launches", "optimizer"), KHAKI),
    "quantization": (("quantization",), GREEN),
    "routing: uneven experts, host": (("routing",), PURPLE),
    "all-to-all": (("expert parallel",), ORANGE),
    "gradients": (("data parallel",), SKY),
}


@cache
def scattered(experts: int, top_k: int, over: int, skew: float = SKEW) -> float:
    return scattered_imbalance(routing_shares(int(experts), int(top_k), skew), int(over))


def projected(
    experts,
    precision: str,
    regime: str = INSIDE,
    *,
    top_k: Any = TOP_K,
    width: Any = WIDTH,
    overlap=False,
    uneven=None,
    device=DEVICE,
):
    """Return the cost estimate of the model family, whose arrays broadcast over ``experts``,
    ``top_k`` and ``uneven``.
    """
    most, limited = REGIMES[regime]
    over = np.minimum(experts, most)  # expert-parallel ranks
    if uneven is None:
        uneven = np.vectorize(scattered, otypes=[float])(experts, top_k, over)
    limit = np.maximum(over / NODE / 2, 1) if limited else None
    moe = MoE(np.asarray(experts), np.asarray(top_k), width, imbalance=uneven, node_limit=limit)
    model = Transformer(
        layers=32,
        hidden=4096,
        heads=32,
        kv_heads=8,
        ffn=8192,
        vocab=131072,
        sequence=TOKENS,
        gated=True,
        moe=moe,
    )
    layout = Layout(
        dp=GPUS,
        ep=over,
        workers=1,
        global_batch=GPUS * MICRO * ACCUMULATED,
        micro_batch=MICRO,
        sharding="zero_1",
        precision=precision,
        overlap=overlap,
        exchange_overlap=overlap,
        dispatcher="deepep" if limited else "alltoall",
    )
    machine = of_device(device, GPUS, NODE, NODE * NIC, precision=precision)
    return estimate(model, layout, machine)


def per_token(seconds):
    """Convert the seconds of a step to GPU-microseconds per token."""
    return 1e6 * np.asarray(seconds) / (ACCUMULATED * MICRO * TOKENS)


def total(projection):
    return per_token(projection.step_s)


def experts_products(projection, tokens=MICRO * TOKENS):
    """Return the seconds per step of the experts' 8-bit matrix products, and the part of them spent
    waiting for memory.

    The waiting time is the excess over the compute-bound time of products of the same shapes.
    ``tokens`` is the number of tokens in one device's micro-batch.
    """
    model = projection.model
    layout = projection.layout
    machine = projection.machine
    count = np.asarray(model.moe.experts, float) / layout.ep
    rows = tokens * np.asarray(model.moe.top_k, float) / count
    taken = waited = 0.0
    for linear in (each for each in model.sparse_linears() if each.name.startswith("expert")):
        into, out = linear.inputs, linear.outputs
        for shape in ((rows, into, out), (rows, out, into), (into, rows, out)):
            work = kernels.product(*shape, machine, CONSTANTS, low=True, count=count)
            shaped = work.ceiling_s / kernels.shape_efficiency(
                *shape, machine, CONSTANTS.epilogue, count
            )
            taken = taken + work.products_s
            waited = waited + work.products_s - shaped
    return taken * model.layers * ACCUMULATED, waited * model.layers * ACCUMULATED


def linears(projection):
    """Return the seconds of all matrix products except those that stay in 16 bits (router,
    logits and attention scores).
    """
    model = projection.model
    machine = replace(projection.machine, low_peak_flops=None, low_ceiling_flops=None)
    rows = MICRO * TOKENS
    router = next(linear for linear in model.sparse_linears() if linear.name == "router")
    attention = kernels.attention(model, MICRO, 1, 1, machine, CONSTANTS)
    core = sum(
        w.products_s for w in (*attention, *kernels.linear(router, rows, 1, machine, CONSTANTS))
    )
    ends = sum(w.products_s for w in kernels.loss(model, rows, 1, True, machine, CONSTANTS))
    products = sum(np.asarray(projection.parts[part]) for part in ("peak", "ceiling", "shape"))
    return products - ACCUMULATED * (model.layers * core + ends)


def weight_casts(projection):
    """Return the seconds spent quantizing weights, which is the only part of quantization that
    depends on sparsity.
    """
    dense = (
        projection.model.layer_parameters - projection.model.expert_parameters
    ) / projection.model.layers
    elements = (
        projection.model.layers * dense + projection.model.expert_parameters / projection.layout.ep
    )
    return ACCUMULATED * kernels.quantize_s(
        elements, projection.layout.payload_bytes, projection.machine
    )


def padding_error(assignments: int, shares: np.ndarray) -> float:
    """Return the relative error of modeling padding as half a tile per expert, compared with
    whole tiles for binomial loads.
    """
    most = shares.max() * assignments
    # Larger loads have a probability below 1e-16.
    end = min(assignments, most + 12 * np.sqrt(most) + 40)
    edges = np.arange(0, end, kernels.TILE)
    # The probability that the load exceeds each edge.
    more = betainc(edges + 1, assignments - edges, shares[:, None])
    return float(kernels.TILE * more.sum() / (assignments + shares.size * kernels.TILE / 2) - 1)


@cache
def placements(ranks: int = 64):
    """Return the imbalance at each of ``SKEWS`` for random placement, packing, and packing with
    one more slot per rank.
    """
    loads = [routing_shares(PLACED, TOP_K, skew) for skew in SKEWS]
    found = [
        [packed_imbalance(each, ranks, PLACED // ranks + more) for each in loads] for more in (0, 1)
    ]
    return np.array([[scattered(PLACED, TOP_K, ranks, skew) for skew in SKEWS], *found])


# -- the toy ---------------------------------------------------------------------------------------

PAIRS = {(4, 1): "^", (8, 1): "s", (8, 2): "o", (16, 1): "D"}  # (experts, top_k) -> marker.
PRECISIONS = {  # Precision of the toy model -> label, color, precision in the cost model.
    "bfloat16": ("bfloat16", GRAY, "bf16"),
    "fp8_tensor": ("fp8, one scale per matrix", ORANGE, "fp8"),
    "mxfp8": ("mxfp8, one scale per 32 elements", BLUE, "mxfp8"),
}
RUNS = {
    ((experts, top_k), precision): Experiment(
        "cost/moe_precision",
        (
            f"problem.precision={precision}",
            f"problem.experts={experts}",
            f"problem.top_k={top_k}",
            "seeds=6",
        ),
        f"cost-moe-{experts}-{top_k}-{precision}",
    )
    for experts, top_k in PAIRS
    for precision in ("float32", *PRECISIONS)
}
EXPERIMENTS = tuple(RUNS.values())
SMOKE_EXPERIMENTS = EXPERIMENTS[: 1 + len(PRECISIONS)]


def pairs(runs):
    """Return the (experts, top_k) pairs that have runs. A smoke test has only the first."""
    return [*PAIRS][: 1 if runs.smoke else None]


def penalty(runs, pair, precision):
    """Return the final test loss minus that of float32, in thousandths of a nat,
    shape ``(seeds,)``.

    The two runs of a seed use the same data, initialization and minibatches.
    """
    low, full = (
        final(runs[RUNS[pair, p]], "sgd", "validation_loss") for p in (precision, "float32")
    )
    return 1e3 * (low - full)


@cache
def saved(pair, precision, *, overlap=False):
    """Return the percentage of the bf16 step time that a precision saves in the large model with
    the given (experts, top_k).
    """
    experts, top_k = pair
    shape = {"top_k": top_k, "width": TOP_K * WIDTH // top_k, "overlap": overlap, "uneven": 1.0}
    wide, low = (
        projected(experts, p, **shape).step_s.item() for p in ("bf16", PRECISIONS[precision][2])
    )
    return 100 * (1 - low / wide)


# -- figures ---------------------------------------------------------------------------------------


def stacked(axes, x, one) -> None:
    """Draw the components of the time per token as stacked areas."""
    parts = [sum(np.asarray(one.parts[part]) for part in of) for of, _ in GROUPS.values()]
    areas = [np.broadcast_to(per_token(seconds), x.shape) for seconds in parts]
    colors = [color for _, color in GROUPS.values()]
    axes.stackplot(x, areas, colors=colors, labels=GROUPS, linewidth=0)
    axes.set(xscale="log", ylim=(0, 240), ylabel=PER_TOKEN)
    ticks(axes, x)
    axes.set_xlim(x[0], x[-1])


def draw(runs):
    return {"cost_sparsity": draw_projected(), "cost_sparsity_toy": draw_toy(runs)}


def draw_projected():
    x, model, known = EXPERTS / TOP_K, projected(EXPERTS, "bf16").model, trust("sparse")
    active, whole = np.asarray(model.active_parameters) / 1e9, np.asarray(model.parameters) / 1e9
    note = (
        "Estimates, not measurements. The decoder has 32 layers of width 4,096, "
        f"{active.min():.1f} to {active.max():.1f} billion active parameters at every sparsity, "
        f"and {whole[0]:.0f} to {whole[-1]:.0f} billion in total. It runs on {GPUS} {DEVICE.name} "
        f"GPUs in nodes of {NODE}, with {8 * NIC / 1e9:.0f} Gb/s per GPU, ZeRO-1 and dropless "
        f"routing. In a step, each GPU processes {MICRO * ACCUMULATED} sequences of {TOKENS:,} "
        f"tokens in {ACCUMULATED} micro-batches. Across nodes, ep equals the number of experts up "
        "to 64, so it varies along with the sparsity to the left of the dotted line. Without a "
        "node limit, each copy of a token is sent separately. The areas assume no overlap, and "
        "hatched configurations do not fit into memory. Attention, logits and router stay in 16 "
        "bits. With 8 bits, one of the four all-to-alls (the forward dispatch) also uses 8 bits, "
        "and the host launches three times as many kernels per expert. For the areas, the router "
        f"follows Zipf's law with exponent {SKEW} (assumed), and experts are placed at random. "
        "Imbalance delays only the matrix products, except for the dashed lines at the bottom "
        "right, where the all-to-alls also wait for the busiest rank (an upper bound). Compute "
        "includes padding. Placement uses the true loads, and the traffic for replicas is "
        f"ignored. Of {known.rows} published training runs of such models, 80 % achieved "
        f"{known.low:.2f} to {known.high:.2f} times their estimated throughput."
    )
    with canvas("", rows=3, columns=3, panel=(4.15, 2.85), note=note) as (figure, axes):
        for row, precision in zip(axes, ("bf16", "mxfp8"), strict=False):
            for panel, (label, (most, _)) in zip(row, REGIMES.items(), strict=True):
                one = projected(EXPERTS, precision, label)
                stacked(panel, x, one)
                hidden = total(projected(EXPERTS, precision, label, overlap=True))
                panel.plot(x, hidden, color=INK, label="total, if collectives overlap")
                if not one.memory.fits.all():
                    first = int(np.argmin(one.memory.fits))
                    edge = np.sqrt(x[first - 1] * x[first])
                    panel.axvspan(
                        edge, x[-1], facecolor="none", edgecolor="white", hatch="///", linewidth=0
                    )
                if most > NODE:
                    panel.axvline(most / TOP_K, color=INK, linewidth=0.9, linestyle=":")
                panel.set(
                    title=f"{precision}: {label}",
                    xlabel="sparsity E / k  (k = 8 experts per token)",
                )
        grain, uneven, time = axes[2]
        finer = {"top_k": GRAINS, "width": 8192 // GRAINS}
        stacked(grain, GRAINS, projected(16 * GRAINS, "mxfp8", **finer))
        for regime, line in ((ACROSS, ":"), (LIMITED, "--")):
            over = total(projected(16 * GRAINS, "mxfp8", regime, **finer))
            grain.plot(GRAINS, over, line, color=INK, linewidth=1.4, label=f"total, {regime}")
        grain.set(xlabel="experts per token k  (E = 16 k, width 8192 / k)", ylim=(0, 400))
        grain.set_title("Finer experts at sparsity 16: ep = 8, mxfp8")
        grain.legend(handles=[*grain.lines], loc="upper left", fontsize=7)
        line_styles = {"random": GRAY, "packed": BLUE, "packed, with replicas (25 % more)": ORANGE}
        for after, (label, color) in zip(placements(), line_styles.items(), strict=True):
            uneven.plot(SKEWS, after, "o-", color=color, label=label, markersize=3)
            one = projected(PLACED, "mxfp8", LIMITED, uneven=after)
            time.plot(SKEWS, total(one), "o-", color=color, markersize=3)
            later = per_token(one.parts["expert parallel"] * (after - 1))
            time.plot(SKEWS, total(one) + later, "--", color=color, linewidth=1.2)
        for panel in (uneven, time):
            panel.set_xlabel("router imbalance (Zipf exponent)")
        uneven.set(
            title=f"Placement of {PLACED} experts on 64 ranks", ylabel="busiest rank's load / mean"
        )
        uneven.set(yscale="log", ylim=(0.9, 30))
        ticks(uneven, y=(1, 2, 4, 8))
        uneven.legend(loc="upper left", fontsize=7.5)
        time.set(title="Resulting time: node-limited, mxfp8", ylabel=PER_TOKEN, ylim=(0, 420))
        title = (
            "Sparsity costs gradient traffic and routing within a node, and token "
            "traffic across nodes. "
        )
        title += "8 bits mainly speed up compute"
        legend_above(axes[0, 0], title, columns=7)
    return figure


def draw_toy(runs):
    count = seeds(runs[EXPERIMENTS[0]])
    note = (
        "The loss is that of a TOY MODEL: a mixture of experts with one block and experts of width "
        "32, trained on an order-2 Markov language with 8 tokens by 4 workers for 800 Adam "
        "updates. The operands of products with attention and expert weights are rounded as on "
        "low-precision hardware and accumulated in float32. The router, logits and attention "
        "scores are not rounded. The final test loss is compared with that of float32 on the same "
        f"seed. Large markers are means of {count} seeds with 95 % intervals (Student's t), and "
        f"small markers are single seeds. The {len(pairs(runs)) * len(PRECISIONS)} intervals are "
        "not corrected for multiple comparisons. The time is an ESTIMATE for a different model, "
        "namely the large family with the same E and k (5.6 billion active parameters), with the "
        "experts inside a node and a balanced router. The marker assumes no overlap, and the end "
        "of its line assumes overlapped collectives."
    )
    eights = [(pair, precision) for pair in pairs(runs) for precision in ("mxfp8", "fp8_tensor")]
    unclear = sum(
        low <= 0 <= high for low, high in (over_seeds(penalty(runs, *one))[1] for one in eights)
    )
    times = [saved(*one) for one in eights]
    title = (
        f"8 bits do not change the loss significantly in {unclear} of {len(eights)} toy cases, and "
        f"save an estimated {min(times):.0f} to {max(times):.0f} % of the time"
    )
    with canvas(title, columns=2, panel=(5.4, 4.1), note=note) as (figure, ((losses, trade),)):
        for index, (precision, (label, color, _)) in enumerate(PRECISIONS.items()):
            for number, pair in enumerate(pairs(runs)):
                each, at = penalty(runs, pair, precision), number + 0.24 * (index - 1)
                mean, half = mean_interval(each)
                dots(losses, at, each, color=color, label="" if number else label)
                losses.errorbar(at, mean, half, color=color, capsize=3)
                start, end = (saved(pair, precision, overlap=overlap) for overlap in (False, True))
                trade.plot([start, end], [mean, mean], color=color, linewidth=1, alpha=0.5)
                style = series(
                    "" if index else "E = {}, k = {}".format(*pair), color, marker=PAIRS[pair]
                )
                trade.errorbar(start, mean, half, capsize=2, linewidth=0.9, **style)
        losses.set_xticks(
            range(len(pairs(runs))), [f"{e} experts,\n{k} per token" for e, k in pairs(runs)]
        )
        losses.set(
            ylabel="test loss minus float32's (0.001 nats)", title="Loss penalty in the toy model"
        )
        trade.set_xlabel("estimated time saved (% of the bf16 step)")
        trade.set_title("Loss penalty against time saved in the large model")
        for axes in (losses, trade):
            axes.axhline(0, color=INK, linewidth=0.8)
            axes.margins(x=0.06)
            axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.2), ncols=2, fontsize=8)
    return figure


# -- claims ----------------------------------------------------------------------------------------


PAPER = "Co-design of sparse training"
CAUSES = {
    "8 bits halve the time of a step": (
        "Our expectation: only the matrix products get faster. In 8 bits the host also launches "
        "three times as many kernels per expert, so a step with many experts per GPU is slower."
    ),
    "1.5 to 1.7 times": (
        "Our expectation: small experts gain less, because the cost of a cast per "
        "element stays the same."
    ),
    "casts take back": (
        "Our expectation: it is true of dense layers, but with many experts more weights are "
        "cast than are used."
    ),
    "sparsity is free": (
        "Our expectation: every expert adds gradients to send and kernels to launch, however "
        "rarely it is used."
    ),
    "memory-bound": (
        "Our expectation: each GPU has thousands of tokens here, which gives every "
        "expert enough rows."
    ),
    "dispatch in 8 bits": (
        "Our expectation: only one of the four all-to-alls uses 8 bits, and the "
        "others still use 16."
    ),
    "packing alone": (
        "Our expectation: a rank holds four experts, and three rarely used ones cannot offset the "
        "most popular one."
    ),
    "Toy,": (
        "Our setting: rounding costs thousandths of a nat, and the variation over seeds is as "
        "large or larger."
    ),
}


def claims(runs):
    return projected_claims() + toy_claims(runs)


def projected_claims():
    formulas = "closed forms of decentral/cost"
    checked = Claims(PAPER, CAUSES, origin="ours", source=formulas, tag="derived", tier="exact")
    peaks, bytes_alone, halved = "peaks alone", "bytes alone", (None, 0.55)
    sixteen, eight = (
        {r: projected(EXPERTS, p, r, uneven=1.0) for r in REGIMES} for p in ("bf16", "mxfp8")
    )
    wide, narrow = ({r: of[r].parts["expert parallel"] for r in REGIMES} for of in (sixteen, eight))
    one, low, large = sixteen[INSIDE], eight[INSIDE], slice(3, None)  # from 64 experts on

    # 8 bits
    ratio = {r: total(eight[r]) / total(sixteen[r]) for r in REGIMES}
    text = (
        "Cost model: 8 bits halve the time of a step as they double the peak (within a tenth): "
        "mxfp8 over bf16, "
    )
    text += "best of 3 regimes x 7 sparsities"
    h100 = DEVICES["H100-SXM5-80GB"]
    older = np.divide(
        *(total(projected(EXPERTS, p, uneven=1.0, device=h100)) for p in ("fp8", "bf16"))
    )
    note = "; ".join(
        f"{statement}: {r.min():.2f} to {r.max():.2f}" for statement, r in ratio.items()
    )
    note += (
        f"; on H100 (as many GPUs, whether it fits or not) fp8 in a node {older.min():.2f} at best"
    )
    checked.check("S2", text, halved, min(r.min() for r in ratio.values()), source=peaks, note=note)
    cast = np.asarray(low.parts["quantization"])
    gain, won = linears(one) / (linears(low) + cast), linears(one) - linears(low)
    text = (
        "Cost model: matrix products, including casts, are 1.5 to 1.7 times as fast in 8 bits end "
        "to end, experts in a node:"
    )
    checked.check("S2", f"{text} minimum over 7 sparsities", (1.5, 1.7), gain.min())
    checked.check("S2", f"{text} maximum over 7 sparsities", (1.5, 1.7), gain.max())
    fresh = cast - weight_casts(low) * (1 - 1 / ACCUMULATED)
    text = (
        "Cost model: casts take back less than a quarter of what 8-bit products gain, at "
        "every sparsity, "
    )
    text += "experts in a node: largest share"
    note = (
        f"{(cast / won)[0]:.2f} at E = 8 (dense); with weights cast once a step instead of in each "
        f"of {ACCUMULATED} "
    )
    note += f"micro-batches at most {(fresh / won).max():.2f}"
    checked.check("S2", text, (None, 0.25), (cast / won).max(), source="a guess", note=note)

    # sparsity
    for regime, first in ((INSIDE, 0), (ACROSS, 3), (LIMITED, 3)):
        grown = total(eight[regime])
        hidden = total(projected(EXPERTS, "mxfp8", regime, uneven=1.0, overlap=True))
        text = (
            f"Cost model: at fixed active parameters, sparsity is free (within 5 %; {regime}): "
            "time for a token, "
        )
        text += f"mxfp8, E = 512 over E = {EXPERTS[first]}"
        gradients = per_token(eight[regime].parts["data parallel"])
        note = f"gradients {gradients[first]:.1f} -> {gradients[-1]:.1f} microseconds; "
        note += f"if collectives overlap {hidden[-1] / hidden[first]:.2f}"
        note += "" if eight[regime].memory.fits[-1] else "; E = 512 does not fit into memory"
        checked.check(
            "S2", text, (None, 1.05), grown[-1] / grown[first], source="FLOPs alone", note=note
        )
    taken, waited = experts_products(low)
    fewer = {tokens: experts_products(low, tokens) for tokens in (4096, 1024, 512, 256)}
    text = (
        "Cost model: sparse experts become memory-bound: largest share of the experts' product "
        "time that waits for memory, "
    )
    text += "E = 8 to 512, ep = 8, mxfp8"
    note = (
        f"{MICRO * TOKENS:,} tokens of a GPU give an expert {MICRO * TOKENS * TOP_K * 8 // 512:,} "
        "rows at E = 512; "
    )
    note += "with fewer tokens, at E = 512: "
    note += "; ".join(
        f"{tokens:,}: {(idle / whole)[-1]:.2f}" for tokens, (whole, idle) in fewer.items()
    )
    source = f"{formulas}, after SonicMoE"
    checked.check("S2", text, (0.1, None), np.max(waited / taken), source=source, note=note)

    # all-to-alls
    share = {r: (wide[r] / sixteen[r].step_s)[large] for r in REGIMES}
    text = (
        "Cost model: across nodes without a limit more than half of the time is all-to-all, bf16, "
        "E = 64 to 512: least share"
    )
    note = f"in a node {share[INSIDE].max():.2f} at most, limited {share[LIMITED].max():.2f}"
    note += "; nothing overlaps"
    checked.check("S2", text, (0.5, None), share[ACROSS].min(), source="a guess", note=note)
    less = wide[ACROSS] - narrow[ACROSS]
    spared = (less / (eight[ACROSS].step_s + less))[large]
    text = (
        "Cost model: dispatch in 8 bits halves the time of the all-to-alls (within a tenth), E = "
        "64 to 512: ratio"
    )
    note = (
        "one of four exchanges is in 8 bits; of the step it saves "
        f"{100 * spared.max():.0f} % at most"
    )
    bits = (narrow[ACROSS] / wide[ACROSS])[large].max()
    checked.check("S2", text, halved, bits, source=bytes_alone, note=note)
    limited = (total(eight[LIMITED]) / total(eight[ACROSS]))[large]
    text = (
        "Cost model: limiting a token to half of the nodes halves the time of the all-to-alls "
        "(within a tenth), mxfp8, "
    )
    text += "E = 64 to 512: ratio"
    note = f"of the step {limited.min():.2f} to {limited.max():.2f}"
    fewer = (narrow[LIMITED] / narrow[ACROSS])[large].max()
    checked.check("S2", text, halved, fewer, source=bytes_alone, note=note)

    # placement and padding
    scatter, alone, copied = placements()
    for statement, after in (
        ("packing alone", alone),
        ("packing with 25 % more slots for copies", copied),
    ):
        most = SKEWS[np.maximum.accumulate(after) < 1.05].max()
        text = (
            f"Cost model: {statement} keeps 256 experts on 64 ranks within 5 % of balance up "
            "to Zipf's exponent"
        )
        first, last, before, then = (
            np.interp(s, SKEWS, f) for f in (after, scatter) for s in (SKEW, 1)
        )
        note = f"at exponents {SKEW} and 1: {first:.2f} and {last:.2f}, "
        note += f"with random placement {before:.2f} and {then:.2f}; loads are known"
        checked.check("S2", text, (1.0, None), most, source="the purpose of placement", note=note)

    worst = max(  # An expert's tokens from all ranks form one matrix product.
        abs(
            padding_error(
                MICRO * TOKENS * TOP_K * min(experts, ranks), routing_shares(experts, TOP_K, SKEW)
            )
        )
        for experts in EXPERTS.tolist()
        for ranks in (8, 64)
    )
    few = {
        rows: padding_error(64 * rows, routing_shares(64, TOP_K)) for rows in (16, 32, 64, 128, 256)
    }
    text = (
        "Adding half a tile of rows models the padding of grouped matrix products (expected over "
        "binomial loads, "
    )
    text += f"Zipf {SKEW}): largest relative difference, all configurations above"
    note = "with fewer rows per expert, for 64 experts and a uniform router: "
    note += "; ".join(f"{rows}: {100 * difference:+.0f} %" for rows, difference in few.items())
    checked.check("S2", text, (None, 0.02), worst, note=note)
    return checked


def toy_claims(runs):
    source = "the expected effect of rounding; measured before on this problem with 24 seeds"
    checked = Claims(PAPER, CAUSES, origin="ours", source=source, tag="derived", tier="toy network")
    before = {((8, 1), "mxfp8"): "+1.9 ± 1.8", ((8, 2), "mxfp8"): "+1.2 ± 1.3"}
    for precision in ("fp8_tensor", "mxfp8"):
        for pair in pairs(runs):
            text = (
                f"Toy, {pair[0]} experts, {pair[1]} per token: {precision} raises float32's test "
                "loss, in 0.001 nats"
            )
            note = (
                f"bfloat16 {penalty(runs, pair, 'bfloat16').mean():+.1f}; it saves an estimated "
                f"{saved(pair, precision):.0f} %"
            )
            note += " of the bf16 step"
            if (pair, precision) in before:
                note += f"; before, with 24 seeds, {before[pair, precision]}"
            checked.check("S3", text, (0.0, None), penalty(runs, pair, precision), note=note)
    for precision in ("mxfp8", "fp8_tensor"):
        each = np.mean([penalty(runs, pair, precision) for pair in pairs(runs)], axis=0)
        text = (
            f"Toy, mean of {len(pairs(runs))} sparsities: {precision} costs less than 0.005 nats "
            "of test loss: in 0.001 nats"
        )
        checked.check("S3", text, (None, 5.0), each)
    return checked
