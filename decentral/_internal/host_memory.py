"""The memory of the machine that runs the simulation."""

from __future__ import annotations

import contextlib
import ctypes
import gc
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import psutil

from decentral.errors import Conflict


def available_bytes() -> float:
    """Return the bytes that the machine, container and batch job still allow."""
    machine = psutil.virtual_memory().available
    return min([machine, *(max(0.0, limit.total_bytes - limit.used_bytes) for limit in _limits())])


def total_bytes() -> float:
    """Return the bytes that the machine, container and batch job allow in total."""
    return min([psutil.virtual_memory().total, *(limit.total_bytes for limit in _limits())])


def release_unused_memory() -> None:
    """Return freed memory to the system, since glibc keeps blocks of up to 32 MiB for reuse."""
    gc.collect()
    # Other C libraries have no such function.
    with contextlib.suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)


def used_mapping_fraction() -> float | None:
    """Return the used share of Linux's limit on memory mappings, or None on other systems."""
    try:
        limit = int(Path("/proc/sys/vm/max_map_count").read_text())
        mappings = Path("/proc/self/maps").read_bytes().count(b"\n")
    except (OSError, ValueError):
        return None
    return mappings / limit


class _Limit(NamedTuple):
    total_bytes: float
    used_bytes: float


def _limits() -> list[_Limit]:
    return [*_address_limits(), *_control_group_limits()]


def _address_limits() -> Iterator[_Limit]:
    """Yield the limit of ``ulimit -v``, which some batch systems set."""
    if psutil.LINUX:
        process = psutil.Process()
        limit_bytes, _ = process.rlimit(psutil.RLIMIT_AS)
        if limit_bytes != psutil.RLIM_INFINITY:
            yield _Limit(limit_bytes, process.memory_info().vms)


def _control_group_limits() -> Iterator[_Limit]:
    """Yield the limits of Linux's control groups. The page cache counts as free."""
    try:
        groups = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for group in groups:
        _, controllers, path = group.split(":", 2)
        if controllers == "":  # cgroup v2
            root = Path("/sys/fs/cgroup")
            limit_file = "memory.max"
            usage_field = "anon"
        elif controllers == "memory":  # cgroup v1
            root = Path("/sys/fs/cgroup/memory")
            limit_file = "memory.limit_in_bytes"
            usage_field = "total_rss"
        else:
            continue
        group_folder = root / path.lstrip("/")
        # The limits of parent groups apply too. Inside a container, the container's
        # group is the root.
        for folder in {group_folder, *group_folder.parents, root} - set(root.parents):
            try:
                limit_bytes = float((folder / limit_file).read_text().replace("max", "inf"))
                fields = dict(
                    line.split() for line in (folder / "memory.stat").read_text().splitlines()
                )
                yield _Limit(limit_bytes, float(fields[usage_field]))
            except (OSError, KeyError, ValueError):
                continue


def require_memory(parts: Mapping[str, float], advice: str) -> float:
    """Check that ``parts`` (bytes by description) fit into memory, and return their total."""
    needed = sum(parts.values())
    available = available_bytes()
    gib = 2**30
    if needed > available:
        release_unused_memory()
        available = available_bytes()
    if needed > available:
        largest_first = sorted(parts.items(), key=lambda part: -part[1])
        breakdown = ", ".join(
            f"{size / gib:,.1f} for {description}"
            for description, size in largest_first
            if size > needed / 100
        )
        message = (
            f"The run needs about {needed / gib:,.1f} GiB ({breakdown}), but only "
            f"{available / gib:,.1f} GiB are free."
        )
        raise Conflict("memory", f"{message} {advice}")
    return needed


@contextlib.contextmanager
def rare_collections() -> Iterator[None]:
    """Collect garbage less often until the block ends.

    Imports and tracing create many long-lived objects, and collecting after every 700 took a
    tenth of a short run.
    """
    thresholds = gc.get_threshold()
    if not 0 < thresholds[0] < 100_000:  # Another thread may have raised it, and will restore it.
        yield
        return
    gc.set_threshold(100_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
