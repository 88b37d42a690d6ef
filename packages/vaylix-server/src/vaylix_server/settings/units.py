"""Numbers with a unit: `64MB`, `8Gi`, `30s`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping


_QUANTITY: Final = re.compile(r"([0-9]{1,20})(?:\.([0-9]{1,9}))? ?([A-Za-z]+)")
# A bare `M` is left out: Kubernetes reads it as 10^6, Docker as 2^20.
_BYTES: Final = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}


@dataclass(frozen=True, slots=True)
class Unit:
    """What a setting counts, and the suffixes that convert to it."""

    name: str
    examples: str
    # Each suffix, and this unit itself, as a multiple of the smallest one.
    factors: Mapping[str, int]
    own_factor: int = 1
    ignores_case: bool = False

    def convert(self, text: str) -> int | None:
        """Return a number with a suffix in this unit; None unless that is a whole number."""
        found = _QUANTITY.fullmatch(text)
        if found is None:
            return None
        whole, fraction, suffix = found.groups("")
        factor = self.factors.get(suffix.lower() if self.ignores_case else suffix)
        if factor is None:
            return None
        value, rest = divmod(int(whole + fraction) * factor, self.own_factor * 10 ** len(fraction))
        return None if rest else int(value)


MILLISECONDS: Final = Unit("milliseconds", "250ms or 2s", _MS)
_UNITS: Final = {
    "bytes": Unit("bytes", "64MB (decimal) or 64MiB (binary)", _BYTES, ignores_case=True),
    "seconds": Unit("seconds", "30s, 5m, 2h or 7d", _MS, own_factor=1000),
    "ms": MILLISECONDS,
}


def unit_of(setting_name: str) -> Unit | None:
    """Return the unit that the name of a setting ends with."""
    return _UNITS.get(setting_name.rpartition("_")[2])
