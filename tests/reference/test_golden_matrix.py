"""Compare every protocol and algorithm with stored golden values (written
by ``python -m tests.helpers.golden --write``).

The golden values come from the simplest kind of run: one seed at a time, sequential, with all
events kept and no interruption. The compared run has several seeds, batches and streams its events,
and resumes from a checkpoint, so each case tests these features too.
"""

import json
from unittest import mock

import numpy as np
import pytest

from decentral.algorithm import ALGORITHMS
from decentral.simulation.driver import run_to_end
from decentral.storage import formats
from decentral.trace import stream
from tests.helpers import golden, golden_ledger
from tests.helpers.cases import mostly_slow
from tests.helpers.golden_ledger import Digests, Ledger

RESULTS = json.loads(golden.RESULTS.read_text())
KEEP_THE_MEAN = "gossip", "a2cid2", "adpsgd", "dpsgd", "local_sgd", "choco"


def first_cell_of_each_algorithm() -> list[str]:
    """Return the cells that check each algorithm's arithmetic among the quick tests."""
    cells = {}
    for cell in RESULTS:
        if cell not in golden.VARIANTS:
            cells.setdefault(cell.partition(" | ")[0], cell)
    return list(cells.values())


def test_events_are_those_of_before():
    """Check each protocol's events, or its error, on ideal, heterogeneous, congested, noisy and
    failing clusters.
    """
    assert not golden.changed(json.loads(golden.TRACES.read_text()), golden.traces())


def test_golden_values_are_those_of_the_ledger():
    ledger = golden_ledger.read()
    entered = {case: digests.values for case, digests in ledger.cases.items()}
    assert golden.stored_digests() == entered, golden_ledger.ADVICE
    # An entry that the ledger has not seen would excuse the next change as well.
    assert ledger.revision == len(formats.CHANGES), "Run python -m tests.helpers.golden --write."


def test_ledger_takes_other_values_only_with_other_events_or_a_new_revision(tmp_path, monkeypatch):
    monkeypatch.setattr(golden_ledger, "PATH", tmp_path / "ledger.txt")
    golden_ledger.PATH.write_text("revision 0\n")
    new_case = Ledger(0, {"sgd | server": Digests("a", "x")})
    other_events = Ledger(0, {"sgd | server": Digests("b", "y")})
    repaired = Ledger(1, {"sgd | server": Digests("c", "y")})
    for ledger in (new_case, other_events, repaired):
        golden_ledger.update(ledger)
        assert golden_ledger.read() == ledger
    with pytest.raises(SystemExit, match=r"Add a Repair .*\nsgd \| server"):
        golden_ledger.update(Ledger(1, {"sgd | server": Digests("d", "y")}))
    assert golden_ledger.read() == repaired


def test_every_algorithm_is_here():
    assert {kind: type(instance) for kind, instance in golden.ALGORITHMS.items()} == ALGORITHMS
    assert {
        cell.partition(" | ")[0] for cell in RESULTS.keys() - golden.VARIANTS
    } == ALGORITHMS.keys()
    assert golden.VARIANTS.keys() <= RESULTS.keys()
    assert {cell.partition(" | ")[2] for cell in RESULTS} == golden.WAYS.keys()


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore")
def test_step_sizes_of_theory_are_those_of_before():
    assert not golden.changed(json.loads(golden.CONSTANTS.read_text()), golden.constants())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
@pytest.mark.parametrize("cell", RESULTS)
# Unlike monkeypatch, this keeps the programs shared.
@mock.patch.object(stream, "window_events", mock.Mock(return_value=20))
def test_results_equal_the_golden_values(cell, golden_output):
    """Run two seeds on the batched executor, in several windows if events are streamed, and
    resume halfway from a snapshot.
    """
    cut_off, again = (golden.prepared(cell, golden.SEEDS, trace=False) for _ in range(2))
    assert cut_off.last_window > 0
    for _ in range(5):
        cut_off.step()
    again.restore(cut_off.snapshot())
    result = run_to_end(again)
    assert not golden.changed({cell: RESULTS[cell]}, {cell: golden.numbers(result)})
    golden_output(golden.reported_values(result))

    algorithm, protocol = cell.split(" | ")
    if algorithm in KEEP_THE_MEAN and protocol not in ("mailbox", "broadcast"):
        still = {"optimizer": golden.MOMENTUM | {"learning_rate": 0.0}}
        simulation = golden.prepared(cell, golden.SEEDS, trace=False, **still)
        metrics = run_to_end(simulation).metrics
        distance = metrics["consensus_distance"]
        # The loss is that of the averaged model, which changes while a worker is down.
        whole = (
            golden.prepared(cell, golden.SEEDS, trace=True)
            if simulation.members is not None
            else None
        )
        for seed, loss in enumerate(metrics["loss"]):
            if whole is not None:
                loss = loss[
                    [whole.members_after(events)[seed].all() for events in whole.events_before]
                ]
            assert len(loss) > 1
            np.testing.assert_allclose(loss, loss[0], rtol=1e-12)
        assert (distance[:, -1] < 0.5 * distance[:, 0]).all()


@pytest.mark.slow
@pytest.mark.sample(
    "a2cid2 | rendezvous", "gradient_tracking | rounds", "halos | regions", "acco | overlapped"
)
@pytest.mark.filterwarnings("ignore:.* is not used", "ignore::decentral.RunWarning")
@pytest.mark.parametrize("cell", golden.FLOAT32_CELLS)
def test_results_in_32_bit_mode(cell):
    """Users run without ``jax_enable_x64``.

    Their results must agree with those in float64 to single precision.
    """
    expected = json.loads(golden.NOISELESS.read_text())[cell]
    # The draws of stochastic rounding depend on the precision.
    is_rounded = cell == "a2cid2 | rendezvous"
    tolerance = 3e-2 if is_rounded else 1e-4
    for name, values in golden.noiseless(cell, "float32").items():
        np.testing.assert_allclose(
            values, expected[name], rtol=tolerance, atol=tolerance, err_msg=name
        )


@pytest.mark.filterwarnings("ignore")
@pytest.mark.sample(*first_cell_of_each_algorithm())
@pytest.mark.parametrize("cell", mostly_slow(RESULTS, fast=first_cell_of_each_algorithm()))
def test_one_event_after_another(cell):
    assert not golden.changed({cell: RESULTS[cell]}, {cell: golden.plain(cell)})
