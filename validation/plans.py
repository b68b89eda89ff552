"""Validate `decentral plan`. The first two commands each rewrite a table in docs/plan.md.

python validation/plans.py published      # compare with the rankings in published papers
python validation/plans.py halving        # compare with an exhaustive search over all candidates
python validation/plans.py proxy          # print the losses that locate the critical batch size of the proxy models
"""

import os
import re
import sys
import time
import tomllib
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from decentral.apps.planner.candidates import candidates, distinct, estimate
from decentral.apps.planner.question import LARGE, SMALL, ask
from decentral.apps.planner.race import Race
from decentral.apps.planner.report import hours, label
from decentral.apps.planner.trials import ideal_loss
from decentral.config.overrides import overridden
from decentral.runner.launchers import ONE_THREAD, launcher_from

HERE = Path(__file__).parent
SMALL_CLUSTERS = {
    "4 nodes of A40, 25 Gb/s": {},
    "4 nodes of A40, 0.25 Gb/s": {"links": {"nic_bytes_per_s": 3.125e7}},
    "4 nodes of A40, 2.5 Gb/s, one half as fast": {
        "links": {"nic_bytes_per_s": 3.125e8},
        "speeds": [0.5, 1, 1, 1],
    },
}


def write_table(rows):
    """Replace the table in docs/plan.md that has the same first two columns. Each row maps headers to cells."""
    header = list(rows[0])
    lines = [header, ["---"] * len(header), *(row.values() for row in rows)]
    table = "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
    page = HERE.parent / "docs/plan.md"
    start = re.escape(f"| {header[0]} | {header[1]} |")
    page.write_text(re.sub(start + r".*\n(\|.*\n)*", lambda _: table, page.read_text()))


def network(device, devices, node, gbit_per_s, inside_bytes_per_s=235e9, latency_s=1e-5):
    links = {
        "kind": "nodes",
        "node_size": node,
        "intra_latency_s": 5e-6,
        "port_bytes_per_s": inside_bytes_per_s,
    }
    return {
        "name": "published",
        "graph": {"n": devices},
        "hardware": {"device": device},
        "links": links | {"inter_latency_s": latency_s, "nic_bytes_per_s": gbit_per_s * 1e9 / 8},
    }


def predicted_order(faster, slower):
    """Judge the planner's results for two methods in their published order. None means that one cannot run."""
    if faster is None or slower is None:
        return "**cannot run**"
    if faster.beats(slower):
        return "correct"
    if slower.beats(faster):
        return "**wrong**"
    return "undecided"


def ranked(case, launcher):
    """Return the planner's ranking for a published case, without the degraded clusters of a full plan."""
    cluster = overridden(network(**case["cluster"]), case["settings"]) | {"model": case["model"]}
    question = ask(cluster, target=case["target"], batch=case["batch"])
    names = list(dict.fromkeys(name for pair in case["pairs"] for name in pair[:2]))
    selected = candidates(question.workers, names, batches=[1.0])
    estimates = distinct(question, {candidate: estimate(question, candidate) for candidate in selected})
    return Race(question, launcher, lambda line: None, progress=False).run(estimates, named=True)


def published():
    cases = tomllib.loads((HERE / "published_pairs.toml").read_text())["case"]
    rows = []
    with launcher_from("spawn", Path()) as launcher:
        for case in cases:
            ranking = ranked(case, launcher)
            best = {result.candidate.asked: result for result in reversed(ranking)}
            for faster, slower, evidence in case["pairs"]:
                results = [best.get(faster), best.get(slower)]
                times = [hours(result.mean_s) if result else "-" for result in results]
                row = {
                    "paper and cluster": case["name"],
                    "faster": f"`{faster}`",
                    "slower": f"`{slower}`",
                    "published result": evidence,
                    "predicted hours (faster / slower)": " / ".join(times),
                    "predicted order": predicted_order(*results),
                }
                print(*row.values(), sep="  ", flush=True)
                rows.append(row)
    write_table(rows)


def raced(settings):
    """Return one row of the table that compares successive halving with an exhaustive search.

    Call it in a new process, so that the first search has to compile everything.
    """
    question = ask({"file": "a40_25gbe", "model": "300m", "devices": 16} | settings, batch=512)
    estimates = distinct(question, {candidate: estimate(question, candidate) for candidate in candidates(4)})

    def timed(halving):
        began = time.process_time()
        with launcher_from("inline", Path()) as launcher:
            race = Race(question, launcher, lambda line: None, progress=False)
            return race.run(estimates, named=False, halving=halving), time.process_time() - began

    planned, cold_s = timed(halving=True)
    _, warm_s = timed(halving=True)
    exhaustive, all_s = timed(halving=False)
    best = exhaustive[0]
    ranks = {result.candidate: str(rank) for rank, result in enumerate(planned, 1)}
    return {
        "candidates": str(len(estimates)),
        "best candidate of the exhaustive search": label(question, best.candidate, estimates[best.candidate]),
        "its rank in the plan": ranks.get(best.candidate, "**dropped**"),
        "extra training time of the plan's winner": f"{planned[0].mean_s / best.mean_s - 1:.0%}",
        "CPU time, exhaustive": f"{all_s:.0f} s",
        "CPU time, plan": f"{warm_s:.0f} s, {warm_s / all_s:.0%}",
        "CPU time, plan with compilation": f"{cold_s:.0f} s, {cold_s / (all_s + cold_s - warm_s):.0%}",
    }


def halving():
    os.environ.update(ONE_THREAD, JAX_ENABLE_COMPILATION_CACHE="0")
    rows = []
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        for name, row in zip(SMALL_CLUSTERS, pool.map(raced, SMALL_CLUSTERS.values()), strict=True):
            print(name, *row.values(), sep="  ", flush=True)
            rows.append({"cluster": name} | row)
            write_table(rows)


def proxy():
    """Print the loss after twice the tokens, relative to the loss with a small batch. It is 1 at the critical batch size."""
    for width in (SMALL, LARGE):
        small = ideal_loss(width, 3000)
        print(
            width, {steps: round(ideal_loss(width, steps, 2.0) / small, 2) for steps in (100, 140, 200, 280)}
        )


if __name__ == "__main__":
    for command in sys.argv[1:] or sys.exit(__doc__):
        {"published": published, "halving": halving, "proxy": proxy}[command]()
