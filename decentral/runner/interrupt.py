"""Reliable handling of Ctrl-C, which ends the process whatever it is doing.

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
"""The seconds after Ctrl-C until the process is killed. Compilation or a long step cannot be interrupted otherwise."""
_resume_hints: list[list[str]] = []


@contextlib.contextmanager
def interruptible() -> Iterator[Callable[[str], None]]:
    """Make Ctrl-C reliable, and yield a function that sets the hint on how to resume.

    Python discards a ``KeyboardInterrupt`` inside some of JAX's callbacks, so it is raised again.
    Once a hint is set, Ctrl-C raises ``Interrupted`` with the latest one.
    """
    previous_hook = sys.unraisablehook
    hints: list[str] = []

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
    # The thread that handles Ctrl-C (see `listening`) reads the hints of all open blocks from this list.
    _resume_hints.append(hints)
    try:
        # In a job with several ranks, the watchdog ends the process, so it needs the hint too.
        with watchdog.on_failure(lambda failure: hints[-1] if hints else ""):
            yield hints.append
    except KeyboardInterrupt:
        if hints:
            raise Interrupted(f"Interrupted. {hints[-1]}") from None
        raise
    finally:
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
        # SIGINT is blocked everywhere, so only the waiting thread receives it. Child processes inherit the mask, and exit
        # with their parent.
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
