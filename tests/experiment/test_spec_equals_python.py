"""A spec and the same words in Python give the same events, whatever their precision."""

import json

import jax
import numpy as np
import pytest

import decentral
from decentral.problem import PROBLEMS

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::decentral.RunWarning")]
SMALL = {
    "language_model": {"width": 8, "layers": 1, "heads": 1, "sequence_length": 8},
    "image_classifier": {"data": "digits"},
}
SHARED = {
    "topology": {"kind": "ring", "n": 3},
    "cluster": {"links": {"bandwidth_bytes_per_s": 2e5}},
    "stop": {"kind": "gradients", "gradients": 3},
    "record": {"count": 1, "evaluate": False},
}


@pytest.mark.sample("quadratic", "csv", "mlp")
@pytest.mark.parametrize("kind", PROBLEMS)
def test_the_trace_hash_is_the_same_for_every_built_in_problem(kind, tmp_path):
    rows = np.random.default_rng(0).integers(2, size=(30, 3))
    np.savetxt(tmp_path / "csv", rows, "%d", ",", header="a,b,label", comments="")
    np.savetxt(tmp_path / "libsvm", rows, "%d 1:%d 2:%d")
    problem = {"kind": kind} | SMALL.get(kind, {})
    if kind in ("csv", "libsvm"):
        problem["path"] = str(tmp_path / kind)
    algorithm = {"kind": "sgd", "optimizer": 0.01}
    with jax.enable_x64(False):
        (of_spec,) = decentral.run(
            {"name": "a", "problem": problem, "algorithm": algorithm} | SHARED
        )
        of_python = decentral.simulate(problem, algorithm=algorithm, **SHARED)
    assert of_spec.info["trace_hash"] == of_python.info["trace_hash"]
    assert of_spec.info["message_bits"] == 32


@pytest.mark.parametrize(("chosen", "bits"), [({}, 32), ({"dtype": "float64"}, 64)])
def test_a_run_folder_states_both_precisions(chosen, bits, tmp_path):
    problem = {"kind": "quadratic", "d": 10} | chosen
    spec = {"name": "a", "problem": problem, "algorithm": {"kind": "gossip"}} | SHARED
    decentral.run(spec, out=tmp_path / "run")
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())["algorithms"]["gossip"]
    assert (summary["dtype"], summary["message_bits"]) == ("float64", bits)
    assert summary["message_bytes"] == 10 * bits / 8
