"""Partial faults of the links that a node in the test's own process dials."""

from __future__ import annotations

import asyncio

from support.local_cluster import until

_PACKET_BYTES = 9000


async def cut(peers, name: str):
    """Let a node fail to dial another, which can still dial it. Return what ends that."""
    dial, address = peers.dial, peers.addresses[name]

    async def refuse(target, make_protocol) -> None:
        if target == address:
            raise TimeoutError
        await dial(target, make_protocol)

    peers.dial = refuse
    peers.restart(name)
    await asyncio.sleep(0)
    return lambda: setattr(peers, "dial", dial)


async def break_on_large_messages(peers, name: str | None = None):
    """End each connection on which a node sends a large message, or only those to one node.

    Return what ends that for new connections.
    """
    dial, opened = peers.dial, peers.opened_count

    async def dial_faulty(target, make_protocol) -> None:
        is_faulty = name is None or target == peers.addresses[name]
        await dial(target, (lambda: _Relay(make_protocol())) if is_faulty else make_protocol)

    async def has_reconnected() -> bool:
        return peers.opened_count >= opened + 2 * len(linked)

    peers.dial = dial_faulty
    linked = [each for each in peers.addresses if peers.has_links(each)]
    for each in linked:
        peers.restart(each)
    await until(has_reconnected)
    return lambda: setattr(peers, "dial", dial)


class _Relay(asyncio.Protocol):
    """Stands between a protocol and its transport."""

    def __init__(self, protocol) -> None:
        self._protocol = protocol

    def connection_made(self, transport) -> None:
        self._transport = transport
        self._protocol.connection_made(self)

    def data_received(self, data) -> None:
        self._protocol.data_received(data)

    def connection_lost(self, error) -> None:
        self._protocol.connection_lost(error)

    def write(self, data) -> None:
        if len(data) > _PACKET_BYTES:
            self._transport.abort()
        elif not self._transport.is_closing():
            self._transport.write(data)

    def __getattr__(self, name: str):
        return getattr(self._transport, name)
