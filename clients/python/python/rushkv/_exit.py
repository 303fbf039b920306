"""Decides how long locks and registrations live: until they are released, or the process exits. `_orphans` has the one exception."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
from typing import TYPE_CHECKING

from . import _native
from ._errors import Error
from ._waiting import block

if TYPE_CHECKING:
    from ._base import BaseClient

Lease = _native.Lock | _native.Registration

held: dict[Lease, tuple[BaseClient, threading.Thread]] = {}
"""The locks and registrations that have not been released, each with the client and the thread that have acquired it."""

trackers: dict[Lease, object] = {}
"""The weak references with which `_orphans` follows the objects of locks."""

_prepared_process = 0

atexit.register(_native.before_exit)


def keep(lease: Lease, client: BaseClient) -> None:
    global _prepared_process
    held[lease] = client, threading.current_thread()
    if _prepared_process != os.getpid():
        _prepared_process = os.getpid()
        # A forked child of multiprocessing exits as soon as its threads have ended, without finalizing the interpreter.
        multiprocessing = sys.modules.get("multiprocessing")
        if multiprocessing is not None and multiprocessing.parent_process() is not None:
            multiprocessing.util.Finalize(None, _release_after_other_threads, exitpriority=0)


def start_release(lease: Lease) -> _native.Call[object] | None:
    """Return the call that waits for the release. A forked child has nothing to release."""
    call = None if lease.is_inherited() else lease.release()
    held.pop(lease, None)
    trackers.pop(lease, None)
    return call


def _release_after_other_threads() -> None:
    def others() -> list[threading.Thread]:
        ending = (threading.current_thread(), threading.main_thread())
        return [thread for thread in threading.enumerate() if not thread.daemon and thread not in ending]

    def release() -> None:
        while running := others():
            running[0].join()
        # A daemon thread keeps working under its lock until the very end.
        calls = [
            start_release(lease)
            for lease, (_, thread) in list(held.items())
            if not (thread.daemon and thread.is_alive())
        ]
        for call in filter(None, calls):
            with contextlib.suppress(Error):
                block(call)

    if others():
        threading.Thread(target=release, daemon=False).start()
    else:
        release()
