"""Links between nodes: what they drop, whom they refuse, and how many may try."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct

import msgspec
import pytest

from support.nodes import until
from support.solo_node import SoloNode, make_batches
from vaylix_node.internal.network import peers as peers_module
from vaylix_node.internal.network.dialer import Dialer
from vaylix_node.internal.network.links import LINK_BYTES_MAX
from vaylix_node.internal.network.peers import UNAUTHENTICATED_MAX, Peers
from vaylix_node.internal.network.resolver import Resolver
from vaylix_node.internal.network.stream import PeerStream, encode_frame
from vaylix_node.internal.network.wire import NONCE_BYTES, Hello, Refusal
from vaylix_node.internal.options import Terms
from vaylix_replication.messages import Heartbeat

KEY = b"k" * 32
HEARTBEAT = Heartbeat(
    cluster_id="g", sender="a", term=3, commit=7, commit_term=3, round=1, time_ms=5
)


def hello(name) -> Hello:
    return Hello(
        program="0.10",
        semantics_version=1,
        node_id=name,
        directory_id="d",
        cluster_name="main",
        cluster_id="g",
        wall_ms=0,
        nonce=name.encode() * NONCE_BYTES,
    )


class PeerHandler:
    """The node `a`, which accepts every peer that knows the key."""

    def __init__(self) -> None:
        self.received = []

    def hello(self):
        return hello("a")

    def authorize(self, _hello, **_how):
        return KEY

    def on_authenticated(self, _hello, **_how):
        return None

    def on_caller_refusal(self, _reason):
        pass

    def receive(self, _hello, messages):
        self.received += messages


class Wire(asyncio.Transport):
    """Takes what a protocol writes; the test says how much of it waits for the network."""

    def __init__(self, protocol) -> None:
        super().__init__()
        self.protocol = protocol
        self.written = b""
        self.waiting_bytes = 0
        self.is_closed = False
        protocol.connection_made(self)

    def write(self, data):
        assert not self.is_closed
        self.written += data

    def drain(self):
        data, self.written = self.written, b""
        return data

    def get_write_buffer_size(self):
        return self.waiting_bytes

    def set_write_buffer_limits(self, high):
        pass

    def is_closing(self):
        return self.is_closed

    def pause_reading(self):
        pass

    def close(self):
        if not self.is_closed:
            self.is_closed = True
            self.protocol.connection_lost(None)

    abort = close


class SlowlyClosingWire(Wire):
    """Like TLS, which waits for the other end, and must not be closed a second time."""

    close_count = 0

    def write(self, data):
        self.written += data

    def close(self):
        self.is_closed = True
        self.close_count += 1


def open_link(wire, own=None) -> None:
    """Answer as the node `b` does."""
    stream = PeerStream(own or hello("b"), lambda _: KEY, dials=False)
    for _ in range(2):
        stream.receive(wire.drain())
        answer, stream.to_send = stream.to_send, b""
        wire.protocol.data_received(answer)


async def test_a_link_sends_up_to_its_bound_and_drops_the_rest() -> None:
    wires = []

    async def dial(_address, make_protocol):
        wires.append(Wire(make_protocol()))

    peers = Peers(PeerHandler(), dial, lambda _: None)
    peers.set_members({"b": "h:1"})
    peers.send([("b", HEARTBEAT)])
    assert peers.dropped_control == 1, "there is no connection yet"
    while len(wires) < 2:
        await asyncio.sleep(0)
    for wire in wires:
        open_link(wire)
    frame = encode_frame(peers_module.encode_message(HEARTBEAT))
    wires[0].waiting_bytes = LINK_BYTES_MAX - len(frame)
    peers.send([("b", HEARTBEAT), ("unknown", HEARTBEAT)])
    assert wires[0].drain() == frame
    wires[0].waiting_bytes += 1
    peers.send([("b", HEARTBEAT)])
    assert (wires[0].drain(), peers.dropped_control) == (b"", 2)
    await peers.close()
    assert all(wire.is_closed for wire in wires)


async def test_an_empty_append_travels_behind_the_entries_and_a_heartbeat_beside_them() -> None:
    wires = []

    async def dial(_address, make_protocol):
        wires.append(Wire(make_protocol()))

    peers = Peers(PeerHandler(), dial, lambda _: None)
    peers.set_members({"b": "h:1"})
    while len(wires) < 2:
        await asyncio.sleep(0)
    for wire in wires:
        open_link(wire)
    messages = [SoloNode().append(*make_batches([0])), SoloNode().append(), HEARTBEAT]
    peers.send([("b", message) for message in messages])
    entries, probe, heartbeat = (encode_frame(peers_module.encode_message(m)) for m in messages)
    assert [wire.drain() for wire in wires] == [heartbeat, entries + probe]
    await peers.close()


async def test_a_link_closes_its_connection_once() -> None:
    wires = []

    async def dial(_address, make_protocol):
        wires.append(SlowlyClosingWire(make_protocol()))

    peers = Peers(PeerHandler(), dial, lambda _: None)
    peers.set_members({"b": "h:1"})
    while len(wires) < 2:
        await asyncio.sleep(0)
    for wire in wires:
        open_link(wire)
        wire.protocol.end("")
    await peers.close()
    assert [wire.close_count for wire in wires] == [1, 1]


async def test_a_late_refusal_does_not_close_what_the_other_node_has_closed(monkeypatch) -> None:
    monkeypatch.setattr(peers_module, "REFUSAL_DELAY_SECONDS", 0)
    peers = Peers(PeerHandler(), None, lambda _: None)
    waiting, left = wires = [SlowlyClosingWire(peers.accept()) for _ in range(2)]
    for wire in reversed(wires):
        wire.protocol.data_received(b"\xff" * 64)
    left.is_closed = True
    await until(lambda: waiting.is_closed)
    assert (waiting.close_count, left.close_count) == (1, 0)
    await peers.close()


async def test_only_so_many_connections_may_be_unauthenticated() -> None:
    peers = Peers(PeerHandler(), None, lambda _: None)
    wires = [Wire(peers.accept()) for _ in range(UNAUTHENTICATED_MAX)]
    assert not any(wire.is_closed for wire in wires)
    assert Wire(peers.accept()).is_closed
    wires[0].close()
    assert not Wire(peers.accept()).is_closed
    await peers.close()


async def test_a_wrong_key_is_answered_late(monkeypatch) -> None:
    monkeypatch.setattr(peers_module, "REFUSAL_DELAY_SECONDS", 0.05)
    warnings = []
    peers = Peers(PeerHandler(), None, warnings.append)
    wire = Wire(peers.accept())
    guesser = PeerStream(hello("b"), lambda _: b"guess", dials=True)
    wire.protocol.data_received(guesser.to_send)
    guesser.to_send = b""
    guesser.receive(wire.drain())
    wire.protocol.data_received(guesser.to_send)
    assert (wire.written, wire.is_closed) == (b"", False)
    assert "refused a node that calls itself b" in warnings[0]
    while not wire.is_closed:
        await asyncio.sleep(0.01)
    assert wire.written


async def test_the_log_says_which_node_has_refused() -> None:
    warnings = []
    peers = Peers(PeerHandler(), None, warnings.append)
    wire = Wire(peers.accept())
    wire.protocol.data_received(encode_frame(hello("b")) + encode_frame(Refusal("a is unknown")))
    assert warnings == ["a node that calls itself b has refused this node: a is unknown"]
    await peers.close()


async def test_a_new_node_cannot_keep_a_stream_to_a_member_for_later(monkeypatch) -> None:
    monkeypatch.setattr(peers_module, "HANDSHAKE_TIMEOUT_SECONDS", 0.01)
    peers = Peers(PeerHandler(), None, lambda _: None)
    wires = {}
    for cluster_id in ("g", ""):
        wires[cluster_id] = wire = Wire(peers.accept())
        own = msgspec.structs.replace(hello("b"), cluster_id=cluster_id)
        dialer = PeerStream(own, lambda _: KEY, dials=True)
        for _ in range(2):
            data, dialer.to_send = dialer.to_send, b""
            wire.protocol.data_received(data)
            dialer.receive(wire.drain())
        assert dialer.is_authenticated
    async with asyncio.timeout(60):
        while not wires[""].is_closed:
            await asyncio.sleep(0.01)
    assert not wires["g"].is_closed


def test_nodes_that_are_refused_in_turn_are_logged_once_each_and_at_a_bounded_rate(
    monkeypatch,
) -> None:
    warnings = []
    peers = Peers(PeerHandler(), None, warnings.append)
    lines = [f"refused {number}" for number in range(peers_module.LOGGED_REFUSALS_MAX)]
    for line in (*lines, "too early"):
        peers.log_refusal(line)
    monkeypatch.setattr(peers_module, "REFUSAL_SECONDS", 0.0)
    for line in (*lines, "one more", lines[0]):
        peers.log_refusal(line)
    assert warnings == [*lines, "one more", lines[0]]


async def test_a_member_speaks_for_itself_only() -> None:
    handler = PeerHandler()
    peers = Peers(handler, None, lambda _: None)
    wire = Wire(peers.accept())
    member = PeerStream(hello("b"), lambda _: KEY, dials=True)
    for _ in range(2):
        data, member.to_send = member.to_send, b""
        wire.protocol.data_received(data)
        member.receive(wire.drain())
    assert member.is_authenticated
    # Its sender is the node `a`.
    wire.protocol.data_received(encode_frame(peers_module.encode_message(HEARTBEAT)))
    assert (handler.received, wire.is_closed) == ([], True)


async def test_a_node_whose_stream_is_open_is_not_down_although_it_refuses_connections() -> None:
    down = []
    peers = Peers(PeerHandler(), None, lambda _: None, on_down=down.append)
    wire = Wire(peers.accept())
    member = PeerStream(hello("b"), lambda _: KEY, dials=True)
    for _ in range(2):
        data, member.to_send = member.to_send, b""
        wire.protocol.data_received(data)
        member.receive(wire.drain())
    peers.on_refused("b")
    assert down == []
    wire.close()
    peers.on_refused("b")
    assert down == ["b"]


def drop_packets(sock) -> None:
    """Let a socket receive nothing any more, as behind a firewall that has forgotten it."""
    so_attach_filter, return_zero = 26, struct.pack("HBBI", 6, 0, 0, 0)
    program = ctypes.create_string_buffer(return_zero)
    option = struct.pack("HP", 1, ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, so_attach_filter, option)


@pytest.mark.long
async def test_both_ends_find_an_idle_link_that_has_died_without_a_reset() -> None:
    accepted, handler = [], PeerHandler()
    dial = Dialer(Resolver(), lambda: None, 1000, Terms()).dial
    near, far = Peers(PeerHandler(), dial, lambda _: None), Peers(handler, dial, lambda _: None)

    class Acceptor(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.append(transport)
            transport.set_protocol(protocol := far.accept())
            protocol.connection_made(transport)

    server = await asyncio.get_running_loop().create_server(Acceptor, "127.0.0.1", 0)
    async with server, asyncio.timeout(60):
        try:
            near.set_members({"b": f"127.0.0.1:{server.sockets[0].getsockname()[1]}"})
            await until(lambda: near.opened_count >= 2)
            dead = [transport for transport in accepted if not transport.is_closing()]
            for transport in dead:
                drop_packets(transport.get_extra_info("socket"))
            await until(lambda: near.reconnect_count >= 2)
            await until(lambda: all(transport.is_closing() for transport in dead))
            near.send([("b", HEARTBEAT)])
            await until(lambda: handler.received)
            assert handler.received == [HEARTBEAT]
        finally:
            await near.close()
            await far.close()


async def test_a_member_dials_a_new_node_again_if_a_proxy_hides_its_close(monkeypatch) -> None:
    monkeypatch.setattr("vaylix_node.internal.network.links.HANDSHAKE_TIMEOUT_SECONDS", 0.05)
    new = msgspec.structs.replace(hello("b"), cluster_id="")
    answers = [new, new, hello("b"), hello("b")]

    async def dial(_address, make_protocol):
        open_link(Wire(make_protocol()), answers.pop(0))

    peers = Peers(PeerHandler(), dial, pytest.fail)
    peers.set_members({"b": "h:1"})
    await until(lambda: not answers)
    peers.send([("b", HEARTBEAT)])
    assert peers.dropped_control == 0
    await peers.close()
