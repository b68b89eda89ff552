"""A script on two real ranks prints, logs and writes once, and is stopped if the
ranks' inputs differ.
"""

import json

import numpy as np
import pytest

import decentral
from decentral._internal.addresses import free_port
from tests.helpers.ranks import run_ranks
from tests.ranks import job_script

pytestmark = pytest.mark.slow

OWN_CONNECTION = """
import os
import decentral
import jax

jax.config.update("jax_cpu_collectives_implementation", None)  # Gloo needs a host name that resolves.
jax.distributed.initialize(f"127.0.0.1:{os.environ['MASTER_PORT']}", 2, int(os.environ["RANK"]))
decentral.ranks.initialize()
jax.numpy.zeros(1)
assert "--xla_gpu_shard_autotuning=false" in os.environ["XLA_FLAGS"]
print(decentral.ranks.rank(), jax.process_count())
"""  # noqa: E501


@pytest.mark.xslow
def test_a_script_runs_on_two_ranks(tmp_path):
    (tmp_path / "spec.toml").write_text(job_script.SPEC)
    first, second = run_ranks(2, [job_script.__file__], cwd=tmp_path)
    reports = [json.loads((tmp_path / f"report_{rank}.json").read_text()) for rank in range(2)]

    assert "run folder  runs/small-001" in first.stdout
    assert not second.stdout
    for text in ("GridEdgeWarning", "s simulated"):
        assert text in first.stderr
        assert text not in second.stderr
    assert "the script's own warning" in second.stderr

    written = [set(report.pop("written")) for report in reports]
    assert {"own.csv", "saved/manifest.json", "runs/small-001/tuning.json"} <= written[0]
    assert not written[0] & written[1]
    assert [path.name for path in (tmp_path / "runs").iterdir()] == ["small-001"]

    for report in reports:
        for expected, message in report.pop("errors").items():
            assert expected in message
    # The times are only equal if the ranks share the measured time of a gradient.
    assert reports[0] == reports[1]
    assert reports[0]["status"] == 0
    assert len((tmp_path / "own.csv").read_text().splitlines()) == 1 + reports[0]["evaluations"]

    np.testing.assert_array_equal(
        decentral.load(tmp_path / "saved")[0].model(), reports[0]["model"]
    )
    folder = tmp_path / "runs" / "small-001"
    assert decentral.load(folder)[0].metrics["time_s"][0, -1] == 6.0
    assert json.loads((folder / "manifest.json").read_text())["ranks"] == 2


def test_a_script_can_initialize_jax_distributed_itself(tmp_path):
    # As with a GPU plug-in, the ranks then set a flag, which XLA would reject if it
    # no longer knew it.
    (tmp_path / "jax_plugins").mkdir()
    processes = run_ranks(2, ["-c", OWN_CONNECTION], cwd=tmp_path)
    assert [process.stdout.split() for process in processes] == [["0", "2"], ["1", "2"]]


def test_the_coordinator_of_a_real_job_is_bound_to_its_address():
    script = """
import psutil, decentral
decentral.ranks.initialize()
print(*{socket.laddr.ip for socket in psutil.Process().net_connections() if socket.status == "LISTEN"})
"""  # noqa: E501
    address = f"localhost:{free_port('127.0.0.1')}"
    first, _ = run_ranks(2, ["-c", script], env={"JAX_COORDINATOR_ADDRESS": address})
    assert {ip.removeprefix("::ffff:") for ip in first.stdout.split()} == {"127.0.0.1"}
