"""The tables in ``docs/compatibility.md`` agree with what ``simulate`` does."""

import pytest

import decentral
from decentral.protocol import PROTOCOLS
from tools import compatibility
from tools.compatibility import CONDITIONS, NO, UNTUNED, YES


def cells() -> dict[tuple[str, ...], str]:
    """Return the cells of the committed page, keyed by (algorithm, protocol, condition)."""
    found = {}
    for line in compatibility.PAGE.read_text().splitlines():
        first, *row = line.strip("| ").split(" | ")
        if first.startswith("`") and row:
            algorithm = first.strip("`")
            protocol = row[0].strip("`").partition("(")[0]
            found |= {
                (algorithm, protocol, name): cell for name, cell in zip(CONDITIONS, row[1:], strict=True)
            }
    return found


def test_every_algorithm_and_protocol_is_listed():
    protocols = {cls.__name__ for cls in PROTOCOLS.values() if cls.__module__.startswith("decentral.")}
    assert {key[0] for key in cells()} == set(compatibility.algorithms())
    assert {key[1] for key in cells()} == protocols - {"Recorded"}


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (("SGD", "Rendezvous"), NO),
        (("DADAO", "Rendezvous"), NO),
        (("DADAO", "Rounds"), NO),
        (("DiLoCo", "AllReduce"), NO),
        (("EXTRA", "Rounds", "message loss"), NO),
        (("DADAO", "Poisson", "crash, `reset`"), NO),
        (("Continuized", "Poisson", "cluster without faults"), NO),
        pytest.param(("Gossip", "Mailbox", "crash, `copy`"), YES, marks=pytest.mark.slow),
        pytest.param(("DADAO", "Poisson", "partition"), YES, marks=pytest.mark.slow),
        pytest.param(("DiLoCo", "Rounds", "crash, `reset`"), YES, marks=pytest.mark.slow),
        pytest.param(("SGD", "Server", "message loss"), YES, marks=pytest.mark.slow),
        pytest.param(("FedBuff", "Federated", "crash, `keep`"), YES, marks=pytest.mark.slow),
        pytest.param(("EventTriggered", "Rounds"), UNTUNED, marks=pytest.mark.slow),
        pytest.param(("PETRA", "Pipeline"), YES, marks=pytest.mark.slow),
    ],
)
def test_a_cell_predicts_whether_a_simulation_converges(key, expected):
    algorithm, protocol, condition = (*key, "no cluster")[:3]
    assert cells().get((algorithm, protocol, condition), NO) == expected
    assert compatibility.trained_mark(algorithm, getattr(decentral, protocol)(), condition) == expected


@pytest.mark.slow
def test_the_page_lists_what_is_accepted():
    """Training every combination takes too long, so the marks of the accepted ones are taken from the page."""
    accepted = {key: cell for key, cell in cells().items() if cell != NO}

    def mark(algorithm, protocol, condition):
        if not compatibility.is_accepted(algorithm, protocol, condition):
            return NO
        return accepted.get((algorithm, type(protocol).__name__, condition), "new")

    assert compatibility.PAGE.read_text() == compatibility.page(mark), "Run python -m tools.compatibility."
