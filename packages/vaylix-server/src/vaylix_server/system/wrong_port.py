"""Tells a client that has come to the wrong port, in its own protocol, which port this is.

The first read of a connection decides. The answer comes before any login, so it names only the
protocol of this port: no version, and no other port. Input that is not recognized goes to the codec
of the port, and so does all input of a plugin's protocol that is not known here.

A TLS alert has no text. So a TLS client gets plain text, which it reports as a port without TLS.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import vaylix_protocol as vtp

_LOOKED_AT_BYTES_MAX: Final = 8 * 1024
# The names of the groups are those of `--listen`. An inline Redis command looks much like HTTP.
_OPENING: Final = re.compile(
    rb"(?P<vtp2>VTP2\x02)"
    rb"|(?P<tls>\x16\x03)"
    rb"|(?P<http>(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS|CONNECT|PRI) \S+ HTTP/\d)"
    rb"|(?P<resp>\*\d+\r\n|[A-Za-z]+(?: [^/\r\n]*)?\r?\n)"
)
# For each protocol: what people call it, and the flag that opens its port.
_PORTS: Final = {
    "vtp2": ("VTP2", "--port"),
    "resp": ("Redis", "--listen resp=HOST:PORT"),
    "http": ("HTTP", "--http-bind"),
}


class WrongPort(NamedTuple):
    """What to send before the connection is closed, and the line for the log."""

    answer: bytes
    reason: str


def wrong_port(
    first: bytes, port: str, *, expects_tls: bool = False, speaks_http: bool = False
) -> WrongPort | None:
    """Return the refusal of a client that begins with these bytes; None if it may go on.

    `port` is the name of the protocol that is served. `expects_tls` says that the bytes have not
    passed the TLS that the port has, and `speaks_http` that the protocol is built on HTTP.
    """
    opening = _OPENING.match(first, 0, _LOOKED_AT_BYTES_MAX)
    client = opening and opening.lastgroup
    title = f"{port} (HTTP)" if speaks_http else None
    port = "http" if speaks_http else port
    if not client or port not in _PORTS or client == ("tls" if expects_tls else port):
        return None
    text = f"this is the {title or _PORTS[port][0]} port of a Vaylix server"
    if expects_tls:
        text += ", and it expects TLS"
    if client == "tls":
        text += ", and it has no TLS"
    elif client != port:
        name, flag = _PORTS[client]
        text += f"; {name} clients need the port that the server opens with {flag}"
    is_about_tls = client in (port, "tls")
    error = vtp.ErrorCode.TLS_HANDSHAKE_FAILED if is_about_tls else vtp.ErrorCode.NEGOTIATION_FAILED
    if client == "vtp2":
        refusal = vtp.ErrorReply(error.code, error.title, text)
        answer = vtp.Connection(vtp.Role.SERVER, vtp.ConnectionSettings()).reject(refusal)
    elif client == "resp":
        answer = f"-ERR {text} [{error.code}]\r\n".encode()
    else:
        answer = (
            f"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(text) + 1}\r\nConnection: close\r\n\r\n{text}\n"
        ).encode()
    return WrongPort(answer, f"[{error.code}] {error.title}: {text}")
