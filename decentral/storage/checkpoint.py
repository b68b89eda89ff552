"""The files of a checkpoint, which any number of ranks can write and read.

One process writes a single npz file. With several ranks, that file has only the arrays that all
ranks hold, and names one shard per rank for the others. It is replaced after all shards have been
written, so a job that is killed at any moment leaves a complete checkpoint.

A checkpoint keeps the arrays of :func:`origin` when it is read and saved again, because its states
can be migrated only when a run loads them.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from decentral._internal import files, ranks
from decentral._internal.files import LazyArrays
from decentral.errors import Conflict
from decentral.storage import folder as folders
from decentral.storage import formats, provenance

_BEGIN_AGAIN = "If you delete it, decentral resume restarts that algorithm from the beginning."
_DAMAGED_SHARD = (
    f"{folders.DAMAGED} If you delete the npz file whose name begins in the same way, decentral "
    "resume restarts that algorithm from the beginning."
)
_SHARDS = "shards"
"""The name of the array that lists the suffixes of a checkpoint's shards."""


class UnfitCheckpoint(Conflict):
    """The error for an intact checkpoint that this run cannot use, and must not replace."""


def origin() -> dict[str, np.ndarray]:
    """Return the arrays that name the format of a new checkpoint and the software that wrote it."""
    software = json.dumps(provenance.software())
    return {"format": np.array(formats.FORMAT), "software": np.array(software)}


def is_of_this_software(arrays: Mapping[str, np.ndarray]) -> bool:
    """Return whether the present code of decentral and its libraries has written a checkpoint."""
    return "software" in arrays and provenance.is_present(json.loads(str(arrays["software"])))


def write_checkpoint(folder: Path, name: str, arrays: Mapping[str, np.ndarray]) -> None:
    """Replace the checkpoint ``NAME.npz`` atomically.

    Every rank must call this function with the arrays that it holds.
    """
    path = folder / f"{name}.npz"
    if ranks.is_first():
        folders.claim(folder, f"{name}.npz")
        if ranks.count() > 1:
            folders.claim(folder, f"{name}.????????-*.shard")
    shard_suffixes = []
    if ranks.count() > 1:
        # New names keep the shards of the previous checkpoint intact.
        version = ranks.broadcast(secrets.token_hex(4), "the start of a checkpoint")
        shard_suffixes = [f".{version}-{rank}.shard" for rank in range(ranks.count())]
        # This call returns only after every rank has written its shard.
        arrays_on_all_ranks = _write_shard(path.with_suffix(shard_suffixes[ranks.rank()]), arrays)
        arrays = LazyArrays.merge(arrays_on_all_ranks, {_SHARDS: np.array(shard_suffixes)})
    if ranks.is_first():
        folders.write_arrays(path, arrays)
        current_shards = {path.with_suffix(suffix) for suffix in shard_suffixes}
        for outdated in set(folders.shards_of(path)) - current_shards:
            outdated.unlink()


def _write_shard(shard: Path, arrays: Mapping[str, np.ndarray]) -> LazyArrays:
    """Write this rank's shard, wait for the others, and return the arrays that all ranks hold."""
    names_by_rank = ranks.all_gather(list(arrays), "the contents of a checkpoint")
    common = set(arrays).intersection(*names_by_rank)
    elsewhere = common.union(*names_by_rank[: ranks.rank()])
    folders.write_arrays(shard, LazyArrays.merge(arrays, without=elsewhere - {"format"}))
    ranks.barrier("the end of a checkpoint")
    return LazyArrays.merge(arrays, without=set(arrays) - common)


def read_checkpoint(path: Path) -> LazyArrays:
    """Return the arrays of a checkpoint.

    They are read on demand, so a rank loads only its own states.
    """
    allowed = "an intact file written by decentral"
    common = files.open_arrays(path, "checkpoint", allowed, f"{folders.DAMAGED} {_BEGIN_AGAIN}")
    formats.checkpoint_format(common, path)
    shards: dict[str, LazyArrays] = {}
    for suffix in map(str, np.ravel(common.get(_SHARDS, []))):
        if not re.fullmatch(folders.SHARD_SUFFIX, suffix):
            raise damaged_checkpoint(path, f"{suffix!r} does not name a shard")
        if suffix in shards:  # A small file could otherwise exhaust memory and file descriptors.
            raise damaged_checkpoint(path, f"it lists the shard {suffix!r} twice")
        shards[suffix] = files.open_arrays(
            path.with_suffix(suffix), "checkpoint", allowed, _DAMAGED_SHARD
        )
        formats.checkpoint_format(shards[suffix], path.with_suffix(suffix))
    return LazyArrays.merge(common, *shards.values(), without=[_SHARDS])


def verify_checkpoint(path: Path) -> None:
    """Raise ``InvalidInput`` if a checkpoint is damaged. Each rank checks a part of the arrays."""
    arrays = read_checkpoint(path)
    for name in list(arrays)[ranks.rank() :: ranks.count()]:
        arrays[name]  # Reading an array verifies its checksum.


def unfit_checkpoint(path: Path, reason: str) -> UnfitCheckpoint:
    """Return the error for an intact checkpoint, given a sentence that says why it does not fit."""
    message = (
        f"{path} is intact, but this run cannot continue from it. {reason} To keep its progress, "
        "finish the run with the versions and on the kind of device that manifest.json names. If "
        "you move it out of the folder, decentral resume restarts that algorithm from the "
        "beginning."
    )
    return UnfitCheckpoint("checkpoint", message, got=str(path))


def damaged_checkpoint(path: Path, reason: str) -> Conflict:
    """Return the error for a checkpoint whose arrays do not fit the run."""
    message = f"{path} is damaged or belongs to another run ({reason}). {_BEGIN_AGAIN}"
    return Conflict("checkpoint", message, got=str(path))
