"""Switches, numbers, durations and JSON objects, in the forms that Consul's clients send."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from vaylix_consul._core.responses import HttpError

if TYPE_CHECKING:
    from collections.abc import Mapping

_T = TypeVar("_T")
_UNIT_MS: Final = {"ns": 1e-6, "us": 1e-3, "µs": 1e-3, "ms": 1, "s": 1e3, "m": 6e4, "h": 36e5}
_TERM: Final = re.compile(r"([0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})(ns|us|µs|ms|s|m|h)")
_DURATION: Final = re.compile(rf"[-+]?(?:0|(?:{_TERM.pattern}){{1,8}})")
_FIELDS_MAX: Final = 64
_OFF: Final = frozenset(("false", "f", "0", "no", "off"))
_ON: Final = frozenset(("", "true", "t", "1", "yes", "on"))


def is_on(query: Mapping[str, str], name: str, *, is_strict: bool = False) -> bool:
    """Return whether a switch is given, and not as false.

    Only `is_strict` refuses other values: the library consulate reads with `recurse=None`.
    """
    if name not in query or (value := query[name].lower()) in _OFF:
        return False
    if is_strict and value not in _ON:
        raise HttpError(400, f"Invalid {name}: it must be true or false, or have no value")
    return True


def number_of(text: str, name: str) -> int:
    """Return an unsigned number of 64 bits."""
    if not (text.isascii() and text.isdigit() and len(text) <= 20 and int(text) < 2**64):
        raise HttpError(400, f"Invalid {name}: it must be a whole number from 0 to 2^64 - 1")
    return int(text)


def duration_ms(text: str) -> int | None:
    """Return a duration such as `1m30s`, or None if it is none."""
    if not _DURATION.fullmatch(text):
        return None
    total = round(sum(float(number) * _UNIT_MS[unit] for number, unit in _TERM.findall(text)))
    return -total if text.startswith("-") else total


def bad_body(why: str) -> HttpError:
    """Return the error for a body that cannot be used."""
    return HttpError(400, f"Request decode failed: {why}")


def json_of(body: bytes) -> object:
    """Return the content of a JSON body."""
    try:
        return msgspec.json.decode(body)
    except RecursionError:
        raise bad_body("the JSON is nested too deeply") from None
    except (msgspec.DecodeError, ValueError) as error:
        raise bad_body(str(error)) from None


def record_of(content: object, kind: type[_T]) -> _T:
    """Return a JSON object as a struct. Names count in any case, and null is an absent field."""
    if not isinstance(content, dict) or len(content) > _FIELDS_MAX:
        raise bad_body(f"expected an object of at most {_FIELDS_MAX} fields")
    given = {name.lower(): value for name, value in content.items() if value is not None}
    try:
        return msgspec.convert(given, kind)
    except (msgspec.ValidationError, ValueError) as error:
        raise bad_body(str(error)) from None
