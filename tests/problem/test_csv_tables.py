"""A run on a CSV table predicts the column that its user meant, and says which one that is."""

from functools import partial

import jax
import numpy as np
import pytest

import decentral
from decentral.data.builtin import HeldOut
from decentral.problem import csv, mlp
from decentral.storage.formats import current_spec
from tests.helpers.errors import raises_invalid

ROWS = 40


@pytest.fixture
def table(tmp_path):
    """Return a function that writes a table with the given columns, and returns its path."""
    random = np.random.default_rng(0)
    columns = {"id": np.arange(ROWS), "label": np.arange(ROWS) // 20}

    def write(header):
        values = [columns.get(name, random.integers(2, size=ROWS)) for name in header.split(",")]
        np.savetxt(tmp_path / "t.csv", np.transpose(values), "%g", ",", header=header, comments="")
        return str(tmp_path / "t.csv")

    return write


@pytest.mark.parametrize("header", ["label,a,b", "a,Target,b", "class,a,label", "a,y,b"])
def test_a_likely_label_before_the_last_column_needs_a_decision(table, header):
    with raises_invalid("problem.label", "looks like the label"):
        csv(2, path=table(header))
    assert "'a'" in csv(2, path=table(header), label="a").notes[0]


def features_of(problem):
    """Return the training samples of a problem with one worker, without the intercept."""
    return np.asarray(problem.shards["samples"]["features"])[0, :, :-1]


def test_a_column_that_numbers_the_rows_is_left_out(table):
    path = table("id,x,y,label")
    for exclude, n_features in ((None, 2), (["id"], 2), (["x"], 1), ([], 3)):
        assert features_of(csv(1, path=path, exclude=exclude)).shape[-1] == n_features
    assert "left out as row numbers: 'id'" in csv(1, path=path).notes[0]
    with raises_invalid("problem.exclude"):
        csv(2, path=path, exclude=["di"])


@pytest.mark.parametrize(
    ("name", "values", "is_kept"),
    [
        ("", np.arange(ROWS) % 30, False),
        ("PassengerId", 7 * np.arange(ROWS)[::-1], False),
        ("Row Number", 1 + np.arange(ROWS), False),
        ("#", 1 + np.arange(ROWS), False),
        ("NO", 5 + 3 * np.arange(ROWS), True),
        ("ID (mm)", 5 + 3 * np.arange(ROWS), True),
        ("year", 1980 + np.arange(ROWS), True),
        ("heat_index", 60 + np.arange(ROWS), True),
        ("store_id", np.arange(ROWS) % 30, True),
        ("index", np.arange(ROWS) / 4, True),
    ],
)
def test_row_numbers_need_both_the_name_and_the_values(name, values, is_kept, tmp_path):
    rows = [f"{value},{k % 3},{k % 2}" for k, value in enumerate(values)]
    (tmp_path / "t.csv").write_text("\n".join([f"{name},a,label", *rows]))
    assert features_of(csv(1, path=str(tmp_path / "t.csv"))).shape[-1] == 1 + is_kept


def test_a_counter_with_another_name_gets_a_warning(tmp_path):
    (tmp_path / "t.csv").write_text(
        "Zeile,label\n" + "".join(f"{k},{k % 2}\n" for k in range(ROWS))
    )
    with raises_invalid("problem.exclude", "'Zeile'"):
        csv(1, path=str(tmp_path / "t.csv"))
    assert csv(1, path=str(tmp_path / "t.csv"), exclude=[]).n_workers == 1


def test_categories_and_gaps_give_the_features_of_the_table_that_is_prepared_by_hand(tmp_path):
    rows = 1200  # The first text of the column soil is in the second block of rows.
    soils = ["NA"] * 520 + [("Clay", "sand", "CLAY", "7")[k % 4] for k in range(rows - 520)]
    sizes = np.random.default_rng(0).normal(size=rows)
    sizes[::7] = np.nan
    training, validation, _ = HeldOut().split(rows, 0)
    sizes[validation[:5]] = 1e6
    filled = np.where(np.isnan(sizes), np.nanmean(sizes[training]), sizes)
    raw_lines, clean_lines = ["size,soil,label"], ["size,is_7,is_clay,is_na,is_sand,label"]
    for k, soil in enumerate(soils):
        raw_lines.append(f"{sizes[k]},{soil},{k % 3}".replace("nan", ""))
        indicators = ",".join(str(int(soil.lower() == x)) for x in ("7", "clay", "na", "sand"))
        clean_lines.append(f"{filled[k]},{indicators},{k % 3}")
    (tmp_path / "raw.csv").write_text("\n".join(raw_lines))
    (tmp_path / "clean.csv").write_text("\n".join(clean_lines))
    raw, clean = (csv(1, path=str(tmp_path / name)) for name in ("raw.csv", "clean.csv"))
    np.testing.assert_allclose(features_of(raw), features_of(clean), atol=1e-6)
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-6), raw.validation, clean.validation)
    assert raw.notes[0].endswith(
        "5 features (encoded as categories: 'soil'; gaps filled with the training mean: 'size')"
    )
    regression = features_of(csv(1, path=str(tmp_path / "raw.csv"), loss="least_squares"))
    assert np.linalg.matrix_rank(regression) == regression.shape[1] == 4


@pytest.mark.parametrize(
    ("cell", "rejected"),
    [
        (lambda k: f"person {k}", ("problem.exclude", "['b', 'a']")),
        (lambda k: "1O" if k == 5 else k % 9, ("problem.path", "line 7", "'1O'")),
        (lambda k: f'"{k % 3 + 1},000"', ("problem.path", "line 2", "thousands")),
        (lambda k: f"{k % 3} %", ("problem.path", "line 2", "units")),
        (lambda k: ("AaBb", "AABB")[k % 2], ("problem.path", "'AaBb'", "'AABB'")),
        (lambda k: "# 1 seller" if k == 2 else "other", ("problem.path", "Line 4", "comment")),
    ],
)
def test_text_that_is_no_category_is_rejected(cell, rejected, tmp_path):
    rows = [f"{cell(k)},1,{k % 3},{k % 2}" for k in range(ROWS)]
    (tmp_path / "t.csv").write_text("\n".join(["a,b,c,label", *rows]))
    with raises_invalid(*rejected):
        csv(1, path=str(tmp_path / "t.csv"), exclude=["b"])


@pytest.mark.parametrize(
    ("text", "phrase"),
    [
        ("M,0.4,15\nF,0.3,7\nI,0.2,7\n", "row of names"),
        ("red,0.4,yes\nblue,0.3,no\nred,0.2,yes\n", "line 3 also has 'red'"),
        ("Region,Total,y\nnorth,1,0\nsouth,2,1\nTotal (2),3,1\n", "row of totals"),
    ],
)
def test_a_table_needs_one_header_and_no_totals(text, phrase, tmp_path):
    (tmp_path / "t.csv").write_text(text)
    with raises_invalid("problem.path", phrase):
        csv(1, path=str(tmp_path / "t.csv"))


def test_classes_differ_by_case_only_if_their_names_are_short(tmp_path):
    labels = ["AA", "Aa", "aa", "Rosé", "ROSE\u0301", "None", "-"] * 6
    rows = [f"{k % 5},{label}" for k, label in enumerate(labels)]
    (tmp_path / "t.csv").write_text("\n".join(["# of rooms,label", *rows]), "utf-8")
    assert csv(1, path=str(tmp_path / "t.csv")).optimum.shape == (2, 6)


def test_a_stored_spec_keeps_the_row_numbers_with_which_it_began(table):
    for header, added in (("id,a,label", {"exclude": []}), ("a,b,label", {})):
        problem = {"kind": "csv", "path": table(header)}
        assert current_spec({"problem": problem}, 0)["problem"] == problem | added


@pytest.mark.slow
def test_the_table_of_a_run_names_the_predicted_column(table):
    path = table("label,id,a,b")
    note = "the model predicts the column 'label' of t.csv from 2 features"
    assert mlp(2, data="csv", path=path, label="label", exclude=["id"]).notes == (note,)
    problem = {"kind": "csv", "path": path, "label": "label", "exclude": ["id"]}
    spec = {"name": "t", "problem": problem, "topology": {"kind": "ring", "n": 3}, "stop": 3.0}
    assert note in decentral.run(spec | {"algorithm": {"kind": "gossip"}}).table()


@pytest.mark.parametrize("cell", ["inf", "True"])
def test_an_error_about_a_cell_names_its_row_and_column(cell, tmp_path):
    (tmp_path / "t.csv").write_text(f"a;b;label\n\n-1,5;2;0\n3;{cell};1\n")
    with raises_invalid("problem.path", "column 'b' in row 2 (line 4"):
        csv(1, path=str(tmp_path / "t.csv"))


def test_a_label_is_recognized_in_a_longer_name_and_in_any_spelling(tmp_path):
    path = tmp_path / "table.csv"
    rows = [f"{label},{k * k % 7},{k % 3}" for k, label in enumerate(["0", "1", "0.0", "1.0"] * 5)]
    path.write_text("\n".join(["Class Label,a,b", *rows]))
    with pytest.raises(decentral.InvalidInput, match="looks like the label"):
        decentral.problem.csv(2, path=str(path))
    problem = decentral.problem.csv(2, path=str(path), label="Class Label")
    assert problem.optimum.shape == (3, 2)
