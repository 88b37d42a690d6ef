"""How the transport `tcp` accepts many connections that wait."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from itertools import pairwise

import uvloop

from vaylix_server.builtin.transport_tcp import ACCEPTS_AHEAD_MAX, vaylix_transports


def test_waiting_connections_are_accepted_in_batches_of_a_bounded_size():
    clients, peers = ACCEPTS_AHEAD_MAX + 30, []

    class Session(asyncio.Protocol):
        def connection_made(self, transport):
            peers.append(transport.get_extra_info("peername"))
            transport.close()

    async def count_in_each_turn(stack):
        listener = await vaylix_transports()[0].listen("127.0.0.1", 0, Session)
        address = ("127.0.0.1", int(listener.address.rpartition(":")[2]))
        sockets = [stack.enter_context(socket.create_connection(address)) for _ in range(clients)]
        await listener.start_accepting()
        counts = [0]
        while counts[-1] < clients:
            await asyncio.sleep(0)
            counts.append(len(peers))
        listener.stop_accepting()
        await listener.wait_closed()
        assert set(peers) == {each.getsockname() for each in sockets}
        return counts

    with ExitStack() as stack:
        counts = uvloop.run(count_in_each_turn(stack))
    most = max(b - a for a, b in pairwise(counts))
    assert ACCEPTS_AHEAD_MAX <= most <= ACCEPTS_AHEAD_MAX + 1


def test_a_single_connection_costs_no_further_attempt_to_accept(monkeypatch):
    async def duplicates_for_one_client():
        made, duplicates, duplicate = asyncio.Event(), [], socket.fromfd

        class Session(asyncio.Protocol):
            def connection_made(self, transport):
                transport.close()
                made.set()

        listener = await vaylix_transports()[0].listen("127.0.0.1", 0, Session)
        await listener.start_accepting()
        monkeypatch.setattr(socket, "fromfd", lambda *of: duplicates.append(of) or duplicate(*of))
        with socket.create_connection(("127.0.0.1", int(listener.address.rpartition(":")[2]))):
            await made.wait()
        listener.stop_accepting()
        await listener.wait_closed()
        return duplicates

    assert uvloop.run(duplicates_for_one_client()) == []
