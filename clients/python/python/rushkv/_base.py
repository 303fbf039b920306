"""What the blocking classes share with those for asyncio: everything that does not wait."""

from __future__ import annotations

import asyncio
import functools
import itertools
import os
import time
import weakref
from collections import deque
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING, Any, TypeVar

from . import _environment, _exit, _logs, _native, _orphans, _with
from ._arguments import (
    Key,
    Seconds,
    Value,
    binary,
    duration,
    flag,
    integer,
    key_range,
    optional_ttl,
    several,
    stored,
    text,
    wait_limit,
    wrong_type,
)
from ._errors import ConditionFailed, Error, LockLost, LockTaken, Unavailable, from_native
from ._operations import Add, Condition, Delete, Put, Write, all_of
from ._text import path, shown
from ._values import Call, Event, Record
from ._waiting import block, current_thread

_C = TypeVar("_C", bound="BaseClient")
Fields = tuple[Any, ...]
Path = str | os.PathLike[str]
Hook = Callable[[Call], AbstractContextManager[object]]

_REDIS_NAMES = {
    "set": "put",
    "incr": "add",
    "expire": "touch",
    "mget": "txn with Get, or get_many if the keys need not be from one instant",
    "mset": "txn with Put",
    "pipeline": "txn, or batch if the writes need not be atomic",
    "scan_iter": "scan",
}


def _key_list(keys: Iterable[Key]) -> list[bytes]:
    return [binary("each item of keys", key) for key in several("keys", keys)]


def _scan_limit(limit: int | None) -> int | None:
    return None if limit is None else integer("limit", limit, 0, 2**63)


def _one_key(key: bytes) -> tuple[bytes, bytes]:
    if not key:
        raise ValueError("key is empty; a key has at least 1 byte")
    return key, key + b"\0"


def _absolute(name: str, given: Path | None) -> str | None:
    """A child reads the file again, maybe in another directory."""
    return None if given is None else text(name, os.path.abspath(path(name, text(name, os.fspath(given)))))


def caller() -> object:
    """Return the task or the thread that is running."""
    try:
        return asyncio.current_task() or current_thread()
    except RuntimeError:
        return current_thread()


class _Observation:
    """Enters the context manager of a hook, which can't swallow an exception: the call would have no result."""

    def __init__(self, manager: AbstractContextManager[object] | None) -> None:
        self._manager = manager

    def __enter__(self) -> None:
        if self._manager is not None:
            self._manager.__enter__()

    def __exit__(self, *exception: Any) -> None:
        _logs.forward()
        if self._manager is not None:
            self._manager.__exit__(*exception)


_UNOBSERVED = _Observation(None)


@functools.lru_cache(maxsize=8)
def _root_client(kind: type[BaseClient], url: str, **settings: Any) -> BaseClient:
    """A pool of processes unpickles a client for each task. These share their connections."""
    return kind(url, **settings)


def _unpickle_client(kind: Any, settings: dict[str, Any], timeout: float, hook: Hook | None) -> BaseClient:
    client = _root_client(kind, **settings).with_timeout(timeout)
    client._on_call = hook
    return client


class BaseClient:
    def __init__(
        self,
        url: str | None = None,
        *,
        timeout: Seconds = 5,
        ca_file: Path | None = None,
        token: str | None = None,
        token_file: Path | None = None,
        on_call: Hook | None = None,
    ) -> None:
        if on_call is not None and not callable(on_call):
            raise wrong_type("on_call", "callable", on_call)
        for name, file in ("ca_file", ca_file), ("token_file", token_file):
            if file is not None and not isinstance(file, (str, os.PathLike)):
                raise wrong_type(name, "a path", file)
        is_of_environment = url is None
        if url is None:
            url, ca_file, token, token_file = _environment.settings(ca_file, token, token_file)
        self._settings: dict[str, Any] = {
            "url": text("url", url).strip(),
            "ca_file": _absolute("ca_file", ca_file),
            "token": None if token is None else text("token", token),
            "token_file": _absolute("token_file", token_file) if token is None else None,
        }
        self._on_call = on_call
        try:
            self._native = _native.Client(**self._settings, timeout=duration("timeout", timeout))
        except _native.Failure as failure:
            raise from_native(failure) from None
        self._timeout = duration("timeout", timeout) / 1000
        self._parent: BaseClient | None = None
        self._streams: weakref.WeakValueDictionary[int, Stream | BaseLiveMap] = weakref.WeakValueDictionary()
        if is_of_environment:
            _environment.clients[id(self)] = self

    def _move_to(self, url: str) -> None:
        """Use a node without TLS from now on."""
        if self._settings["url"] != url:
            self._settings = {"url": url, "ca_file": None, "token": None, "token_file": None}
            self._native = _native.Client(**self._settings, timeout=duration("timeout", self._timeout))

    def with_timeout(self: _C, timeout: Seconds) -> _C:
        """Return a client that shares the connections of this one, but has another timeout. Closing it only ends what it has begun."""
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        other._native, other._parent = self._native.with_timeout(duration("timeout", timeout)), self
        other._timeout = duration("timeout", timeout) / 1000
        if id(self) in _environment.clients:
            _environment.clients[id(other)] = other
        return other

    def __reduce__(self) -> tuple[object, ...]:
        """Let `multiprocessing` pass the client to a new process. The result contains the token."""
        return _unpickle_client, (type(self), self._settings, self._timeout, self._on_call)

    def _observe(self, operation: str, key: Key | None = None) -> _Observation:
        """Return the context of a call that the application makes."""
        _logs.forward()
        if self._on_call is None:
            return _UNOBSERVED
        return _Observation(self._on_call(Call(operation, None if key is None else binary("key", key))))

    def _is_part_of(self, other: BaseClient) -> bool:
        return self is other or (self._parent is not None and self._parent._is_part_of(other))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self._native.endpoints())}>"

    # A type checker would otherwise accept any name.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            hint = f"; use {_REDIS_NAMES[name]}" if name in _REDIS_NAMES else ""
            raise AttributeError(f"{type(self).__name__} has no attribute {name!r}{hint}")

    def _get(self, key: Key, ttl: Seconds | None, stale: bool) -> _native.Call[Fields | None]:
        if flag("stale", stale) and ttl is not None:
            raise ValueError("pass either ttl or stale, but not both")
        return self._native.get(binary("key", key), stale, optional_ttl(ttl))

    def _get_many(self, keys: Iterable[Key]) -> _native.Call[list[bytes | None]]:
        return self._native.get_many(_key_list(keys))

    def _write(self, write: Write) -> _native.Call[Fields]:
        return self._native.write(write._native)

    def _batch(self, writes: Iterable[Write]) -> _native.Call[list[Fields | _native.Failure]]:
        return self._native.batch([write._native for write in all_of("writes", writes, Write)])

    def _scan(
        self, keys: tuple[bytes, bytes], limit: int | None, keys_only: bool, reverse: bool, stale: bool
    ) -> _native.Feed:
        flags = (flag("keys_only", keys_only), flag("reverse", reverse), flag("stale", stale))
        return self._native.scan(keys, _scan_limit(limit), flags)

    def _count_by_prefix(self, prefix: Key, separator: Key, depth: int) -> _native.Call[list[tuple[bytes, Fields]]]:
        return self._native.count_by_prefix(
            binary("prefix", prefix), binary("separator", separator), integer("depth", depth, 1, 2**32 - 1)
        )

    def _resume_deletion(self, keys: tuple[bytes, bytes], token: bytes) -> tuple[_native.Deletion, bytes]:
        token = binary("token", token)
        return self._native.resume_deletion(keys, token), token

    def _snapshot(
        self, prefixes: tuple[Key, ...], keys: Iterable[Key] | None, start: Key | None, end: Key | None
    ) -> _native.Call[_native.Snapshot]:
        ranges = [key_range(prefix, None, None) for prefix in prefixes]
        if keys is not None:
            ranges += map(_one_key, _key_list(keys))
        if start is not None or end is not None or (not prefixes and keys is None):
            ranges.append(key_range("", start, end))
        return self._native.snapshot(ranges)

    def _watch(
        self,
        keys: tuple[bytes, bytes],
        key: Key | None,
        position: bytes,
        changes_only: bool,
        keys_only: bool,
        touches: bool,
    ) -> _native.Call[tuple[_native.Feed, bytes]]:
        if key is not None:
            if keys != (b"", b""):
                raise ValueError("pass either key, or a prefix or a range, but not both")
            keys = _one_key(binary("key", key))
        flags = (flag("changes_only", changes_only), flag("keys_only", keys_only), flag("touches", touches))
        return self._native.watch(keys, binary("position", position), flags)

    def _register(self, key: Key, value: Value, ttl: Seconds) -> _native.Call[_native.Registration]:
        return self._native.register(binary("key", key), stored(value), duration("ttl", ttl))

    def _close(self) -> list[_native.Call[object]]:
        """Start all releases, and return the calls that wait for them."""
        # Other threads may be adding streams.
        for stream in (reference() for reference in self._streams.valuerefs()):
            if stream is not None and stream._client._is_part_of(self):
                stream.close()
        calls = [self._native.release_all()] if self._parent is None else []
        for lease, (client, _) in list(_exit.held.items()):
            if client._is_part_of(self) and (call := _exit.start_release(lease)) is not None:
                calls.append(call)
        return calls


class Stream:
    """The items of a native feed. They wait here until the application has them."""

    def __init__(self, client: BaseClient, feed: _native.Feed) -> None:
        self._client, self._feed = client, feed
        self._items: deque[Any] = deque()
        self._is_closed = False
        client._streams[id(self)] = self

    def close(self) -> None:
        """Stop reading. This also ends a wait in another thread or task."""
        self._is_closed = True
        self._feed.close()
        self._items.clear()

    def _pop(self) -> Any:
        """Return the next item, None at the end, or `NOTHING_YET`."""
        if self._is_closed:
            return None
        if not self._items:
            self._feed.take_into(self._items)
        try:
            item = self._items.popleft()
        except IndexError:
            return NOTHING_YET
        if isinstance(item, _native.Failure):
            raise from_native(item)
        return item


NOTHING_YET = object()


class BaseRecords(Stream):
    _failure: Exception | None = None

    def _pop(self) -> Any:
        """Only return None after the last record, so that an interrupted scan never looks complete."""
        if self._failure is not None:
            raise self._failure
        try:
            item = super()._pop()
        except Error as error:
            self._failure = error
            raise
        if item is None and self._is_closed:
            raise ValueError("the scan is closed")
        return item


class BaseWatch(Stream):
    def __init__(self, client: BaseClient, feed: _native.Feed, position: bytes, reports_synced: bool) -> None:
        super().__init__(client, feed)
        self._reports_synced = reports_synced
        self._position = position

    @property
    def position(self) -> bytes:
        """Pass this to a later watch of the same keys. It repeats the events that arrived together with your last one, unless
        you have read them all."""
        return self._position

    def _pop(self) -> Any:
        """Return the next `Event`, None at the end, or `NOTHING_YET`."""
        while (item := super()._pop()) not in (None, NOTHING_YET):
            event, position = item
            if position is not None:
                self._position = position
            if event is not None and (event[0] != "synced" or self._reports_synced):
                kind, fields, revision = event
                return Event(kind, fields[0], fields[1], revision, Record._make(fields))
        return item

    def _waits(self, timeout: Seconds | None) -> Iterator[_native.Call[bool]]:
        """Return calls that wait for items, and together take no longer than the timeout."""
        limit, started = wait_limit("timeout", timeout), time.monotonic()
        return (
            self._feed.wait(None if limit is None else max(0, limit - int((time.monotonic() - started) * 1000)))
            for _ in itertools.count()
        )


class BaseLiveMap(Mapping[Key, bytes]):
    def __init__(self, client: BaseClient, native: _native.LiveMap) -> None:
        self._client = client
        self._native = native
        # The version that `wait_for_change` has last reported to each thread or task, and to any of them.
        self._seen_by: weakref.WeakKeyDictionary[object, object] = weakref.WeakKeyDictionary()
        self._seen = native.version()
        client._streams[id(self)] = self

    def _current(self) -> _native.LiveMap:
        if (resumption := self._native.resumption()) is not None:
            _logs.forward()
            # The map has its earlier records, and says that they are stale.
            with suppress(Unavailable):
                block(resumption)
        return self._native

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("a live map can't be pickled; pass its snapshot(), or pass the client and call live_map there")

    def __getitem__(self, key: Key) -> bytes:
        value = self._current().get(binary("key", key))
        if value is None:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return self._current().count()

    def snapshot(self) -> dict[bytes, bytes]:
        """Return all records at one instant."""
        return dict(self._current().items())

    def keys(self) -> KeysView[bytes]:
        """Return the keys of a snapshot."""
        return self.snapshot().keys()

    def items(self) -> ItemsView[bytes, bytes]:
        """Return the items of a snapshot, so that no key disappears during your loop."""
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        """Return the values of a snapshot."""
        return self.snapshot().values()

    @property
    def staleness(self) -> Error | None:
        """Why the records may be outdated, or None. A loss of contact shows within 10 seconds, and the map catches up automatically."""
        failure = self._current().staleness()
        return None if failure is None else from_native(failure)

    def close(self) -> None:
        """Stop following the keys."""
        self._native.close()

    def _wait(self, timeout: Seconds | None) -> _native.Call[bool]:
        _logs.forward()
        return self._native.changed(self._seen_by.setdefault(caller(), self._seen), wait_limit("timeout", timeout))

    def _take_changes(self) -> bool:
        seen = self._seen_by[caller()]
        version = self._seen = self._seen_by[caller()] = self._native.version()
        return version != seen


class BaseLock:
    """Threads and tasks that share the object contend in the cluster, like all others. Each has its own native lock."""

    def __init__(self, client: BaseClient, name: Key, ttl: Seconds, wait: Seconds | None, value: Value | None) -> None:
        self._client, self._name = client, binary("name", name)
        self._terms = (None if value is None else stored(value), duration("ttl", ttl), wait_limit("wait", wait))
        # The thread or task of each acquisition that has not been released. There are several only after a loss.
        # The exception of a task can refer to this object, and a cycle would delay the release in `_orphans`.
        self._holders: dict[_native.Lock, weakref.ref[object]] = {}
        # All threads and tasks that have ever had one.
        self._acquirers: weakref.WeakSet[object] = weakref.WeakSet()

    def __reduce__(self) -> tuple[object, ...]:
        """Another process gets a lock that it has not acquired."""
        value, ttl, wait = self._terms
        return type(self), (self._client, self._name, ttl / 1000, None if wait is None else wait / 1000, value)

    def _acquisition(self, asker: object) -> _native.Lock | None:
        """Return that of a thread or task. One that has never had any is a helper, and gets the oldest.

        So a holder that has lost the lock never acts for its successor. Until it has released it, neither do its helpers.
        """
        is_helper = asker not in self._acquirers
        found = [
            native
            for native, holder in self._holders.copy().items()
            if not native.has_ended() and (is_helper or holder() is asker)
        ]
        # In a forked child, an acquisition of the parent comes last.
        return min(found, key=lambda native: native.is_inherited(), default=None)

    @property
    def held(self) -> bool:
        """Whether this process still holds the lock. Once it is lost, it stays lost."""
        return self.time_left > 0

    @property
    def time_left(self) -> float:
        """The seconds for which the lock is held even if all renewals fail from now on."""
        native = self._acquisition(caller())
        return 0.0 if native is None else native.seconds_left()

    @property
    def fencing_token(self) -> int:
        """A number that is larger than that of all earlier holders. A resource that remembers it can reject them."""
        return self._acquired(caller()).fencing_token

    @property
    def condition(self) -> Condition:
        """The condition for a `txn` that must only run while this holder has the lock."""
        return Condition(self._acquired(caller()).condition)

    def _acquired(self, asker: object) -> _native.Lock:
        native = self._acquisition(asker)
        if native is None:
            raise RuntimeError("this thread or task has not acquired the lock, or has released it")
        return native

    def _start_acquiring(self, asker: object) -> _native.Call[_native.Lock]:
        for native, holder in self._holders.copy().items():
            if holder() is asker and (native.has_ended() or native.is_inherited()):
                self._holders.pop(native, None)
            elif holder() is asker:
                raise RuntimeError("this thread or task has acquired the lock already; use either with or acquire()")
        return self._client._native.lock(self._name, *self._terms)

    def _keep(self, native: _native.Lock, holder: object, statement: _with.Statement | None) -> None:
        if statement is not None:
            statement.own(native)
        self._acquirers.add(holder)
        self._holders[native] = weakref.ref(holder)
        _exit.keep(native, self._client)
        if statement is None:
            _orphans.track(native, self, self._name, holder)

    def _give_up(self, native: _native.Lock | None, error: BaseException) -> None:
        if native is not None:
            self._start_releasing(native)
        if isinstance(error, ConditionFailed):
            raise LockTaken(str(error), error.reason, False, error.metadata) from None

    def _to_release(self, statement: _with.Statement | None) -> _native.Lock | None:
        """Return what `__exit__` has to release. The body of the statement may have done that."""
        if statement is None or statement.lease is None:
            return self._acquisition(caller())
        return statement.lease if statement.lease in self._holders else None

    def _start_releasing(self, native: _native.Lock) -> tuple[bool, _native.Call[object]] | None:
        """Return whether the lock was still held, and the call that releases it. A forked child has nothing to release."""
        was_held = native.end()
        self._holders.pop(native, None)
        call = _exit.start_release(native)
        return None if call is None else (was_held, call)

    def _end_releasing(self, was_held: bool, error: Error | None) -> None:
        """If the lock was held to the end, the work under it has succeeded. A failed deletion only delays the next holder."""
        if not was_held or isinstance(error, ConditionFailed):
            cause = (
                "its key has expired, or was deleted or overwritten"
                if isinstance(error, ConditionFailed)
                else "no renewal succeeded in time"
            )
            raise LockLost(f"the lock {shown(self._name)} was lost: {cause}", "LOCK_LOST")


class BaseRegistration:
    def __init__(self, client: BaseClient, native: _native.Registration) -> None:
        self._native = native
        _exit.keep(native, client)

    def _enter(self) -> None:
        if (statement := _with.begin(self)) is not None:
            statement.own(self._native)

    @property
    def registered(self) -> bool:
        """Whether the key is known to exist with this process's value."""
        return self._native.is_registered()

    @property
    def losses(self) -> int:
        """How often the key was deleted or overwritten, or could not be renewed in time."""
        return self._native.losses()


class BaseDeletion:
    def __init__(self, client: BaseClient, native: _native.Deletion, token: bytes) -> None:
        self._client, self._native = client, native
        # One attribute, so that an exception from a signal handler can't separate the token from its number.
        self._progress = (token, 0)

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("a deletion can't be pickled; pass its token, and call resume_deletion there")

    @property
    def token(self) -> bytes:
        """What `resume_deletion` needs. It is empty once the deletion is complete."""
        return self._progress[0]

    @property
    def deleted(self) -> int:
        """The number of keys that were deleted up to the last step. After `resume_deletion`, it is 0 until the first step."""
        return self._progress[1]

    @property
    def complete(self) -> bool:
        """Whether all steps were made."""
        return not self.token


class BaseSnapshot:
    def __init__(self, client: BaseClient, native: _native.Snapshot) -> None:
        self._client, self._native = client, native

    def _close_in_background(self) -> None:
        """Waiting for a node that hangs would take a second timeout. The call goes on without being started."""
        self._native.close()

    def _get_many(self, keys: Iterable[Key]) -> _native.Call[list[bytes | None]]:
        return self._native.get_many(_key_list(keys))

    def _scan(self, keys: tuple[bytes, bytes], limit: int | None, keys_only: bool, reverse: bool) -> _native.Feed:
        return self._native.scan(keys, _scan_limit(limit), flag("keys_only", keys_only), flag("reverse", reverse))


class BaseTransaction:
    def __init__(self, run: _native.Run) -> None:
        self._run = run

    def _get_many(self, keys: Iterable[Key]) -> _native.Call[list[bytes | None]]:
        return self._run.get_many(_key_list(keys))

    def require(self, condition: Condition) -> None:
        """Make the transaction depend on a condition, such as that of a lock.

        If it does not hold, the function does not run again, and `transact` raises `ConditionFailed`.
        """
        if not isinstance(condition, Condition):
            raise wrong_type("condition", "a rushkv.Condition", condition)
        self._run.require(condition._native)

    def put(self, key: Key, value: Value, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> None:
        """Set a key at the end of the transaction."""
        self.write(Put(key, value, ttl=ttl, keep_ttl=keep_ttl))

    def delete(self, key: Key) -> None:
        """Delete a key at the end of the transaction."""
        self.write(Delete(key))

    def add(self, key: Key, delta: int = 1, *, ttl: Seconds | None = None) -> None:
        """Add to a counter at the end of the transaction. Without a read of it, this causes no conflict."""
        self.write(Add(key, delta, ttl=ttl))

    def write(self, write: Write) -> None:
        """Make any write at the end of the transaction."""
        if not isinstance(write, Write):
            raise wrong_type("write", "a rushkv.Write", write)
        self._run.write(write._native)
