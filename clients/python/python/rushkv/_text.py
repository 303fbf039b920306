"""Reads variables, paths and times as people type them. `clients/vectors/forms.txt` lists the forms that all programs accept."""

from __future__ import annotations

import os
import re
import unicodedata
from fractions import Fraction

_QUOTES = "\"'"

_UNITS = {
    name: milliseconds
    for names, milliseconds in [
        ("ns nsec nsecs nanosecond nanoseconds", Fraction(1, 1_000_000)),
        ("us µs μs usec usecs microsecond microseconds", Fraction(1, 1000)),
        ("ms msec msecs millisecond milliseconds", Fraction(1)),
        ("s sec secs second seconds", Fraction(1000)),
        ("m min mins minute minutes", Fraction(60_000)),
        ("h hr hrs hour hours", Fraction(3_600_000)),
        ("d day days", Fraction(86_400_000)),
        ("w week weeks", Fraction(604_800_000)),
    ]
    for name in names.split()
}
_NUMBER = r"[0-9]+(?:\.[0-9]*)?|\.[0-9]+"
_TERM = rf"({_NUMBER})\s*([^\W\d_]+)\s*"


def variable(name: str) -> str | None:
    """Return a variable without the white space around it. A blank one counts as unset."""
    return os.environ.get(name, "").strip() or None


def path_variable(name: str) -> str | None:
    return None if variable(name) is None else path(name, os.environ[name])


def path(name: str, given: str) -> str:
    """Refuse a path with stray characters, because another file may have the corrected name.

    The error omits the path, which may be a misplaced token.
    """
    ends = [character for character in given[:1] + given[-1:] if character.isspace() or character in _QUOTES]
    if ends:
        raise ValueError(f"{name} starts or ends with {ends[0]!r}; remove it from the path")
    if controls := [character for character in given if unicodedata.category(character) == "Cc"]:
        raise ValueError(f"{name} contains the control character {controls[0]!r}; remove it from the path")
    if given.startswith(("~", "$")):
        raise ValueError(f"{name} starts with {given[0]!r}, which only a shell expands; write out the whole path")
    return given


def seconds(name: str, given: str) -> float:
    """Return the seconds of a time such as `500ms`, `30 min` or `1h30m`. A number alone means seconds."""

    def invalid(problem: str) -> ValueError:
        return ValueError(f"{name} is {given!r}, which {problem}; use a number with ms, s, m, h or d, such as 1h30m")

    text = given.strip()
    if re.fullmatch(_NUMBER, text):
        text += "s"
    if not re.fullmatch(f"(?:{_TERM})+", text):
        raise invalid("is not a time")
    total = Fraction(0)
    for number, unit in re.findall(_TERM, text):
        if unit == "M":
            raise invalid("may mean minutes or months")
        if unit.lower() not in _UNITS:
            raise invalid(f"has the unknown unit {unit!r}")
        total += Fraction(number) * _UNITS[unit.lower()]
    # Zero would mean "expired".
    if 0 < total < 1:
        raise invalid("is less than 1 ms")
    if total >= 2**64:
        raise invalid("is too large")
    return int(total) / 1000


def shown(key: bytes) -> str:
    """Return a key for a message. Its escapes keep it on one line, and away from the controls of a terminal."""
    return repr(key)[2:-1]
