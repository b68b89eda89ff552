"""Check how good the settings are that ``tune="auto"`` finds, and print one table per check.

    python validation/auto_tuning.py [regret] [rounds] [scale] [remedies] [bursts] [asynchronous]

* ``regret`` compares 48 trials with 300 on two workloads, one of which has a target.
* ``rounds`` compares searches for DiLoCo from three initial learning rates with the best point that
  we know in their grid. The workload has sorted digits and leaves time for about ten rounds.
* ``scale`` multiplies a convex loss by 1,000 and by 0.001, which should not matter.
* ``remedies`` compares methods that are given by name with searches in which the remedy for a
  straggler is switched on or off by hand.
* ``bursts`` checks that the default momentum of A2CiD2 is stable under ``Rendezvous``.
* ``asynchronous`` compares DGD, R-FAST and pairwise tracking with a fine grid of their settings.
"""

import sys
import time
from pathlib import Path

import numpy as np

import decentral

SEEDS = 64
"""A final error varies by up to 100% between seeds, so this gives means within about 12%."""
METHODS = ["adpsgd", "a2cid2", "dadao", "diloco", "sgd"]
CLUSTER = decentral.Cluster(
    speeds=tuple(np.linspace(0.6, 1.4, 8).tolist()), links=decentral.Links(latency_s=0.2)
)
RECORD = decentral.Record(count=2, workers=0)
DEMO_RING = Path(__file__).parents[1] / "topologies/demo_ring.gml"


def final_error(result):
    return result.metrics["suboptimality"][:, -1].mean()


def quadratic(scale=1.0):
    generator = np.random.default_rng(0)
    features = generator.normal(size=(8, 20, 5)) * np.geomspace(0.3, 1, 5)
    weights = 1 + 0.5 * generator.normal(size=(8, 5, 1))  # Each worker has its own.
    targets = (features @ weights)[..., 0] + 0.3 * generator.normal(size=(8, 20))
    root = np.sqrt(scale)
    return decentral.problem.least_squares_from_arrays(
        root * features, root * targets, batch_size=4, dtype="float32"
    )


def regret():
    network = decentral.problem.mlp(8, hidden=(16,), partition="dirichlet", alpha=0.3, batch_size=8)
    target = decentral.Record(count=40, workers=0, target=0.85, target_metric="validation_accuracy")

    def time_to_target(result):
        return result.time_to_target("validation_accuracy", 0.85).mean()

    with_gradients_only = [method for method in METHODS if method != "dadao"]
    workloads = {
        "least squares, final suboptimality": (quadratic(), METHODS, RECORD, final_error),
        "MLP, seconds to 85% accuracy": (network, with_gradients_only, target, time_to_target),
    }
    for title, (problem, methods, record, score) in workloads.items():
        options = {"cluster": CLUSTER, "stop": 80.0, "seeds": SEEDS, "record": record}
        scores = {}
        for trials in (48, 300):
            start_s = time.process_time()
            tune = {"auto": True, "trials": trials}
            runs = decentral.compare(problem, "ring", methods, tune=tune, **options)
            scores[trials] = list(map(score, runs))
            print(f"{title}: {trials} trials took {time.process_time() - start_s:.0f} CPU seconds")
        for method, small, large in zip(methods, *scores.values(), strict=True):
            print(f"  {method:8} {small:9.3g} {large:9.3g}  ratio {small / large:.2f}", flush=True)


def rounds():
    digits = {"kind": "digits", "partition": "label", "l2": 0.01, "batch_size": 8, "seed": 0}
    compute = {"kind": "log_normal", "mean_s": 0.1, "sigma": 0.3}
    cluster = {"compute": compute, "latency_factor": 10 / 3}
    options = {"cluster": cluster, "stop": 40.0, "seeds": 5, "record": RECORD}

    def error(method, tune=None):
        problem = digits | {"dtype": "float32"}
        (run,) = decentral.compare(problem, DEMO_RING, [method], tune=tune, **options)
        return final_error(run)

    def sgd(learning_rate):
        decay = {"kind": "linear", "unit": "budget", "final": 0.0}
        return {"kind": "sgd", "learning_rate": learning_rate, "schedule": decay}

    diloco = decentral.DiLoCo(sgd(0.177), 8.0, outer_momentum=0.5, rescale="realized_rate")
    best = error((diloco, decentral.Rounds(round_s=0.907)))
    for start in (0.125, 0.5, 1.0):
        found = error(decentral.DiLoCo(sgd(start)), tune="auto")
        print(f"from {start:5g} {found:9.3g} {best:9.3g}  ratio {found / best:.2f}", flush=True)


def scale():
    options = {"cluster": CLUSTER, "stop": 80.0, "seeds": SEEDS, "record": RECORD}
    print(f"{'scale':>6}", *(f"{method:>9}" for method in METHODS))
    for factor in (1.0, 1e3, 1e-3):
        runs = decentral.compare(quadratic(factor), "ring", METHODS, tune="auto", **options)
        print(f"{factor:6g}", *(f"{final_error(run) / factor:9.3g}" for run in runs), flush=True)


def remedies():
    # Without noise, the synchronous methods would all end at rounding errors.
    problem = decentral.problem.quadratic(n=8, d=5, heterogeneity=1.0, noise=0.3)
    cluster = decentral.Cluster(links={"latency_s": 0.2}, slow_workers=1, slow_factor=4.0)
    options = {"cluster": cluster, "stop": 80.0, "seeds": SEEDS, "record": RECORD}
    protocols = {
        "a2cid2": (None, None),
        "sgd": (decentral.AllReduce(), decentral.AllReduce(batches="speed")),
        "diloco": (decentral.Rounds(), decentral.Rounds(round_s=8.5)),
    }
    print(f"{'':8} {'by name':>9} {'off':>9} {'on':>9}")
    for method, of_method in protocols.items():
        (named,) = decentral.compare(problem, "ring", [method], tune="auto", **options)
        by_hand = []
        for protocol, rescale in zip(of_method, ("none", "realized_rate"), strict=True):
            tune = {"auto": True, "rescale": [rescale]}
            (run,) = decentral.compare(problem, "ring", [method], protocol, tune=tune, **options)
            by_hand.append(final_error(run))
        errors = " ".join(f"{error:9.3g}" for error in (final_error(named), *by_hand))
        ratio = final_error(named) / min(by_hand)
        print(f"{method:8} {errors}  ratio {ratio:.2f}  {named.info['tuned']}", flush=True)


def bursts():
    clusters = {
        "equal": {},
        "exponential": {"compute": {"kind": "exponential", "mean_s": 1.0}},
        "straggler": {"slow_workers": 1, "slow_factor": 4.0, "links": {"latency_s": 0.05}},
    }
    record = decentral.Record(count=8, evaluate=False)
    for n in (8, 64, 256):
        problem = decentral.problem.quadratic(n=n, d=2, initial="per_worker")
        for exchanges in (1.0, 8.0):
            protocol = decentral.Rendezvous(exchanges_per_gradient=exchanges)
            for name, cluster in clusters.items():
                options = {"cluster": cluster, "stop": max(100.0, 2.0 * n), "record": record}
                result = decentral.simulate(
                    problem, "ring", decentral.A2CiD2(0.0), protocol, **options
                )
                first, *_, last = result.metrics["consensus_distance"][0]
                print(f"{n:3} workers, {exchanges:g} exchanges, {name}: {last / first:.0e} is left")


def asynchronous():
    methods = {
        "DGD": "dgd",
        "R-FAST": "rfast",
        "tracking": ("gradient_tracking", decentral.Poisson()),
    }
    options = {"cluster": CLUSTER, "stop": 80.0, "seeds": SEEDS, "record": RECORD}
    grid = {
        "learning_rate": np.geomspace(0.002, 2, 31).tolist(),
        "optimizer.momentum": [0.0, 0.5, 0.9],
    }
    automatic, on_grid = (
        decentral.compare(quadratic(), "ring", methods, tune=tune, **options)
        for tune in ("auto", grid)
    )
    for name in methods:
        found, best = final_error(automatic[name]), final_error(on_grid[name])
        print(f"{name:8} {found:9.3g} {best:9.3g}  ratio {found / best:.2f}")


if __name__ == "__main__":
    functions = (regret, rounds, scale, remedies, bursts, asynchronous)
    checks = {check.__name__: check for check in functions}
    for name in sys.argv[1:] or checks:
        checks[name]()
