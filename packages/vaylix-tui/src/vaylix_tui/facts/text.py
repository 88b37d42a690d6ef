"""Formatting of numbers, durations, symbols and bar graphs."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final
from unicodedata import east_asian_width

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


_BARS: Final = " ▁▂▃▄▅▆▇█"
# One character for one, so that columns stay where they are.
_ASCII: Final = str.maketrans(
    "●○▲×■·–…↓─│╭╮╰╯▁▂▃▄▅▆▇█░",
    "+o!x#--~v-|++++..::||##.",
)
_HOST_NAME_LENGTH_MAX: Final = 255
_WIDE: Final = frozenset(("W", "F"))


class Grade(enum.IntEnum):
    """A severity. Its symbol conveys it without colour."""

    GOOD = 0
    NOTE = 1
    WARNING = 2
    BAD = 3

    @property
    def sign(self) -> str:
        """The symbol in front of a message of this severity."""
        return "●○▲×"[self]


def in_ascii(text: str) -> str:
    """Return `text` for a terminal without UTF-8, as wide as before."""
    if text.isascii():
        return text
    translated = text.translate(_ASCII)
    return "".join(
        character if character.isascii() else "?" * (1 + (east_asian_width(character) in _WIDE))
        for character in translated
    )


def number(value: float | None) -> str:
    """Return a whole number in groups of three digits, or a dash for none."""
    return "–" if value is None else f"{round(value):,}".replace(",", " ")


def milliseconds(value: float | None) -> str:
    """Format a latency."""
    if value is None:
        return "–"
    if value >= 1000:
        return duration(value / 1000)
    return f"{value:.{2 if value < 1 else 1 if value < 100 else 0}f} ms"


def rate(value: float | None) -> str:
    """Format a count per second; a small one does not round to zero."""
    return f"{value:.1f}" if value and value < 10 else number(value)


def entries(count: float | None) -> str:
    """Format a replication lag."""
    return "–" if count is None else f"{number(count)} {'entry' if count == 1 else 'entries'}"


def duration(seconds: float) -> str:
    """Return a duration in its largest fitting unit."""
    if seconds < 10 and round(seconds, 1) != round(seconds):
        return f"{seconds:.1f} s"
    for limit, divisor, unit in ((120, 1, "s"), (7200, 60, "min"), (172_800, 3600, "h")):
        if seconds < limit:
            return f"{int(seconds / divisor)} {unit}"
    return f"{number(int(seconds / 86_400))} days"


def size(count: float) -> str:
    """Format a size in bytes."""
    if count < 10_000:
        return f"{number(count)} byte{'s' * (count != 1)}"
    for unit in ("KiB", "MiB", "GiB"):
        count /= 1024
        if count < 1024:
            return f"{count:.{1 if count < 100 else 0}f} {unit}"
    return f"{count / 1024:.1f} TiB"


def counted(count: int, word: str) -> str:
    """Return `1 user`, `2 users`."""
    return f"{number(count)} {word}{'s' * (count != 1)}"


def join_names(names: Sequence[str], word: str = "and") -> str:
    """Return `a, b and c`; more than four names are counted."""
    if len(names) > 4:
        return f"{names[0]} and {len(names) - 1} others"
    if len(names) < 2:
        return "".join(names)
    return f"{', '.join(names[:-1])} {word} {names[-1]}"


def fit(text: str, width: int) -> str:
    """Truncate `text` to `width` columns, with an ellipsis."""
    return text if len(text) <= width else f"{text[: max(0, width - 1)]}…"[:width]


def fit_distinct(names: Sequence[str], width: int) -> dict[str, str]:
    """Return each name in `width` columns, by the shortening that tells most of them apart."""

    def excerpt(name: str, start: int) -> str:
        start = min(start, len(name) - width)
        return fit(f"…{name[start + 1 : start + width + 1]}" if start > 0 else name, width)

    def ends(name: str, head: int) -> str:
        return name if len(name) <= width else f"{name[:head]}…{name[head + 1 - width :]}"

    heads = sorted(range(1, width - 1), key=lambda head: abs(2 * head - width))
    starts = range(min(max(map(len, names), default=0), _HOST_NAME_LENGTH_MAX) - width + 1)
    # Of equally distinct forms the first wins: the beginning, both ends, then the middle.
    forms = [{name: fit(name, width) for name in names}]
    forms += [{name: ends(name, head) for name in names} for head in heads]
    forms += [{name: excerpt(name, start) for name in names} for start in starts]
    return max(forms, key=lambda form: len(set(form.values())))


def bars(values: Iterable[float | None], *, height: int = 1, top_min: float = 1) -> list[str]:
    """Return a graph as `height` lines, the top one first; an unknown value is blank.

    The scale ends at the highest value, but not below `top_min`.
    """
    known = list(values)
    top = max([top_min, *(value for value in known if value is not None)])
    # A value above zero must be visible.
    eighths = [0 if not value else max(1, round(value / top * 8 * height)) for value in known]
    return [
        "".join(_BARS[min(8, max(0, each - 8 * level))] for each in eighths)
        for level in reversed(range(height))
    ]
