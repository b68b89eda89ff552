"""Jobs of real processes in which a rank dies, fails, exits early or is stopped."""

import shutil

import numpy as np
import pytest

import decentral
from decentral.storage import folder as folders
from decentral.storage.manifest import Manifest
from tests.helpers.ranks import run_ranks
from tests.ranks.failing_job import SPEC

pytestmark = pytest.mark.slow
JOB = ["-m", "tests.ranks.failing_job"]


@pytest.mark.xslow
def test_a_killed_run_resumes_on_other_numbers_of_ranks(tmp_path):
    folder = tmp_path / "run"
    survivor, victim = run_ranks(2, [*JOB, "die", folder], check=False)
    assert (survivor.returncode, victim.returncode) == (1, -9), survivor.stderr
    assert "Rank 1 has died" in survivor.stderr
    assert f"decentral resume {folder}" in survivor.stderr
    assert Manifest.read(folder).status == "failed"
    # The second checkpoint is complete, and the third has only the shard of rank 0.
    assert len(list(folder.glob("checkpoint/*.shard"))) == 3

    damaged = shutil.copytree(folder, tmp_path / "damaged")
    next(damaged.glob("checkpoint/*-1.shard")).unlink()
    with pytest.raises(decentral.InvalidInput, match="missing or damaged"):
        decentral.resume(damaged)
    folders.write_arrays(
        damaged / "checkpoint/gossip.npz", {"shards": np.array(["./../../metrics.npz"])}
    )
    with pytest.raises(decentral.InvalidInput, match="does not name a shard"):
        decentral.resume(damaged)
    suffix = next(damaged.glob("checkpoint/*-0.shard")).name.removeprefix("gossip")
    folders.write_arrays(damaged / "checkpoint/gossip.npz", {"shards": np.array([suffix, suffix])})
    with pytest.raises(decentral.InvalidInput, match="twice"):
        decentral.resume(damaged)

    stopped = run_ranks(3, [*JOB, "resume", folder], check=False)
    output = "".join(process.stderr for process in stopped)
    assert [process.returncode for process in stopped] == [143] * 3, output
    assert output.count("Stopped by SIGTERM") == 1
    assert Manifest.read(folder).status == "interrupted"
    assert len(list((folder / "earlier" / "1").glob("*.shard"))) == 3

    evaluations = []
    (resumed,) = decentral.resume(folder, plot=False, callback=evaluations.append)
    assert len(evaluations) <= 5
    assert not list(folder.glob("*.shard")) + list(folder.glob("checkpoint/*.shard"))
    longer = {"stop": {"time_s": 30.0}, "record": {"count": 15}, "executor": "sequential"}
    (whole,) = decentral.run(SPEC, out=tmp_path / "whole", plot=False, **longer)
    np.testing.assert_equal(resumed.model(), whole.model())
    np.testing.assert_array_equal(resumed.metrics["loss"], whole.metrics["loss"])


@pytest.mark.parametrize(
    ("statement", "status", "message"),
    [
        ("1 / 0", 1, "ZeroDivisionError"),
        ("sys.exit()", 1, "Rank 1 has exited"),
        ("raise KeyboardInterrupt", 130, "Interrupted."),
    ],
)
def test_one_rank_ends_all_with_one_message(statement, status, message):
    script = f"""
import multiprocessing, sys, time
from decentral import ranks
from decentral._internal.ranks import barrier
ranks.initialize()
if ranks.rank() == 1:
    # A data loader terminates its forked workers, which must not stop the job.
    context = multiprocessing.get_context("fork")
    started = context.Event()
    child = context.Process(target=lambda: (started.set(), time.sleep(60)))
    child.start()
    started.wait()
    child.terminate()
    child.join()
    {statement}
barrier("the end")
"""
    processes = run_ranks(2, ["-W", "ignore", "-c", script], check=False)
    output = "".join(process.stderr for process in processes)
    assert [process.returncode for process in processes] == [status] * 2, output
    assert output.count(message) == 1
