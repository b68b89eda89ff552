"""Whatever a call reuses from a recorded folder equals a fresh run, and right work is reused.

``tests/data/stored/faults`` has folders in which released versions have stored wrong results. Those
whose names begin with ``grown`` have since received further calls from the release of revision 8.
Like all recordings, they are never written again.
"""

import json
import re
import shutil
import warnings
from collections.abc import Iterator
from pathlib import Path

import jax
import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.storage import batches, faults, sweep_record
from decentral.storage.formats import Fault
from decentral.storage.manifest import Manifest
from decentral.storage.methods import readable_methods
from tools.record_format import STORED, recorded_rounding

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

ROUNDING = 1e-4
"""The relative difference that another processor may cause in a recomputed number."""
WRONG = {
    "sequential": (Fault.MERGED_SEQUENTIAL, r"message_bits = 8"),
    "grown_sequential": (Fault.MERGED_SEQUENTIAL, r"gossip.*message_bits = 8"),
    "quorum": (Fault.MIXED_QUORUMS, r"quorum = 2"),
    "quorum_search": (Fault.MIXED_QUORUMS, r"fedbuff"),
    "time_units": (Fault.FIRST_TIME_UNIT, r"a2cid2"),
    "saved_time_units": (Fault.FIRST_TIME_UNIT, r"a2cid2"),
    "listed_times": (Fault.UNLISTED_TIMES, r"gossip"),
    "message_bits": (Fault.IGNORED_MESSAGE_BITS, r"gossip"),
    "grown_message_bits": (Fault.IGNORED_MESSAGE_BITS, r"gossip"),
    "row_numbers": (Fault.ROW_NUMBERS, r"gossip"),
    "grown_row_numbers": (Fault.ROW_NUMBERS, r"gossip"),
    "rounds": (Fault.FIRST_GRAPH, r"msda"),
    "problem_code": (Fault.FIRST_PROBLEM, r"seed = 1"),
}
"""The fault of each folder, and a pattern for the names of its wrong results."""
ONLY_LOADED = ("saved_time_units", "problem_code")
"""The folders that do not describe their whole call."""
WITH_SPEC = [
    f"{path.parent.name}/{name}"
    for path in sorted(STORED.glob("*/expected.json"))
    for name, entry in json.loads(path.read_text()).items()
    if entry["type"] in ("run", "grown", "interrupted", "sweep", "grown_sweep")
    if path.parent.name != "format_0"  # Its specs need upgrade steps.
]


@pytest.fixture(autouse=True)
def _as_a_user(tmp_path, monkeypatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    shutil.copy(STORED / "faults" / "samples.csv", tmp_path)
    with jax.enable_x64(False), recorded_rounding():
        yield


def copy_of(recording: str) -> Path:
    return shutil.copytree(STORED / recording, Path("stored"))


def flagged(folder: Path) -> dict[Fault, set[str]]:
    """Return the results of which loading a folder warns, by the fault."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        decentral.load(folder)
    return {
        fault: set(match[1].split("; "))
        for fault in Fault
        for warning in caught
        if (match := re.search(rf"{fault.value}: (.*)\. To compute", str(warning.message)))
    }


def repeat_call(stored: Path, out: Path) -> None:
    """Make the latest call of a folder again, in that folder or in another one."""
    if sweep_record.is_sweep(stored):
        record = sweep_record.read(stored)
        decentral.sweep(record["source"], points=[run["set"] for run in record["runs"]], out=out)
    elif source := Manifest.read(stored).source:
        decentral.run(source, out=out, plot=False)
    else:
        networks = [nx.cycle_graph(4), nx.cycle_graph(4)]
        for network, speed in zip(networks, (1.0, 2.0), strict=True):
            nx.set_node_attributes(network, speed, "speed")
            nx.set_edge_attributes(network, 0.01, "latency_s")
        decentral.compare(
            decentral.problem.quadratic(n=4, d=2),
            {"sites": networks},
            {"a2cid2": decentral.A2CiD2(0.05), "gossip": decentral.Gossip(0.05)},
            seeds=2,
            stop=8.0,
            record={"count": 2},
            out=out,
        )


def assert_equals_a_fresh_run(folder: Path, evaluations: slice = slice(None)) -> None:
    repeat_call(folder, Path("fresh"))
    shown, fresh = decentral.load(folder), decentral.load("fresh")
    assert list(shown.keys()) == list(fresh.keys())
    for name, result in fresh.items():
        assert shown[name].info.get("tuned") == result.info.get("tuned")
        for metric, values in result.metrics.items():
            stored = shown[name].metrics[metric][:, evaluations]
            np.testing.assert_allclose(
                stored, values[:, evaluations], ROUNDING, 1e-7, err_msg=f"{name}: {metric}"
            )


def computations(folder: Path) -> dict[str, float]:
    """Return the wall time of each result, which tells two computations apart."""
    return {name: result.wall_s["run"] for name, result in decentral.load(folder).items()}


@pytest.mark.sample("revision_8/gossip", "revision_8/grown_sweep")
@pytest.mark.parametrize("recording", WITH_SPEC)
def test_reused_work_equals_a_fresh_run(recording):
    folder = copy_of(recording)
    assert not flagged(folder)
    repeat_call(folder, folder)
    # A study that has gained a later stop keeps the earlier evaluation times.
    assert_equals_a_fresh_run(folder, slice(-1, None) if "grown" in recording else slice(None))


@pytest.mark.parametrize("name", WRONG)
def test_loading_warns_of_exactly_the_wrong_results(name):
    folder = copy_of(f"faults/{name}")
    fault, pattern = WRONG[name]
    wrong = {each for each in computations(folder) if re.search(pattern, each)}
    assert wrong
    assert flagged(folder) == {fault: wrong}


@pytest.mark.sample(
    "sequential", "grown_sequential", "quorum", "listed_times", "message_bits", "grown_row_numbers"
)
@pytest.mark.parametrize("name", [name for name in WRONG if name not in ONLY_LOADED])
def test_only_wrong_results_are_computed_again_and_they_are_kept(name):
    folder = copy_of(f"faults/{name}")
    fault, pattern = WRONG[name]
    before = computations(folder)
    wrong = {each for each in before if re.search(pattern, each)}
    repeat_call(folder, folder)
    after = computations(folder)
    assert {each for each in before if after[each] != before[each]} == wrong
    assert not flagged(folder)
    assert_equals_a_fresh_run(folder)

    backups = [path.parent for path in folder.rglob("earlier/*/manifest.json")]
    kept = [computations(backup).values() for backup in backups if fault in flagged(backup)]
    assert {before[each] for each in wrong} <= set().union(*kept)

    repeat_call(folder, folder)
    assert computations(folder) == after


def test_a_finished_sweep_is_reused_in_x64_mode():
    folder = copy_of("faults/sequential")
    before = computations(folder)
    _, pattern = WRONG["sequential"]
    with jax.enable_x64(True):
        repeat_call(folder, folder)
    after = computations(folder)
    changed = {name for name in before if after[name] != before[name]}
    assert changed == {name for name in before if re.search(pattern, name)}


def test_loading_searches_the_points_of_a_sweep_once():
    folder = copy_of("faults/sequential")
    batches._varies.cache_clear()
    decentral.load(folder)
    searches = batches._varies.cache_info()
    assert searches.misses == 1
    assert searches.hits


def test_only_networks_give_the_trials_of_a_search_unequal_time_units():
    method = readable_methods(STORED / "faults" / "time_units")[0]
    networks = dict(method.identity.settings)
    one_speed = {"cluster.speeds": "1 items"}
    family = {"graph.0.name": "erdos_renyi"}
    for changes, expected in (
        ({}, True),
        (one_speed, True),
        (family, True),
        (one_speed | family, False),
    ):
        assert faults._may_have_speeds_per_seed(networks | changes) == expected


@pytest.mark.xslow
def test_new_seeds_are_not_joined_to_wrong_ones():
    folder = copy_of("faults/quorum")
    decentral.resume(folder, seeds=2, plot=False)
    assert not flagged(folder)
    assert_equals_a_fresh_run(folder)


@pytest.mark.xslow
def test_a_result_of_a_deleted_batch_may_be_wrong():
    folder = copy_of("faults/grown_sequential")
    for call in sweep_record.read(folder)["earlier"]:
        for run in call["runs"]:
            shutil.rmtree(folder / "runs" / run["id"])
    # The added method has all its final states, so it was never in a batch.
    unknown = {name for name in computations(folder) if "gossip" in name}
    assert flagged(folder) == {Fault.MERGED_SEQUENTIAL: unknown}
    repeat_call(folder, folder)
    assert not flagged(folder)
    assert_equals_a_fresh_run(folder)


def test_a_merged_run_outside_its_sweep_may_be_wrong():
    first = sweep_record.read(STORED / "faults" / "sequential")["runs"][0]
    folder = copy_of(f"faults/sequential/runs/{first['id']}")
    assert flagged(folder) == {Fault.MERGED_SEQUENTIAL: {"gossip"}}
