"""A script's reply, from the tokens that the worker sent. They are checked, not trusted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_resp._values import Encoded, Error, Value

if TYPE_CHECKING:
    from vaylix_resp._scripts.messages import Token

# How many further elements each unit of a token's number announces.
_ELEMENTS: Final = {b"*": 1, b"~": 1, b"%": 2}


def reply_of(tokens: list[Token]) -> Value:
    """Return the reply; raises ValueError unless the tokens are exactly one."""
    if len(tokens) == 1:
        match tokens[0]:
            case (b":", int(value)) | (b"$", bytes(value)):
                return value
            case b"-", bytes(text):
                return Error(text.decode(errors="replace"))
    missing = 1
    forms = []
    for kind, content in tokens:
        if not missing:
            raise ValueError("tokens behind the reply")
        missing -= 1
        forms.append(_forms(kind, content))
        if kind in _ELEMENTS:
            missing += _ELEMENTS[kind] * int(content)
    if missing:
        raise ValueError("an incomplete reply")
    return Encoded(b"".join([form[0] for form in forms]), b"".join([form[1] for form in forms]))


def _forms(kind: bytes, content: int | bytes) -> tuple[bytes, bytes]:
    """Return a token in RESP2 and in RESP3."""
    match kind, content:
        case b"$", bytes(data):
            return (_bulk(data),) * 2
        case b":", int(number):
            return (b":%d\r\n" % number,) * 2
        case b"_", _:
            return b"$-1\r\n", b"_\r\n"
        case b"+" | b"-", bytes(data):
            return (kind + _line(data) + b"\r\n",) * 2
        case b"*" | b"~" | b"%", int(count) if count >= 0:
            return b"*%d\r\n" % (_ELEMENTS[kind] * count), b"%b%d\r\n" % (kind, count)
        case b"#", int(number):
            return (b":1\r\n", b"#t\r\n") if number else (b":0\r\n", b"#f\r\n")
        case b"," | b"(", bytes(data):
            return _bulk(_line(data)), kind + _line(data) + b"\r\n"
        case b"=", bytes(data) if data[3:4] == b":":
            return _bulk(data[4:]), b"=%d\r\n%b\r\n" % (len(data), data)
    raise ValueError("an unknown token")


def _bulk(data: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(data), data)


def _line(data: bytes) -> bytes:
    return data.replace(b"\r", b" ").replace(b"\n", b" ")
