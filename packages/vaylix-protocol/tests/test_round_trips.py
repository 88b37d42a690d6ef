"""What one end sends, the other end receives: for any command, metadata and reply."""

from __future__ import annotations

from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from vaylix_protocol import (
    AtomicResult,
    Changed,
    Command,
    Compression,
    ConnectionSettings,
    Event,
    ExecResults,
    Item,
    Items,
    Json,
    Metadata,
    MGet,
    NotFound,
    Ok,
    Reply,
    ReplyKind,
    Request,
    Response,
    Strings,
    Value,
    reply_kind_of,
)
from vaylix_protocol._frames import FrameReader
from vaylix_protocol._reply_codec import decode_reply, encode_response, split_response
from vaylix_protocol._request_codec import decode_request, decode_requests
from vaylix_protocol.testing import (
    ConnectedPair,
    drip,
    metadata,
    replies,
    replies_of_kind,
    request_ids,
)
from vaylix_protocol.testing import commands as any_command

SETTINGS = [
    ConnectionSettings(compression=Compression.NONE),
    ConnectionSettings(compression_threshold_bytes=0),
    ConnectionSettings(compression_threshold_bytes=32),
]


@pytest.mark.medium
@given(request_ids(), any_command(), metadata(), st.sampled_from(SETTINGS))
def test_requests_arrive_as_they_were_sent(
    request_id: bytes, command: Command, extra: Metadata, settings: ConnectionSettings
) -> None:
    pair = ConnectedPair(client_settings=settings)

    (event,) = pair.server.receive_data(pair.client.send_request(request_id, command, extra))

    assert isinstance(event, Request)
    assert (event.request_id, event.command, event.metadata) == (request_id, command, extra)


@pytest.mark.medium
@given(st.lists(st.tuples(request_ids(), any_command()), max_size=6))
def test_pipelined_requests_arrive_in_order_however_they_are_cut(
    requests: list[tuple[bytes, Command]],
) -> None:
    pair = ConnectedPair()
    stream = b"".join(pair.client.send_request(*request) for request in requests)
    other = ConnectedPair().server

    whole, dripped = pair.server.receive_data(stream), drip(other, stream, 3)

    assert whole == dripped
    assert [(e.request_id, e.command) for e in whole if isinstance(e, Request)] == requests


@pytest.mark.medium
@given(request_ids(), any_command(), st.data(), st.sampled_from(SETTINGS))
def test_replies_arrive_as_they_were_sent(
    request_id: bytes, command: Command, data: st.DataObject, settings: ConnectionSettings
) -> None:
    kinds = [reply_kind_of(command), ReplyKind.NOT_FOUND, ReplyKind.ERROR]
    reply = data.draw(st.sampled_from(kinds).flatmap(replies_of_kind))
    if isinstance(command, MGet) and isinstance(reply, Strings):
        # As many as were asked for; anything else is a violation.
        reply = Strings((b"value",) * len(command.keys))
    if isinstance(reply, ExecResults):
        # Nothing was queued, so there can be no results.
        reply = ExecResults(())
    if isinstance(reply, Items):
        reply = Items(reply.now_ms, tuple(Item(key, None, 0, 0) for key in command.keys))
    if isinstance(reply, Changed):
        reply = Changed(tuple(range(len(command.selectors))))
    if isinstance(reply, AtomicResult):
        items = () if reply.succeeded or reply.is_repeat else (Item(b"k", b"v", 1, 0),)
        results = (Ok(),) * len(command.commands) if reply.succeeded else ()
        reply = replace(reply, results=results, items=items * len(command.guards))
    pair = ConnectedPair(server_settings=settings)
    pair.client.send_request(request_id, command)

    events = pair.client.receive_data(pair.server.send_reply(request_id, reply))

    assert events == [Response(request_id, reply)]


@pytest.mark.medium
@given(request_ids(), replies())
def test_every_kind_of_reply_survives_encoding(request_id: bytes, reply: Reply) -> None:
    identifier, status, reader = split_response(encode_response(request_id, reply))

    assert identifier == request_id
    assert decode_reply(status, reader, reply.kind) == reply


@pytest.mark.medium
@given(request_ids(), st.binary(max_size=2000))
def test_fast_path_senders_agree_with_send_reply(request_id: bytes, data: bytes) -> None:
    for settings in SETTINGS:
        server = ConnectedPair(server_settings=settings).server
        fast = [
            server.send_ok(request_id),
            server.send_not_found(request_id),
            server.send_value(request_id, data),
        ]
        replies_sent: list[Reply] = [Ok(), NotFound(), Value(data)]
        assert fast == [server.send_reply(request_id, reply) for reply in replies_sent]


def test_json_fills_the_whole_payload() -> None:
    (body,) = FrameReader().read(
        ConnectedPair().server.send_reply(bytes(16), Json(b'{"accepted":true}'))
    )

    assert body == bytes(17) + b'{"accepted":true}'


@given(
    st.sampled_from([0x03, 0x06]),
    st.integers(0, 12),
    st.binary(max_size=12),
    st.integers(0, 12),
    st.binary(max_size=12),
    st.sampled_from([b"", bytes(4), bytes(5), bytes(6), b"\0\2" + bytes(11)]),
)
def test_the_fast_path_for_get_and_set_agrees_with_the_general_decoder(
    opcode: int, key_bytes: int, key: bytes, value_bytes: int, value: bytes, options: bytes
) -> None:
    payload = pack(">H", key_bytes) + key
    if opcode == 0x06:
        payload += pack(">I", value_bytes) + value + options
    body = bytes(17) + bytes([opcode]) + payload
    events: list[Event] = []

    decode_requests([body], events)

    assert events == [decode_request(body)]
