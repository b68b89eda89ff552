"""The planner's decisions, on records of stored work and without any run."""

import dataclasses

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.experiment.study.account import line_on_reuse, phrases_of
from decentral.experiment.study.plan import after_search, plan_of
from decentral.experiment.study.records import Request, Version, Wanted
from decentral.storage.extent import Extent
from tests.helpers.errors import raises_invalid

TRIALS = {"tuning_seeds": (9,), "tuning_stop": {"time_s": 8.0}}


def extent(seeds=2, stop=8.0, **trials):
    seeds = tuple(range(seeds)) if isinstance(seeds, int) else seeds
    return Extent(seeds, {"time_s": stop}, **trials)


def stored(name="ours", seeds=2, stop=8.0, **fields):
    own = extent(seeds, stop, **(TRIALS if fields.get("n_trials") else {}))
    return Version(name, name, name, own, **{"state_groups": [own.seeds]} | fields)


@dataclasses.dataclass
class Answers:
    """Evidence by which a version fits its namesake, except as the fields say."""

    obstacles: dict = dataclasses.field(default_factory=dict)
    unlike: tuple = ()
    renamed: tuple = ()
    other_inputs: dict = dataclasses.field(default_factory=dict)
    other_scores: tuple = ()
    unfinished_searches: tuple = ()
    damaged: tuple = ()
    rescored: tuple = ()
    misaligned: tuple = ()
    examined: list = dataclasses.field(default_factory=list)

    def shared_differences(self, name, version):
        return self.other_inputs.get(version, [])

    def resembles(self, name, version):
        return version not in self.unlike and (version.name == name or version in self.renamed)

    def obstacle(self, name, version):
        self.examined += [version] * (version not in self.examined)
        is_same = version.name == name or version in self.renamed
        return self.obstacles.get(version, "" if is_same else "edited")

    def has_same_trials(self, name, version):
        return version not in self.other_scores and version.name == name

    def has_whole_search(self, name, version):
        return version not in self.unfinished_searches

    def is_intact(self, version):
        return version not in self.damaged

    def is_rescored(self, version):
        return version in self.rescored

    def aligned(self, name, leading, version):
        if version in self.misaligned:
            return set(), "its seeds have other evaluation times"
        return set(version.extent.seeds), ""


def plan(versions, seeds=2, stop=8.0, answers=None, names=("ours",), method=None, **options):
    methods = [Wanted(name, name, name, **(method or {})) for name in names]
    own = extent(seeds, stop, **(TRIALS if methods[0].is_tuned else {}))
    return plan_of(Request("study", methods, own, **options), versions, answers or Answers())


def fates(decided, name="ours"):
    return [(group.action, group.seeds, group.source) for group in decided.methods[name].groups]


def line(decided):
    return line_on_reuse("study", *phrases_of(decided)).removeprefix("Reused from study: ")


# -- seeds and stops -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seeds", "stop", "expected"),
    [
        (2, 8.0, "ours."),
        (1, 8.0, "ours."),
        (3, 8.0, "2 of 3 seeds of ours. Computing: ours (new seeds)."),
        ((5, 6), 8.0, "nothing. Computing: ours (new seeds)."),
        (2, 12.0, "the beginning of ours. Computing: ours (later stop)."),
        (3, 12.0, "the beginning of ours. Computing: ours (new seeds and later stop)."),
        (1, 12.0, "nothing. Computing: ours (again up to the later stop)."),
        (2, 4.0, "nothing. Computing: ours (earlier stop)."),
        (3, 4.0, "nothing. Computing: ours (earlier stop and new seeds)."),
    ],
)
def test_the_line_says_what_other_seeds_and_stops_cost(seeds, stop, expected):
    assert line(plan([stored()], seeds, stop)) == expected


def test_a_stop_between_two_stored_ones_says_why_finished_steps_run_again():
    longer = stored(stop=16.0)
    versions = [longer, stored(place="backup")]
    assert line(plan(versions, stop=12.0)).endswith("Computing: ours (earlier stop).")
    edited = Answers(unlike=(longer,))
    assert line(plan(versions, stop=12.0, answers=edited)).endswith("ours (later stop).")


def test_each_seed_comes_from_the_latest_stop_that_has_it():
    done, short = stored(seeds=(0,), stop=12.0), stored(seeds=(1, 2), place="backup")
    shared = stored(seeds=(0, 3), place="backup")
    decided = plan([shared, short, done], seeds=5, stop=12.0)
    assert fates(decided) == [
        ("compute", (4,), None),
        ("compute", (3,), None),
        ("take", (0,), done),
        ("continue", (1, 2), short),
    ]
    assert [group.seeds for group in decided.simulations("ours")] == [(1, 2), (3, 4)]
    assert decided.methods["ours"].leading is done
    assert "shared with seeds that are left out" in decided.methods["ours"].restart_reason
    assert decided.kept == [shared, short, done]


def test_seeds_with_other_evaluation_times_are_announced_as_computed():
    version = stored()
    decided = plan([version], seeds=3, answers=Answers(misaligned=(version,)))
    assert line(decided) == "nothing. Computing: ours (new seeds and other evaluation times)."
    assert decided.methods["ours"].restart_reason == "its seeds have other evaluation times"


@pytest.mark.parametrize("option", ["keeps_states", "counts_events"])
def test_a_record_that_needs_all_seeds_together_takes_no_part(option):
    assert fates(plan([stored()], seeds=3, **{option: True})) == [("compute", (0, 1, 2), None)]


def test_a_run_whose_states_are_recorded_is_computed_but_stays_stored():
    decided = plan([stored()], keeps_states=True, repeats_latest=True)
    assert line(decided) == "nothing. Computing: ours (its states are not stored)."
    assert decided.is_repetition


VERSIONS = st.lists(
    st.builds(
        stored,
        name=st.sampled_from(["ours", "base"]),
        seeds=st.lists(st.integers(0, 4), min_size=1, unique=True).map(tuple),
        stop=st.sampled_from([4.0, 8.0, 12.0]),
        place=st.sampled_from(["backup", "spare", "donor"]),
        is_finished=st.booleans(),
        is_overwritten=st.booleans(),
    ),
    max_size=8,
)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(VERSIONS, st.permutations(range(4)).map(tuple), st.sets(st.integers(0, 7)))
def test_every_seed_has_one_fate_and_no_fitting_result_is_computed_again(versions, seeds, edited):
    obstacles = {version: "edited" for index, version in enumerate(versions) if index in edited}
    decided = plan(versions, seeds, answers=Answers(obstacles))
    groups = decided.methods["ours"].groups
    assert sorted(seed for group in groups for seed in group.seeds) == sorted(seeds)
    fitting = [
        version
        for version in versions
        if version.name == "ours" and version.is_finished and not version.is_overwritten
        if version not in obstacles
    ]
    finished = {
        seed
        for each in fitting
        if each.extent.stop == {"time_s": 8.0}
        for seed in each.extent.seeds
    }
    assert decided.methods["ours"].seeds_to("take") == finished & set(seeds)
    for group in groups:
        assert (group.action == "take") == (not group.reason)
        assert (group.action == "compute") == (group.source is None)
        if group.action == "continue":
            assert group.source in fitting
            assert group.seeds in group.source.state_groups
            assert group.source.extent.stop == {"time_s": 4.0}


# -- the cost of a history -------------------------------------------------------------------------


@pytest.mark.parametrize("states", [None, []], ids=["states", "no states"])
def test_a_later_stop_examines_only_the_latest_of_many(states):
    fields = {} if states is None else {"state_groups": states}
    history = [stored(stop=stop, place="backup", **fields) for stop in range(1, 10)]
    answers = Answers()
    plan(history, stop=10.0, answers=answers)
    assert answers.examined == history[-1:]


def test_a_further_seed_examines_only_the_largest_result():
    history = [stored(seeds=count, place="backup") for count in range(1, 10)]
    answers = Answers()
    plan(history, seeds=10, answers=answers)
    assert answers.examined == history[-1:]


def test_an_edit_examines_only_the_latest_version_and_those_that_resemble_it():
    latest, *older = history = [stored(stop=stop, place="backup") for stop in range(7, 0, -1)]
    answers = Answers({latest: "edited"}, unlike=tuple(history[:-1]))
    decided = plan([*history, stored("base", stop=7.0)], answers=answers)
    assert answers.examined == [latest, older[-1]]
    assert fates(decided) == [("continue", (0, 1), older[-1])]


# -- methods ---------------------------------------------------------------------------------------


def test_an_edited_method_is_computed_and_its_version_is_kept():
    base, ours = stored("base"), stored()
    decided = plan([base, ours], answers=Answers({ours: "edited"}), names=("base", "ours", "third"))
    assert line(decided) == "base. Computing: ours (edited); third (new)."
    assert decided.kept == [ours]
    assert phrases_of(decided, is_new=True)[1] == ["ours (new)", "third (new)"]


def test_any_replaced_version_returns_without_computation():
    versions = [stored(), *(stored(place="backup") for _ in range(3))]
    for wanted in versions:
        others = [version for version in versions if version is not wanted]
        decided = plan(versions, answers=Answers(dict.fromkeys(others, "edited")))
        assert fates(decided) == [("take", (0, 1), wanted)]
        assert decided.kept == others


def test_a_damaged_result_gives_way_to_an_intact_copy():
    own, copy = stored(), stored(place="spare")
    assert plan([own, copy], answers=Answers(damaged=(own,))).methods["ours"].run is copy
    assert line(plan([own], answers=Answers(damaged=(own,)))) == "nothing. Computing: ours (again)."


@pytest.mark.parametrize(
    ("method", "effect", "resume", "is_taken"),
    [
        ({}, "", False, True),
        ({}, "stopped", True, False),
        ({"unchecked_reason": "it is opaque"}, "", False, False),
        ({"unchecked_reason": "it is opaque"}, "", True, True),
    ],
)
def test_a_renamed_method_is_taken_only_if_its_code_is_known(method, effect, resume, is_taken):
    version = stored("old", callback_effect=effect)
    decided = plan([version], answers=Answers(renamed=(version,)), method=method, resume=resume)
    assert decided.methods["ours"].is_taken == is_taken


@pytest.mark.parametrize("seeds", [2, 3])
@pytest.mark.parametrize(
    ("method", "effect", "reason"),
    [({"unchecked_reason": "it is opaque"}, "", "opaque"), ({}, "extended", "a callback has")],
)
def test_work_that_may_be_edited_is_reused_only_on_request(method, effect, reason, seeds):
    version = stored(callback_effect=effect)
    with raises_invalid("resume", reason):
        plan([version], seeds, method=method)
    assert reason in plan([version], seeds, method=method, resume=True).trust_reason
    overwriting = plan([version], seeds, method=method, overwrite=True)
    assert line(overwriting) == "nothing. Computing: ours (again)."
    assert overwriting.overwritten == {version}
    marked = dataclasses.replace(version, place="backup", is_overwritten=True)
    later = plan([marked], seeds, method=method, resume=True)
    assert (later.methods["ours"].sources, later.overwritten) == ([], {marked})


def test_overwriting_leaves_known_code_reusable():
    versions = [stored(), stored("base")]
    decided = plan(versions, stop=5.0, overwrite=True)
    assert (decided.kept, decided.overwritten) == (versions, frozenset())
    assert line(plan(versions, overwrite=True, resume=True)) == "ours."


def test_overwriting_an_opaque_problem_retires_all_its_methods():
    same, other = stored("base"), stored("third", place="backup")
    options = {"method": {"unchecked_reason": "it is opaque"}, "overwrite": True}
    answers = Answers(other_inputs={other: ["graph"]})
    assert not plan([same, other], answers=answers, **options).overwritten
    decided = plan([same, other], answers=answers, has_unchecked_problem=True, **options)
    assert decided.overwritten == {same}


def test_other_shared_inputs_are_rejected_unless_the_folder_has_had_them():
    latest, older = stored(), stored(place="backup")
    answers = Answers({latest: "edited"}, other_inputs={latest: ["graph", "cluster"]})
    with raises_invalid("--out", "the graph and the cluster"):
        plan([latest], answers=answers)
    assert plan([latest, older], answers=answers).methods["ours"].run is older
    assert plan([latest], answers=answers, overwrite=True).kept == [latest]


def test_a_list_of_graphs_may_gain_another():
    version = stored("ours_ring")
    answers = Answers(other_inputs={version: ["graph"]})
    assert "(new)" in line(plan([version], answers=answers, has_several_graphs=True))
    with raises_invalid("--out", "graph"):
        plan([version], answers=answers, names=["ours_ring"], has_several_graphs=True)


# -- interruptions ---------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["folder", "backup"])
def test_an_unfinished_run_continues_from_its_checkpoint_wherever_it_is(place):
    shorter = stored(stop=4.0, place="backup")
    begun = stored(is_finished=False, checkpoint="all", place=place, done_share=0.6)
    decided = plan([begun, shorter], repeats_latest=True)
    assert fates(decided) == [("continue", (0, 1), begun)]
    assert line(decided) == "part of ours. Computing: ours (unfinished)."
    assert decided.methods["ours"].sources == [begun, shorter]
    assert decided.is_repetition == (place == "folder")


@pytest.mark.parametrize("part", [stored(stop=4.0), stored(seeds=1)], ids=["stop", "seeds"])
@pytest.mark.parametrize("done_share", [0.4, 0.6])
def test_a_checkpoint_in_a_backup_competes_with_finished_results(part, done_share):
    begun = stored(is_finished=False, checkpoint="all", place="backup", done_share=done_share)
    decided = plan([part, begun])
    assert decided.methods["ours"].groups[-1].source is (begun if done_share > 0.5 else part)
    assert (begun in decided.kept) == (done_share < 0.5)


def test_an_unfinished_run_that_no_longer_fits_is_kept():
    begun = stored(is_finished=False, checkpoint="all")
    decided = plan([begun], answers=Answers({begun: "a default has changed"}))
    assert line(decided) == "nothing. Computing: ours (a default has changed)."
    assert decided.kept == [begun]


@pytest.mark.parametrize(
    ("seeds", "stop", "finishes_first"),
    [(3, 8.0, True), (2, 12.0, True), (2, 8.0, False), (1, 12.0, False), (3, 4.0, False)],
)
def test_an_interrupted_call_finishes_before_one_that_includes_it(seeds, stop, finishes_first):
    begun = stored(is_finished=False, checkpoint="all")
    assert plan([begun], seeds, stop).unfinished_extent == (
        begun.extent if finishes_first else None
    )
    assert plan([begun], seeds, stop, overwrite=True).unfinished_extent is None


# -- searches --------------------------------------------------------------------------------------

TUNED = {"is_tuned": True}


def test_a_search_outlasts_new_seeds_and_another_record():
    version = stored(n_trials=2, chosen={"rate": 0.1})
    assert line(plan([version], 3, method=TUNED)).startswith("2 of 3 seeds of ours.")
    decided = plan([version], answers=Answers({version: "another record"}), method=TUNED)
    assert line(decided) == "the search of ours. Computing: ours (another record)."
    assert decided.kept == [version]


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        ("other_scores", "nothing. Computing: ours (new search)."),
        ("unfinished_searches", "some trials of ours. Computing: ours (further trials)."),
    ],
)
def test_the_seeds_of_a_repeated_search_depend_on_what_it_chooses(field, expected):
    version = stored(n_trials=2, chosen={"rate": 0.1}, grid={"rate": [0.1]})
    answers = Answers(**{field: (version,)})
    decided = plan([version], answers=answers, method=TUNED)
    assert line(decided) == expected
    same, other = (after_search(decided, {"ours": {"rate": x}}, answers) for x in (0.1, 0.2))
    assert fates(same) == [("take", (0, 1), version)]
    assert fates(other) == [("compute", (0, 1), None)]


def test_a_whole_search_is_preferred_to_a_longer_one():
    longer, whole = stored(seeds=1, n_trials=5), stored(seeds=1, n_trials=2, place="backup")
    decided = plan([longer, whole], answers=Answers(unfinished_searches=(longer,)), method=TUNED)
    assert decided.methods["ours"].search is whole


# -- the folder ------------------------------------------------------------------------------------


def test_only_a_call_that_moves_no_file_is_a_repetition():
    version = stored()
    assert plan([version], repeats_latest=True).is_repetition
    assert not plan([version]).is_repetition
    assert not plan(
        [version], repeats_latest=True, answers=Answers(rescored=(version,))
    ).is_repetition
    assert not plan([version, stored("base")], repeats_latest=True).is_repetition


@pytest.mark.parametrize(
    ("changes", "kept"),
    [
        ({"stop": 12.0}, ["csv", "wandb"]),
        ({"names": ["ours", "new"]}, ["wandb"]),
        ({"seeds": 3}, []),
        ({"stop": 12.0, "overwrite": True, "resume": True}, []),
    ],
    ids=str,
)
def test_a_log_goes_on_only_if_its_rows_stay_true(changes, kept):
    decided = plan([stored()], **changes)
    assert decided.kept_logs(["csv", "wandb"], requested=["csv"]) == kept
    assert decided.extends_latest == ("stop" in changes)
