"""The exceptions."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._values import Outcome


class Error(Exception):
    """A call has failed. The library has already retried whatever was safe, until the timeout.

    Attributes:
        reason: The stable name of the error, such as `"UNAVAILABLE"`.
        may_have_happened: Whether a write may have taken effect, or may still do so.
        metadata: Details, such as the `endpoint` that has responded.
    """

    def __init__(
        self,
        message: str,
        reason: str = "INTERNAL",
        may_have_happened: bool = False,
        metadata: dict[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.may_have_happened = may_have_happened
        self.metadata = metadata or {}


class InvalidArgument(Error, ValueError):
    """An argument is invalid or too large. Nothing was written."""


class AccessDenied(Error):
    """The token is missing or revoked, or its user lacks the right. Nothing was written."""


class ConditionFailed(Error):
    """The condition of a write does not hold, or an addition is impossible. Nothing was written."""


class QuotaExceeded(Error):
    """The write would add data below a prefix that has used up its quota. Nothing was written."""


class Unavailable(Error):
    """The cluster could not serve the call in time. Nothing was written, so you can try again."""


class OutcomeUnknown(Error):
    """The write may have taken effect, or may still do so. Read the key before you write it again."""


class LockTaken(ConditionFailed):
    """Someone else held the lock during the whole wait."""


class LockLost(Error):
    """The lock was lost before it was released, so someone else may have held it meanwhile."""


class SnapshotExpired(Error):
    """The snapshot has ended. Open a new one, and read everything again."""


class WatchReset(Error):
    """The watch has missed changes. If you keep reading it, forget all records: the present ones follow."""


class BatchFailed(Error):
    """Some writes of a batch have failed. `results` has the `Outcome` or the `Error` of each write."""

    results: list[Outcome | Error]


_CLASSES: dict[str, type[Error]] = {
    "INVALID_ARGUMENT": InvalidArgument,
    "TOO_LARGE": InvalidArgument,
    "UNAUTHENTICATED": AccessDenied,
    "PERMISSION_DENIED": AccessDenied,
    "PRECONDITION_FAILED": ConditionFailed,
    "QUOTA_EXCEEDED": QuotaExceeded,
    "SNAPSHOT_EXPIRED": SnapshotExpired,
    "UNIMPLEMENTED": Error,
}


def from_native(failure: Exception) -> Error:
    """Return the exception for an error of the Rust client."""
    message, reason, may_have_happened, metadata = failure.args
    kind = _CLASSES.get(reason, OutcomeUnknown if may_have_happened else Unavailable)
    if "watch_reset" in metadata:
        kind = WatchReset
    return kind(message, reason, may_have_happened, metadata)
