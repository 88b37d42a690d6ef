"""Converts the numbers of Lua as Redis does."""

import math
from decimal import Decimal
from typing import Final

_INTEGER_MIN: Final = -(2**63)


def number_text(number: float) -> bytes:
    """Return a number as Redis passes it to a command: the fewest digits, in its notation."""
    if abs(number) <= 2**62 and number % 1 == 0:
        return b"%d" % number
    if not math.isfinite(number):
        return b"%f" % number
    text = repr(float(number))
    # Rate limiters store times with a fraction, and Decimal is slow.
    if 1e4 <= number < 1e15:
        whole, _, fraction = text.partition(".")
        if len(fraction) >= 7:
            text = f"{whole[0]}.{whole[1:]}{fraction}e+{len(whole) - 1}"
        return text.encode()
    shortest = Decimal(text).normalize()
    places, magnitude = len(shortest.as_tuple().digits), shortest.adjusted()
    decimals = places - 1 - magnitude
    is_plain = -8 < decimals < 7 or (decimals > 0 and abs(magnitude) < 4)
    return format(shortest, "f" if is_plain else "e").encode()


def integer_of(number: float) -> int:
    """Return what Redis's cast gives on x86-64, also for NaN."""
    return int(number) if abs(number) < 2**63 else _INTEGER_MIN
