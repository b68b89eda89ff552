"""Print how well several spacings of the evaluations measure the time to a target.

    python validation/target_times.py

Each entry is the largest relative error over five methods and three targets, against a run with
dense evaluations. A column's heading is the ratio of the stop to the true time.
"""

import itertools
from collections import defaultdict

import numpy as np

import decentral

STOP_FACTORS = (1.1, 2, 10, 30, 100)
PROBLEM = decentral.problem.quadratic(n=4, d=5, heterogeneity=0.0)
CLUSTER = {"speeds": [1.0, 1.3, 0.8, 0.6], "links": {"latency_s": 0.1}}
METHODS = [
    decentral.A2CiD2(0.02),
    decentral.DPSGD(0.02),
    decentral.SGD(0.02),
    decentral.LocalSGD(0.02, local_steps=8),
    decentral.FedBuff(0.02, local_steps=8),
]


def simulate(method, stop_s, **record):
    return decentral.simulate(PROBLEM, "ring", method, cluster=CLUSTER, stop=stop_s, record=record)


def main():
    errors = defaultdict(float)
    for method, share in itertools.product(METHODS, (0.5, 0.3, 0.1)):
        dense = simulate(method, 300.0, count=3000)
        target = share * dense.metrics["suboptimality"][0, 0]
        (true_s,) = dense.time_to_target("suboptimality", target)
        for factor in STOP_FACTORS:
            stop_s = round(factor * true_s, 3)
            records = {
                "100, default": {},
                "100, quadratic": {"times_s": (stop_s * np.linspace(0, 1, 101) ** 2).tolist()},
                "20, default": {"count": 20},
                "20, logarithmic": {"count": 20, "spacing": "log"},
            }
            for name, record in records.items():
                result = simulate(method, stop_s, target=target, **record)
                (time_s,) = result.time_to_target("suboptimality", target)
                errors[name, factor] = max(errors[name, factor], abs(time_s / true_s - 1))
    print(f"{'evaluations':16}", *(f"{factor:7}" for factor in STOP_FACTORS))
    for name in records:
        print(f"{name:16}", *(f"{errors[name, factor]:7.1%}" for factor in STOP_FACTORS))


if __name__ == "__main__":
    main()
