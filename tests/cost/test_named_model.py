"""A cluster that names a model gives a run that model's sizes and times."""

import pytest

import decentral as d
from decentral import problem, topology
from decentral.workload.config import model_from
from tests.helpers.errors import raises_invalid

ADAM = {"kind": "adam", "learning_rate": 0.05}


@pytest.mark.parametrize(
    ("name", "parameters"), [("125m", 125e6), ("1b", 1e9), ("7B", 7e9), ("0.4t", 4e11)]
)
def test_a_size_names_a_model(name, parameters):
    assert model_from(name).parameters == pytest.approx(parameters, rel=0.04)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "bytes_each", "passes"), [(None, 2, 2 * 7 / 8), ("int8", 1, 2 * 7 / 8)]
)
def test_a_run_has_the_seconds_bytes_and_cost_of_the_large_model(compressor, bytes_each, passes):
    cluster = d.load_cluster("a40_25gbe", model="1b", batch=64, compute={"kind": "constant"})
    algorithm, size = (
        d.DiLoCo(ADAM, local_steps=5, compressor=compressor),
        bytes_each * model_from("1b").parameters,
    )
    gradient_s = d.cost.price(algorithm, cluster).compute_s
    round_s = 5 * gradient_s + passes * size / 3.125e9
    result = d.simulate(
        problem.quadratic(n=8, d=4),
        topology.named("ring", n=8),
        algorithm,
        d.Rounds(),
        cluster=cluster,
        stop=10.001 * round_s,
    )
    assert result.trace.time_s[-1] == pytest.approx(10 * round_s, rel=1e-4)
    assert result.metrics["bytes"][0, -1] == pytest.approx(10 * 8 * passes * size, rel=1e-4)
    assert result.metrics["suboptimality"][0, -1] < result.metrics["suboptimality"][0, 0] / 2
    cost = result.info["cost"]
    assert cost["tokens"] == pytest.approx(50 * 8 * 64 * 2048)
    assert cost["overhead"] == pytest.approx(1 - 5 * gradient_s / round_s, abs=1e-3)
    assert cost["device_hours"] == pytest.approx(32 * 10.001 * round_s / 3600)
    assert 0.3 * 0.366 < cost["kwh"] / cost["device_hours"] < 0.366  # 1.22 x 300 W under load
    with raises_invalid("topology.n", 8, got=4):
        d.simulate(
            problem.quadratic(n=4, d=4),
            topology.named("ring", n=4),
            algorithm,
            d.Rounds(),
            cluster=cluster,
            stop=1.0,
        )
