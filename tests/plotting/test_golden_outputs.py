"""The figures and tables of results show the stored numbers, labels and limits."""

import numpy as np
import pytest

import decentral
from decentral.plotting.coordinate_check import CoordinateCheck, coordinate_figure
from decentral.plotting.cost import breakdown_figure
from decentral.plotting.network import network_figure
from decentral.topology import named
from tests.helpers.outputs import figure_contents, outcome
from tests.helpers.run_folders import make_run

RUNS = {
    "two methods": {},
    "one seed": {"seeds": 1, "names": ("dadao",)},
    "many methods": {"names": tuple(f"method_{letter}" for letter in "abcdefghi"), "records": 5},
}


@pytest.fixture(params=RUNS)
def comparison(request, tmp_path):
    return decentral.load(make_run(tmp_path / "run", **RUNS[request.param]))


def test_curves(comparison, golden_output):
    choices = [
        {},
        {"metric": "loss", "against": "bytes", "log": False},
        {"metric": "validation_accuracy", "venue": "icml"},
    ]
    golden_output(
        [
            outcome(lambda options: figure_contents(comparison.plot(**options)), options)
            for options in choices
        ]
    )


def test_tables(comparison, golden_output):
    formats = ("text", "latex")
    tables = {name: comparison.table(format=name) for name in formats}
    golden_output(
        tables | {"hours": comparison.table(hours=True), "html": comparison.table(format="html")}
    )


def test_other_figures(golden_output):
    change = np.exp(np.sin(np.arange(24.0))).reshape(3, 2, 2, 2)
    check = CoordinateCheck(("first", "last"), (8, 16, 64), (1, 5), change)
    parts = {
        "a": {"compute": 0.7, "network": 0.2, "bubble": 0.01},
        "b": {"compute": 1.9, "optimizer": 0.3},
    }
    figures = {
        "coordinates": coordinate_figure({"mup": check, "standard": check}),
        "breakdown": breakdown_figure("a step", parts),
        "graphs": network_figure({kind: named(kind, n=6) for kind in ("ring", "complete")}),
    }
    golden_output({name: figure_contents(figure) for name, figure in figures.items()})
