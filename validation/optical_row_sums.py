"""Show why a low ternary threshold slows optical DFA more than digital
DFA: `python -m validation.optical_row_sums`.

The script repeats `optical/dfa_threshold` at the threshold of 0.1, and replaces only the row sums
of the feedback matrices. With their own row sums, the optical matrices reach 51% and the Gaussian
ones 73%. The last case is a control that scales the Gaussian row sums to the size of an OPU's,
which costs only 3 points. The script needs Fashion-MNIST.
"""

import argparse
import dataclasses
import math

import jax.numpy as jnp
import optax

import decentral
from decentral._internal.config.overrides import read_tables
from decentral.optical.feedback import Feedback


@dataclasses.dataclass(frozen=True)
class ReplacedRowSums(Feedback):
    """Feedback whose matrices have the row sums of the kind of matrix ``donor``,
    multiplied by ``gain``.
    """

    donor: str = "gaussian"
    gain: float = 1.0

    def _projected(self, error, width, layer, unit_key):
        ones = jnp.ones((1, error.shape[-1]), error.dtype)
        donor = Feedback(matrix=self.donor, error=self.error)
        new_sums = self.gain * donor._projected(ones, width, layer, unit_key)
        old_sums = super()._projected(ones, width, layer, unit_key)
        signal = super()._projected(error, width, layer, unit_key)
        return signal + error.mean(-1, keepdims=True) * (new_sums - old_sums)


def main() -> None:
    spec = read_tables("optical/dfa_threshold", overrides=(), smoke=False, category="experiments")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=spec["seeds"])
    seeds = parser.parse_args().seeds
    setting = {key: spec[key] for key in ("problem", "topology", "protocol", "stop")}
    for matrix, donor, gain in (
        ("optical", "gaussian", 1.0),
        ("gaussian", "optical", 1.0),
        ("gaussian", "gaussian", math.sqrt(2)),
    ):
        feedback = ReplacedRowSums(
            matrix=matrix, error="ternary", threshold=0.1, donor=donor, gain=gain
        )
        algorithm = decentral.SGD(optimizer=optax.adam(4e-4), feedback=feedback)
        result = decentral.simulate(
            algorithm=algorithm, record={"count": 1}, seeds=seeds, **setting
        )
        accuracy = 100 * result.metrics["validation_accuracy"][:, -1]
        print(
            f"{matrix} matrices with {gain:.2f} times the {donor} row sums: {accuracy.mean():.1f}%"
        )
        print(f"  by seed: {accuracy.round(1)}")


if __name__ == "__main__":
    main()
