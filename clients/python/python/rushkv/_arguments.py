"""Checks and converts arguments. Each error names its argument."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Awaitable, Coroutine, Generator, Iterable
from datetime import timedelta
from typing import TypeVar

from . import _native

Key = str | bytes | bytearray | memoryview
"""Text is encoded as UTF-8."""

Value = str | bytes | bytearray | memoryview | int
"""An integer is stored as decimal text, like a counter."""

Seconds = int | float | timedelta


class _AnyEtag(str):
    def __repr__(self) -> str:
        return "<any>"


ANY_ETAG: str = _AnyEtag()
"""The default of `if_etag`. It is not None, because that is what callers pass for a key that they expect to be absent."""

_T = TypeVar("_T")
_SECONDS_MAX = 1000 * 365 * 86_400


def wrong_type(name: str, expected: str, given: object) -> TypeError:
    return TypeError(f"{name} must be {expected}, not {type(given).__name__}")


def binary(name: str, given: object, expected: str = "str or bytes") -> bytes:
    """Return bytes that nobody can change, however long the call needs them."""
    if isinstance(given, str):
        try:
            return given.encode()
        except UnicodeEncodeError as error:
            raise ValueError(f"{name} can't be encoded as UTF-8: {error.reason}") from None
    if isinstance(given, (bytes, bytearray, memoryview)):
        return bytes(given)
    raise wrong_type(name, expected, given)


def stored(given: object) -> bytes:
    if isinstance(given, int) and not isinstance(given, bool):
        return b"%d" % given
    return binary("value", given, "str, bytes or int")


def integer(name: str, given: object, lowest: int, highest: int) -> int:
    if not isinstance(given, int) or isinstance(given, bool):
        raise wrong_type(name, "int", given)
    if not lowest <= given <= highest:
        raise ValueError(f"{name} must be between {lowest} and {highest}")
    return given


def flag(name: str, given: object) -> bool:
    if not isinstance(given, bool):
        raise wrong_type(name, "bool", given)
    return given


def text(name: str, given: object) -> str:
    if not isinstance(given, str):
        raise wrong_type(name, "str", given)
    return binary(name, given).decode()


def _seconds(name: str, given: object, lowest: float) -> float:
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(seconds, (int, float)) or isinstance(seconds, bool):
        raise wrong_type(name, "a number of seconds or a timedelta", given)
    # This also refuses NaN.
    if not lowest <= seconds <= _SECONDS_MAX:
        raise ValueError(f"{name} is {seconds} seconds; it must be at least {lowest}, and at most 1000 years")
    return seconds


def duration(name: str, given: object) -> int:
    """Return a time of at least 1 ms, in milliseconds."""
    return round(_seconds(name, given, 0.001) * 1000)


def optional_ttl(given: object) -> int | None:
    if given == 0:
        raise ValueError("ttl is 0; pass None for a key that never expires, or delete the key")
    return None if given is None else duration("ttl", given)


def wait_limit(name: str, given: object) -> int | None:
    """Return how many milliseconds to wait, or None for no limit. Only 0 becomes 0."""
    return None if given is None else math.ceil(_seconds(name, given, 0) * 1000)


def several(name: str, given: Iterable[_T]) -> list[_T]:
    # A single key would be taken for a list of its letters.
    if isinstance(given, (str, bytes, bytearray, memoryview)) or not isinstance(given, Iterable):
        raise wrong_type(name, "a list", given)
    return list(given)


def finished(result: _T) -> _T:
    """Return the result of the function in `transact`, unless its body has not run yet."""
    if isinstance(result, Coroutine):
        # Otherwise, Python would warn that it was never awaited.
        result.close()
    if isinstance(result, (Coroutine, Generator, AsyncGenerator)):
        hint = "for an async function, use rushkv.asyncio"
        raise TypeError(f"function has returned a {type(result).__name__} instead of doing its work; {hint}")
    return result


def awaitable(result: Awaitable[_T]) -> Awaitable[_T]:
    if not isinstance(result, Awaitable):
        raise TypeError("function must be defined with async def")
    return result


def key_range(prefix: object, start: object, end: object) -> tuple[bytes, bytes]:
    """Return the start and the end of a range. An empty end means no limit."""
    if start is None and end is None:
        return _native.prefix_range(binary("prefix", prefix))
    if binary("prefix", prefix):
        raise ValueError("pass either prefix, or start and end, but not both")
    if end is not None and not binary("end", end):
        raise ValueError("end is empty; pass None for a range without an end")
    return b"" if start is None else binary("start", start), b"" if end is None else binary("end", end)
