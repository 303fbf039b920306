"""Passes the events of the native module to the logger `rushkv`.

A thread does this, because a lock can be lost between two calls. With green threads, each call does it instead: a thread that
never ends would keep `gevent.wait` from returning, and would continue in a forked child.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import threading
import time

from . import _native
from ._errors import Unavailable
from ._waiting import block, green_library

_logger = logging.getLogger("rushkv")

# How long the exit waits for slow handlers.
_EXIT_SECONDS = 2


class _Forwarder:
    def __init__(self) -> None:
        self.generation: tuple[int, int] | None = None
        self.stops_at = float("inf")
        self.logging = threading.Lock()

    def run(self, generation: tuple[int, int]) -> None:
        # Waiting on would open file descriptors while the program is closing them. Its next call starts another thread.
        while self.stops_at == float("inf") and generation == _native.generation():
            with contextlib.suppress(Unavailable):
                block(_native.wait_for_logs())
            with self.logging:
                self.flush()

    def flush(self) -> None:
        for level, line in _native.take_logs():
            if time.monotonic() < self.stops_at:
                # A faulty handler must neither end the thread, nor fail a call.
                with contextlib.suppress(Exception):
                    _logger.log(level, "%s", line)


_forwarder = _Forwarder()


def forward() -> None:
    """Make sure that events are logged. Call this around each wait."""
    if green_library() is not None:
        _forwarder.flush()
    elif _forwarder.generation != (generation := _native.generation()):
        _forwarder.generation = generation
        # The exit of the interpreter allows no new thread.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=_forwarder.run, args=[generation], name="rushkv-logs", daemon=True).start()


@atexit.register
def _stop() -> None:
    """Keep the lock, because the interpreter would abort if it ended the thread in the middle of a write to stderr."""
    _forwarder.stops_at = time.monotonic() + _EXIT_SECONDS
    if _forwarder.logging.acquire(timeout=_EXIT_SECONDS):
        _forwarder.flush()


def _after_fork() -> None:
    global _forwarder
    _forwarder = _Forwarder()


os.register_at_fork(after_in_child=_after_fork)
