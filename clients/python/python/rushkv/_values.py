"""What calls return."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from ._errors import OutcomeUnknown


class Record(NamedTuple):
    """A key with its value.

    Attributes:
        version: The number of puts and additions since the key was created.
        create_revision, mod_revision: The revisions of the first and the last of them. Only those of one tag have an order.
        etag: Names the last of them. Pass it as `if_etag` to write only if the value is unchanged.
        ttl: The seconds until the key expires, or None if it does not.
    """

    key: bytes
    value: bytes
    version: int
    create_revision: int
    mod_revision: int
    etag: str
    ttl: float | None


class Outcome(NamedTuple):
    """The result of a write.

    Attributes:
        existed: Whether the key existed before.
        version: The new version if the write has set a value, and otherwise 0.
        etag: The ETag of the key afterwards. It is empty if the key does not exist.
        sum: The new value after an addition.
    """

    existed: bool
    revision: int
    version: int
    etag: str
    sum: int | None


class Count(NamedTuple):
    """The result of `count`.

    Attributes:
        keys: The number of keys.
        bytes: The size of these keys and their values.
    """

    keys: int
    bytes: int


class Event(NamedTuple):
    """A present record, or a change.

    Attributes:
        value: Empty unless this is a put.
        revision: The same for the writes of a transaction to one tag. It is 0 for a present record.
        record: All fields of the record after a put.
    """

    kind: Literal["put", "delete", "expire", "touch", "synced"]
    key: bytes
    value: bytes
    revision: int
    record: Record


class Call(NamedTuple):
    """The argument of the hook `on_call`.

    Attributes:
        operation: The name of the method, such as `"put"`. `get_record` and `exists` count as `"get"`, `count_by_prefix`
            as `"count"`, and `begin_deletion` and the methods of a `Deletion` as `"delete_range"`.
        key: Its key, or None if it has none or several.
    """

    operation: str
    key: bytes | None


@dataclass(frozen=True)
class TxnResult:
    """The result of `txn`. It is true if all conditions held.

    Attributes:
        failed_condition: The index of the first condition that did not hold.
    """

    succeeded: bool
    failed_condition: int | None
    _results: list[Any] | None

    def __bool__(self) -> bool:
        return self.succeeded

    @property
    def results(self) -> list[Any]:
        """One for each operation that ran: an `Outcome`, a `Record` or None, or a list of records.

        Raises:
            OutcomeUnknown: The transaction has run, but its results were lost with a response. This needs a transaction that
                writes, and more than 1 KiB of results.
        """
        if self._results is None:
            raise OutcomeUnknown(
                "the transaction has run, but its results were lost; read the keys", "OUTCOME_UNKNOWN", True
            )
        return self._results


def record_or_none(fields: tuple[Any, ...] | None) -> Record | None:
    return None if fields is None else Record._make(fields)
