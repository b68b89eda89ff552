"""Locations of the repository and of the test data."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DATA = ROOT / "tests" / "data"


def recorded_runs_dir(given: Path | None) -> Path:
    """Return the folder of ``--recorded-dir`` if it has a ``runs.json``, and the default folder
    of such runs otherwise.
    """
    return given if given is not None and (given / "runs.json").exists() else DATA / "recorded"
