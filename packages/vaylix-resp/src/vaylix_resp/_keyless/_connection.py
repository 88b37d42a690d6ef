"""HELLO, AUTH, RESET, SELECT, CLIENT, PING and ECHO."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol.clients import NAME_LENGTH_MAX
from vaylix_resp._commands._keys import parse_database
from vaylix_resp._commands._numbers import parse_integer
from vaylix_resp._commands._strings import wrong_arity
from vaylix_resp._keyless._model import unknown_subcommand
from vaylix_resp._wire.values import OK, REDIS_VERSION, Error, Status, error_of, quoted
from vaylix_server.wire_protocols import explain_login

if TYPE_CHECKING:
    from vaylix_resp._keyless._model import Connection, Exchange
    from vaylix_resp._wire.values import Value

_DEFAULT_USER: Final = "default"
_NAME: Final = re.compile(rb"[!-~]*")
_HELLO_OPTION_WORDS_MAX: Final = 5
_PONG: Final = Status("PONG")


def hello(connection: Connection, arguments: list[bytes]) -> Exchange:
    """HELLO [version [AUTH user password] [SETNAME name]]; nothing changes unless all succeeds."""
    version = _version(arguments[1]) if arguments[1:] else connection.version
    credentials, name, options = None, connection.name, arguments[2:]
    if len(options) > _HELLO_OPTION_WORDS_MAX:
        raise Error("ERR Syntax error in HELLO option; give each option once")
    while options:
        match [options[0].upper(), *options[1:3]]:
            case [b"AUTH", user, password]:
                credentials, options = (user, password), options[3:]
            case [b"SETNAME", word, *_]:
                name, options = _name(word), options[2:]
            case _:
                # Not quoted: with an argument too few, it may be the password.
                raise Error("ERR Syntax error in HELLO option; use AUTH user password, or SETNAME")
    if credentials is not None:
        yield from _log_in(connection, *credentials)
    elif not connection.client.is_authenticated:
        refusal = vtp.ErrorCode.AUTH_REQUIRED.reply(
            "HELLO must be called with the client already authenticated, otherwise the "
            "HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and "
            "select the RESP protocol version at the same time"
        )
        why = explain_login(connection.client, refusal).message
        raise Error(f"NOAUTH {why} [SRV-007]", refusal)
    connection.version = version
    connection.rename(name)
    return {
        b"server": b"vaylix",
        b"version": REDIS_VERSION.encode(),
        b"proto": version,
        b"id": connection.client.number,
        b"mode": b"standalone",
        b"role": b"master" if connection.status.is_available() else b"replica",
        b"modules": [],
    }


def _version(word: bytes) -> int:
    try:
        version = parse_integer(word)
    except Error:
        raise Error("ERR Protocol version is not an integer or out of range") from None
    if version not in (2, 3):
        raise Error("NOPROTO unsupported protocol version")
    return version


def auth(connection: Connection, arguments: list[bytes]) -> Exchange:
    """AUTH [user] password."""
    match arguments:
        case [_, password]:
            return _log_in(connection, _DEFAULT_USER.encode(), password)
        case [_, user, password]:
            return _log_in(connection, user, password)
    raise Error("ERR syntax error")


def _log_in(connection: Connection, user: bytes, password: bytes) -> Exchange:
    """Log in; `default` is the administrator, unless a user has that name."""
    try:
        username, secret = user.decode(), password.decode()
    except UnicodeDecodeError:
        raise error_of(vtp.error_reply(vtp.ErrorCode.AUTH_FAILED)) from None
    if username == _DEFAULT_USER and not connection.client.has_user(username):
        username = connection.settings.user
    reply = yield vtp.Auth(username, secret)
    if isinstance(reply, vtp.ErrorReply):
        raise error_of(reply)
    return OK


def reset(connection: Connection, _arguments: list[bytes]) -> Exchange:
    """RESET, which asks the server nothing, but must wait for earlier replies."""
    yield from ()
    connection.client.log_out()
    connection.version, connection.database = 2, 0
    connection.rename(None)
    return Status("RESET")


def select(connection: Connection, arguments: list[bytes]) -> Value:
    """SELECT database. Later commands get their stored keys as they are decoded."""
    connection.database = parse_database(arguments[1])
    return OK


def read_mode(_connection: Connection, _arguments: list[bytes]) -> Value:
    """READONLY and READWRITE, which change nothing: every node serves every command."""
    return OK


def client(connection: Connection, arguments: list[bytes]) -> Value:
    """CLIENT ID, GETNAME, SETNAME and SETINFO; nothing shows the last, so it is not kept."""
    match [arguments[1].upper(), *arguments[2:]]:
        case [b"ID"]:
            return connection.client.number
        case [b"GETNAME"]:
            return connection.name
        case [b"SETNAME", name]:
            connection.rename(_name(name))
            return OK
        case [b"SETINFO", attribute, text]:
            if attribute.upper() not in (b"LIB-NAME", b"LIB-VER"):
                raise Error(f"ERR Unrecognized option {quoted(attribute)}")
            _name(text)
            return OK
    raise unknown_subcommand(arguments, "CLIENT ID, GETNAME, SETNAME, SETINFO and LIST")


def _name(word: bytes) -> bytes | None:
    if len(word) > NAME_LENGTH_MAX:
        raise Error(f"ERR Client names may have {NAME_LENGTH_MAX} bytes at most")
    if not _NAME.fullmatch(word):
        raise Error("ERR Client names cannot contain spaces, newlines or special characters.")
    return word or None


def ping(_connection: Connection, arguments: list[bytes]) -> Value:
    """PING [message]."""
    if arguments[2:]:
        raise wrong_arity("PING")
    return arguments[1] if arguments[1:] else _PONG


def echo(_connection: Connection, arguments: list[bytes]) -> Value:
    """ECHO message."""
    return arguments[1]
