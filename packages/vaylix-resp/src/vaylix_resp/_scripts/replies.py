"""A script's reply, from the tokens that the worker sent. They are checked, not trusted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_resp._scripts.messages import LINE_BYTES_MAX
from vaylix_resp._scripts.process import InvalidResultError
from vaylix_resp._wire.values import Encoded, Error, Value

if TYPE_CHECKING:
    from vaylix_resp._jobs.evaluation import TimeSlice
    from vaylix_resp._scripts.messages import Token

# How many further elements each unit of a token's number announces.
_ELEMENTS: Final = {b"*": 1, b"~": 1, b"%": 2}


async def reply_of(tokens: list[Token], slice_: TimeSlice) -> Value:
    """Return the reply; raises InvalidResultError unless the tokens are exactly one."""
    if len(tokens) == 1:
        kind, content = tokens[0]
        if kind == b"-" and isinstance(content, bytes):
            return Error(_line(content).decode(errors="replace"))
    missing = 1
    resp2, resp3 = [], []
    for kind, content in tokens:
        if not missing:
            raise InvalidResultError
        old, new = _forms(kind, content)
        resp2.append(old)
        resp3.append(new)
        missing += (_ELEMENTS[kind] * int(content) if kind in _ELEMENTS else 0) - 1
        await slice_.end_if_over()
    if missing:
        raise InvalidResultError
    data = b"".join(resp2)
    await slice_.end_if_over()
    return Encoded(data, data if resp2 == resp3 else b"".join(resp3))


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
            return (b"%b%b\r\n" % (kind, _line(data)),) * 2
        case b"*" | b"~" | b"%", int(count) if count >= 0:
            return b"*%d\r\n" % (_ELEMENTS[kind] * count), b"%b%d\r\n" % (kind, count)
        case b"#", int(number):
            return (b":1\r\n", b"#t\r\n") if number else (b":0\r\n", b"#f\r\n")
        case b"," | b"(", bytes(data):
            line = _line(data)
            return _bulk(line), b"%b%b\r\n" % (kind, line)
        case b"=", bytes(data) if data[3:4] == b":":
            return _bulk(data[4:]), b"=%d\r\n%b\r\n" % (len(data), data)
    raise InvalidResultError


def _bulk(data: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(data), data)


def _line(data: bytes) -> bytes:
    if len(data) > LINE_BYTES_MAX:
        raise InvalidResultError
    return data.replace(b"\r", b" ").replace(b"\n", b" ")
