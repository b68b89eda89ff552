"""The notebooks run at their reduced size in a real Jupyter kernel, and produce the
expected output.
"""

import json
import re
from pathlib import Path

import pytest

from tests.helpers.frameworks import skip_if_it_imports_an_absent_framework
from tests.helpers.paths import ROOT

FOLDER = ROOT / "notebooks"
NOTEBOOKS = sorted(FOLDER.glob("[0-9]*"))
NAMES = [path.name for path in NOTEBOOKS]
STRICT = "import warnings\nwarnings.simplefilter('error')"
LENIENT = "import warnings\nwarnings.resetwarnings()"  # ipykernel itself warns when it shuts down.
WITHOUT_WIDGETS = "import sys\nsys.modules['ipywidgets'] = None"


def test_there_are_ten_and_the_readme_names_them():
    assert [name[:3] for name in NAMES] == [f"{number:02d}_" for number in range(1, 11)]
    text = (FOLDER / "README.md").read_text()
    assert re.findall(r"^\| \[([\w.]+)\]\(\1\)", text, re.MULTILINE) == NAMES


@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.ipynb")), ids=lambda path: path.stem)
def test_a_stored_notebook_was_run_from_top_to_bottom_without_warnings(path):
    assert path.stat().st_size < 1e6
    cells = [cell for cell in json.loads(path.read_bytes())["cells"] if cell["cell_type"] == "code"]
    assert [cell["execution_count"] for cell in cells] == list(range(1, len(cells) + 1))
    stored = [output for cell in cells for output in cell["outputs"]]
    assert not [output for output in stored if output.get("name") == "stderr"]
    assert (
        sum("image/png" in output.get("data", {}) for output in stored)
        == FIGURES[int(path.name[:2])]
    )


@pytest.mark.parametrize("name", [name for name in NAMES if name.endswith(".py")])
def test_it_opens_as_a_notebook(name):
    """A notebook has a jupytext header, a title and several code cells."""
    text = (FOLDER / name).read_text()
    assert "format_name: percent" in text.split("# ---")[1]
    cells = re.split(r"^# %%", text, flags=re.MULTILINE)[1:]
    assert cells[0].startswith(" [markdown]\n# # ")
    assert sum(cell.startswith("\n") for cell in cells) >= 5
    for target in re.findall(r"\]\((\w+\.(?:py|ipynb))\)", text):
        assert (FOLDER / target).is_file(), target


def executed_cells(text: str, first: str, folder: Path):
    """Run the code ``first`` and then a notebook in a kernel, and return the
    notebook's code cells.
    """
    import jupytext
    import nbclient
    import nbformat

    notebook = jupytext.reads(text, fmt="ipynb" if text.startswith("{") else "py:percent")
    notebook.cells.insert(0, nbformat.v4.new_code_cell(first))
    notebook.cells.append(nbformat.v4.new_code_cell(LENIENT))
    client = nbclient.NotebookClient(
        notebook,
        timeout=600,
        startup_timeout=300,
        kernel_name="python3",
        resources={"metadata": {"path": str(folder)}},
    )
    client.execute()
    return [cell for cell in notebook.cells[1:-1] if cell.cell_type == "code"]


def outputs(cells, kind: str) -> list:
    """Return the outputs of the cells that have the given MIME type."""
    return [output for cell in cells for output in cell.outputs if kind in output.get("data", {})]


def stderr(cells) -> str:
    """Return the standard error, without the explanations of waits, which depend on the
    machine's speed.
    """
    text = "".join(o.text for cell in cells for o in cell.outputs if o.get("name") == "stderr")
    return re.sub(r"^(Preparing|Compiling|Simulating) the .*\n", "", text, flags=re.MULTILINE)


FIGURES = {1: 4, 2: 3, 3: 3, 4: 3, 5: 5, 6: 5, 7: 1, 8: 1, 9: 1, 10: 1}
"""The number of figures in each notebook, without those that are embedded in the HTML
display of a result.
"""


@pytest.mark.slow
# Jupyter's own warnings are allowed. Those in the kernel are errors.
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("name", NAMES)
def test_it_runs_in_jupyter(name, tmp_path, monkeypatch):
    skip_if_it_imports_an_absent_framework((FOLDER / name).read_text())
    monkeypatch.setenv("DECENTRAL_SMOKE", "1")
    monkeypatch.delenv("MPLBACKEND", raising=False)  # The kernel sets its own backend.
    cells = executed_cells((FOLDER / name).read_text(), STRICT, tmp_path)
    assert not stderr(cells)
    assert len(outputs(cells, "image/png")) == FIGURES[int(name[:2])]
    for cell in cells:
        pictures = [o.data["image/png"] for o in cell.outputs if "image/png" in o.get("data", {})]
        assert len(pictures) <= 1  # no figure is shown twice
    if name.startswith("02"):  # Both mistakes are detected, and match the notebook's description.
        printed = "".join(o.get("text", "") for cell in cells for o in cell.outputs)
        order = (
            "FirstAttempt fails",
            "traced (float32)",
            "SecondAttempt fails",
            "conserved (float32)",
            "All checks pass.",
        )
        assert [found for found in re.findall("|".join(map(re.escape, order)), printed)] == list(
            order
        )
    if name.startswith("03"):
        pages = [output.data["text/html"] for output in outputs(cells, "text/html")]
        assert any('<img src="data:image/png;base64,' in page for page in pages)
        assert outputs(cells, "application/vnd.jupyter.widget-view+json")  # progress bars
    left_behind = [path.name for path in tmp_path.iterdir()]
    assert left_behind == (["runs"] if name.startswith("03") else [])


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_without_widgets_progress_bars_are_text_and_cause_no_warning(tmp_path, monkeypatch):
    monkeypatch.delenv("MPLBACKEND", raising=False)  # The kernel sets its own backend.
    small = """
# %%
import decentral
from decentral import problem, topology
quadratic = problem.quadratic(n=4, d=2, dtype="float32")
decentral.simulate(quadratic, topology.named("ring", n=4), decentral.Gossip(), stop=10.0, progress=True)
"""  # noqa: E501
    cells = executed_cells(small, WITHOUT_WIDGETS, tmp_path)
    assert not outputs(cells, "application/vnd.jupyter.widget-view+json")
    assert "Warning" not in stderr(cells)
    assert re.search(r"gossip 100%\|.*10\.0/10\.0 s simulated", stderr(cells))
