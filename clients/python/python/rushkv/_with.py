"""Ends a lock or a registration together with its `with` statement, whatever interrupts that.

A signal handler, such as that of a job's time limit, can raise an exception at the first instruction of `__exit__`, before any
`try`. But a `with` statement looks up `__exit__` before it calls `__enter__`, and drops the result when it ends. So each such lookup
returns a new object, and native code ends the lease when that object is dropped. Only `with` and `async with` use the
instruction `LOAD_SPECIAL` for their lookup.
"""

from __future__ import annotations

import functools
import opcode
import sys
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from . import _exit

_F = TypeVar("_F")

# Nothing can run between the lookup of `__exit__` and the start of `__enter__`, except other threads and signal handlers.
_latest = threading.local()

# The garbage collector would skip the callback of a weak reference that is garbage itself.
_references: dict[_exit.Lease, object] = {}


class Statement:
    """One run of a `with` statement."""

    def __init__(self) -> None:
        self.exit_method: Callable[[], object] = lambda: None
        self.lease: Any = None

    def own(self, lease: _exit.Lease) -> None:
        """End the lease when the statement ends."""
        # No callback has any bytecode that a signal handler could interrupt.
        callbacks = (lease.end, functools.partial(_exit.held.pop, lease), functools.partial(_references.pop, lease))
        _references[lease] = [weakref.ref(self.exit_method(), callback) for callback in callbacks]
        self.lease = lease


class _ExitMethod:
    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function

    def __get__(self, instance: object, kind: type | None = None) -> Callable[..., object]:
        # An `ExitStack` can't own a lease, because programs drop the result of `pop_all` to keep a lock.
        caller = sys._getframe(1)
        if opcode.opname[caller.f_code.co_code[caller.f_lasti]] != "LOAD_SPECIAL":
            return self._function if instance is None else functools.partial(self._function, instance)
        statement = Statement()
        method = functools.partial(self._function, instance, statement=statement)
        statement.exit_method = _latest.method = weakref.ref(method)
        return method


if TYPE_CHECKING:

    def exit_method(function: _F) -> _F: ...

else:
    exit_method = _ExitMethod
"""Decorates an `__exit__` or `__aexit__` that takes the keyword `statement`."""


def begin(instance: object) -> Statement | None:
    """Return the statement that is calling `__enter__`, if there is one."""
    method = vars(_latest).pop("method", lambda: None)()
    return method.keywords["statement"] if method is not None and method.args[0] is instance else None
