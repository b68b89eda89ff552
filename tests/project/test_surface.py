"""The documented names, arguments, spec keys and commands go only with an upgrade step."""

import subprocess
import sys

import pytest

from tests.helpers.paths import ROOT
from tools import surface

OLD = """\
decentral run(spec, *, --out=None, --smoke=False)
decentral.protocol.Rounds(mixing, k=1, overlap=False, *, barrier=False)
decentral.protocol.Rounds.timeline(seed)
spec protocol.kind = "rounds"(*, k=..., overlap=...)
"""


def changelog(steps: str, changed_results: str = "", older_steps: str = "") -> str:
    return (
        f"# Changelog\n\n## Unreleased\n\n### Upgrade steps\n\n- {steps}\n\n"
        f"### Changed results\n\n- {changed_results}\n\n"
        f"## 0.1.0\n\n### Upgrade steps\n\n- {older_steps}\n"
    )


@pytest.mark.slow
def test_snapshot_is_current_and_every_loss_is_announced():
    pytest.importorskip("sphinx")
    # Other tests register their own kinds in this process.
    command = [sys.executable, "-m", "tools.surface"]
    finished = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr


@pytest.mark.parametrize(
    ("before", "after", "names"),
    [
        (", barrier=False", ", barrier=False, budget=None", []),
        ("*, barrier", "barrier", []),
        ("(mixing,", "(mixing=None,", []),
        ("k=1", "k=2", ["Rounds(k=)"]),
        ("k=1", "k", ["Rounds(k=)"]),
        ("k=1, ", "", ["Rounds(k=)", "Rounds(overlap=)"]),
        ("overlap=False, *", "*, overlap=False", ["Rounds(overlap=)"]),
        (", barrier=False", ", barrier=False, budget", ["Rounds(budget=)"]),
        ("(seed)", "(key)", ["Rounds.timeline(seed=)", "Rounds.timeline(key=)"]),
        (".timeline", ".events", ["decentral.protocol.Rounds.timeline"]),
        (".Rounds", ".Steps", ["decentral.protocol.Rounds"]),
        ("k=..., ", "", ["protocol.k"]),
        ('"rounds"', '"steps"', ['protocol.kind = "rounds"']),
        ("--out", "--to", ["decentral run --out"]),
        ("decentral run", "decentral start", ["decentral run"]),
    ],
)
def test_only_changes_that_can_break_a_program_are_losses(before, after, names):
    assert before in OLD
    assert [loss.name for loss in surface.losses(OLD, OLD.replace(before, after))] == names


@pytest.mark.parametrize(
    "text",
    [
        changelog("`Rounds` has a new `k`, as has `Mailbox(k=)`. See Rounds(k=)."),
        changelog("Nothing.", changed_results="`Rounds(k=)`"),
        changelog("Nothing.", older_steps="`Rounds(k=)`"),
        "# Changelog\n\n## Unreleased\n\n## 0.1.0\n\n### Upgrade steps\n\n- `Rounds(k=)`\n",
    ],
    ids=["other names", "other heading", "older section", "no steps"],
)
def test_snapshot_keeps_an_entry_until_the_newest_upgrade_steps_name_it(text, tmp_path):
    snapshot = tmp_path / "surface.txt"
    snapshot.write_text(OLD)
    new = OLD.replace("k=1", "k=2")
    complaint, _ = surface.check(snapshot, new, text, write=True)
    assert complaint == "`Rounds(k=)` had the default 1, and has 2."
    assert snapshot.read_text() == OLD
    assert not surface.check(snapshot, new, changelog("Pass `Rounds(k=)`."), write=True)
    assert snapshot.read_text() == new


def test_an_addition_must_be_recorded(tmp_path):
    snapshot = tmp_path / "surface.txt"
    snapshot.write_text(OLD)
    new = f"{OLD}decentral.train\n"
    assert "decentral.train" in surface.check(snapshot, new, "", write=False)
    assert not surface.check(snapshot, new, "", write=True)
    assert not surface.check(snapshot, new, "", write=False)
