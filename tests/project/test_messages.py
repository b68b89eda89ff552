"""The wording of errors.

Other tests check only their structure, with ``tests/helpers/errors.py``.
"""

from __future__ import annotations

import pickle

import pytest

import decentral
from decentral.errors import Conflict, InvalidInput, InvalidInputs, MissingExtra, attempt
from decentral.experiment.spec import load_spec
from tests.helpers.errors import mentions, raises_invalid


def message_of(call) -> str:
    with pytest.raises(InvalidInput) as caught:
        call()
    return str(caught.value)


def test_an_error_says_what_it_got_what_is_allowed_and_what_to_do():
    assert str(InvalidInput("a.b", "x", "a number")) == "a.b: got 'x'; allowed: a number."
    assert (
        str(InvalidInput("n", 0, "at least 1", "Add one."))
        == "n: got 0; allowed: at least 1. Add one."
    )


def test_a_conflict_is_a_sentence_that_keeps_its_key_in_a_list_of_problems():
    def fail():
        raise Conflict("local_steps", "EXTRA needs one local step, but it is 3. Set it to 1.", 3)

    problems: list[str] = []
    attempt(fail, problems, "algorithm extra: protocol.{}".format)
    assert problems == [
        (
            "algorithm extra: protocol.local_steps: EXTRA needs one local step, but it "
            "is 3. Set it to 1."
        )
    ]
    assert InvalidInputs("spec", problems).names == ("protocol.local_steps",)


def test_several_problems_take_a_line_each():
    assert str(InvalidInputs("x.toml", ["a: wrong"])) == "x.toml: a: wrong"
    assert (
        str(InvalidInputs("x.toml", ["a: one", "b: two"]))
        == "x.toml: 2 problems\n- a: one\n- b: two"
    )


@pytest.mark.parametrize(
    ("call", "wording"),
    [
        (lambda: decentral.topology.named("rng", n=4), "allowed: one of barbell, binary_tree"),
        (lambda: decentral.topology.named("rng", n=4), ". Did you mean 'ring'?"),
        (lambda: decentral.topology.named("ring", n=0), "allowed: an integer of at least 1."),
        (lambda: decentral.topology.named("hypercube", n=12), "The nearest are 8 and 16."),
        (lambda: decentral.Links(latency_s=-1.0), "allowed: a finite number that is at least 0."),
        (
            lambda: load_spec("quickstart", overrides=["topolgy.n=4"]),
            "unknown key. Did you mean 'topology'?",
        ),
        (lambda: decentral.resume("nowhere"), "decentral run SPEC makes one."),
    ],
)
def test_common_mistakes_get_advice(call, wording):
    assert wording in message_of(call)


def test_a_missing_extra_says_how_to_install_it():
    error = pickle.loads(pickle.dumps(MissingExtra("A table", "pandas", "notebooks")))
    assert (error.name, error.package, error.extra) == ("pandas", "pandas", "notebooks")
    assert str(error).endswith("which is not installed. Run: pip install 'decentral[notebooks]'")


def test_the_keys_of_problems_survive_collecting_wrapping_and_pickling():
    """``names`` is read from the messages, so this test ties it to their template."""

    def fail(error):
        raise error

    problems: list[str] = []
    attempt(lambda: fail(InvalidInput("n", "a: b", "a number")), problems, "topology.{}".format)
    attempt(
        lambda: fail(InvalidInput("seed", -1, "at least 0")), problems, "algorithm a: {}".format
    )
    attempt(
        lambda: fail(InvalidInputs("inner", ["color: unknown key. Allowed: name", "and 3 more"])),
        problems,
    )
    error = pickle.loads(pickle.dumps(InvalidInputs("spec", problems)))
    assert (error.name, error.names) == ("spec", ("topology.n", "seed", "color", "spec"))


@pytest.mark.parametrize("several", [False, True])
@pytest.mark.parametrize(
    "other", [raises_invalid("m"), raises_invalid("n", got=1), raises_invalid("n", 2)]
)
def test_raises_invalid_tells_errors_apart(other, several):
    error = InvalidInput("n", 12, "at most 2.5")
    if several:
        error = InvalidInputs("spec", [str(error), str(InvalidInput("k", 1, "2"))])
    with raises_invalid("n", 2.5, got=12):
        raise error
    with pytest.raises(AssertionError), other:
        raise error


def test_a_part_of_a_word_or_number_is_not_mentioned():
    assert mentions("worker 12 waited 1.5 s.", "worker 12", "1.5 s")
    assert not any(
        mentions("worker 12 waited 1.5 s.", datum) for datum in ("worker 1", "5 s", "wait", 1)
    )
