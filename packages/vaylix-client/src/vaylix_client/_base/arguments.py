"""Arguments of calls as the wire wants them: keys, values, numbers and lifetimes. Pure."""

from __future__ import annotations

import math
import operator
from datetime import timedelta
from numbers import Real
from typing import Final, SupportsIndex, TypeAlias

from vaylix_client.errors import InvalidCallError, option_conflict, unsendable
from vaylix_protocol import ErrorCode, Expiration, LocalProtocolError, TimeUnit
from vaylix_protocol.grammar import Conflict

Key: TypeAlias = str | bytes
Value: TypeAlias = bytes | str | int
"""Text is stored as UTF-8, and an integer as its decimal digits."""
Lifetime: TypeAlias = float | timedelta
"""Seconds, whole or not, or a `timedelta`. It is rounded up to a millisecond."""

_U64_MAX: Final = 2**64 - 1
_LIFETIME_TYPES: Final = (float, int, timedelta, Real)
_MILLISECOND: Final = timedelta(milliseconds=1)


def to_bytes(text: str | bytes) -> bytes:
    """Return a key as bytes; text is encoded as UTF-8."""
    if isinstance(text, str):
        try:
            return text.encode()
        except UnicodeEncodeError:
            # A lone surrogate, which has no encoding.
            raise unsendable(LocalProtocolError.of(ErrorCode.INVALID_UTF8)) from None
    if isinstance(text, bytes):
        return text
    raise TypeError(f"expected str or bytes, got {type(text).__name__}")


def value_bytes(value: Value) -> bytes:
    """Return a value as bytes. A `bool` is refused: it would come back as a true `b"0"`."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return to_bytes(value)
    if isinstance(value, int) and not isinstance(value, bool):  # type: ignore[redundant-expr]
        return b"%d" % value
    raise TypeError(f"expected str, bytes or int as a value, got {type(value).__name__}")


def in_range(field: str, number: int, maximum: int = _U64_MAX, minimum: int = 0) -> int:
    """Return `number`; raise `InvalidCallError` if it is out of range."""
    if not minimum <= number <= maximum:
        raise _invalid(field, number)
    return number


def whole_number(field: str, number: int) -> int:
    """Return `number`; raise `TypeError` for a float, text and the like."""
    if not isinstance(number, SupportsIndex):
        raise TypeError(f"expected an int for {field}, got {type(number).__name__}")
    return operator.index(number)


def lifetime_ms(lifetime: Lifetime, field: str = "seconds", unit_ms: int = 1000) -> int:
    """Return whole milliseconds. Raise `InvalidCallError` if it is negative, NaN or too long.

    Rounded up, since 0 would delete the key.
    """
    if not isinstance(lifetime, _LIFETIME_TYPES):
        raise TypeError(
            f"expected a number or a timedelta for {field}, got {type(lifetime).__name__}"
        )
    ms = lifetime / _MILLISECOND if isinstance(lifetime, timedelta) else lifetime * unit_ms
    if not 0 <= ms <= _U64_MAX:
        raise _invalid(field, lifetime)
    # The inner rounding keeps 4.03 s, which is 4030.0000000000005 ms as a float, at 4030 ms.
    return max(math.ceil(round(ms, 4)), int(ms > 0))


def positive_lifetime_ms(lifetime: Lifetime, field: str) -> int:
    """Like `lifetime_ms`, but refuse 0, too."""
    return in_range(field, lifetime_ms(lifetime, field), minimum=1)


def expiration_of(name: str, ex: Lifetime | None, px: Lifetime | None) -> Expiration | None:
    """Return the option of the command `name`; a number in `px` counts milliseconds."""
    if px is not None:
        if ex is not None:
            raise option_conflict(name, Conflict.ONE_EXPIRATION)
        return Expiration(TimeUnit.MILLISECONDS, lifetime_ms(px, "milliseconds", unit_ms=1))
    if ex is None:
        return None
    if isinstance(ex, int):
        return Expiration(TimeUnit.SECONDS, in_range("seconds", ex))
    return Expiration(TimeUnit.MILLISECONDS, lifetime_ms(ex))


def _invalid(field: str, value: object) -> InvalidCallError:
    code = ErrorCode.INVALID_INTEGER_ARGUMENT
    return InvalidCallError.of(code, code.message(field=field, value=value))
