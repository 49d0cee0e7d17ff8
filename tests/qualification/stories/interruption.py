"""Ends stories early after SIGINT or SIGTERM.

A signal only sets a flag, because an exception from its handler could abort the cleanup. Commands and waits check the
flag, so each story unwinds in its own thread and removes what it created.
"""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

requested = threading.Event()
is_deferred = ContextVar("is_deferred", default=False)


class Interrupted(Exception):
    """A signal has asked the stories to end."""


def handle_signals() -> None:
    def handle(*_: object) -> None:
        message = b"cleanup is under way; please wait\n"
        if not requested.is_set():
            requested.set()
            message = b"ending the stories and removing their clusters\n"

        # `print` is not reentrant, and Ctrl-C may have ended the reader of a pipe.
        with suppress(OSError):
            os.write(sys.stderr.fileno(), message)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, handle)


def check(wait_seconds: float = 0) -> None:
    """Raises `Interrupted` if a signal has arrived, or arrives within the given time."""
    if requested.wait(wait_seconds) and not is_deferred.get():
        raise Interrupted


@contextmanager
def deferred() -> Iterator[None]:
    """Lets this thread's commands run to completion despite a signal."""
    token = is_deferred.set(True)
    try:
        yield
    finally:
        is_deferred.reset(token)
