"""Tables and Gantt charts show what outages do to a run."""

import json

import numpy as np
import pytest

import decentral
from decentral.analysis import mean_interval
from decentral.cli.main import main
from decentral.plotting import gantt_figure
from decentral.plotting.gantt import chart_of
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow
PROBLEM = decentral.problem.quadratic(n=3, d=250)


@pytest.mark.parametrize("method", [decentral.DiLoCo(0.01, local_steps=4), decentral.SGD(0.01)])
def test_a_chart_tells_a_crash_a_download_and_waiting_apart(method, tmp_path):
    cluster = {"compute": 0.5, "links": {"nic_bytes_per_s": 1e3}, "faults": {"down": [[1, 10, 30]]}}
    result = decentral.simulate(PROBLEM, "complete", method, cluster=cluster, stop=60.0)
    bars = {lane.label: lane.bars for lane in chart_of(result.trace).lanes}
    down, download = bars["down"], bars["downloading the state"]
    assert down.worker.tolist() == download.worker.tolist() == [1]
    assert down.start_s[0] == pytest.approx(10, abs=2.4)  # An all-reduce shows only whole steps.
    assert 30 <= down.end_s[0] < 36
    assert down.end_s[0] == pytest.approx(download.start_s[0])
    assert download.end_s[0] - download.start_s[0] >= 1
    waiting = bars["waiting"]
    middle_s = download.end_s[0] - 1e-3
    is_waiting = (waiting.start_s < middle_s) & (middle_s < waiting.end_s)
    assert waiting.worker[is_waiting].tolist() == [0, 2]
    computing = bars["computing"].where(bars["computing"].worker == 1)
    assert not ((computing.end_s > down.start_s + 1e-6) & (computing.start_s < middle_s)).any()
    assert 1 not in waiting.worker[(waiting.start_s < 20) & (waiting.end_s > 20)]
    assert gantt_figure(result, from_s=25.0, until_s=45.0).axes[0].get_xlim() == (25, 45)
    with raises_invalid("from_s", 60):
        gantt_figure(result, from_s=70.0)
    result.trace.save(tmp_path / "trace.npz")
    arguments = ["trace", str(tmp_path / "trace.npz"), "--from", "25", "--until", "45"]
    assert main(arguments) == 2
    assert main([*arguments, "--gantt", str(tmp_path / "chart.svg")]) == 0
    assert "From 25 to 45 s" in (tmp_path / "chart.svg").read_text()


@pytest.mark.parametrize("until_s", [11.5, 30.0])
def test_a_straggler_is_not_down(until_s):
    cluster = {"speeds": [1, 1, 0.2], "links": {"nic_bytes_per_s": 4e3}}
    cluster["faults"] = {"down": [[1, 10.0, until_s]]}
    method = decentral.SGD(0.01), decentral.AllReduce(first=2)
    result = decentral.simulate(PROBLEM, "complete", *method, cluster=cluster, stop=40.0)
    (down,) = (lane.bars for lane in chart_of(result.trace).lanes if lane.label == "down")
    assert down.worker.tolist() == [1]


def test_throughput_and_goodput_have_the_interval_of_the_seeds():
    cluster = {"model": "125m", "hardware": {"device": "A40"}, "links": {"nic_bytes_per_s": 1e10}}
    cluster["faults"] = {"crash_every_s": 10.0, "down_s": 5.0}
    runs = decentral.compare(PROBLEM, "ring", ["gossip"], cluster=cluster, stop=20.0, seeds=3)
    (result,) = runs
    mean, half_width = mean_interval(result.metrics["gradients"][:, -1])
    (row,) = json.loads(runs.table(format="json"))
    for key in ("tokens_per_s", "mfu", "goodput"):
        np.testing.assert_allclose(row[f"{key}_half_width"] / row[key], half_width / mean)
        assert "±" in runs.table([key]).splitlines()[2]
        assert f"{key}_half_width" in runs.table([key], format="csv")
