"""Numbers with a unit: `64MB`, `8Gi`, `30s`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_protocol.times import parse_duration

if TYPE_CHECKING:
    from collections.abc import Callable


_SIZE: Final = re.compile(r"([0-9]{1,20})(?:\.([0-9]{1,9}))? ?([A-Za-z]+)")
# A bare `M` is left out: Kubernetes reads it as 10^6, Docker as 2^20.
_BYTES: Final = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}


@dataclass(frozen=True, slots=True)
class Unit:
    """What a setting counts."""

    name: str
    examples: str
    # Gives a number with a suffix in this unit; None unless that is a whole number.
    convert: Callable[[str], int | None]


def _bytes(text: str) -> int | None:
    found = _SIZE.fullmatch(text)
    if found is None or (factor := _BYTES.get(found[3].lower())) is None:
        return None
    whole, fraction, _ = found.groups("")
    value, rest = divmod(int(whole + fraction) * factor, 10 ** len(fraction))
    return None if rest else int(value)


def _seconds(text: str) -> int | None:
    duration_ms = parse_duration(text)
    return None if duration_ms is None or duration_ms % 1000 else duration_ms // 1000


_UNITS: Final = {
    "bytes": Unit("bytes", "64MB (decimal) or 64MiB (binary)", _bytes),
    "seconds": Unit("seconds", "30s, 5m, 2h or 7d", _seconds),
    "ms": Unit("milliseconds", "250ms or 2s", parse_duration),
}


def unit_of(setting_name: str) -> Unit | None:
    """Return the unit that the name of a setting ends with."""
    return _UNITS.get(setting_name.rpartition("_")[2])
