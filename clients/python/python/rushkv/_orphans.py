"""Releases a lock that has no holder any more: its object is gone, and the thread or task that has acquired it has ended.

Neither is enough alone. A thread may work under a lock without a reference to it, and may pass the object to another before it ends.
The functions here run as finalizers, in the middle of any other code. So they take no lock, and call no handler of `logging`.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from typing import Any

from . import _exit, _native
from ._text import shown


class _Holder:
    """The state of a thread or task. It has no reference to it."""

    def __init__(self) -> None:
        self._has_ended = False
        self._orphans: list[tuple[_native.Lock, bytes]] = []

    def end(self, *_: object) -> None:
        self._has_ended = True
        self._release_orphans()

    def adopt(self, native: _native.Lock, name: bytes) -> None:
        """Take a lock whose object is gone."""
        self._orphans.append((native, name))
        if self._has_ended:
            self._release_orphans()
        elif native.seconds_left() > 0:
            # The thread of a pool never ends.
            _native.warn(
                "lock was dropped without a release, and stays held until its thread or task ends; "
                f"use a with statement key={shown(name)}"
            )

    def _release_orphans(self) -> None:
        # The exit releases all locks, but only after all Python code.
        while not sys.is_finalizing():
            try:
                native, name = self._orphans.pop()
            except IndexError:
                return
            if native.end():
                _native.warn(f"lock was released, because its thread or task has ended key={shown(name)}")
            _exit.start_release(native)


class _ThreadEnd:
    """Python drops the local values of a thread when it ends."""

    def __init__(self, holder: _Holder) -> None:
        self._holder = holder

    def __del__(self) -> None:
        self._holder.end()


_holders: weakref.WeakKeyDictionary[object, _Holder] = weakref.WeakKeyDictionary()
_of_thread = threading.local()


def track(native: _native.Lock, lock: object, name: bytes, acquirer: object) -> None:
    """Release an acquisition once `lock` is collected, and the thread or task `acquirer` has ended."""
    if not _is_main_thread(acquirer):
        holder = _holder(acquirer)
        _exit.trackers[native] = weakref.ref(lock, lambda _: holder.adopt(native, name))


def _is_main_thread(acquirer: object) -> bool:
    """It ends with the process, so dropping the object is a way to hold a lock until then."""
    main = threading.main_thread()
    if getattr(acquirer, "parent", acquirer) is not None:
        return acquirer is main
    # This is the first greenlet of a thread. With eventlet, `current_thread` returns a stand-in.
    return threading.current_thread() is main or threading.get_native_id() == os.getpid()


def _holder(acquirer: Any) -> _Holder:
    if acquirer in _holders:
        return _holders[acquirer]
    holder = _holders[acquirer] = _Holder()
    # Only this reveals the end of a plain greenlet, or of a task whose loop was closed.
    weakref.finalize(acquirer, holder.end).atexit = False
    if asyncio.isfuture(acquirer):
        acquirer.add_done_callback(holder.end)
    elif hasattr(acquirer, "link"):
        # The green threads of gevent and eventlet.
        acquirer.link(holder.end)
    elif acquirer is threading.current_thread():
        _of_thread.end = _ThreadEnd(holder)
    return holder
