"""What any release has stored opens whole in this one.

``tools/record_format.py`` has recorded a folder for each format, and ``revision_8`` has the same
calls from the first release of format 2. A recording is *whole* if its numbers, models and events
read back unchanged, the commands accept it, its spec still runs, and its work is continued instead
of being computed again.

A result is *outdated* if a later repair concerns its method, or if its call now has other events.
It must then be computed again, and the stored result must stay under ``earlier/``.

The slow tests load every format, but leave the costly checks of old formats to the xslow tests.
"""

import dataclasses
import functools
import json
import os
import shutil
import tempfile
import warnings
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

import decentral
from decentral.errors import InvalidInput, RestartWarning
from decentral.optimizer.meta_parameters import load_meta_parameters
from decentral.storage import formats
from tools import record_format as recorded
from tools.record_format import STORED, Json, command, earlier_facts, folder_facts, result_facts

pytestmark = pytest.mark.filterwarnings("ignore")

LATER_STOP_S = 12.0
ROUNDING = 1e-4
"""The relative difference that another processor may cause in a recomputed number."""
EXPECTED = {
    path.parent.name: json.loads(path.read_text())
    for path in sorted(STORED.glob("*/expected.json"))
}
FORMATS = [f"format_{number}" for number in range(formats.FORMAT + 1)]
PREVIOUS = FORMATS[-2:-1]
RECENT = FORMATS[-2:]
SHOWN = ("run", "grown", "compare", "saved", "live")
"""The types of the finished run folders."""
SWEEPS = ("sweep", "grown_sweep")
UNFINISHED = ("interrupted", "interrupted_compare")
WITHOUT_SPEC = ("compare", "interrupted_compare", "saved")
REMOVED_SETTING = "participants"
"""The recording whose spec needs an upgrade step, so that it can only be read."""


@dataclasses.dataclass(frozen=True)
class Recording:
    """One entry of a format's ``expected.json``. Its name is also that of its folder."""

    release: str
    name: str

    @property
    def is_oldest(self) -> bool:
        """Whether the recording has format 0, of which only the loading is promised."""
        return self.release == FORMATS[0]

    @property
    def expected(self) -> Json:
        return EXPECTED[self.release][self.name]

    @property
    def type(self) -> str:
        return self.expected["type"]

    @property
    def results(self) -> Json:
        return self.expected["results"]

    @property
    def revision(self) -> int:
        return self.expected.get("revision", 0)

    def precedes_a(self, kind: Any) -> bool:
        """Return whether ``CHANGES`` has gained a ``Repair`` or a ``NewDefault`` since then."""
        return any(isinstance(change, kind) for change in formats.CHANGES[self.revision :])

    def spec(self) -> Json:
        """Return the spec of the recorded call, with the defaults of its time."""
        if self.type.startswith("grown"):
            tables = recorded.GROWN_SPEC
            if "sgd" in self.results:  # This study has also gained an edited method.
                edited = {"kind": "sgd", "optimizer": {"kind": "sgd", "learning_rate": 0.1}}
                tables = tables | {"algorithm": [*tables["algorithm"], edited]}
        elif self.type == "sweep":
            tables = recorded.SPECS["gossip"]
        else:
            tables = recorded.SPECS[self.expected.get("spec", self.name)]
        return formats.current_spec(tables, self.revision)


def for_each(
    *types: str, without: str = "", in_ci: Container[str] = RECENT
) -> pytest.MarkDecorator:
    """Run a test for the recordings of some types. The formats outside ``in_ci`` are xslow."""
    cases = [
        pytest.param(
            Recording(release, name),
            id=f"{release}-{name}",
            marks=pytest.mark.slow if release in in_ci else pytest.mark.xslow,
        )
        for release, entries in EXPECTED.items()
        for name, entry in entries.items()
        if entry["type"] in types and name != without
    ]
    return pytest.mark.parametrize("recording", cases)


@pytest.fixture(autouse=True)
def _in_a_copy(request, tmp_path, monkeypatch) -> Iterator[None]:
    """Work in a copy of a recording's files, and without 64-bit mode, as users do."""
    if "recording" in request.fixturenames:
        recording = request.getfixturevalue("recording")
        source = STORED / recording.release
        own_folders = (recording.name, f"interrupted_{recording.name}")
        for path in source.iterdir():
            if path.is_file():
                shutil.copy(path, tmp_path)
            elif path.name in own_folders:
                shutil.copytree(path, tmp_path / path.name)
    monkeypatch.chdir(tmp_path)
    jax.config.update("jax_enable_x64", False)
    with recorded.recorded_rounding():
        yield
    jax.config.update("jax_enable_x64", True)


# -- comparing -------------------------------------------------------------------------------------


def differences(old: Any, new: Any, rtol: float = 0.0, path: str = "") -> list[str]:
    """Describe the places at which ``new`` lacks or changes something that ``old`` has."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if isinstance(old, dict) and isinstance(new, dict):
        found = [f"{path}/{key} is missing" for key in old if key not in new]
        for key in filter(new.__contains__, old):
            found += differences(old[key], new[key], rtol, f"{path}/{key}")
        return found
    if isinstance(old, float) and isinstance(new, int | float):
        is_same = np.isclose(old, new, rtol, atol=rtol / 100, equal_nan=True)
    else:
        is_same = old == new
    return [] if is_same else [f"{path} was {old!s:.60}, and is {new!s:.60}"]


def numbers_of(facts: Json) -> Json:
    return {key: facts[key] for key in ("metrics", "model") if key in facts}


def begins_with(new: Json, old: Json) -> bool:
    """Return whether a result has the evaluations of another one, and perhaps more of them."""
    for metric in ("time_s", "gradients", "bytes", "loss"):
        before = np.array(old["metrics"][metric], float)
        seeds, evaluations = before.shape
        after = np.array(new["metrics"][metric], float)[:seeds, :evaluations]
        # The evaluations after the last checkpoint are computed again.
        if differences(before.tolist(), after.tolist(), ROUNDING / 10):
            return False
    return True


def is_kept_apart(old: Json, folder: str) -> bool:
    """Return whether a result is in ``earlier/``, or in a run that a sweep no longer shows."""
    runs = [manifest.parent for manifest in Path(folder).glob("runs/*/manifest.json")]
    kept = [*earlier_facts(folder).values(), *map(folder_facts, runs)]
    results = [facts for run in kept for facts in run.values()]
    return any(not differences(numbers_of(old), facts) for facts in results)


def contents(folder: str | Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


# -- outdated results ------------------------------------------------------------------------------


@functools.cache
def computed_afresh(spec_json: str | None) -> tuple[Json, Json]:
    """Return the results and the manifest of a spec, or else of the comparison, in a new folder."""
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "fresh")
        if spec_json is None:
            recorded.compare(str(folder))
        else:
            decentral.run(json.loads(spec_json), out=folder, plot=False)
        return folder_facts(folder), json.loads((folder / "manifest.json").read_text())


def fresh_run_of(recording: Recording, stop_s: float | None = None) -> tuple[Json, Json]:
    """Return the results and the manifest that this version computes for a recorded call."""
    if recording.type in (*WITHOUT_SPEC, "trace"):
        return computed_afresh(None)
    spec = recording.spec()
    if stop_s is not None:
        spec["stop"]["time_s"] = stop_s
    if recording.type in SWEEPS:
        spec["algorithm"][0]["optimizer"]["learning_rate"] = recorded.SWEPT_VALUES[0]
    return computed_afresh(json.dumps(spec))


def settings_in(manifest: Json) -> list[Json]:
    """Return the settings of each method of a run, as ``Repair.concerns`` takes them."""
    return [identity["settings"] for identity in manifest["identities"].values()]


def is_repaired(recording: Recording) -> bool:
    """Return whether a later repair concerns the method of a recording."""
    if not recording.precedes_a(formats.Repair):
        return False
    _, manifest = fresh_run_of(recording)
    return any(formats.repairs_since(recording.revision, own) for own in settings_in(manifest))


def is_outdated(recording: Recording) -> bool:
    fresh_results, _ = fresh_run_of(recording)
    # All methods of a recording have the same events.
    fresh, stored = next(iter(fresh_results.values())), next(iter(recording.results.values()))
    return is_repaired(recording) or fresh["trace"]["hash"] != stored["trace"]["hash"]


# -- the recordings --------------------------------------------------------------------------------


@pytest.mark.slow
def test_every_format_is_recorded():
    assert EXPECTED.keys() >= set(FORMATS), (
        "Record the new format with: python -m tools.record_format"
    )


def test_a_recorded_format_is_never_overwritten(tmp_path):
    with pytest.raises(FileExistsError, match="raise FORMAT"):
        recorded.record(tmp_path)
    assert not contents(tmp_path)


@pytest.mark.xslow
def test_the_tool_records_everything_that_the_newest_format_has(tmp_path):
    recorded.record(tmp_path / "new")
    entries = json.loads((tmp_path / "new" / "expected.json").read_text())
    assert entries.keys() >= EXPECTED[FORMATS[-1]].keys()


# -- reading ---------------------------------------------------------------------------------------


@for_each(*SHOWN, *SWEEPS, *UNFINISHED, in_ci=EXPECTED)
def test_results_load_unchanged_and_no_file_changes(recording):
    before = contents(recording.name)
    assert not differences(recording.results, folder_facts(recording.name))
    assert not differences(recording.expected.get("earlier", {}), earlier_facts(recording.name))
    assert contents(recording.name) == before


@for_each(*SHOWN, *SWEEPS)
def test_tables_plots_and_commands_accept_the_folder(recording):
    results = decentral.load(recording.name)
    assert results.table()
    assert results.plot("loss")
    assert command("compare", recording.name)
    if recording.type not in SWEEPS:
        assert command("trace", recording.name)
        assert command("report", recording.name)


@for_each("run", without=REMOVED_SETTING)
def test_stored_spec_runs_again_with_the_same_numbers(recording):
    decentral.run(f"{recording.name}/spec.toml", out="again", plot=False)
    again = folder_facts("again")
    assert again.keys() == recording.results.keys()
    has_new_defaults = recording.precedes_a(formats.NewDefault)
    if not recording.is_oldest and not has_new_defaults and not is_outdated(recording):
        for name, stored in recording.results.items():
            assert not differences(numbers_of(stored), again[name], ROUNDING)


@pytest.mark.slow
def test_spec_with_a_removed_setting_gets_the_upgrade_step():
    with pytest.raises(InvalidInput, match=r"FedAvg\(clients=k\).*Federated\(concurrency=k"):
        decentral.run(STORED / "format_0" / REMOVED_SETTING / "spec.toml", out="again")


@for_each("saved")
def test_saved_baseline_can_be_paired_with_a_new_run(recording):
    (stored,) = decentral.load(recording.name).values()
    new = recorded.simulate()
    assert stored.info["problem_hash"] == new.info["problem_hash"]
    if not is_outdated(recording):
        assert list(stored.info["trace_hash"]) == list(new.info["trace_hash"])


@for_each("trace", in_ci=FORMATS)
def test_trace_loads_and_replays(recording):
    trace = decentral.Trace.load("trace.npz")
    assert not differences(recording.expected["trace"], recorded.trace_facts(trace))
    assert command("trace", "trace.npz")
    model = result_facts(recorded.replay(trace))["model"]
    if not is_repaired(recording):
        assert not differences(recording.expected["replay"], model, ROUNDING)


@for_each("live", in_ci=PREVIOUS)
def test_live_run_can_be_verified(recording):
    try:
        verdict = command("verify", recording.name)
    except RuntimeError as error:
        # The command compares bits, which depend on the processor and on the compiler's flags.
        if "DIFFERS" not in str(error):
            raise
        verdict = str(error)
    assert "gossip" in verdict


@for_each("meta", in_ci=FORMATS)
def test_meta_parameters_load_unchanged(recording):
    path = f"{recording.name}/meta_parameters.npz"
    with np.load(path) as arrays:
        for layer, (weight, bias) in enumerate(load_meta_parameters(path).layers):
            np.testing.assert_array_equal(weight, arrays[f"w{layer}"])
            np.testing.assert_array_equal(bias, arrays[f"b{layer}"])


@for_each("cluster", in_ci=PREVIOUS)
@pytest.mark.parametrize("name", ["cost", "plan"])
def test_cluster_file_is_priced_with_all_stored_json_keys(recording, name):
    decentral.load_cluster("three_sites.toml")
    stored = json.loads(Path(f"{name}.json").read_text())
    printed = json.loads(command(name, *recorded.COST_ARGUMENTS))
    assert printed["format"] == formats.FORMAT
    # The values are estimates, whose changes the snapshots of tests/cost show.
    assert not [found for found in differences(stored, printed) if found.endswith("is missing")]


# -- continuing ------------------------------------------------------------------------------------


def continue_work(
    recording: Recording, call: Callable[[], Any], stop_s: float | None = None
) -> bool:
    """Make a call on a recording's folder, and check what has become of the stored results.

    ``stop_s`` is the stop that the call requests, if that is not the recorded one.

    Returns:
        Whether the call had to reuse the stored work, which the caller then checks.
    """
    folder = recording.name
    if recording.is_oldest:
        assert_nothing_is_lost(recording, call)
        return False
    if is_outdated(recording):
        call()
        fresh_results, _ = fresh_run_of(recording, stop_s)
        shown = folder_facts(folder).values()
        for fresh in fresh_results.values():
            assert any(begins_with(new, fresh) for new in shown), "A result was not recomputed."
        for name, old in recording.results.items():
            assert is_kept_apart(old, folder), f"The outdated {name} was not kept."
        return False
    with warnings.catch_warnings(action="error", category=RestartWarning):
        call()
    shown = folder_facts(folder).values()
    for name, old in recording.results.items():
        assert any(begins_with(new, old) for new in shown), f"The stored {name} was replaced."
    return True


def assert_nothing_is_lost(recording: Recording, call: Callable[[], Any]) -> None:
    """Check that a call keeps the stored results somewhere, or is refused and changes nothing."""
    folder = recording.name
    before = contents(folder)
    try:
        call()
    except InvalidInput:
        assert contents(folder) == before
        return
    shown = folder_facts(folder).values()
    for name, old in recording.results.items():
        is_shown = any(begins_with(new, old) for new in shown)
        assert is_shown or is_kept_apart(old, folder), f"The stored {name} is lost."


def assert_only_the_rest_was_computed(recording: Recording, evaluations: list) -> None:
    """Check that a call has finished an interrupted run, and computed nothing of a finished one."""
    if recording.type != "interrupted":
        assert not evaluations
        return
    (new,) = folder_facts(recording.name).values()
    (uninterrupted,) = Recording(recording.release, recording.expected["spec"]).results.values()
    assert 0 < len(evaluations) < len(new["metrics"]["loss"][0])
    assert not differences(uninterrupted["model"], new["model"], ROUNDING)


@for_each("run", "grown", "interrupted", without=REMOVED_SETTING, in_ci=FORMATS)
def test_repeated_run_reuses_the_stored_work(recording):
    evaluations = []
    options = {"out": recording.name, "plot": False, "callback": evaluations.append}
    if continue_work(recording, lambda: decentral.run(recording.spec(), **options)):
        assert_only_the_rest_was_computed(recording, evaluations)


@for_each("interrupted", in_ci=FORMATS)
def test_interrupted_run_resumes_from_its_checkpoint(recording):
    evaluations = []
    options = {"plot": False, "callback": evaluations.append}
    if continue_work(recording, lambda: decentral.resume(recording.name, **options)):
        assert_only_the_rest_was_computed(recording, evaluations)


@for_each("run", "grown", *SWEEPS)
def test_finished_work_continues_to_a_later_stop(recording):
    extend = functools.partial(decentral.resume, recording.name, stop=LATER_STOP_S, plot=False)
    if continue_work(recording, extend, LATER_STOP_S):
        for result in decentral.load(recording.name).values():
            assert result.metrics["time_s"][0, -1] == pytest.approx(LATER_STOP_S)


@for_each("compare", "interrupted_compare")
def test_repeated_comparison_reuses_the_finished_methods(recording):
    evaluations = []
    options = {"callback": evaluations.append}
    if continue_work(recording, lambda: recorded.compare(recording.name, **options)):
        unfinished = {"ours"} if recording.type in UNFINISHED else set()
        assert {evaluation.name for evaluation in evaluations} == unfinished


@for_each(*SWEEPS)
def test_sweep_gains_a_value_and_keeps_its_runs(recording):
    runs_before = contents(Path(recording.name, "runs"))
    axes = {recorded.SWEPT_KEY: recorded.SWEPT_VALUES}
    sweep = functools.partial(decentral.sweep, recording.spec(), axes, out=recording.name)
    if continue_work(recording, sweep):
        assert runs_before.items() <= contents(Path(recording.name, "runs")).items()
        assert len(decentral.load(recording.name)) == len(recorded.SWEPT_VALUES)


@for_each("saved")
def test_saved_result_continues_in_python(recording):
    (stored,) = decentral.load(recording.name).values()
    try:
        longer = recorded.simulate(LATER_STOP_S, resume_from=stored)
    except InvalidInput:
        if not recording.is_oldest and not is_outdated(recording):
            raise
    else:
        assert begins_with(result_facts(longer), *recording.results.values())


@for_each("meta", in_ci=PREVIOUS)
def test_interrupted_meta_training_resumes(recording):
    folder = f"interrupted_{recording.name}"
    before = contents(folder)
    try:
        command("resume", folder)
    except RuntimeError:
        if not recording.is_oldest:
            raise
        assert contents(folder) == before
        return
    with np.load(f"{folder}/history.npz") as arrays:
        history = recorded.as_json(dict(arrays))
    uninterrupted = recording.expected["history"]
    assert all(len(history[name]) == len(values) for name, values in uninterrupted.items())
    flags = json.loads(Path(folder, "manifest.json").read_text())["flags"]["XLA_FLAGS"]
    if flags != os.environ.get("XLA_FLAGS", ""):
        # This difference of two nearly equal losses magnifies the rounding of other compiler flags.
        uninterrupted = dict(uninterrupted)
        del uninterrupted["gradient_norm"]
    if not recording.precedes_a(formats.Repair):
        assert not differences(uninterrupted, history, ROUNDING)
