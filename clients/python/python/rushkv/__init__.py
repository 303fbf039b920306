"""The client library for RushKV, a distributed key-value store.

    import rushkv

    kv = rushkv.connect()
    kv.put("greeting", "hello")
    assert kv.get("greeting") == b"hello"

`rushkv.asyncio` has the same client for asyncio.
"""

from . import asyncio as asyncio
from ._arguments import Key, Seconds, Value
from ._blocking import Client, Deletion, LiveMap, Lock, Records, Registration, Snapshot, Transaction, Watch, connect
from ._errors import (
    AccessDenied,
    BatchFailed,
    ConditionFailed,
    Error,
    InvalidArgument,
    LockLost,
    LockTaken,
    OutcomeUnknown,
    QuotaExceeded,
    SnapshotExpired,
    Unavailable,
    WatchReset,
)
from ._operations import (
    Absent,
    Add,
    Condition,
    Delete,
    Exists,
    Get,
    HasCreateRevision,
    HasEtag,
    HasValue,
    Operation,
    Persist,
    Put,
    Scan,
    Touch,
    Write,
)
from ._values import Call, Count, Event, Outcome, Record, TxnResult

__all__ = [
    "Absent",
    "AccessDenied",
    "Add",
    "BatchFailed",
    "Call",
    "Client",
    "Condition",
    "ConditionFailed",
    "Count",
    "Delete",
    "Deletion",
    "Error",
    "Event",
    "Exists",
    "Get",
    "HasCreateRevision",
    "HasEtag",
    "HasValue",
    "InvalidArgument",
    "Key",
    "LiveMap",
    "Lock",
    "LockLost",
    "LockTaken",
    "Operation",
    "Outcome",
    "OutcomeUnknown",
    "Persist",
    "Put",
    "QuotaExceeded",
    "Record",
    "Records",
    "Registration",
    "Scan",
    "Seconds",
    "Snapshot",
    "SnapshotExpired",
    "Touch",
    "Transaction",
    "TxnResult",
    "Unavailable",
    "Value",
    "Watch",
    "WatchReset",
    "Write",
    "connect",
]

# Tracebacks show the module of an exception.
for _kind in (Error, *Error.__subclasses__(), LockTaken):
    _kind.__module__ = __name__
