"""Try to overturn the comparisons of the README, by changing the settings on which they depend.

    python -m validation.readme_controls [demo] [latency] [throughput] [optical]

Each part takes at most five CPU minutes.
"""

import sys
import tempfile

import decentral
from decentral import cost
from decentral._internal.config.overrides import read_tables
from paper_figures.methods.latency import ERROR, SGD, rows_at

GOSSIP_METHODS = ["gossip", "a2cid2"]
RATE = "protocol.exchanges_per_time_unit"


def retuned_demo(title, names, *overrides):
    """Print the demo's results after a change, with the best of seven learning rates."""
    spec = read_tables("demo", overrides=overrides)
    methods = {table.get("name", table["kind"]): table for table in spec["algorithm"]}
    grids = {}
    for name in names:
        if "optimizer" in methods[name]:
            center = methods[name]["optimizer"]["learning_rate"]
            rates = [center * 2.0**power for power in range(-4, 3)]
            grids[name] = {"optimizer": {"learning_rate": rates}}
    spec |= {"algorithm": [methods[name] for name in names], "record": {"count": 2}}
    if grids:
        spec["tune"] = {"seeds": 1, "algorithm": grids}
    with tempfile.TemporaryDirectory() as folder:
        runs = decentral.run(spec, out=f"{folder}/run", plot=False)
        columns = ["suboptimality", "suboptimality_workers", "consensus_distance", "bytes"]
        print(f"\n{title}\n{runs.table(columns)}", flush=True)


def demo():
    damped = ["algorithm.gossip.step_sizes=cluster"]
    retuned_demo("Gossip with the default exchange weights", ["gossip"], *damped)
    longer = ["algorithm.a2cid2.momentum_time_factor=128.0"]
    retuned_demo("A2CiD2 with a longer gossip momentum", ["a2cid2"], *longer)
    fewer = [f"algorithm.{name}.{RATE}=1.0" for name in GOSSIP_METHODS]
    retuned_demo("One exchange per gradient", GOSSIP_METHODS, *fewer)
    retuned_demo("IID data", [*GOSSIP_METHODS, "all_reduce", "diloco"], "problem.partition=iid")
    synchronous = ["all_reduce", "diloco"]
    rings = [f"algorithm.{name}.protocol.collective=ring_by_rank" for name in synchronous]
    retuned_demo("A ring all-reduce, as in real libraries", synchronous, *rings)
    theory = ["algorithm.dadao.L_factor=1.0", "algorithm.dadao.mu_factor=1.0"]
    retuned_demo("DADAO with its default step sizes", ["dadao"], *theory)
    paper = ["algorithm.a2cid2.step_sizes=paper"]
    try:
        retuned_demo("A2CiD2 with the constants for instant messages", ["a2cid2"], *paper)
    except decentral.errors.RunFailed as error:
        print(error)


def print_errors(point, methods, grid):
    with tempfile.TemporaryDirectory() as folder:
        for row in rows_at(*point, methods, grid, folder):
            print(*point, row["algorithm"], row[ERROR], flush=True)


def latency():
    """Give A2CiD2 other protocols on slow links, and give DiLoCo further trials."""
    a2cid2 = decentral.A2CiD2(SGD, rescale="realized_rate")
    blocking = {rule: (a2cid2, decentral.Rendezvous(pairing=rule)) for rule in ("fair", "released")}
    grid = {"learning_rate": [0.1, 0.3, 0.9, 2.7], "momentum_time_factor": [1.0, 2.0, 4.0]}
    print_errors(("iid", 10), blocking, grid)
    grid = {
        "learning_rate": [0.1, 0.3, 0.9],
        "outer_learning_rate": [1.0, 1.4, 2.0, 4.0],
        "outer_momentum": [0.0, 0.5],
    }
    diloco = decentral.DiLoCo(SGD, rescale="realized_rate")
    # With these lengths, the last round ends just before the stop.
    rounds_s = {("iid", 30): (3.3, 10.0, 30.0), ("iid", 10): (3.2, 6.6), ("label", 10): (1.0,)}
    for point, lengths_s in rounds_s.items():
        methods = {
            f"rounds of {round_s} s": (diloco, decentral.Rounds(round_s=round_s))
            for round_s in lengths_s
        }
        print_errors(point, methods, grid)


def print_prices(spec, algorithms, *overrides):
    print(f"\n{spec}", *overrides)
    report = cost.compare_methods(spec, algorithms=algorithms, overrides=overrides)
    for name, price in report.prices.items():
        print(f"  {name:20} {price.performance.tokens_per_s:12,.0f} tokens/s", flush=True)


def throughput():
    methods = ["gossip", "all_reduce", "acco", "diloco"]
    print_prices("eight_regions", methods)
    print(cost.compare_methods("eight_regions", overrides=["topology=complete"]))
    for steps in (10, 500):
        print_prices("eight_regions", ["diloco"], f"algorithm.diloco.local_steps={steps}")
    for batch in (2048, 8192):
        print_prices("eight_regions", methods[:2], f"cluster.batch={batch}")
    slow_sites = ("sa-east-1", "ap-southeast-1")
    equal = [f"cluster.sites.{site}.device=H100-SXM5-80GB" for site in slow_sites]
    print_prices("eight_regions", methods, *equal)


def optical():
    print_prices("opu_sites", None)
    print_prices("opu_sites", None, "cluster.model=13b")
    unlimited = ["frames_per_s=1e9", "bandwidth_bytes_per_s=1e13"]
    print_prices("opu_sites", None, *(f"cluster.optical_units.{key}" for key in unlimited))


if __name__ == "__main__":
    controls = {control.__name__: control for control in (demo, latency, throughput, optical)}
    for name in sys.argv[1:] or controls:
        controls[name]()
