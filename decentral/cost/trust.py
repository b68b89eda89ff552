"""The accuracy of cost estimates, from their errors on published measurements that were held out of the fit.

``validation/validate_cost.py`` writes these errors to ``errors.json``.
"""

from __future__ import annotations

import json
from functools import cache
from importlib.resources import files
from typing import NamedTuple

import numpy as np

from decentral.cost.step.estimate import Estimate
from decentral.cost.workload.models import Transformer

SHARE = 0.8
"""The intended coverage of a cost estimate's prediction interval, for measurements from sources that were not fitted."""


class Trust(NamedTuple):
    """The accuracy of the cost model for one kind of training, found by comparing it with published measurements.

    Attributes:
        regime: The kind of training, such as "dense, 16 bit".
        sources: The number of publications with measurements of this kind.
        rows: The number of measurements.
        low: The lower end (10% quantile) of a prediction interval for the ratio measured / predicted in a new publication. It is
            None if fewer than three publications are available.
        high: The upper end (90% quantile) of that interval, or None.
        source: The name of the publication if there is exactly one.
    """

    regime: str
    sources: int
    rows: int
    low: float | None
    high: float | None
    source: str = ""

    def __str__(self) -> str:
        if self.low is not None and self.high is not None:
            return (
                f"{self.regime}: 80 % of measurements within {100 * (self.low - 1):+.0f} to {100 * (self.high - 1):+.0f} % "
                f"of the prediction ({self.rows} measurements from {self.sources} sources, cross-validated by source)"
            )
        if self.sources:
            whose = f"one source ({self.source})" if self.source else f"{self.sources} sources"
            return f"{self.regime}: {self.rows} measurements from {whose}, too few for an interval"
        return f"{self.regime}: not validated against any measurement"


EXPOSED = 0.2
"""The largest fraction of a step spent on communication between workers for which DDP's validation on fast networks applies."""
MEASURED_BY = {
    "sgd": "dense",
    "local_sgd": "low communication",
    "diloco": "low communication",
    "sgp": "gossip",
    "alternating_ring": "gossip",
    "dpsgd": "gossip",
}
"""The family of measurements that validates each kind of algorithm. Other kinds have no measurements."""
MEASURED_ON = {
    "dense, 16 bit": ("A100-SXM4-40GB", "A100-SXM4-80GB", "H100-SXM5-80GB", "H200-SXM", "H800-SXM"),
    "dense, 16 bit, V100": ("V100-SXM2-32GB",),
    "dense, 8 bit": ("H100-SXM5-80GB", "H200-SXM", "B200-SXM", "GB200 (per GPU)"),
    "sparse": ("H100-SXM5-80GB", "H800-SXM", "B200-SXM", "B300-SXM", "GB200 (per GPU)"),
    "dense, TPU": ("TPU v4",),
}
"""The devices on which each validation regime was measured. An H800 is an H100 with less NVLink bandwidth."""


def regime_of(device: str, precision: str, sparse: bool) -> str:
    """Return the name of the group of published measurements that resemble a training configuration, such as "dense, 16 bit".

    The cost model's errors on that group show how far its prediction for this configuration can be trusted.

    Args:
        device: The name of the device.
        precision: The number format of the matrix products.
        sparse: Whether the model is a mixture of experts.
    """
    if precision == "nvfp4":
        return "4 bit"
    regime = "sparse" if sparse else "dense, 8 bit" if precision in ("fp8", "mxfp8") else "dense, 16 bit"
    if not sparse and "TPU" in device:
        regime = "dense, TPU"
    elif not sparse and "V100" in device:
        regime = "dense, 16 bit, V100"
    # If the group has no measurement on this device, return a name under which no errors are listed.
    return regime if device in MEASURED_ON[regime] else f"{regime} on {device}"


def gossip(kind: str) -> str:
    """Return the string ``"gossip: <kind>"``, where ``kind`` is the name of a gossip algorithm.

    This string is a key of :func:`known_errors`, which lists how far the cost model is from published measurements.
    """
    return f"gossip: {kind}"


@cache
def known_errors() -> dict[str, dict[str, list[float]]]:
    """Return the cost model's errors, log(predicted / published), on published measurements that were held out of its fit.

    They are grouped first by the kind of training, such as "dense, 16 bit", and then by publication.
    """
    return json.loads(files("decentral.cost").joinpath("errors.json").read_text("utf-8"))


@cache
def trust(regime: str) -> Trust:
    """Return how accurate the cost model is on the published measurements of one kind of training, such as "dense, 16 bit".

    If the measurements come from k >= 3 publications, the result includes an 80% prediction interval for the ratio of measured to
    predicted values. The interval is computed as follows:

    * The known ratios are weighted so that every publication has the same total weight.
    * The ends of the interval are the quantiles of these ratios at q and 1 - q, where q = 0.1 k / (k + 1).

    The factor k / (k + 1) widens the interval, because a new publication may have a larger error than the known ones. For k = 3,
    the interval extends almost to the largest known error.
    """
    errors = known_errors().get(regime, {})
    rows = sum(map(len, errors.values()))
    if len(errors) < 3:
        return Trust(
            regime, len(errors), rows, None, None, next(iter(errors), "") if len(errors) == 1 else ""
        )
    values = np.concatenate([-np.array(one) for one in errors.values()])
    weights = np.concatenate([np.full(len(one), 1 / len(one)) for one in errors.values()])
    order = np.argsort(values)
    reached = (np.cumsum(weights[order]) - weights[order] / 2) / len(errors)
    tail = (1 - SHARE) / 2 * len(errors) / (len(errors) + 1)
    low, high = np.interp([tail, 1 - tail], reached, values[order])
    return Trust(regime, len(errors), rows, float(np.exp(low)), float(np.exp(high)))


def trust_of(kind: str, estimate: Estimate, exposed: float) -> list[Trust]:
    """Return the accuracy of a worker's own step and, if it matters, of the time between workers.

    Args:
        kind: The kind of algorithm, such as "diloco".
        estimate: The step of one worker.
        exposed: The share of the step that is spent on communication between workers.
    """
    model = estimate.model
    method = estimate.method
    if method.optimizer is not None or method.gradient_share < 1:
        own = trust("learned optimizer" if method.optimizer else "feedback alignment")
    elif isinstance(model, Transformer):
        own = trust(regime_of(estimate.machine.device.name, estimate.layout.precision, model.moe is not None))
    else:
        own = trust("not a transformer")
    own = own._replace(regime=f"A worker's own step ({own.regime})")
    family = MEASURED_BY.get(kind, "")
    if family == "dense" and exposed <= EXPOSED:
        return [own]
    between = trust({"dense": gossip("ddp"), "gossip": gossip(kind)}.get(family, family))
    return [own, between._replace(regime="The time between workers")]
