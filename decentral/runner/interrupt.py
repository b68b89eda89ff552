"""Ctrl-C is always heard, and ends the process whatever it is doing: files appear whole, so what is there can be gone on from."""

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

STATUS = 130
"""Exit status after Ctrl-C, as shells have it."""
GRACE_S = 5.0
"""What Ctrl-C has not ended by then is ended as by a second one: a compiler or a long step listens to nobody."""
_resume_hints: list[list[str]] = []


@contextlib.contextmanager
def interruptible() -> Iterator[Callable[[str], None]]:
    """Ctrl-C gets through: Python drops a KeyboardInterrupt that comes up inside a callback, and JAX has some.

    Yields:
        Takes the words that say how to go on, once there is something to go on from.

    Raises:
        Interrupted: instead of a KeyboardInterrupt, with those words.
    """
    usual, resume_hint = sys.unraisablehook, list[str]()

    def raise_again() -> None:
        time.sleep(0.05)  # the callback is over then
        _thread.interrupt_main()

    def hear(dropped) -> None:
        if issubclass(dropped.exc_type, KeyboardInterrupt):
            # a Thread's start() would wait, and could be interrupted itself
            _thread.start_new_thread(raise_again, ())
        else:
            usual(dropped)

    sys.unraisablehook = hear
    _resume_hints.append(resume_hint)
    try:
        yield resume_hint.append
    except KeyboardInterrupt:
        if resume_hint:
            raise Interrupted(f"Interrupted. {resume_hint[-1]}") from None
        raise
    finally:
        _resume_hints[:] = (other for other in _resume_hints if other is not resume_hint)
        sys.unraisablehook = usual


@contextlib.contextmanager
def listening() -> Iterator[threading.Event]:
    """For a process that is a command: Ctrl-C ends it at once, or where there is something to keep by a KeyboardInterrupt.

    The second one, or GRACE_S, end it in any case.

    Yields:
        Set once it was pressed: whatever is raised then may come of it.
    """
    pressed, main = threading.Event(), threading.get_ident()

    def wait() -> None:
        signal.sigwait({signal.SIGINT})
        pressed.set()
        if any(_resume_hints):
            signal.pthread_kill(main, signal.SIGUSR1)  # wakes it up, too
            late = threading.Timer(GRACE_S, end)
            late.daemon = True
            late.start()
            signal.sigwait({signal.SIGINT})
        end()

    # Not on Windows, nor in the background of a shell, which has SIGINT ignored.
    if hasattr(signal, "sigwait") and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGUSR1, signal.default_int_handler)
        # Blocked in all others it comes to this thread; and child processes, which have it blocked too, end with their parent.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        threading.Thread(target=wait, daemon=True).start()
    try:
        yield pressed
    finally:
        if hasattr(signal, "SIGUSR1"):
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)


def end(words: str = "") -> None:
    """End this process at once, whatever its threads are doing."""
    words = words or next((f"Interrupted. {said[-1]}" for said in _resume_hints if said), "interrupted")
    os.write(2, f"decentral: {printable(words)}\n".encode())
    os._exit(STATUS)
