"""Try to overturn the comparisons of the README, by changing the settings on which they depend.

    python -m validation.readme_controls [PART ...]

The parts are demo, protocols, throughput and optical. Each takes at most ten CPU minutes.
"""

import sys
import tempfile

import decentral
from decentral import cost
from decentral._internal.config.overrides import read_tables
from paper_figures.methods.latency import ERROR, SGD, Point, rows_at


def print_errors(point, methods, search):
    with tempfile.TemporaryDirectory() as folder:
        for row in rows_at(point, methods, search, folder):
            print(point, row["algorithm"], row[ERROR], row["tuned"], flush=True)


def print_demo(*overrides):
    with tempfile.TemporaryDirectory() as folder:
        spec = read_tables("demo", overrides=overrides)
        runs = decentral.run(spec, out=f"{folder}/run", plot=False)
        print(*overrides, runs.table(["suboptimality", ERROR]), sep="\n", flush=True)


def demo():
    """Change one setting of the demo at a time, as a reader would, without tuning again."""
    print_demo("cluster.latency_factor=3")
    print_demo("cluster.latency_factor=0.333")
    print_demo("problem.partition=label")
    print_demo(
        "algorithm.all_reduce.protocol.collective=ring_by_rank",
        "algorithm.diloco.protocol.collective=ring_by_rank",
    )
    print_demo("algorithm.dadao.L_factor=1.0", "algorithm.dadao.mu_factor=1.0")


def protocols():
    """Give A2CiD2 other protocols, and replace R-FAST by tracking on the events of gossip."""
    a2cid2 = decentral.A2CiD2(SGD, rescale="realized_rate")
    blocking = {rule: (a2cid2, decentral.Rendezvous(pairing=rule)) for rule in ("fair", "released")}
    grid = {"learning_rate": [0.1, 0.3, 0.9, 2.7], "momentum_time_factor": [1.0, 2.0, 4.0]}
    print_errors(Point("iid", 10 / 3), blocking, grid)
    print_errors(Point("iid", 1 / 30, 0.3), {"Poisson": (a2cid2, decentral.Poisson())}, grid)
    # With four exchanges per gradient, A2CiD2 sends as many bytes as R-FAST.
    frequent = {"four exchanges": (a2cid2, decentral.Poisson(exchanges_per_time_unit=4.0))}
    grid = {"learning_rate": [0.25, 0.5, 1.0], "momentum_time_factor": [1.0, 2.8, 8.0, 22.0]}
    for partition in ("iid", "label"):
        print_errors(Point(partition, 10 / 3), frequent, grid)
    pairwise = {"pairwise tracking": (decentral.GradientTracking(SGD), decentral.Poisson())}
    for partition in ("iid", "label"):
        print_errors(Point(partition, 1), pairwise, {"auto": True})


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
    parts = (demo, protocols, throughput, optical)
    controls = {control.__name__: control for control in parts}
    for name in sys.argv[1:] or controls:
        controls[name]()
