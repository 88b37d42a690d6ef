"""Times and durations as people type them, and times as the tools print them. Pure."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["parse_duration", "parse_time", "time_text"]

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_UNIT_MS: Final = {"ms": 1, "s": 1000, "min": 60_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_DECIMALS: Final = 9
_PART: Final = rf"([0-9]{{1,20}})(?:\.([0-9]{{1,{_DECIMALS}}}))? ?({'|'.join(_UNIT_MS)}) ?"
# `fromisoformat` takes any character behind the date. It would read the offset of
# `2027-01-05+01:00`, or the end of a Unix time, as the time of day.
_LOCAL: Final = r"[0-9W-]{7,10}(?:[Tt ].*)?"
# It would also read `10.30` as 10:00:00.30.
_EARLY_FRACTION: Final = r"(?<!:\d\d:\d\d)(?<![Tt ]\d{6})[.,]"


def parse_duration(text: str) -> int | None:
    """Return the milliseconds of `90s`, `1.5h` or `1h30m`; the units are ms, s, m, min, h and d.

    Return None for any other text, and for a fraction of a millisecond.
    """
    if not re.fullmatch(f"(?:{_PART})++", text):
        return None
    scaled = sum(
        int(whole + decimals.ljust(_DECIMALS, "0")) * _UNIT_MS[unit]
        for whole, decimals, unit in re.findall(_PART, text)
    )
    duration_ms, rest = divmod(scaled, 10**_DECIMALS)
    return None if rest else int(duration_ms)


def parse_time(text: str, now_ms: int, tell: Callable[[str], object] | None = None) -> int:
    """Return a time in ISO 8601, or one such as `1h30m ago`, as Unix time in milliseconds.

    A time without a UTC offset is in the zone of this machine, and `tell` gets a sentence that says
    so. Raise `ValueError` for any other text, and for a local time that a change of the clocks
    repeats or skips.
    """
    duration_ms = parse_duration(text.removesuffix(" ago").strip())
    if text.endswith(" ago") and duration_ms is not None:
        return max(0, now_ms - duration_ms)
    try:
        given = None if re.search(_EARLY_FRACTION, text) else datetime.fromisoformat(text)
    except ValueError:
        given = None
    if given is None or not (given.tzinfo or re.fullmatch(_LOCAL, text)):
        raise ValueError(
            f"{text!r} is not a time such as '2027-01-02 18:40' or 2027-01-02T18:40+01:00 "
            "(ISO 8601), or '1h30m ago' with d, h, m or s"
        )
    try:
        moment, other = (given.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
        zone = given.tzinfo or moment.astimezone().tzinfo
    except (OverflowError, ValueError, OSError):
        raise ValueError(f"{text!r} is not within the years 1 to 9999") from None
    if moment != other:
        choices = " or ".join(each.astimezone().isoformat() for each in sorted((moment, other)))
        raise ValueError(f"{text!r} is ambiguous, since the clocks changed then; write {choices}")
    time_ms = (moment - _EPOCH) // timedelta(milliseconds=1)
    if given.tzinfo is None and tell is not None:
        tell(f"{text!r} is read in the time zone of this machine, {zone}: {time_text(time_ms)}")
    return time_ms


def time_text(time_ms: int) -> str:
    """Return a Unix time in milliseconds as UTC, in a form that `parse_time` reads back exactly.

    Raise `OverflowError` outside the years 1 to 9999.
    """
    moment = _EPOCH + timedelta(milliseconds=time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
