"""Flow control: when a session applies backpressure, and how much of its work may be in memory.

Backpressure means that the session stops reading from its socket until every `Hold` has ended.

The weight of a command with a short answer is 1; so is that of a KiB of payload, and of a KiB of an
encoded reply that waits. A command that returns a value weighs more, since the value stays in
memory until the client has read it. One that returns many values weighs as much as a session may.
A value beyond 256 KiB weighs by its size in the keyspace when its command is accepted.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.system.platform import enable_keepalive, set_option
from vaylix_protocol import Request
from vaylix_server.access.authenticator import Presence
from vaylix_server.access.passwords import CREDENTIALS_BYTES_MAX
from vaylix_server.system.platform import (
    has_peer_finished,
    has_unsent_bytes,
    is_disconnected,
    is_readable,
)
from vaylix_server.wire_protocols import Answer
from vaylix_server.write.run_cursor import cursor_of
from vaylix_storage import commands as log
from vaylix_storage.operations import OPERATIONS

if TYPE_CHECKING:
    import asyncio

    from vaylix_server.settings import Settings


SESSION_WEIGHT_MAX: Final = 1024
WEIGHT_BYTES: Final = 1024
# Waiting commands of the native path keep all of their `RequestRun` in memory, also what was
# refused. So they weigh at least 1 for this many of its bytes.
KEPT_WEIGHT_BYTES: Final = 4 * WEIGHT_BYTES
# Replies are handed to the transport at this size: it reports whether the client reads them.
OUT_BYTES_MAX: Final = 256 * 1024
# Before the login: enough for the hello, AUTH and PING.
UNAUTHENTICATED_FRAME_BYTES_MAX: Final = CREDENTIALS_BYTES_MAX + 1024
# A read up to this size that is one `RequestRun` is not reported to the memory budget. It can leave
# no more than its own size in the codec.
UNMEASURED_BYTES_MAX: Final = 4096
# About what the objects of a decoded request take beside its payload.
_EVENT_BYTES: Final = 256
# Weight of a command that returns a value.
VALUE_WEIGHT: Final = 16
# Values weigh at least 1 for this many bytes, so that a session waits for about 16 MiB at most.
VALUE_WEIGHT_BYTES: Final = 16 * 1024
_VALUES_MAX: Final = {kind: each.returns.values_max for kind, each in OPERATIONS.items()}
# The event loop of the standard library is slow with larger buffers.
STOCK_READ_BYTES_MAX: Final = 32 * 1024
# A host that has lost power is noticed after two minutes.
KEEPALIVE_IDLE_SECONDS: Final = 60
KEEPALIVE_INTERVAL_SECONDS: Final = 10
KEEPALIVE_PROBES: Final = 6


class Hold:
    """Why a session processes no requests, as bits.

    Not an `enum.Flag`, whose operations take a microsecond each: a `Pause` needs six of them.
    """

    NOTHING: Final = 0
    # The client does not read its replies quickly enough.
    OUTPUT: Final = 1 << 0
    # Its unanswered requests weigh `SESSION_WEIGHT_MAX` or more.
    IN_FLIGHT: Final = 1 << 1
    # All sessions together have submitted more than the write path accepts.
    BACKPRESSURE: Final = 1 << 2
    # It has occupied the loop for `SLICE_SECONDS`, and other sessions come first.
    SLICE: Final = 1 << 3
    # A login, snapshot, backup, restore or read barrier is running, and later requests wait for it.
    BARRIER: Final = 1 << 4
    # READ PREFIX waits for the index of the keys, or for its admission.
    PREFIX: Final = 1 << 5
    # A WAIT or FOLLOW is open. Reading goes on until the next request, which ends it.
    WAIT: Final = 1 << 6
    # The codec has asked for a `Pause`.
    CODEC: Final = 1 << 7
    # The runs of all sessions together will return too many large values; see `ValueGate`.
    VALUES: Final = 1 << 8
    # Evicted connections have not freed their memory yet.
    MEMORY: Final = 1 << 9
    # The connection is being closed, or is lost.
    ENDING: Final = 1 << 10
    # Memory is short, and another session goes on with its large request or reply first.
    THROTTLE: Final = 1 << 11


def peer_of(transport: asyncio.Transport) -> tuple[str, str]:
    """Return the address of the other end, without and with its port."""
    peername = transport.get_extra_info("peername")
    if not isinstance(peername, tuple):
        sock = transport.get_extra_info("socket")
        is_local = sock is not None and sock.family == socket.AF_UNIX
        return ("local", "local") if is_local else ("unknown", "unknown")
    # A socket for both families shows an IPv4 address in this form.
    address = str(peername[0]).removeprefix("::ffff:")
    return address, f"[{address}]:{peername[1]}" if ":" in address else f"{address}:{peername[1]}"


def presence_of(transport: asyncio.Transport) -> Presence:
    """Return whether the other end still waits. The kernel knows, even while reading is paused."""
    if transport.is_closing():
        return Presence.GONE
    sock = transport.get_extra_info("socket")
    if sock is None or not has_peer_finished(sock):
        return Presence.CONNECTED
    return Presence.GONE if is_disconnected(sock) else Presence.FINISHED_SENDING


def has_input(transport: asyncio.Transport) -> bool:
    """Return whether the kernel holds input that has not been read."""
    sock = None if transport.is_closing() else transport.get_extra_info("socket")
    return sock is not None and is_readable(sock)


def may_lose_replies(transport: asyncio.Transport) -> bool:
    """Return whether replies wait for a client that is still there.

    Input to a closed socket makes the kernel reset the connection, and drop what it has not sent.
    """
    if (sock := transport.get_extra_info("socket")) is None or transport.is_closing():
        return False
    is_waiting = bool(transport.get_write_buffer_size())
    with suppress(OSError):
        is_waiting = is_waiting or has_unsent_bytes(sock)
    return is_waiting and presence_of(transport) is not Presence.GONE


def tune(transport: asyncio.Transport) -> None:
    """Send small frames at once, probe an idle client, and `limit_reads`."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
        set_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(sock, KEEPALIVE_IDLE_SECONDS, KEEPALIVE_INTERVAL_SECONDS)
        set_option(sock, socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    limit_reads(transport)


def limit_reads(transport: asyncio.Transport) -> None:
    """Read in chunks that the stock event loop is quick with."""
    if hasattr(transport, "max_size"):
        transport.max_size = STOCK_READ_BYTES_MAX


def command_weight(command: log.Command) -> int:
    """Return the weight of a command without its payload."""
    if isinstance(command, (log.Exec, log.ExecEach)):
        return 1 + sum(command_weight(part) for part in command.commands)
    if isinstance(command, log.Atomic):
        # A failed guard returns the values of all guarded keys.
        parts = sum(command_weight(part) for part in command.commands)
        return 1 + max(parts, VALUE_WEIGHT * len(command.guards))
    values = _VALUES_MAX[type(command)]
    if values is None:
        return SESSION_WEIGHT_MAX
    return VALUE_WEIGHT * (values if isinstance(values, int) else values(command)) or 1


def event_bytes(event: object) -> int:
    """Return about how much memory a decoded event takes."""
    if (run := cursor_of(event)) is not None:
        return _EVENT_BYTES + len(run.commands)
    if isinstance(event, Request):
        return _EVENT_BYTES + event.payload_bytes
    if isinstance(event, Answer):
        return _EVENT_BYTES + len(event.data) + len(event.shared) // event.sharer_count
    return _EVENT_BYTES


def frame_weight(frame: bytes) -> int:
    """Return the weight of an encoded reply."""
    return 1 + len(frame) // WEIGHT_BYTES


def unauthenticated_frame_bytes(settings: Settings) -> int:
    """Return the largest frame before a login; the configured credentials always fit."""
    configured = len((settings.user + settings.password).encode())
    # A token that is too large can only be answered if its request is read.
    spare = 0 if settings.authenticator is None else 3 * CREDENTIALS_BYTES_MAX
    return UNAUTHENTICATED_FRAME_BYTES_MAX + max(spare, configured - CREDENTIALS_BYTES_MAX)
