"""The import of event logs (CSV or npz) from real clusters as traces, and the export of traces as such logs.

Each row of a CSV file with a header, or each index of equally long npz arrays, is one event. Rows must be in order of time.

========================  ============================================================================================
Column                    Content
========================  ============================================================================================
``time_s`` (or ``time``)  The time in seconds on any clock. It must be finite, non-negative and non-decreasing.
``op``                    The type of the event; see below.
``worker``                The worker at which the event occurs, from 0 to n - 1.
``peer``                  The other worker, or empty (-1 in npz) if there is none.
``id``                    Optional. Any text that matches a start with its end, or a send with its receive.
``duration_s``            Optional. The duration of the activity that ends with this event, or empty (NaN in npz).
========================  ============================================================================================

Other columns are ignored. Times are converted to seconds since the beginning of the log, so the clock may be Unix time, for
example. The log begins at its first event, or earlier if ``duration_s`` shows that an activity started before that. To set
another beginning, add a first row with the op ``start``.

The event types are:

* ``gradient`` is a gradient that is computed and applied at one instant. A gradient that takes time is a ``gradient_start``,
  followed by ``gradient_commit`` or ``abandon``.
* ``exchange`` is an instantaneous exchange with ``peer``. An exchange that takes time is an ``exchange_start`` with ``peer``,
  followed by ``exchange_commit`` or ``cancel`` at each of the two workers.
* ``send`` is a one-sided message to ``peer``, followed at that worker by ``receive`` or ``drop`` with the sender as ``peer``.
  The peer may be omitted if there is an ``id``.
* ``pull``, ``evaluate``, and then ``push`` or ``abandon`` are the steps of a gradient for a parameter server. Without
  ``evaluate``, the gradient is evaluated at its ``push``.
* ``sync`` is an instantaneous round trip between a server and a worker that has its own parameters. A round trip that takes time
  consists of ``upload``, ``answer`` (the server's reply) and ``accept`` with the same ``id``, with an ``upload_again`` or
  ``answer_again`` for each lost message. If the server waits for a quorum, ``collect`` and ``respond`` replace ``answer``.
  ``download`` is a reply without an upload, and ``discard`` replaces ``accept`` if a reply is not used.
* ``copy`` replaces the worker's state with that of ``peer``, and ``reset`` replaces it with its initial state.
* ``leave`` and ``join`` enclose a time in which the worker is down, and ``fetch`` is the arrival of a state from ``peer``.
* ``request`` and ``serve`` are events at an optical processing unit, whose index is the ``id``.

Events without an ``id`` are matched first in, first out: gradients per worker, exchanges per worker and peer, and messages per
sender and receiver. An ``id`` may be reused after its activity has ended, and gradients of different workers may share one.
Activities that have not ended by the last row remain in progress. All-reduces and mixing steps (``step``, ``average``, ``mix``)
cannot be written in this format.

Example::

    time_s,op,worker,peer,id
    0.0,gradient_start,0,,a
    0.2,send,1,0,
    0.5,exchange,1,2,
    0.9,receive,0,1,
    1.0,gradient_commit,0,,a
"""

from __future__ import annotations

import codecs
import csv
import io
import os
from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import numpy as np

from decentral import files
from decentral.errors import Conflict, InvalidInput, suggest
from decentral.trace.ops import (
    ABANDON,
    ACCEPT,
    ADOPT,
    ANSWER,
    ANSWER_AGAIN,
    CANCEL,
    COLLECT,
    DELIVER,
    DISCARD,
    DOWNLOAD,
    DROP,
    EVALUATE,
    EXCHANGE_COMMIT,
    EXCHANGE_START,
    GRADIENT_COMMIT,
    GRADIENT_START,
    LOAD,
    MATCH,
    OFFER,
    OPS,
    PULL,
    PUSH,
    RECEIVE,
    RELAY,
    RESPOND,
    SEND,
    UPLOAD,
    UPLOAD_AGAIN,
    Op,
)
from decentral.trace.torch_profiler import profile_files, read_profiles
from decentral.trace.trace import Trace

__all__ = ["export_csv", "import_trace"]

_ROW_OPS = {
    name: op
    for name, op in OPS.items()
    if not op.is_group and op not in (LOAD, RELAY, ADOPT, OFFER, MATCH, DELIVER)
}
_REPLIES = (ANSWER, RESPOND, DOWNLOAD)
_OPENERS = {
    GRADIENT_COMMIT: (GRADIENT_START,), EVALUATE: (PULL,), PUSH: (PULL,), ABANDON: (GRADIENT_START, PULL),
    EXCHANGE_COMMIT: (EXCHANGE_START,), CANCEL: (EXCHANGE_START,), RECEIVE: (SEND,), DROP: (SEND,),
    ANSWER: (UPLOAD,), UPLOAD_AGAIN: (UPLOAD,), ACCEPT: _REPLIES, ANSWER_AGAIN: _REPLIES, DISCARD: _REPLIES,
    COLLECT: (UPLOAD,), RESPOND: (COLLECT,),
}  # fmt: skip
"""For each event type that continues or ends a gradient or a message, the event types that can have started it."""
_MESSAGES = {"pair", "message", "held", "reply"}
"""The names of the arrays of buffer slots that hold messages, as opposed to gradients."""


def _banks(op: Op) -> set[str]:
    return {operand.bank for operand in op.operands}


_COLUMNS = ("time_s", "op", "worker", "peer", "id", "duration_s")


def import_trace(path: str | os.PathLike[str], n_workers: int | None = None) -> Trace:
    """Read an event log of a real cluster, or a log of the PyTorch profiler, as a trace (a list of timed events).

    The format of event logs is described in :mod:`decentral.trace.import_trace`. If the file gives no duration for a computation
    or a transfer, the time between its start event and its end event is used.

    An event log is valid if it meets these conditions:

    * All required columns are present, all values have the right type, and all event types are known.
    * The rows are in order of time.
    * Every row that ends a gradient computation or a message follows a row that starts it.
    * Worker indices range from 0 to ``n_workers - 1``.

    Args:
        path: A ``.csv`` or ``.npz`` event log, or a file or folder that the PyTorch profiler has written.
        n_workers: The number of workers. The default is the highest worker index in the log plus one. With the default, every
            worker must appear in the log.

    Returns:
        A trace that ends at its last event. It can be replayed with :func:`decentral.replay`, plotted and saved like any other.

    Raises:
        InvalidInput: The file is missing or invalid. If one row is at fault, the message names it.
    """
    return read_log(path, n_workers)[0]


def read_log(path: str | os.PathLike[str], n_workers: int | None = None) -> tuple[Trace, float]:
    """Read a log like :func:`import_trace`, and return the trace and its start time in seconds on the log's own clock."""
    if profile_files(Path(path)):
        return read_profiles(Path(path), n_workers)
    columns = _read(Path(path))
    columns["time_s"], start_s = _from_beginning(columns)
    n_workers = _count(columns["worker"], columns["peer"], columns["op"], n_workers)
    reader = _Joining(columns)
    for row in range(int(columns["op"][:1].tolist() == ["start"]), len(columns["op"])):
        reader.add(row)
    names = [name for name in OPS if name in set(reader.op)]
    duration_s = np.array(reader.duration_s)
    trace = Trace.from_arrays(
        reader.time_s, np.array(reader.op, "U16"), np.array(reader.operands, np.int64).reshape(-1, 4),
        n_workers=n_workers, ops=names or ("gradient", "exchange"),
        duration_s=duration_s if duration_s.any() else None,
    )  # fmt: skip
    return trace, start_s


def _from_beginning(columns: dict[str, np.ndarray]) -> tuple[np.ndarray, float]:
    """Shift the times of an event log so that the log begins at 0, and check that they are valid and in order.

    Returns:
        The shifted times in seconds, and the time of the beginning on the log's original clock.
    """
    shown, time_s = columns["time_s"], _numbers(columns["time_s"], "time_s", None)
    for bad in np.flatnonzero(~(np.isfinite(time_s) & (time_s >= 0)))[:1]:
        raise InvalidInput("time_s", float(time_s[bad]), "a finite time of at least 0 seconds", _at(bad))
    if not len(shown):
        return time_s, 0.0
    # Subtract before rounding, because a Unix time in float64 has no digits left for nanoseconds.
    exact = np.array(list(map(Decimal, shown.tolist())), object) if shown.dtype.kind in "UO" else time_s
    since_s = (exact - exact[0]).astype(np.float64)
    for bad in np.flatnonzero(np.diff(since_s) < 0)[:1] + 1:
        message = f"The time {time_s[bad]} is earlier than the preceding time {time_s[bad - 1]}."
        raise Conflict("time_s", f"{message} {_at(bad)} Sort the rows by time.")
    earlier_s = 0.0
    if columns["op"][0] != "start":
        earlier_s = float(np.nanmax(columns["duration_s"] - since_s, initial=0.0))
    return since_s + earlier_s, float(time_s[0]) - earlier_s


@dataclass
class _Slot:
    """A gradient or message of an event log that has started but has not ended yet.

    Attributes:
        element: Its ID in the trace that is being built.
        opener: The type of the event that started it.
        since_s: The time of its latest event, in seconds.
        ends: The values of the columns ``worker`` and ``peer`` in the log row that started it.
        evaluated: Whether the gradient has been computed already.
    """

    element: int
    opener: Op
    since_s: float
    ends: tuple[int, int]
    evaluated: bool = False


class _Joining:
    """A converter from the rows of an event log to the events of a trace.

    It matches the row that ends each gradient or message with the row that started it.
    """

    def __init__(self, columns: dict[str, np.ndarray]) -> None:
        self.columns = {name: column.tolist() for name, column in columns.items()}
        self.time_s: list[float] = []
        self.op: list[str] = []
        self.operands: list[list[int]] = []
        self.duration_s: list[float] = []
        self.elements = 0
        self.in_progress: dict[Hashable, deque[_Slot]] = {}

    def add(self, row: int) -> None:
        """Convert the log's row with the index ``row`` to an event, and append it to the trace that is being built."""
        name, worker, peer, identifier = (
            self.columns[column][row] for column in ("op", "worker", "peer", "id")
        )
        if name not in _ROW_OPS:
            raise InvalidInput(
                "op", name, "an event type of the log format", f"{_at(row)} {suggest(name, _ROW_OPS)}"
            )
        op = _ROW_OPS[name]
        workers = [operand.bank for operand in op.operands].count("worker")
        if peer < 0 and (workers > 1 or (_banks(op) & _MESSAGES and not identifier)):
            raise Conflict(
                "peer",
                f"An event of the type {name} involves a second worker. Enter its index in the column 'peer'. {_at(row)}",
            )
        if peer == worker:
            raise InvalidInput(
                "peer",
                peer,
                f"the index of another worker, because worker {worker} cannot communicate with itself",
                _at(row),
            )
        at_s, slots, lasted_s = self.columns["time_s"][row], [], 0.0
        if op in _OPENERS:
            slot = self._ended(row, op, worker, peer, identifier)
            slots, since_s = [slot.element], slot.since_s
            if op == PUSH and not slot.evaluated:
                self._append(at_s, EVALUATE.name, [worker, slot.element], at_s - since_s)
                since_s = at_s
            if op.opens_slots:
                slots.append(self._opened(row, op, worker, peer, identifier))
            if op.computes:
                slot.evaluated = True
            lasted_s = 0.0 if op in (CANCEL, ABANDON) else at_s - since_s
            slot.since_s = at_s
        elif op.opens_slots:
            ends = [(worker, peer), (peer, worker)][: 2 if op == EXCHANGE_START else 1]
            slots = [self._opened(row, op, *end, identifier) for end in ends]
        elif "unit" in _banks(op):
            slots = [int(_integers(np.array([identifier]), "id", None)[0])]
        second = [peer] if workers > 1 else [0] if "server" in _banks(op) else []
        given_s = self.columns["duration_s"][row]
        self._append(at_s, name, [worker, *second, *slots], lasted_s if given_s != given_s else given_s)

    def _append(self, time_s: float, name: str, operands: list[int], duration_s: float) -> None:
        self.time_s.append(time_s)
        self.op.append(name)
        self.operands.append(operands + [-1] * (4 - len(operands)))
        self.duration_s.append(duration_s)

    @staticmethod
    def _key(opener: Op, worker: int, peer: int, identifier: str) -> Hashable:
        """Return the dictionary key under which a gradient or message of an event log is remembered until it is complete.

        A log has separate rows for a start and an end, such as the sending and the arrival of a message. Both rows lead to the
        same key, which is how the importer pairs them.

        Args:
            opener: The event type of the starting row.
            worker: The worker that starts the gradient or sends the message.
            peer: The other worker, or a negative number if the log names none.
            identifier: The value in the log's column ``id``, which may be empty.
        """
        bank = next(operand.bank for operand in opener.operands if operand.opens)
        if bank not in _MESSAGES:
            return bank, worker, identifier
        if not identifier:
            return bank, worker, peer
        return (bank, identifier) if opener in (SEND, UPLOAD) else (bank, worker, None, identifier)

    def _opened(self, row: int, op: Op, worker: int, peer: int, identifier: str) -> int:
        queue = self.in_progress.setdefault(self._key(op, worker, peer, identifier), deque())
        if identifier and queue:
            message = f"The id {identifier!r} belongs to a gradient or message that has not ended yet, so it cannot be reused."
            raise Conflict("id", f"{message} {_at(row)} Give this row another id.", got=identifier)
        queue.append(_Slot(self.elements, op, self.columns["time_s"][row], (worker, peer)))
        self.elements += 1
        return self.elements - 1

    def _ended(self, row: int, op: Op, worker: int, peer: int, identifier: str) -> _Slot:
        openers = _OPENERS[op]
        ends = (peer, worker) if op in (RECEIVE, DROP) else (worker, peer)
        key = self._key(openers[0], *ends, identifier)
        queue = self.in_progress.get(key)
        slot = next((slot for slot in queue or () if op.closes_slots or not slot.evaluated), None)
        # If both the start and the end name a peer, the two events must agree.
        same = slot and all(a in (b, -1) or b == -1 for a, b in zip(ends, slot.ends, strict=True))
        if not slot or not same or slot.opener not in openers:
            whom = (
                f"worker {worker}"
                + (f", peer {peer}" if peer >= 0 else "")
                + (f", id {identifier}" if identifier else "")
            )
            starts = " or ".join(opener.name for opener in openers)
            raise Conflict(
                "op",
                f"The event {op.name} ({whom}) has no matching gradient computation or message in progress. "
                f"{_at(row)} Add an earlier {starts} event, or correct the worker, peer or id of this row.",
                got=op.name,
            )
        if op.closes_slots:
            self.in_progress[key].popleft()
            if not queue:
                del self.in_progress[key]
        return slot


def _at(row: int) -> str:
    """Return the sentence that locates an error in a log file. Rows are counted from 1, without the header."""
    return f"See row {int(row) + 1} of the log (not counting the header)."


def _count(worker: np.ndarray, peer: np.ndarray, op: np.ndarray, n_workers: int | None) -> int:
    """Check the worker indices of a log, and return the number of workers."""
    for name, column, least in (("worker", worker, 0), ("peer", peer, -1)):
        for bad in np.flatnonzero(column < least)[:1]:
            raise InvalidInput(name, int(column[bad]), "a worker index of at least 0", _at(bad))
    top = int(max(worker.max(initial=-1), peer.max(initial=-1)))
    if n_workers is not None:
        if n_workers <= top:
            row = np.flatnonzero((worker == top) | (peer == top))[0]
            raise InvalidInput(
                "n_workers", n_workers, f"more than {top}, the highest worker index in the log", _at(row)
            )
        return n_workers
    there = np.unique(np.concatenate([worker, peer, [-1]]))[1:]  # Drop the -1 that marks a missing peer.
    if len(there) <= top:
        gap = int(np.flatnonzero(there != np.arange(len(there)))[0])
        raise Conflict(
            "worker",
            f"The log has worker indices up to {top}, but worker {gap} never occurs. Number the workers from 0 without gaps, "
            "or pass n_workers if some workers have no events.",
        )
    return top + 1


def _read(path: Path) -> dict[str, np.ndarray]:
    """Read the columns of a CSV or npz event log, with defaults for the optional columns that are missing."""
    kind = path.suffix.lower()
    if kind not in (".csv", ".npz"):
        raise InvalidInput(
            "trace file", str(path), "a .csv or .npz file, or logs of the PyTorch profiler (.json, .json.gz)"
        )
    if kind == ".npz":
        arrays = files.read_arrays(path, "trace file", "a CSV or npz file")
        columns = {name.strip().lower(): array for name, array in arrays.items()}
    else:
        with files.reading(path, "trace file", "a CSV or npz file") as file:
            text = io.TextIOWrapper(file, "utf-8-sig", newline="")
            header, *lines = [line for line in csv.reader(text) if line] or [[]]
            short = next((row for row, line in enumerate(lines) if len(line) != len(header)), None)
            if short is not None:
                message = f"A row has {len(lines[short])} values, but the header has {len(header)} columns."
                raise Conflict("trace file", f"{message} {_at(short)} Give every row one value per column.")
            cells = zip(*lines, strict=True) if lines else [()] * len(header)
            named = zip(header, cells, strict=True)
            columns = {name.strip().lower(): np.array([*map(str.strip, x)], np.str_) for name, x in named}
    if "time" in columns:
        columns.setdefault("time_s", columns["time"])
    for name in ("time_s", "op", "worker"):
        if name not in columns:
            message = f"The log needs a column {name!r}, but has only the columns {sorted(columns)}. Add or rename a column."
            raise Conflict("columns", message, got=sorted(columns))
    rows = len(columns["op"])
    defaults = {"peer": np.full(rows, -1), "id": np.full(rows, ""), "duration_s": np.full(rows, np.nan)}
    whole = {name: np.asarray(columns.get(name, defaults.get(name))) for name in _COLUMNS}
    for name, column in whole.items():
        if column.shape != (rows,):
            message = f"This column has the shape {column.shape}, but needs one value per event, so the shape must be ({rows},)."
            raise Conflict(f"column {name!r}", message)
    return {
        "time_s": whole["time_s"],
        "op": whole["op"].astype(np.str_),
        "worker": _integers(whole["worker"], "worker", None),
        "peer": _integers(whole["peer"], "peer", -1),
        "id": _ids(whole["id"]),
        "duration_s": _durations(whole["duration_s"]),
    }


def _numbers(column: np.ndarray, name: str, empty: float | None) -> np.ndarray:
    """Convert a column of a log to float64, with ``empty`` for empty cells. An error names the first non-numeric cell."""
    if column.dtype.kind in "UO":
        column = column if empty is None else np.where(column == "", str(empty), column)
    try:
        return column.astype(np.float64)
    except ValueError:
        for row, value in enumerate(column.tolist()):
            try:
                float(value)
            except ValueError:
                raise InvalidInput(name, value, "a number", _at(row)) from None
        raise


def _integers(column: np.ndarray, name: str, empty: int | None) -> np.ndarray:
    numbers = _numbers(column, name, empty)
    for bad in np.flatnonzero(~(np.abs(numbers) < 2**31) | (numbers != np.round(numbers)))[:1]:
        raise InvalidInput(name, column[bad].item(), "an integer", _at(bad))
    return numbers.astype(np.int64)


def _ids(column: np.ndarray) -> np.ndarray:
    """Convert the ``id`` column of an event log to strings.

    An npz file marks a missing ID with -1 or NaN, and such an ID becomes an empty string.
    """
    ids = column.astype(np.str_)
    return ids if column.dtype.kind in "UO" else np.where((ids == "-1") | (ids == "nan"), "", ids)


def _durations(column: np.ndarray) -> np.ndarray:
    seconds = _numbers(column, "duration_s", np.nan)
    for bad in np.flatnonzero((seconds < 0) | np.isinf(seconds))[:1]:
        raise InvalidInput(
            "duration_s",
            float(seconds[bad]),
            "a finite duration of at least 0 seconds, or an empty cell",
            _at(bad),
        )
    return seconds


def export_csv(trace: Trace, path: str | os.PathLike[str]) -> Path:
    """Write a trace as a CSV event log that :func:`import_trace` can read.

    Times are written with full precision. The number of workers, the end time and the seed are not stored.

    Args:
        trace: A trace with one replica (seed), at most one server, and no all-reduces or mixing steps.
        path: The file to write. An existing file is replaced atomically.

    Returns:
        The path of the file.

    Raises:
        InvalidInput: The trace has several replicas or servers, or contains event types that the CSV format cannot express.
    """
    path = Path(path)
    wrong = [op.name for op in trace.ops if trace.counts[op.name] and op.name not in _ROW_OPS]
    if wrong or len(trace.replicas) != 1 or trace.banks:
        found = f"the event types {wrong}" if wrong else f"{len(trace.replicas)} replicas (seeds)"
        found = found if wrong or not trace.banks else f"{trace.persistent['server']} servers"
        raise Conflict(
            "trace",
            f"A trace with {found} cannot be written as CSV. The CSV format supports only one seed and at most one server. "
            "It does not support all-reduces or mixing steps. Use Trace.save instead.",
        )
    with files.replacing(path) as file:
        writer = csv.writer(codecs.getwriter("utf-8")(file), lineterminator="\n")
        writer.writerow(_COLUMNS if trace.duration_s is not None else _COLUMNS[:-1])
        if trace.time_s[:1].any():
            writer.writerow((0.0, "start", 0, "", "", "")[: 5 + (trace.duration_s is not None)])
        writer.writerows(_rows(trace))
    return path


def _rows(trace: Trace) -> Iterator[Sequence]:
    """Yield one CSV row for each event of a trace.

    The column ``id`` holds the trace's ID of the gradient or message that the event involves, if there is one.
    """
    durations = trace.time_s[:, None][:, :0] if trace.duration_s is None else trace.duration_s[:, None]
    ids: dict[tuple[str, int], int] = {}  # The two slots of an exchange share one id.
    columns = (trace.time_s.tolist(), trace.op.tolist(), trace.operands.tolist(), durations.tolist())
    for time_s, code, operands, duration_s in zip(*columns, strict=True):
        op = trace.ops[code]
        workers = [x for x, o in zip(operands, op.operands, strict=False) if o.bank == "worker"]
        slots = [
            (o.bank, x)
            for x, o in zip(operands, op.operands, strict=False)
            if o.bank not in ("worker", "server")
        ]
        if any(operand.opens for operand in op.operands):
            ids.update(dict.fromkeys(slots, slots[0][1]))
        peer = workers[1] if len(workers) > 1 else ""
        yield time_s, op.name, workers[0], peer, ids.get(slots[0], slots[0][1]) if slots else "", *duration_s
