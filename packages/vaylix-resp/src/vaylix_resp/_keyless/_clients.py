"""CLIENT LIST and SLOWLOG: SHOW CLIENTS and SHOW SLOW of this node, in the formats of Redis."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import vaylix_protocol as vtp
from vaylix_protocol.clients import client_fields, listed_name
from vaylix_resp._commands._numbers import parse_integer
from vaylix_resp._keyless._model import unknown_subcommand
from vaylix_resp._wire.values import Error, Text, error_of, quoted

if TYPE_CHECKING:
    from vaylix_resp._keyless._model import Connection, Exchange
    from vaylix_resp._wire.values import Value

_SLOW_COUNT_DEFAULT: Final = 10


def list_clients(_connection: Connection, arguments: list[bytes]) -> Exchange:
    """CLIENT LIST [TYPE type | ID id ...], for the connections of all ports."""
    wanted: set[int] | None
    match [word.upper() for word in arguments[2:]]:
        case [] | [b"TYPE", b"NORMAL"]:
            wanted = None
        case [b"TYPE", b"MASTER" | b"REPLICA" | b"SLAVE" | b"PUBSUB"]:
            wanted = set()
        case [b"TYPE", _]:
            raise Error(f"ERR Unknown client type {quoted(arguments[3])}")
        case [b"ID", *numbers] if numbers:
            wanted = set(map(parse_integer, numbers))
        case _:
            raise Error("ERR syntax error")
    listed = _numbered((yield vtp.ShowClients()))
    return Text("".join(_client(*each) for each in listed if wanted is None or each[0] in wanted))


def slow_log(_connection: Connection, arguments: list[bytes]) -> Exchange:
    """SLOWLOG GET [count] and SLOWLOG LEN."""
    match [arguments[1].upper(), *arguments[2:]]:
        case [b"LEN"]:
            return len(_numbered((yield vtp.ShowSlow())))
        case [b"GET"]:
            count = _SLOW_COUNT_DEFAULT
        case [b"GET", word]:
            count = parse_integer(word)
        case _:
            raise unknown_subcommand(arguments, "SLOWLOG GET and LEN")
    if count < -1:
        raise Error("ERR count should be greater than or equal to -1")
    listed = _numbered((yield vtp.ShowSlow()))
    return [_slow_command(*each) for each in (listed if count < 0 else listed[:count])]


def _numbered(reply: vtp.Reply) -> list[tuple[int, str]]:
    if isinstance(reply, vtp.ErrorReply):
        raise error_of(reply)
    assert isinstance(reply, vtp.Entries)
    return [(int(key), text.decode()) for key, text in reply.pairs if key.isdigit()]


def _client(number: int, text: str) -> str:
    fields = client_fields(text)
    return (
        f"id={number} addr={fields['address']} name={fields['name']} "
        f"age={int(float(fields['age']))} idle={int(float(fields['idle']))} flags=N "
        f"omem={fields['waiting']} cmd={fields['last'].lower()} "
        f"user={listed_name(fields['user']) or 'default'} tot-cmds={fields['requests']}\n"
    )


def _slow_command(number: int, text: str) -> Value:
    fields = client_fields(text)
    words: list[Value] = [unquote(fields[f]).encode() for f in ("command", "key") if f in fields]
    seconds, micros = int(fields["time_ms"]) // 1000, int(fields["duration_us"])
    return [number, seconds, micros, words, fields["address"].encode(), fields["name"].encode()]
