"""The built-in problems have the stored data, constants and workloads."""

import jax
import numpy as np
import pytest

from decentral import problem
from decentral.data.partitions import partition
from decentral.workload.of_problem import computed_samples, stage_workloads, workload_of
from tests.helpers.outputs import outcome

OPTIONS = {"dtype": "float64", "seed": 3}
DATA = {
    "least_squares": lambda: problem.least_squares(3, samples_per_worker=7, **OPTIONS),
    "logistic": lambda: problem.logistic(3, samples_per_worker=7, l2=0.3, **OPTIONS),
    "quadratic": lambda: problem.quadratic(
        3, d=4, heterogeneity=0.7, noise=0.3, structure="diagonal", **OPTIONS
    ),
    "breast_cancer": lambda: problem.breast_cancer(
        3, partition="dirichlet", alpha=0.7, weights="samples", **OPTIONS
    ),
}
NETWORKS = {
    "mlp": lambda: problem.mlp(2, hidden=(12,), blocks=2, batch_size=5),
    "revnet": lambda: problem.image_classifier(
        2, network={"kind": "revnet18", "widths": (4, 8), "blocks_per_group": 1}, batch_size=5
    ),
    "moe": lambda: problem.moe(
        2, width=8, length=6, sequences=40, validation_sequences=8, batch_size=5
    ),
    "language_model": lambda: problem.language_model(
        2, sequence_length=6, width=8, layers=2, heads=2, batch_size=5
    ),
    "image_classifier": lambda: problem.image_classifier(
        2, network={"kind": "cnn", "channels": (3, 5)}, crop=1, batch_size=5
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DATA)
def test_data_and_curvature(name, golden_output):
    built = DATA[name]()
    golden_output({"shards": jax.tree.leaves(built.shards), "curvature": [built.mu, built.L]})


def test_partitions(golden_output):
    labels = np.arange(61) ** 2 % 5
    kinds = ("iid", "label", "dirichlet")
    golden_output(
        [
            outcome(partition, labels, n, kind, seed=2, at_least=3)
            for kind in kinds
            for n in (1, 4, 20, 21)
        ]
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*mixture of experts")
@pytest.mark.parametrize("name", NETWORKS)
def test_workloads(name, golden_output):
    built = NETWORKS[name]()
    workload = workload_of(built)
    counts = ("parameters", "forward_flops", "gradient_flops", "projection", "tokens_per_sample")
    golden_output(
        {count: getattr(workload, count) for count in counts}
        | {"samples": computed_samples(built), "stages": outcome(stage_workloads, built)}
    )
