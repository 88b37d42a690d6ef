"""Actions: what checks and handlers return to make a session act on a request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from vaylix_protocol import Reply, Request
from vaylix_server.state.machine import Outcome
from vaylix_server.streams.stream import Stream
from vaylix_server.waits.registry import Wait
from vaylix_storage.commands import Command


class Submit(msgspec.Struct, frozen=True):
    """Log and apply a command; its result becomes the reply, and `watch` is called with it."""

    command: Command
    payload_bytes: int
    watch: Callable[[Outcome], None] | None = None


class Read(msgspec.Struct, frozen=True):
    """Apply a command that changes nothing, after every earlier write of the session.

    Unless `time_ms` is 0, a read barrier has confirmed the read as of that time.
    """

    command: Command
    watch: Callable[[Outcome], None] | None = None
    time_ms: int = 0


class Start(msgspec.Struct, frozen=True):
    """Call `begin`, and process no further request until the reply is there.

    `begin` gets a function, which it calls later, on the loop's thread, with the reply. It passes
    an exception instead after a programming error; that is logged, and the client gets SRV-005.
    """

    begin: Callable[[Callable[[Reply | Exception], None]], None]


class Poll(msgspec.Struct, frozen=True):
    """Call `begin` as for `Start`, but go on reading: the next request ends what it returns."""

    begin: Callable[[Callable[[Reply | Exception], None]], Wait | Stream]


class Retry(msgspec.Struct, frozen=True):
    """Call `begin`, and dispatch `request` again when it calls back, later."""

    request: Request
    begin: Callable[[Callable[[], None]], None]


class End(msgspec.Struct, frozen=True):
    """Close the connection after the replies to all earlier requests, and log the reason."""

    reason: str


class HandOver(msgspec.Struct, frozen=True):
    """Answer OK and let another protocol have the connection from then on."""

    make_protocol: Callable[[], asyncio.Protocol]


# A bare reply is sent after all earlier ones.
Action: TypeAlias = Reply | Submit | Read | Start | Poll | Retry | End | HandOver
