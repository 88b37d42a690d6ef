"""Strict JSON for one line, with the error messages of Vaylix 0.9.

Stricter than the standard decoder: no NaN or Infinity, no lone surrogate escapes, and only unsigned
whole numbers of 64 bits count as numbers (`1.0`, `5e0` and `-0` do not). A text that ends too early
is distinguished from a wrong one, because a crash can leave only the former.
"""

from __future__ import annotations

import json
import re
from json.encoder import encode_basestring
from typing import Final, TypeAlias

U64_MAX: Final = 2**64 - 1
# Longer numbers are out of range, and `int` takes quadratic time for them.
_DIGITS_MAX: Final = 20

# An escape in a JSON string. Backslashes occur nowhere else in valid JSON.
_ESCAPE: Final = re.compile(r"\\(?:u([0-9a-fA-F]{4})|.)", re.DOTALL)
_HIGH_SURROGATES: Final = range(0xD800, 0xDC00)
_LOW_SURROGATES: Final = range(0xDC00, 0xE000)

# Possible ends of a text that was cut, where a value or an escape was expected.
_CUT_LITERAL: Final = re.compile(r"-|t|tr|tru|f|fa|fal|fals|n|nu|nul")
# The standard decoder also expects a character after the fourth digit.
_CUT_ESCAPE: Final = re.compile(r"u[0-9a-fA-F]{0,4}")

# From messages of the standard decoder to those of Vaylix 0.9. The second of a pair names what was
# being parsed when the text ended.
_MESSAGES: Final = {
    "Expecting value": ("expected value", "a value"),
    "Expecting ',' delimiter": ("expected `,` or `}`", "an object"),
    "Expecting ':' delimiter": ("expected `:`", "an object"),
    "Expecting property name enclosed in double quotes": ("key must be a string", "an object"),
    "Unterminated string starting at": ('expected `"`', "a string"),
    "Invalid \\uXXXX escape": ("invalid escape", "a string"),
    "Invalid \\escape": ("invalid escape", "a string"),
    "Invalid control character at": (
        "control character (\\u0000-\\u001F) found while parsing a string",
        "a string",
    ),
    "Extra data": ("trailing characters", "a value"),
}


class JsonError(Exception):
    """The text is not valid JSON, or a field has a wrong value.

    `is_cut`: more text could make it valid.
    """

    def __init__(self, reason: str, *, is_cut: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_cut = is_cut


class JsonObject:
    """An object with its fields in the order of the text, duplicates included."""

    __slots__ = ("pairs",)

    def __init__(self, pairs: list[tuple[str, JsonValue]]) -> None:
        self.pairs = pairs


# A `float` stands for any number that is not an unsigned whole number of 64 bits.
JsonValue: TypeAlias = "str | int | float | bool | list[JsonValue] | JsonObject | None"


def _whole(text: str) -> JsonValue:
    if text[0] == "-" or len(text) > _DIGITS_MAX:
        return float(text)
    number = int(text)
    return number if number <= U64_MAX else float(text)


def _refuse_constant(text: str) -> JsonValue:
    raise JsonError(f"{text} is not a JSON value")


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=JsonObject,
    parse_int=_whole,
    parse_constant=_refuse_constant,
)
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


def encode_json(value: dict[str, str | int | dict[str, str] | None]) -> str:
    """Return compact JSON in the order of the fields; non-ASCII, `/` and DEL stay as they are."""
    return _ENCODER.encode(value)


def quote(text: str) -> str:
    """Return a JSON string; non-ASCII, `/` and DEL stay as they are."""
    return encode_basestring(text)


def parse_json(text: str) -> JsonValue:
    """Parse a whole line. Raises JsonError, with the column in bytes."""
    try:
        value: JsonValue = _DECODER.decode(text)
    except json.JSONDecodeError as error:
        raise _translate(error, text) from error
    except RecursionError as error:
        raise JsonError("recursion limit exceeded") from error
    if "\\u" in text:
        _refuse_lone_surrogates(text)
    return value


def _translate(error: json.JSONDecodeError, text: str) -> JsonError:
    reason, unfinished = _MESSAGES.get(error.msg, (error.msg, "a value"))
    rest = text[error.pos :]
    is_cut = (
        not rest
        or error.msg == "Unterminated string starting at"
        or (error.msg == "Expecting value" and _CUT_LITERAL.fullmatch(rest) is not None)
        or (error.msg == "Invalid \\uXXXX escape" and _CUT_ESCAPE.fullmatch(rest) is not None)
    )
    if is_cut:
        column = len(text.encode())
        return JsonError(f"EOF while parsing {unfinished} at line 1 column {column}", is_cut=True)
    column = len(text[: error.pos].encode()) + 1
    return JsonError(f"{reason} at line 1 column {column}")


def _refuse_lone_surrogates(text: str) -> None:
    # Where the escape of a low surrogate must begin, after a high one.
    due_at = -1
    for escape in _ESCAPE.finditer(text):
        unit = int(escape[1], 16) if escape[1] else 0
        is_low = unit in _LOW_SURROGATES
        if is_low != (escape.start() == due_at) or (due_at >= 0 and not is_low):
            break
        due_at = escape.end() if unit in _HIGH_SURROGATES else -1
    else:
        if due_at < 0:
            return
    raise JsonError("lone leading surrogate in hex escape")
