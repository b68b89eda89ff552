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
    """Make sure that Ctrl-C interrupts the ``with`` block, and tell the user how to resume the interrupted work.

    Ctrl-C can otherwise get lost, because Python discards a ``KeyboardInterrupt`` inside certain callbacks that JAX uses. This
    context manager raises a discarded interrupt again.

    Yields:
        A function that sets the hint, which is a sentence that tells the user how to resume the work. Call it as soon as there is
        something to resume.

    Raises:
        Interrupted: Ctrl-C was pressed after a hint was set. The message contains the latest hint.
    """
    previous_hook, resume_hint = sys.unraisablehook, list[str]()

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
    _resume_hints.append(resume_hint)
    try:
        with watchdog.on_failure(lambda failure: resume_hint[-1] if resume_hint else ""):
            yield resume_hint.append
    except KeyboardInterrupt:
        if resume_hint:
            raise Interrupted(f"Interrupted. {resume_hint[-1]}") from None
        raise
    finally:
        _resume_hints[:] = (other for other in _resume_hints if other is not resume_hint)
        sys.unraisablehook = previous_hook


@contextlib.contextmanager
def listening() -> Iterator[threading.Event]:
    """Handle Ctrl-C for the command line in a dedicated thread.

    The effect of Ctrl-C depends on whether the command is doing work that can be resumed later:

    * If it is not, the process ends immediately.
    * If it is, ``KeyboardInterrupt`` is raised in the main thread, so that the work can stop cleanly. The process is terminated
      by force after a second Ctrl-C or after ``GRACE_S`` seconds.

    Yields:
        A ``threading.Event`` that is set once Ctrl-C has been pressed. Later exceptions may be caused by the interrupt.
    """
    pressed, main = threading.Event(), threading.get_ident()

    def wait() -> None:
        signal.sigwait({signal.SIGINT})
        watchdog.stop_job(signal.SIGINT)
        pressed.set()
        if any(_resume_hints):
            signal.pthread_kill(main, signal.SIGUSR1)  # This also wakes the main thread if it is waiting.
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
        if hasattr(signal, "SIGUSR1"):
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)


def end(message: str = "") -> None:
    """Exit the process immediately after Ctrl-C, without waiting for its threads.

    ``message`` is printed first. By default it tells the user how to resume the interrupted work.
    """
    message = message or next(
        (f"Interrupted. {hints[-1]}" for hints in _resume_hints if hints), "interrupted"
    )
    os.write(2, f"decentral: {printable(message)}\n".encode())
    os._exit(STATUS)
