"""Tune the methods of the specs ``demo`` and ``demo_by_label``, and print the settings
to copy into them.

    python validation/tune_demo.py SPEC

Each method gets 35 trials on two seeds that the spec does not use: seven values of its step size,
and five of a second setting. A choice at the edge of a list gives a warning.
"""

import sys

import decentral

RATES = [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4]
GOSSIP = {
    "optimizer.learning_rate": RATES,
    "protocol.exchanges_per_gradient": [0.1, 0.3, 1.0, 3.0, 10.0],
}
GRIDS = {
    "gossip": GOSSIP,
    "a2cid2": GOSSIP,
    "all_reduce": {
        "optimizer.learning_rate": [2 * rate for rate in RATES],
        "protocol.per_round": [8, 14, 20, 40, 80],
    },
}
# DADAO's best constants are too far apart on the two data sets for one grid.
DADAO = {
    "demo": {
        "L_factor": [0.004, 0.008, 0.012, 0.016, 0.024, 0.032, 0.064],
        "mu_factor": [1.0, 2.0, 4.0, 8.0, 16.0],
    },
    "demo_by_label": {
        "L_factor": [0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016],
        "mu_factor": [0.0001, 0.001, 0.01, 0.1, 1.0],
    },
}

if __name__ == "__main__":
    tune = {"seeds": 2, "algorithm": GRIDS | {"dadao": DADAO[sys.argv[1]]}}
    runs = decentral.run(sys.argv[1], tune=tune, record={"count": 2})
    for result in runs:
        print(result.name, result.info["tuned"], result.metrics["suboptimality"][:, -1].mean())
