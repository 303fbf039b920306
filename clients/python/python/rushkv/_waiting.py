"""Waits for a call of the native module: by blocking the thread or the green thread, or in an event loop.

All wait for a file descriptor. So the GIL is free, signals interrupt the wait, and a thread that is still waiting when the
interpreter exits has no native code on its stack. Whatever ends a wait early also cancels its call.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import importlib
import itertools
import os
import select
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from . import _native
from ._errors import from_native

_T = TypeVar("_T")

# A wait wakes up after this many seconds, to notice that the background thread has stopped or is stuck, or that a signal handler
# has forked the process.
_CHECK_SECONDS = 1

# Each waker takes two file descriptors. Further threads share one, which is a little slower.
_OWN_WAKERS_MAX = 32

_tickets = itertools.count()


class _SharedWaker:
    """Lets any number of threads, or of green threads, wait with one waker. One of them reads it, and wakes the others."""

    def __init__(self, new_event: Callable[[], Any], wait_readable: Callable[[int], object]) -> None:
        self._waker = _native.Waker()
        self._new_event = new_event
        self._wait_readable = wait_readable
        self._waiting: dict[int, Any] = {}
        self._reading = threading.Lock()
        self._callers: set[object] = set()

    def run(self, call: _native.Call[object], caller: object) -> None:
        # The garbage collector can run a finalizer in the middle of a wait. Its call must not wait for that one.
        if caller in self._callers:
            return _run_alone(call, _native.Waker(), self._wait_readable)
        try:
            self._callers.add(caller)
            self._run(call)
        finally:
            self._callers.discard(caller)

    def _run(self, call: _native.Call[object]) -> None:
        ticket = next(_tickets)
        event = self._waiting[ticket] = self._new_event()
        try:
            call.start(self._waker, ticket)
            while ticket in self._waiting:
                if self._reading.acquire(blocking=False):
                    self._read_until(call, ticket)
                else:
                    event.wait(_CHECK_SECONDS)
                    event.clear()
                    if ticket in self._waiting:
                        call.check()
        finally:
            self._waiting.pop(ticket, None)
            if not self._reading.locked():
                # Another one has to take over.
                for successor in list(self._waiting.values())[:1]:
                    successor.set()

    def _read_until(self, call: _native.Call[object], ticket: int) -> None:
        try:
            while ticket in self._waiting:
                self._wait_readable(self._waker.fileno())
                for ended in self._waker.drain():
                    if (event := self._waiting.pop(ended, None)) is not None:
                        event.set()
                if ticket in self._waiting:
                    call.check()
        finally:
            self._reading.release()


class _Wakers:
    """The wakers of one generation: a fork starts another, and so does the end of the background thread."""

    def __init__(self) -> None:
        self.generation = _native.generation()
        self.idle: list[_native.Waker] = []
        self.created = itertools.count()
        self.for_threads: _SharedWaker | None = None
        # Each thread has its own hub.
        self.for_hubs: weakref.WeakKeyDictionary[object, _SharedWaker] = weakref.WeakKeyDictionary()


_wakers = _Wakers()


def _current_wakers() -> _Wakers:
    global _wakers
    if _wakers.generation != _native.generation():
        _wakers = _Wakers()
    return _wakers


os.register_at_fork(before=_native.before_fork, after_in_parent=_native.after_fork, after_in_child=_native.after_fork)


def _poll(descriptor: int) -> None:
    readable = select.poll()
    readable.register(descriptor, select.POLLIN)
    readable.poll(_CHECK_SECONDS * 1000)


class _Timeout(Exception):
    pass


def _wait_on_gevent(descriptor: int) -> None:
    with contextlib.suppress(_Timeout):
        sys.modules["gevent.socket"].wait_read(descriptor, _CHECK_SECONDS, _Timeout())


def _wait_on_eventlet(descriptor: int) -> None:
    with contextlib.suppress(_Timeout):
        sys.modules["eventlet.hubs"].trampoline(descriptor, read=True, timeout=_CHECK_SECONDS, timeout_exc=_Timeout)


def green_library() -> str | None:
    """Return `gevent` or `eventlet` if it has patched the standard library."""
    if "select" in getattr(sys.modules.get("gevent.monkey"), "saved", ()):
        return "gevent"
    if "select" in getattr(sys.modules.get("eventlet.patcher"), "already_patched", ()):
        return "eventlet"
    return None


def current_thread() -> object:
    """Return the thread, or the green thread, that is running."""
    return threading.current_thread() if green_library() is None else sys.modules["greenlet"].getcurrent()


def _waker_of_green_threads(library: str) -> _SharedWaker:
    hub = sys.modules["gevent" if library == "gevent" else "eventlet.hubs"].get_hub()
    wakers = _current_wakers()
    if hub not in wakers.for_hubs:
        if library == "gevent":
            importlib.import_module("gevent.socket")
            waker = _SharedWaker(importlib.import_module("gevent.event").Event, _wait_on_gevent)
        else:
            waker = _SharedWaker(importlib.import_module("eventlet.green.threading").Event, _wait_on_eventlet)
        wakers.for_hubs[hub] = waker
    return wakers.for_hubs[hub]


def _run_alone(call: _native.Call[object], waker: _native.Waker, wait_readable: Callable[[int], object]) -> None:
    ticket = next(_tickets)
    call.start(waker, ticket)
    while True:
        wait_readable(waker.fileno())
        # Other tickets are those of earlier calls that were interrupted.
        if ticket in waker.drain():
            return
        call.check()


def _run(call: _native.Call[object]) -> None:
    if (library := green_library()) is not None:
        return _waker_of_green_threads(library).run(call, current_thread())
    wakers = _current_wakers()
    try:
        waker = wakers.idle.pop()
    except IndexError:
        # The main thread never shares, because a signal handler can raise an exception anywhere in it.
        if next(wakers.created) >= _OWN_WAKERS_MAX and threading.current_thread() is not threading.main_thread():
            shared = wakers.for_threads = wakers.for_threads or _SharedWaker(threading.Event, _poll)
            return shared.run(call, threading.get_ident())
        waker = _native.Waker()
    try:
        _run_alone(call, waker, _poll)
    finally:
        if len(wakers.idle) < _OWN_WAKERS_MAX:
            wakers.idle.append(waker)


def block(call: _native.Call[_T]) -> _T:
    """Run a call, and return its result."""
    try:
        _run(call)
        return call.take()
    except _native.Failure as failure:
        raise from_native(failure) from None
    finally:
        call.cancel()


class _Listener:
    """Wakes the tasks of one event loop whose calls have ended."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # No other loop gets the same id while this listener exists.
        self.loop = loop
        self.waker = _native.Waker()
        self.waiting: dict[int, tuple[_native.Call[object], asyncio.Future[None]]] = {}
        self._is_listening = True
        self._is_checking = False
        # The loop would otherwise keep the context variables of the first caller alive.
        contextvars.Context().run(loop.add_reader, self.waker.fileno(), self.wake)

    def wake(self) -> None:
        for ticket in self.waker.drain():
            _, ended = self.waiting.get(ticket, (None, None))
            if ended is not None and not ended.done():
                ended.set_result(None)
        if self._is_listening and self.waker.is_abandoned():
            self._is_listening = False
            self.loop.remove_reader(self.waker.fileno())

    def keep_checking(self) -> None:
        """One timer serves all calls, because most end long before it."""
        if not self._is_checking:
            self._is_checking = True
            self.loop.call_later(_CHECK_SECONDS, self._check, context=contextvars.Context())

    def _check(self) -> None:
        self._is_checking = False
        self.wake()
        for call, ended in list(self.waiting.values()):
            try:
                if not ended.done():
                    call.check()
            except Exception as error:
                ended.set_exception(error)
        if self.waiting:
            self.keep_checking()


# Each loop keeps its own listener alive, until it is closed.
_listeners: weakref.WeakValueDictionary[int, _Listener] = weakref.WeakValueDictionary()


async def wait_for(call: _native.Call[_T]) -> _T:
    """Run a call, and return its result."""
    loop = asyncio.get_running_loop()
    listener = _listeners.get(id(loop))
    if listener is not None and listener.waker.is_abandoned():
        # The loop has to forget the file descriptor before a new waker gets its number.
        listener.wake()
        listener = None
    if listener is None:
        listener = _listeners[id(loop)] = _Listener(loop)
    ticket = next(_tickets)
    ended = loop.create_future()
    listener.waiting[ticket] = call, ended
    try:
        call.start(listener.waker, ticket)
        listener.keep_checking()
        await ended
        return call.take()
    except _native.Failure as failure:
        raise from_native(failure) from None
    finally:
        call.cancel()
        del listener.waiting[ticket]
