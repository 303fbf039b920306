"""Waits for a call of the native module: by blocking the thread, or in an event loop.

Both wait for a file descriptor. So the GIL is free, signals interrupt the wait, and a thread that is still waiting when the
interpreter exits has no native code on its stack. Whatever ends a wait early also cancels its call.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import os
import select
import weakref
from typing import TypeVar

from . import _native
from ._errors import from_native

_T = TypeVar("_T")

os.register_at_fork(before=_native.before_fork, after_in_parent=_native.after_fork, after_in_child=_native.after_fork)

_tickets = itertools.count()

# Each wait has a waker to itself, even one that a signal handler starts in the middle of another.
_idle_wakers: list[_native.Waker] = []
_IDLE_WAKERS_MAX = 64


def _take_waker() -> _native.Waker:
    while True:
        try:
            waker = _idle_wakers.pop()
        except IndexError:
            return _native.Waker()
        if not waker.is_inherited():
            return waker


def block(call: _native.Call[_T]) -> _T:
    """Run a call, and return its result."""
    waker, ticket, readable = _take_waker(), next(_tickets), select.poll()
    readable.register(waker.fileno(), select.POLLIN)
    try:
        call.start(waker, ticket)
        while True:
            # The timeout lets a child notice that a signal handler has forked it.
            readable.poll(1000)
            # Other tickets are those of earlier calls that were interrupted.
            if ticket in waker.drain():
                return call.take()
    except _native.Failure as failure:
        raise from_native(failure) from None
    finally:
        call.cancel()
        if len(_idle_wakers) < _IDLE_WAKERS_MAX:
            _idle_wakers.append(waker)


class _Listener:
    """Wakes the tasks of one event loop whose calls have ended."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # No other loop gets the same id while this listener exists.
        self.loop = loop
        self.waker = _native.Waker()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        # The loop would otherwise keep the context variables of the first caller alive.
        contextvars.Context().run(loop.add_reader, self.waker.fileno(), self.wake)

    def wake(self) -> None:
        for ticket in self.waker.drain():
            ended = self.waiting.get(ticket)
            if ended is not None and not ended.done():
                ended.set_result(None)


# Each loop keeps its own listener alive, until it is closed.
_listeners: weakref.WeakValueDictionary[int, _Listener] = weakref.WeakValueDictionary()


async def wait_for(call: _native.Call[_T]) -> _T:
    """Run a call, and return its result."""
    loop = asyncio.get_running_loop()
    listener = _listeners.get(id(loop))
    if listener is None:
        listener = _listeners[id(loop)] = _Listener(loop)
    ticket = next(_tickets)
    ended = listener.waiting[ticket] = loop.create_future()
    try:
        call.start(listener.waker, ticket)
        await ended
        return call.take()
    except _native.Failure as failure:
        raise from_native(failure) from None
    finally:
        call.cancel()
        del listener.waiting[ticket]
