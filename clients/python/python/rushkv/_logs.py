"""Passes the events of the native module to the logger `rushkv`. A thread does this, because a lock can be lost between two calls."""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import threading

from . import _native
from ._waiting import block

_logger = logging.getLogger("rushkv")


class _Forwarder:
    def __init__(self) -> None:
        self.is_started = False
        self.is_stopped = False
        self.logging = threading.RLock()

    def run(self) -> None:
        # A green thread continues in a forked child, where its call fails.
        with contextlib.suppress(RuntimeError):
            while not self.is_stopped:
                block(_native.wait_for_logs())
                self.flush()

    def flush(self, is_last: bool = False) -> None:
        with self.logging:
            if not self.is_stopped:
                for level, line in _native.take_logs():
                    _logger.log(level, "%s", line)
            self.is_stopped |= is_last


_forwarder = _Forwarder()


def start() -> None:
    """Start the thread of this process, unless it is running."""
    if not _forwarder.is_started:
        _forwarder.is_started = True
        # The exit of the interpreter allows no new thread.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=_forwarder.run, name="rushkv-logs", daemon=True).start()


@atexit.register
def _stop() -> None:
    """The interpreter would abort if it ended the thread in the middle of a write to stderr."""
    _forwarder.flush(is_last=True)


def _after_fork() -> None:
    global _forwarder
    _forwarder = _Forwarder()


os.register_at_fork(after_in_child=_after_fork)
