"""Reliable handling of Ctrl-C, which ends the process whatever it is doing, and of SIGTERM.

Files are written atomically, so a run can be resumed no matter when it was interrupted.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator

from decentral.errors import Interrupted, printable
from decentral.ranks import watchdog

STATUS = 130
"""The exit status after Ctrl-C, by the convention of shells."""
GRACE_S = 5.0
"""The seconds after Ctrl-C until the process is killed.

Compilation or a long step cannot be interrupted otherwise.
"""
_resume_hints: list[list[str]] = []


class Terminated(Interrupted):
    """The interruption of resumable work by SIGTERM. The command line exits with status 143."""

    status = 128 + signal.SIGTERM


class _Sigterm:
    """The handler of SIGTERM, whose ``action`` raises ``Terminated`` unless it is postponed."""

    def __init__(self) -> None:
        self.action: Callable[[], None] = _terminate
        self.has_arrived = False
        self._pid = os.getpid()

    def __call__(self, number: int, frame: object) -> None:
        if os.getpid() != self._pid:
            # A forked child, such as a data loader, has inherited the handler.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        if not self.has_arrived:  # A scheduler may signal both the process and its group.
            self.has_arrived = True
            self.action()


def _terminate() -> None:
    raise Terminated


@contextlib.contextmanager
def postponing_sigterm(on_arrival: Callable[[], None]) -> Iterator[Callable[[], bool]]:
    """Postpone SIGTERM until a block ends, and yield a function that says if it has arrived.

    In the meantime, the signal only calls ``on_arrival``.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if not isinstance(handler, _Sigterm):
        yield lambda: False
        return
    handler.action = on_arrival
    try:
        yield lambda: handler.has_arrived
    finally:
        handler.action = _terminate
    if handler.has_arrived:
        raise Terminated


@contextlib.contextmanager
def interruptible() -> Iterator[Callable[[str], None]]:
    """Make Ctrl-C reliable, and yield a function that sets the hint on how to resume.

    Python discards a ``KeyboardInterrupt`` inside some of JAX's callbacks, so it is raised again.
    Once a hint is set, Ctrl-C raises ``Interrupted`` with the latest one, and SIGTERM
    raises ``Terminated``.
    """
    previous_hook = sys.unraisablehook
    hints: list[str] = []
    sigterm = _Sigterm()

    def set_hint(hint: str) -> None:
        hints.append(hint)
        # The user, an outer block or the watchdog of the ranks may handle the signal already.
        is_unhandled = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        if is_unhandled and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, sigterm)

    def raise_again() -> None:
        time.sleep(0.05)  # Wait until the callback has returned.
        _thread.interrupt_main()

    def on_unraisable(dropped) -> None:
        if issubclass(dropped.exc_type, KeyboardInterrupt):
            # threading.Thread.start() blocks, so it could itself be interrupted.
            _thread.start_new_thread(raise_again, ())
        else:
            previous_hook(dropped)

    sys.unraisablehook = on_unraisable
    # The thread that handles Ctrl-C (see `listening`) reads the hints of all open
    # blocks from this list.
    _resume_hints.append(hints)
    try:
        # In a job with several ranks, the watchdog ends the process, so it needs the hint too.
        with watchdog.on_failure(lambda failure: hints[-1] if hints else ""):
            yield set_hint
    except KeyboardInterrupt as error:
        if not hints:
            raise
        if sigterm.has_arrived or isinstance(error, Terminated):
            explained = Terminated(f"Stopped by SIGTERM. {hints[-1]}")
        else:
            explained = Interrupted(f"Interrupted. {hints[-1]}")
        explained.result = getattr(error, "result", None)
        raise explained from None
    finally:
        if signal.getsignal(signal.SIGTERM) is sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        # list.remove compares by value, so it could remove the equal hints of another block.
        _resume_hints[:] = (other for other in _resume_hints if other is not hints)
        sys.unraisablehook = previous_hook


@contextlib.contextmanager
def listening() -> Iterator[threading.Event]:
    """Handle Ctrl-C in a dedicated thread, and yield an event that it sets.

    The process ends at once, unless its work can be resumed. The main thread then gets a
    ``KeyboardInterrupt``, and has until a second Ctrl-C or ``GRACE_S`` seconds to stop.
    """
    pressed = threading.Event()
    main_thread = threading.get_ident()

    def wait() -> None:
        signal.sigwait({signal.SIGINT})
        watchdog.stop_job(signal.SIGINT)  # With several ranks, this ends the job and never returns.
        pressed.set()
        is_resumable = any(_resume_hints)
        if is_resumable:
            # SIGUSR1 raises KeyboardInterrupt in the main thread, and wakes it if it is waiting.
            signal.pthread_kill(main_thread, signal.SIGUSR1)
            timer = threading.Timer(GRACE_S, end)
            timer.daemon = True
            timer.start()
            signal.sigwait({signal.SIGINT})
        end()

    # This is skipped on Windows, and in background jobs of a shell, which ignore SIGINT.
    if hasattr(signal, "sigwait") and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGUSR1, signal.default_int_handler)
        # SIGINT is blocked everywhere, so only the waiting thread receives it. Child processes
        # inherit the mask, and exit with their parent.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        threading.Thread(target=wait, daemon=True).start()
    try:
        yield pressed
    finally:
        # A late Ctrl-C must not raise KeyboardInterrupt outside of the block.
        if hasattr(signal, "SIGUSR1"):
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)


def end(message: str = "") -> None:
    """Print a message, by default on how to resume, and exit without waiting for threads."""
    message = message or next(
        (f"Interrupted. {hints[-1]}" for hints in _resume_hints if hints), "interrupted"
    )
    os.write(2, f"decentral: {printable(message)}\n".encode())
    os._exit(STATUS)
