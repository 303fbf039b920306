"""The operations and the conditions of batches and transactions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

from . import _native
from ._arguments import (
    ANY_ETAG,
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
    wrong_type,
)
from ._errors import BatchFailed, Error, from_native
from ._values import Outcome, Record, TxnResult, record_or_none

_T = TypeVar("_T")


class Operation:
    """A read or a write in a transaction."""

    __slots__ = ("_native",)
    _native: _native.Op

    def _result(self, fields: Any) -> object:
        raise NotImplementedError


class Write(Operation):
    """A write in a batch or a transaction. Its result is an `Outcome`."""

    __slots__ = ()

    def _set(self, op: _native.Op, if_absent: bool, if_exists: bool, if_etag: str) -> None:
        if if_etag is None:
            raise TypeError(
                "if_etag must be str, not None; to write only if the key does not exist, pass if_absent=True"
            )
        if flag("if_absent", if_absent) + flag("if_exists", if_exists) + (if_etag is not ANY_ETAG) > 1:
            raise ValueError("pass only one of if_absent, if_exists and if_etag")
        if if_etag is not ANY_ETAG:
            op = op.if_etag(text("if_etag", if_etag))
        self._native = op.if_absent() if if_absent else op.if_exists() if if_exists else op

    def _result(self, fields: Any) -> Outcome:
        return Outcome._make(fields)


class Put(Write):
    """Sets a key, like `Client.put`."""

    __slots__ = ()

    def __init__(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_exists: bool = False,
        if_etag: str = ANY_ETAG,
    ) -> None:
        if not flag("keep_ttl", keep_ttl):
            op = _native.Op.put(binary("key", key), stored(value), optional_ttl(ttl))
        elif ttl is None:
            op = _native.Op.put_keeping_ttl(binary("key", key), stored(value))
        else:
            raise ValueError("pass either ttl or keep_ttl, but not both")
        self._set(op, if_absent, if_exists, if_etag)


class Delete(Write):
    """Deletes a key, like `Client.delete`."""

    __slots__ = ()

    def __init__(self, key: Key, *, if_exists: bool = False, if_etag: str = ANY_ETAG) -> None:
        self._set(_native.Op.delete(binary("key", key)), False, if_exists, if_etag)


class Touch(Write):
    """Makes a key expire after `ttl`, like `Client.touch`."""

    __slots__ = ()

    def __init__(self, key: Key, ttl: Seconds, *, if_exists: bool = False, if_etag: str = ANY_ETAG) -> None:
        self._set(_native.Op.touch(binary("key", key), duration("ttl", ttl)), False, if_exists, if_etag)


class Persist(Write):
    """Removes the time to live of a key, like `Client.persist`."""

    __slots__ = ()

    def __init__(self, key: Key, *, if_exists: bool = False, if_etag: str = ANY_ETAG) -> None:
        self._set(_native.Op.persist(binary("key", key)), False, if_exists, if_etag)


class Add(Write):
    """Adds to a counter, like `Client.add`."""

    __slots__ = ()

    def __init__(
        self,
        key: Key,
        delta: int = 1,
        *,
        ttl: Seconds | None = None,
        if_absent: bool = False,
        if_exists: bool = False,
        if_etag: str = ANY_ETAG,
    ) -> None:
        op = _native.Op.add(binary("key", key), integer("delta", delta, -(2**63), 2**63 - 1), optional_ttl(ttl))
        self._set(op, if_absent, if_exists, if_etag)


class Get(Operation):
    """Reads a key in a transaction. Its result is a `Record`, or None."""

    __slots__ = ()

    def __init__(self, key: Key) -> None:
        self._native = _native.Op.get(binary("key", key))

    def _result(self, fields: Any) -> Record | None:
        return record_or_none(fields)


class Scan(Operation):
    """Reads a range in a transaction. It must be within one tag, such as the prefix `app/{queue}/`. Its result is a list of records."""

    __slots__ = ()

    def __init__(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
    ) -> None:
        keys = key_range(prefix, start, end)
        self._native = _native.Op.scan(
            keys, txn_scan_limit(limit), flag("keys_only", keys_only), flag("reverse", reverse)
        )

    def _result(self, fields: Any) -> list[Record]:
        return [Record._make(record) for record in fields]


def txn_scan_limit(limit: int | None) -> int:
    return 0 if limit is None else integer("limit", limit, 1, 2**32 - 1)


class Condition:
    """A condition of a transaction."""

    __slots__ = ("_native",)

    def __init__(self, native: _native.Condition) -> None:
        self._native = native


class Exists(Condition):
    """The key exists."""

    def __init__(self, key: Key) -> None:
        super().__init__(_native.Condition.exists(binary("key", key)))


class Absent(Condition):
    """The key does not exist."""

    def __init__(self, key: Key) -> None:
        super().__init__(_native.Condition.absent(binary("key", key)))


class HasValue(Condition):
    """The key exists, and has this value."""

    def __init__(self, key: Key, value: Value) -> None:
        super().__init__(_native.Condition.value(binary("key", key), stored(value)))


class HasEtag(Condition):
    """The key exists, and its value is unchanged since it had this ETag."""

    def __init__(self, key: Key, etag: str) -> None:
        super().__init__(_native.Condition.etag(binary("key", key), text("etag", etag)))


class HasCreateRevision(Condition):
    """The key was created at this revision, or does not exist if that is 0. For a lock, this is the fencing token of its holder."""

    def __init__(self, key: Key, revision: int) -> None:
        super().__init__(
            _native.Condition.create_revision(binary("key", key), integer("revision", revision, 0, 2**64 - 1))
        )


def all_of(name: str, given: Iterable[_T], kind: type) -> list[_T]:
    items = several(name, given)
    for item in items:
        if not isinstance(item, kind):
            raise wrong_type(f"each item of {name}", f"a rushkv.{kind.__name__}", item)
    return items


def batch_outcomes(returned: list[tuple[Any, ...] | _native.Failure]) -> list[Outcome]:
    results = [
        from_native(result) if isinstance(result, _native.Failure) else Outcome._make(result) for result in returned
    ]
    errors = [result for result in results if isinstance(result, Error)]
    if errors:
        may_have_happened = len(errors) < len(results) or any(error.may_have_happened for error in errors)
        message = f"{len(errors)} of {len(results)} writes have failed, the first with: {errors[0]}"
        failed = BatchFailed(message, errors[0].reason, may_have_happened)
        failed.results = results
        raise failed
    return [result for result in results if isinstance(result, Outcome)]


class Txn:
    """The checked arguments of `txn`."""

    def __init__(self, when: Iterable[Condition], then: Iterable[Operation], otherwise: Iterable[Operation]) -> None:
        self.when = all_of("when", when, Condition)
        self.then = all_of("then", then, Operation)
        self.otherwise = all_of("otherwise", otherwise, Operation)

    def call(self, client: _native.Client) -> _native.Call[tuple[Any, ...]]:
        then, otherwise = ([op._native for op in branch] for branch in (self.then, self.otherwise))
        return client.txn([condition._native for condition in self.when], then, otherwise)

    def result(self, returned: tuple[Any, ...]) -> TxnResult:
        succeeded, failed_condition, results = returned
        if results is not None:
            results = [op._result(fields) for op, fields in zip(self.then if succeeded else self.otherwise, results)]
        return TxnResult(succeeded, failed_condition, results)
