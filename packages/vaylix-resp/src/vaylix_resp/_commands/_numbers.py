"""Numbers as Redis reads, adds and prints them.

INCRBYFLOAT computes with x86's `long double`, which is why 0.1 + 0.2 is 0.3 there. Exact fractions
that are rounded to its 64 bits give the same digits on every machine.
"""

from __future__ import annotations

import re
from decimal import Decimal
from fractions import Fraction
from typing import Final

from vaylix_resp._wire.values import Error

I64_MAX: Final = 2**63 - 1
I64_MIN: Final = -(2**63)

_ZERO: Final = 48
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_CURSOR: Final = re.compile(rb"[0-9]{1,20}")
_DECIMAL: Final = re.compile(rb"([0-9]*+)\.?([0-9]*+)(?:e([+-]?[0-9]+))?")
_HEXADECIMAL: Final = re.compile(rb"0x([0-9a-f]*+)\.?([0-9a-f]*+)(?:p([+-]?[0-9]+))?")
_FLOAT_BYTES_MAX: Final = 5 * 1024 - 1
_PRINTED_DECIMALS: Final = 17
_MANTISSA_BITS: Final = 64
# The smallest `long double` is 2 ** _EXPONENT_MIN, and all are below 2 ** _EXPONENT_LIMIT.
_EXPONENT_MIN: Final = -16445
_EXPONENT_LIMIT: Final = 16384
_NOT_A_FLOAT: Final = "ERR value is not a valid float"


def parse_integer(text: bytes) -> int:
    """Return a decimal of 64 bits in canonical form; raise `Error` for `007`, `+1` and the like."""
    if len(text) == 1 and 0 <= text[0] - _ZERO <= 9:
        return text[0] - _ZERO
    if len(text) < 19 and text.isdigit() and text[0] != _ZERO:
        return int(text)
    if _INTEGER.fullmatch(text) and I64_MIN <= (number := int(text)) <= I64_MAX:
        return number
    raise Error("ERR value is not an integer or out of range")


def parse_cursor(text: bytes) -> int:
    """Return the cursor of SCAN or HSCAN; raises `Error`."""
    if not _CURSOR.fullmatch(text) or int(text).bit_length() > 64:
        raise Error("ERR invalid cursor")
    return int(text)


def add_integers(left: int, right: int) -> int:
    """Return the sum; raise `Error` if it exceeds 64 bits."""
    if not I64_MIN <= left + right <= I64_MAX:
        raise Error("ERR increment or decrement would overflow")
    return left + right


def add_floats(left: Fraction | None, right: Fraction | None) -> bytes:
    """Return the sum with at most 17 decimals and no exponent; raise `Error` if there is none."""
    total = None if left is None or right is None else _rounded(left + right)
    if total is None:
        raise Error("ERR increment would produce NaN or Infinity")
    scaled = round(total * 10**_PRINTED_DECIMALS)
    # Through Decimal, since `int` refuses to convert more than 4300 digits.
    digits = str(Decimal(abs(scaled))).rjust(_PRINTED_DECIMALS + 1, "0")
    text = f"{digits[:-_PRINTED_DECIMALS]}.{digits[-_PRINTED_DECIMALS:]}".rstrip("0").rstrip(".")
    return (f"-{text}" if scaled < 0 else text).encode()


def parse_float(text: bytes) -> Fraction | None:
    """Return what C's `strtold` reads; None for an infinity."""
    if len(text) > _FLOAT_BYTES_MAX:
        raise Error(_NOT_A_FLOAT)
    unsigned = (text[1:] if text.startswith((b"+", b"-")) else text).lower()
    if unsigned in (b"inf", b"infinity"):
        return None
    exact = _exact(unsigned)
    number = _rounded(exact)
    if number is None or (exact and not number):
        raise Error(_NOT_A_FLOAT)
    return -number if text.startswith(b"-") else number


def _exact(text: bytes) -> Fraction:
    match = _DECIMAL.fullmatch(text) or _HEXADECIMAL.fullmatch(text)
    if match is None or not (digits := (match[1] + match[2]).decode()):
        raise Error(_NOT_A_FLOAT)
    if not digits.strip("0"):
        return Fraction(0)
    is_decimal = match.re is _DECIMAL
    base, places_per_digit, bits_per_place = (10, 1, 3) if is_decimal else (2, 4, 1)
    exponent = int(Decimal((match[3] or b"0").decode())) - places_per_digit * len(match[2])
    # What is far out of range is refused before its power is computed.
    places = exponent + places_per_digit * len(digits.lstrip("0"))
    if abs(places) * bits_per_place > -_EXPONENT_MIN + 8:
        raise Error(_NOT_A_FLOAT)
    return (int(Decimal(digits)) if is_decimal else int(digits, 16)) * Fraction(base) ** exponent


def _rounded(number: Fraction) -> Fraction | None:
    """Return the nearest `long double`, the even one of two; None if it is too large."""
    size = abs(number)
    bits = size.numerator.bit_length() - size.denominator.bit_length()
    if size >= Fraction(2) ** bits:
        bits += 1
    exponent = max(bits - _MANTISSA_BITS, _EXPONENT_MIN)
    unit = Fraction(2) ** exponent
    mantissa = round(number / unit)
    return None if mantissa.bit_length() + exponent > _EXPONENT_LIMIT else mantissa * unit
