"""ACCO, figure 5: the loss of a small GPT on English text against DDP and DPU, by tokens and
by simulated time.
"""

import gzip
from pathlib import Path

from matplotlib.ticker import EngFormatter

from decentral.errors import Conflict
from decentral.plotting.canvas import canvas
from decentral.storage.folder import write_bytes
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import (
    above,
    curves,
    differences,
    edge_of_tuning,
    final,
    legend_above,
    method_lines,
    seeds,
    tuned_rates,
    zoom,
)
from paper_figures._lib.runs import Experiment

DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
FOLDER = Path("data/gcide")
BLOCK_BYTES = 2**16
BLOCKS_PER_CYCLE = 20


def write_texts() -> None:
    """Split the dictionary into the spec's three files, each with entries from
    the whole alphabet.
    """
    if not DICTIONARY.is_file():
        raise Conflict(
            "data",
            f"{DICTIONARY} is missing. On Debian or Ubuntu, run: sudo apt install dict-gcide",
        )
    text = gzip.decompress(DICTIONARY.read_bytes())
    blocks = [text[start : start + BLOCK_BYTES] for start in range(0, len(text), BLOCK_BYTES)]
    parts = {
        "test": blocks[::BLOCKS_PER_CYCLE],
        "validation": blocks[1::BLOCKS_PER_CYCLE],
        "training": [block for index, block in enumerate(blocks) if index % BLOCKS_PER_CYCLE > 1],
    }
    FOLDER.mkdir(parents=True, exist_ok=True)
    for name, part in parts.items():
        write_bytes(FOLDER / f"{name}.txt", b"".join(part))


TEXT = Experiment(
    "acco/text", stored=("time_s", "tokens", "updates", "validation_loss"), prepare=write_texts
)
EXPERIMENTS = (TEXT,)


def draw_losses(axes, run, against: str) -> None:
    curves(
        axes,
        run,
        "validation_loss",
        method_lines(run),
        against=against,
        band="interval",
        linewidth=1.4,
    )
    axes.set_ylabel("test loss (nats per byte)")
    zoom(axes, first=1)


def draw(runs):
    run = runs[TEXT]
    lines = method_lines(run)
    note = (
        "A GPT with 2 layers of width 64 on the bytes of an English dictionary (GCIDE), with AdamW "
        "and a cosine schedule. Each update has 4,096 tokens from 8 workers. A micro-batch takes 1 "
        "s and an all-reduce 0.9 s. The first 40 updates of DPU are not delayed. Means of "
        f"{seeds(run)} seeds with 95 % intervals, paired by seed on the right. Learning rates are "
        f"tuned on a separate validation text: {tuned_rates(run, lines)}."
    )
    with canvas("", columns=3, panel=(3.7, 3.2), note=note) as (
        figure,
        ((by_tokens, by_time, paired_axes),),
    ):
        draw_losses(by_tokens, run, "tokens")
        draw_losses(by_time, run, "time_s")
        by_tokens.xaxis.set_major_formatter(EngFormatter(sep=""))
        differences(
            paired_axes,
            {name: above(run, name, "ddp", "validation_loss") for name in ("acco", "dpu")},
            lines,
        )
        paired_axes.set_xlabel("final loss minus DDP's (nats per byte)")
        legend_above(by_tokens, "ACCO against DDP and DPU on English text")
    return figure


def claims(runs):
    run = runs[TEXT]
    source = "Figure 5: the loss of ACCO, DDP and DPU"
    checked = Claims("ACCO", origin="paper", source=source, tag="read", tier="real data")
    for first, second, accepted in (
        ("acco", "ddp", (-0.03, 0.03)),
        ("dpu", "ddp", (0.03, None)),
        ("dpu", "acco", (0.0, None)),
    ):
        statement = (
            f"Test loss of {first} minus that of {second} after equal tokens (nats per byte)"
        )
        difference = above(run, first, second, "validation_loss")
        checked.check(
            "A4", statement, accepted, difference, undecided=edge_of_tuning(run, first, second)
        )
    speedup = final(run, "ddp", "time_s")[0] / final(run, "acco", "time_s")[0]
    statement = (
        "ACCO hides the all-reduce: time of DDP over that of ACCO, which is 2.9 / 2 without the "
        "first and last rounds"
    )
    checked.check(
        "A4",
        statement,
        (1.4, 1.5),
        speedup,
        origin="ours",
        tag="derived",
        source="closed form",
        tier="exact",
    )
    return checked
