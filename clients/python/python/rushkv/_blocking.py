"""The blocking client. `rushkv.asyncio` mirrors this module."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, TypeVar, cast

from . import _exit, _native, _with
from ._arguments import (
    ANY_ETAG,
    Key,
    Seconds,
    Value,
    binary,
    finished,
    flag,
    key_range,
    several,
    wait_limit,
    wrong_type,
)
from ._base import (
    NOTHING_YET,
    BaseClient,
    BaseDeletion,
    BaseLiveMap,
    BaseLock,
    BaseRecords,
    BaseRegistration,
    BaseSnapshot,
    BaseTransaction,
    BaseWatch,
    Hook,
    caller,
)
from ._errors import ConditionFailed, Error, LockLost, SnapshotExpired, Unavailable
from ._operations import (
    Add,
    Condition,
    Delete,
    Operation,
    Persist,
    Put,
    Touch,
    Txn,
    Write,
    batch_outcomes,
    txn_scan_limit,
)
from ._values import Count, Event, Outcome, Record, TxnResult, record_or_none
from ._waiting import block

_T = TypeVar("_T")


def connect(
    url: str | None = None,
    *,
    timeout: Seconds = 5,
    ca_file: str | os.PathLike[str] | None = None,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    on_call: Hook | None = None,
) -> Client:
    """Return a client. It connects with its first call, and then finds the other nodes.

    Args:
        url: `rushkv://TOKEN@host:port,host:port/?ca=HASH` as `rushkvctl user add` prints it, or `host:port,host:port` for a
            cluster without TLS. The default is `$RUSHKV_URL`, or the other variables of `rushkv-cli`, or `localhost:8080`.
        timeout: The limit for each call, including its retries.
        ca_file: A PEM file with the certificate authorities to trust, instead of the one in the URL.
        token: The token, if it is not in the URL.
        token_file: A file with the token, unless `token` is given. The client reads it again when the token is rejected.
        on_call: Takes a `Call`, and returns a context manager in which the call runs, such as a span of OpenTelemetry.
    """
    return Client(url, timeout=timeout, ca_file=ca_file, token=token, token_file=token_file, on_call=on_call)


class Client(BaseClient):
    """A client for a cluster. Create one for each program: it works in all threads, and in child processes.

    Keys have 1 byte to 4 KiB, and values up to 1 MiB. Times are seconds or `timedelta`s. A call retries until its timeout, and
    each write takes effect at most once. Any call can raise `InvalidArgument`, `AccessDenied` and `Unavailable`, and any write
    `OutcomeUnknown`.
    """

    def get(self, key: Key, *, ttl: Seconds | None = None, stale: bool = False) -> bytes | None:
        """Return the value of a key, or None. It reflects each write that was acknowledged before.

        Args:
            ttl: Also make the key expire after this time, as a session should.
            stale: Read any replica. This works without a majority, but the value may be outdated.
        """
        with self._observe("get", key):
            found = block(self._get(key, ttl, stale))
        return None if found is None else bytes(found[1])

    def get_record(self, key: Key, *, ttl: Seconds | None = None, stale: bool = False) -> Record | None:
        """Like `get`, but also return the ETag, the version and the time to live."""
        with self._observe("get", key):
            return record_or_none(block(self._get(key, ttl, stale)))

    def get_many(self, keys: Iterable[Key]) -> list[bytes | None]:
        """Return the values of up to 4096 keys, in their order, but not from one instant. For that, use `txn` or `snapshot`."""
        with self._observe("get_many"):
            return block(self._get_many(keys))

    def exists(self, key: Key) -> bool:
        """Return whether a key exists."""
        return self.get(key) is not None

    def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_exists: bool = False,
        if_etag: str = ANY_ETAG,
    ) -> Outcome:
        """Set a key. When this returns, a majority of its replicas have the write on disk.

        Args:
            ttl: The time until the key expires, at least 1 ms. Without it or `keep_ttl`, the key never expires.
            keep_ttl: Keep the time at which the key expires.
            if_absent, if_exists: Write only if the key does not exist, or does.
            if_etag: Write only if the value is unchanged since it had this ETag.

        Raises:
            ConditionFailed: The condition does not hold.
        """
        put = Put(key, value, ttl=ttl, keep_ttl=keep_ttl, if_absent=if_absent, if_exists=if_exists, if_etag=if_etag)
        with self._observe("put", key):
            return Outcome._make(block(self._write(put)))

    def delete(self, key: Key, *, if_exists: bool = False, if_etag: str = ANY_ETAG) -> bool:
        """Delete a key, and return whether it existed. The conditions are those of `put`."""
        delete = Delete(key, if_exists=if_exists, if_etag=if_etag)
        with self._observe("delete", key):
            return Outcome._make(block(self._write(delete))).existed

    def touch(self, key: Key, ttl: Seconds, *, if_exists: bool = False, if_etag: str = ANY_ETAG) -> bool:
        """Make a key expire after `ttl`, and return whether it exists. The conditions are those of `put`."""
        touch = Touch(key, ttl, if_exists=if_exists, if_etag=if_etag)
        with self._observe("touch", key):
            return Outcome._make(block(self._write(touch))).existed

    def persist(self, key: Key, *, if_exists: bool = False, if_etag: str = ANY_ETAG) -> bool:
        """Remove the time to live of a key, and return whether it exists. The conditions are those of `put`."""
        persist = Persist(key, if_exists=if_exists, if_etag=if_etag)
        with self._observe("persist", key):
            return Outcome._make(block(self._write(persist))).existed

    def add(
        self,
        key: Key,
        delta: int = 1,
        *,
        ttl: Seconds | None = None,
        if_absent: bool = False,
        if_exists: bool = False,
        if_etag: str = ANY_ETAG,
    ) -> int:
        """Add to a counter, and return the sum. A missing key counts as 0, and then expires after `ttl`.

        Raises:
            ConditionFailed: The value is no integer, the sum does not fit into 64 bits, or a condition as in `put` does not hold.
        """
        add = Add(key, delta, ttl=ttl, if_absent=if_absent, if_exists=if_exists, if_etag=if_etag)
        with self._observe("add", key):
            return Outcome._make(block(self._write(add))).sum or 0

    def batch(self, writes: Iterable[Write]) -> list[Outcome]:
        """Make up to 4096 writes of 3 MiB in total, each on its own. For all or nothing, use `txn`.

        Raises:
            BatchFailed: Some writes have failed. The others have taken effect.
        """
        with self._observe("batch"):
            return batch_outcomes(block(self._batch(writes)))

    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        stale: bool = False,
    ) -> Records:
        """Iterate over the records with a prefix, or from `start` up to but not including `end`, in the order of their keys.

        Unlike that of a `snapshot`, it may or may not show the writes that happen meanwhile. The timeout limits each wait for
        records.
        """
        return Records(self, self._scan(key_range(prefix, start, end), limit, keys_only, reverse, stale))

    def count(self, prefix: Key = "", *, start: Key | None = None, end: Key | None = None) -> Count:
        """Count the keys with a prefix, or from `start` up to but not including `end`, and their bytes.

        Keys that are created or deleted meanwhile may or may not be counted. The timeout limits each step, not the whole count.
        """
        keys = key_range(prefix, start, end)
        with self._observe("count"):
            return Count._make(block(self._native.count(keys)))

    def count_by_prefix(self, prefix: Key = "", *, separator: Key = "/", depth: int = 1) -> dict[bytes, Count]:
        """Like `count`, but separately for each longer prefix that adds up to `depth` separators, in the order of the prefixes.

        Each key counts only for the longest of its prefixes, which may be `prefix` itself.
        """
        call = self._count_by_prefix(prefix, separator, depth)
        with self._observe("count"):
            return {longer: Count._make(fields) for longer, fields in block(call)}

    def delete_range(self, prefix: Key = "", *, start: Key | None = None, end: Key | None = None) -> int:
        """Delete the keys with a prefix, or from `start` up to but not including `end`, and return their number.

        Keys that are written after the call has begun are kept. The others are deleted in small steps, so readers can see a part
        of them. The timeout limits each step. To continue after a failure or an interruption, use `begin_deletion` instead.

        Raises:
            InvalidArgument: The range is empty, or is not named. To delete all keys, pass `start=b"\\0"`.
            OutcomeUnknown: The deletion is incomplete. Its `metadata["deleted"]` has the number so far.
        """
        keys = key_range(prefix, start, end)
        with self._observe("delete_range"):
            deletion = Deletion(self, *block(self._native.begin_deletion(keys)))
            return deletion._finish()

    def begin_deletion(self, prefix: Key = "", *, start: Key | None = None, end: Key | None = None) -> Deletion:
        """Like `delete_range`, but only fix the moment after which written keys are kept. Nothing is deleted yet."""
        keys = key_range(prefix, start, end)
        with self._observe("delete_range"):
            return Deletion(self, *block(self._native.begin_deletion(keys)))

    def resume_deletion(
        self, prefix: Key = "", *, start: Key | None = None, end: Key | None = None, token: bytes
    ) -> Deletion:
        """Continue a deletion of the same keys from any `token` that it has had, also in another process. This makes no call."""
        return Deletion(self, *self._resume_deletion(key_range(prefix, start, end), token))

    def txn(
        self, *, when: Iterable[Condition] = (), then: Iterable[Operation] = (), otherwise: Iterable[Operation] = ()
    ) -> TxnResult:
        """Run `then` if all conditions hold, and otherwise `otherwise`: whole, and at one instant.

        The keys can have up to 128 tags. A condition in `when` that does not hold is no error, so check the result.

        Raises:
            ConditionFailed: A write has failed, for example because of its own `if_absent`. None has taken effect.
        """
        txn = Txn(when, then, otherwise)
        with self._observe("txn"):
            return txn.result(block(txn.call(self._native)))

    def transact(self, function: Callable[[Transaction], _T]) -> _T:
        """Run a function that reads and writes keys as if no other client existed, and return its result.

        The writes take effect together when it returns. If anything that it has read has changed, it runs again, so it should
        have no other effects. If it raises an exception, or catches that of a read, nothing is written. The timeout
        covers all runs.

        Raises:
            ConditionFailed: Others kept changing the keys until the timeout, or a required condition does not hold.
        """
        if not callable(function):
            raise wrong_type("function", "callable", function)
        with self._observe("transact"):
            return self._transact(function)

    def _transact(self, function: Callable[[Transaction], _T]) -> _T:
        transact = self._native.transact()
        result: Any = None
        failure = None
        try:
            while (run := block(transact.next())) is not None:
                try:
                    result, failure = finished(function(Transaction(run))), None
                except Exception as error:
                    failure = error
                run.end(failure is None)
        finally:
            transact.cancel()
        if failure is not None:
            raise failure
        return cast(_T, result)

    def snapshot(
        self, *prefixes: Key, keys: Iterable[Key] | None = None, start: Key | None = None, end: Key | None = None
    ) -> Snapshot:
        """Keep some keys readable as they are at one instant during this call. Without arguments, these are all keys.

        If the keys keep changing, writes to them wait briefly while the snapshot is opened. Reading it delays no write.

        Args:
            prefixes, keys: Include the keys with these prefixes, and these single keys: up to 1024 in total.
            start, end: Include the keys from `start` up to but not including `end`.
        """
        with self._observe("snapshot"):
            return Snapshot(self, block(self._snapshot(prefixes, keys, start, end)))

    def transact_read_only(
        self,
        function: Callable[[Snapshot], _T],
        *prefixes: Key,
        keys: Iterable[Key] | None = None,
        start: Key | None = None,
        end: Key | None = None,
    ) -> _T:
        """Run a function on a `snapshot` with these arguments, and return its result.

        Unlike that of `transact`, it can read any number of keys, and no write makes it run again. It does run again if it raises
        `SnapshotExpired`, until the timeout.
        """
        if not callable(function):
            raise wrong_type("function", "callable", function)
        keys = None if keys is None else list(several("keys", keys))
        deadline = time.monotonic() + self._timeout
        while True:
            try:
                snapshot = self.snapshot(*prefixes, keys=keys, start=start, end=end)
                try:
                    return finished(function(snapshot))
                finally:
                    snapshot._close_in_background()
            except SnapshotExpired:
                if time.monotonic() >= deadline:
                    raise

    def watch(
        self,
        prefix: Key = "",
        *,
        key: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        changes_only: bool = False,
        keys_only: bool = False,
        touches: bool = False,
        synced: bool = False,
        position: bytes = b"",
    ) -> Watch:
        """Iterate over the present records of a prefix, a key or a range, and then over each change.

        The watch has started when this returns. Changes are in order for each tag.

        Args:
            changes_only: Omit the present records.
            touches: Include changes of the time to live.
            synced: Add an event of the kind `synced` whenever the watch has caught up, first after the present records.
            position: Continue from the `position` of an earlier watch.
        """
        call = self._watch(key_range(prefix, start, end), key, position, changes_only, keys_only, touches)
        with self._observe("watch", key):
            return Watch(self, *block(call), flag("synced", synced))

    def live_map(self, prefix: Key = "", *, start: Key | None = None, end: Key | None = None) -> LiveMap:
        """Return a local copy of some records that stays current. Reading it needs no network."""
        keys = key_range(prefix, start, end)
        with self._observe("live_map"):
            return LiveMap(self, block(self._native.live_map(keys)))

    def lock(self, name: Key, *, ttl: Seconds = 10, wait: Seconds | None = None, value: Value | None = None) -> Lock:
        """Return a lock. Acquire it with `with`, or with its method `acquire`.

        The lock is the key `name`, and its waiters are keys below `name/line`. Store your data under other names.

        Args:
            ttl: How long it stays taken after its holder has died. With less than 10 seconds, the failure of a node can cost you it.
            wait: How long to wait while someone else holds it, or the cluster is unavailable. None means no limit, and 0 a single
                attempt.
            value: What others read in the key `name` while you hold it, such as your address.
        """
        return Lock(self, name, ttl, wait, value)

    def register(self, key: Key, value: Value, *, ttl: Seconds = 10) -> Registration:
        """Set a key that exists as long as this process does, or until you close the result.

        It is renewed in the background, and expires `ttl` after the process has died. If it expires in an outage, or is deleted, it
        is written again. If someone else overwrites it, it is left alone until that value is gone.
        """
        with self._observe("register", key):
            return Registration(self, block(self._register(key, value, ttl)))

    def close(self) -> None:
        """Release all locks and registrations, and end all scans, watches and live maps.

        The exit of the process does this, too. The connections end when nothing refers to the client any more.
        """
        for release in self._close():
            with contextlib.suppress(ConditionFailed):
                block(release)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Records(BaseRecords):
    """The result of `scan`. You can pause it for as long as you like, or just drop it."""

    def __iter__(self) -> Records:
        return self

    def __next__(self) -> Record:
        while (item := self._pop()) is NOTHING_YET:
            with self._client._observe("scan"):
                block(self._feed.wait(None))
        if item is None:
            raise StopIteration
        return Record._make(item)

    def __enter__(self) -> Records:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Deletion(BaseDeletion):
    """The result of `begin_deletion` and `resume_deletion`. After an error or Ctrl-C, you can call its methods again.

    A forked child can't use it, but can resume it from its `token`.

    Its methods can raise:
        OutcomeUnknown: Some keys were deleted, or may have been. Its `metadata["deleted"]` has the number so far.
        InvalidArgument: The token is damaged, or belongs to other keys or another cluster.
    """

    def step(self) -> None:
        """Delete keys for up to a second, unless the deletion is complete."""
        with self._client._observe("delete_range"):
            self._progress = block(self._native.step())

    def finish(self) -> int:
        """Make all remaining steps, and return the number of deleted keys, including those before the token."""
        with self._client._observe("delete_range"):
            return self._finish()

    def _finish(self) -> int:
        while not self.complete:
            self._progress = block(self._native.step())
        return self.deleted


class Watch(BaseWatch):
    """The result of `watch`. It resumes on any node without a gap, and only ends if you close it.

    Reading it can raise:
        WatchReset: Changes were missed. You can keep reading: the present records follow.
        Unavailable: It could not resume for the client's timeout, and at least 5 seconds. You can keep reading, and miss nothing.
        AccessDenied: The token was revoked.
    """

    def next(self, timeout: Seconds | None = None) -> Event | None:
        """Return the next event, or None if there is none within the timeout, or the watch is closed."""
        waits = self._waits(timeout)
        while (item := self._pop()) is NOTHING_YET:
            if not block(next(waits)):
                return None
        return cast(Event | None, item)

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        event = self.next()
        if event is None:
            raise StopIteration
        return event

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class LiveMap(BaseLiveMap):
    """The result of `live_map`: a read-only mapping from whole keys to values, which all threads and tasks can share.

    Each lookup, `len`, loop, `keys()`, `items()`, `values()` and `snapshot()` sees one state. Two of them may see different
    ones, and so may the lookups of `dict(live_map)`. A state has all writes of a transaction to one tag, or none of them.

    In a forked child, reads wait up to a second for a new copy. Until that is complete, the map is stale, and has the
    records from the time of the fork.
    """

    def wait_for_change(self, timeout: Seconds | None = None) -> bool:
        """Wait until the records or `staleness` have changed since this thread or task last asked. Return False after the timeout.

        While the token is rejected, `staleness` says so, and the map keeps trying.
        """
        # If the background thread has stopped, the next read continues with another.
        with contextlib.suppress(Unavailable):
            block(self._wait(timeout))
        return self._take_changes()

    def __enter__(self) -> LiveMap:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lock(BaseLock):
    """The result of `lock`. Only one holder has it at a time, in any thread or process. Waiters get it in their order of arrival.

    It is renewed in the background until you release it or the process exits. It is also released once you have dropped the
    object, and the thread or task that has acquired it has ended. A forked child does not hold it.
    Threads and tasks can share the object, and then take turns. Each sees only its own acquisition. One that has
    never acquired it acts for the holder.
    """

    def acquire(self) -> Lock:
        """Wait for the lock, and return it.

        Raises:
            LockTaken: Someone else held it during the whole wait.
        """
        return self._acquire(caller(), None)

    def _acquire(self, holder: object, statement: _with.Statement | None) -> Lock:
        call = self._start_acquiring(holder)
        native = None
        try:
            with self._client._observe("lock", self._name):
                native = block(call)
            self._keep(native, holder, statement)
        except BaseException as error:
            self._give_up(native, error)
            raise
        return self

    def release(self) -> None:
        """Release the lock. If the cluster does not respond, it expires.

        Raises:
            LockLost: It was lost before.
        """
        self._release(self._acquired(caller()))

    def _release(self, native: _native.Lock) -> None:
        if (started := self._start_releasing(native)) is not None:
            was_held, call = started
            failure = None
            try:
                block(call)
            except Error as error:
                failure = error
            self._end_releasing(was_held, failure)

    def wait_until_lost(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lock is no longer held. Return False after the timeout."""
        limit = wait_limit("timeout", timeout)
        native = self._acquisition(caller())
        try:
            return native is None or native.seconds_left() == 0 or block(native.lost(limit))
        except Unavailable:
            # The background thread has stopped, or is stuck.
            return native is None or native.seconds_left() == 0

    def __enter__(self) -> Lock:
        return self._acquire(caller(), _with.begin(self))

    @_with.exit_method
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
        statement: _with.Statement | None = None,
    ) -> None:
        try:
            if (native := self._to_release(statement)) is not None:
                self._release(native)
        except LockLost:
            if error is None:
                raise


class Registration(BaseRegistration):
    """The result of `register`."""

    def wait_until_lost(self, timeout: Seconds | None = None) -> bool:
        """Wait until the key is not registered, even if only for a moment. Return False after the timeout."""
        limit = wait_limit("timeout", timeout)
        try:
            return not self.registered or block(self._native.lost(limit))
        except Unavailable:
            # The background thread has stopped, or is stuck.
            return not self.registered

    def close(self) -> None:
        """Delete the key, unless someone else has overwritten it."""
        if (call := _exit.start_release(self._native)) is not None:
            block(call)

    def __enter__(self) -> Registration:
        self._enter()
        return self

    @_with.exit_method
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
        statement: _with.Statement | None = None,
    ) -> None:
        try:
            self.close()
        except Error:
            if error is None:
                raise


class Snapshot(BaseSnapshot):
    """The result of `snapshot`. Close it or just drop it when you are done. A forked child can't read it.

    Reading it never returns newer data, but can raise:
        SnapshotExpired: It was closed or could not be renewed for 30 seconds, too many of its records were overwritten, or one of its
            nodes has stopped or lost a replica.
        InvalidArgument: It does not contain the keys.
    """

    def get(self, key: Key) -> bytes | None:
        """Return the value that a key had, or None."""
        record = self.get_record(key)
        return None if record is None else record.value

    def get_record(self, key: Key) -> Record | None:
        """Return the record that a key had, or None."""
        with self._client._observe("get", key):
            return record_or_none(block(self._native.get(binary("key", key))))

    def get_many(self, keys: Iterable[Key]) -> list[bytes | None]:
        """Return the values that up to 4096 keys had, in their order."""
        with self._client._observe("get_many"):
            return block(self._get_many(keys))

    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
    ) -> Records:
        """Iterate over the records that a prefix or a range had, like the client's `scan`."""
        return Records(self._client, self._scan(key_range(prefix, start, end), limit, keys_only, reverse))

    def close(self) -> None:
        """End the snapshot. If the cluster does not respond, it ends after 30 seconds."""
        block(self._native.close())

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Transaction(BaseTransaction):
    """The argument of the function in `transact`. All reads see one state, and the function's own writes.

    A record that the function has written has no valid revisions and no valid ETag yet.
    """

    def get_many(self, keys: Iterable[Key]) -> list[bytes | None]:
        """Return the values of several keys in their order, with one call."""
        return block(self._get_many(keys))

    def get(self, key: Key) -> bytes | None:
        """Return the value of a key, or None."""
        record = self.get_record(key)
        return None if record is None else record.value

    def get_record(self, key: Key) -> Record | None:
        """Return the record of a key, or None."""
        return record_or_none(block(self._run.get(binary("key", key))))

    def scan(
        self, prefix: Key = "", *, start: Key | None = None, end: Key | None = None, limit: int | None = None
    ) -> list[Record]:
        """Return the first records of a range. It must be within one tag, such as the prefix `app/{queue}/`."""
        found = block(self._run.scan(key_range(prefix, start, end), txn_scan_limit(limit)))
        return [Record._make(fields) for fields in found]
