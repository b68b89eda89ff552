"""The leaderboard's stored results and its output folder."""

import json
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from decentral.errors import Conflict, InvalidInput
from paper_figures.leaderboard._table import Score

WRITTEN = ".written_by_leaderboard"
"""The file in the output folder that lists the files which the leaderboard may replace."""


def read_scores(path: Path) -> dict[str, Score]:
    """Return the scores in a results file by the hash of their run's spec, or none if there is no such file."""
    if not path.is_file():
        return {}
    try:
        return {
            entry["spec_hash"]: Score(
                np.array(entry["losses"], float), entry["chosen"], tuple(entry["edges"])
            )
            for entry in json.loads(path.read_text()).values()
        }
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        advice = f"Reading it failed with {error!r}. To ignore the file, pass --recompute."
        raise InvalidInput("results file", str(path), "a file that the leaderboard wrote", advice) from None


def scores_json(scores: Mapping[str, Score | None], hashes: Mapping[str, str]) -> str:
    """Return the text of a results file, with one line per finished run. Both arguments are by the name of the run."""
    lines = []
    for name, score in scores.items():
        if score is not None:
            entry = {"spec_hash": hashes[name], **score._asdict(), "losses": score.losses.tolist()}
            lines.append(f" {json.dumps(name)}: {json.dumps(entry)}")
    return "{\n" + ",\n".join(lines) + "\n}\n"


def check_replaceable(folder: Path, names: Sequence[str]) -> None:
    """Reject an output folder in which one of these files exists, unless the leaderboard has written it."""
    if folder.exists() and not folder.is_dir():
        raise InvalidInput("--out", str(folder), "a folder")
    own = _written(folder)
    for name in names:
        if name not in own and (folder / name).exists():
            message = f"{folder / name} exists, and the leaderboard did not write it. Choose another folder."
            raise Conflict("--out", message, got=str(folder))


def claim(folder: Path, names: Sequence[str]) -> None:
    """Create the output folder, and record that the leaderboard writes these files in it."""
    check_replaceable(folder, names)
    folder.mkdir(parents=True, exist_ok=True)
    write_text(folder / WRITTEN, "\n".join(sorted({*_written(folder), *names})))


def _written(folder: Path) -> list[str]:
    record = folder / WRITTEN
    return record.read_text().splitlines() if record.is_file() else []


def write_text(path: Path, text: str) -> None:
    """Write a file under a temporary name and then rename it, so that an interruption leaves no partial file."""
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        temporary = Path(folder) / path.name
        temporary.write_text(text, encoding="utf-8")
        temporary.replace(path)
