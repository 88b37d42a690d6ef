"""The stream between two nodes: the handshake, and frames that are split, damaged and too large."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from vaylix_node.internal.network.stream import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    PeerStream,
    encode_frame,
)
from vaylix_node.internal.network.wire import NONCE_BYTES, Hello, InitialState, Refusal, StreamError
from vaylix_replication import Batch, encode_message
from vaylix_replication.messages import Append, Heartbeat

KEY = b"k" * 32
HEARTBEAT = Heartbeat(
    cluster_id="g", sender="a", term=3, commit=7, commit_term=3, round=1, time_ms=5
)
INITIAL_STATE = InitialState(
    cluster_name="x", cluster_id="g", secret=KEY, members=(("a", "h:1", "x"), ("b", "h:2", "y"))
)


def hello(node_id, nonce=b"n", **fields):
    defaults = {
        "program": "0.10",
        "semantics_version": 1,
        "directory_id": "d",
        "cluster_name": "x",
        "cluster_id": "g",
        "wall_ms": 0,
    }
    return Hello(node_id=node_id, nonce=nonce * NONCE_BYTES, **{**defaults, **fields})


def pair(dialer_key=KEY, acceptor_key=KEY, **fields):
    dialer = PeerStream(hello("a", **fields), lambda _: dialer_key, dials=True)
    acceptor = PeerStream(hello("b"), lambda _: acceptor_key, dials=False)
    return dialer, acceptor


def drain(stream):
    data, stream.to_send = stream.to_send, b""
    return data


def handshake(dialer, acceptor):
    for _ in range(2):
        acceptor.receive(drain(dialer))
        dialer.receive(drain(acceptor))
    return dialer, acceptor


def test_both_prove_that_they_know_the_key_and_messages_follow() -> None:
    dialer, acceptor = handshake(*pair())
    assert dialer.is_authenticated
    assert acceptor.is_authenticated
    assert (dialer.peer.node_id, acceptor.peer.node_id) == ("b", "a")
    data = encode_frame(encode_message(HEARTBEAT)) + encode_frame(INITIAL_STATE)
    assert acceptor.receive(data) == [HEARTBEAT, INITIAL_STATE]


def test_the_stream_may_be_split_anywhere() -> None:
    dialer, acceptor = pair()
    data = encode_frame(encode_message(HEARTBEAT)) * 3
    for _ in range(2):
        for source, target in ((dialer, acceptor), (acceptor, dialer)):
            for byte in drain(source):
                assert target.receive(bytes([byte])) == []
    cuts = [0, *sorted(random.Random(1).sample(range(len(data)), 20)), len(data)]
    parts = [acceptor.receive(data[start:end]) for start, end in pairwise(cuts)]
    assert [message for part in parts for message in part] == [HEARTBEAT] * 3


@pytest.mark.parametrize("keys", [(KEY, b"other"), (b"other", KEY)])
def test_a_node_that_does_not_know_the_key_learns_nothing(keys) -> None:
    dialer, acceptor = pair(*keys)
    acceptor.receive(drain(dialer))
    dialer.receive(drain(acceptor))
    with pytest.raises(StreamError, match="has another secret") as caught:
        acceptor.receive(drain(dialer))
    # No proof of its own: that would be something to guess the key from.
    assert drain(acceptor) == b""
    with pytest.raises(StreamError, match="refused by the other node"):
        dialer.receive(caught.value.refusal_frame)


def test_a_proof_is_good_for_one_connection_only() -> None:
    dialer, acceptor = pair()
    first = drain(dialer)
    acceptor.receive(first)
    dialer.receive(drain(acceptor))
    proof = drain(dialer)
    acceptor.receive(proof)
    assert acceptor.is_authenticated
    again = PeerStream(hello("b", nonce=b"m"), lambda _: KEY, dials=False)
    again.receive(first)
    with pytest.raises(StreamError, match="has another secret"):
        again.receive(proof)


def test_a_node_that_is_refused_gets_the_reason() -> None:
    def refuse(_):
        raise StreamError("of another cluster")

    acceptor = PeerStream(hello("b"), refuse, dials=False)
    dialer, _ = pair()
    with pytest.raises(StreamError) as caught:
        acceptor.receive(drain(dialer))
    with pytest.raises(StreamError, match="refused by the other node: of another cluster"):
        dialer.receive(caught.value.refusal_frame)


def test_another_version_is_refused_by_naming_both() -> None:
    dialer, acceptor = pair(version=2, program="0.12")
    with pytest.raises(StreamError, match=r"0\.12.*version 2 .* version 1"):
        acceptor.receive(drain(dialer))


@pytest.mark.parametrize("position", [4, 8, 14])
def test_a_damaged_frame_ends_the_stream(position) -> None:
    _, acceptor = handshake(*pair())
    data = bytearray(encode_frame(encode_message(HEARTBEAT)))
    data[position] ^= 1
    with pytest.raises(StreamError, match="checksum"):
        acceptor.receive(bytes(data))


def test_frames_up_to_the_bound_are_accepted_and_larger_ones_are_not() -> None:
    _, acceptor = pair()
    first = (HANDSHAKE_BYTES_MAX).to_bytes(4, "big") + bytes(4)
    assert acceptor.receive(first) == []
    _, acceptor = pair()
    with pytest.raises(StreamError, match="up to 65536 are accepted"):
        acceptor.receive((HANDSHAKE_BYTES_MAX + 1).to_bytes(4, "big") + bytes(4))
    _, acceptor = handshake(*pair())
    batch = Batch.create(first_index=1, term=1, kind=1, payload=bytes(16 * 1024 * 1024))
    append = Append(
        cluster_id="g", sender="a", term=1, prev_index=0, prev_term=0, prev_checksum=0,
        batches=(batch,), commit=0, round=0, time_ms=0,
    )  # fmt: skip
    assert acceptor.receive(encode_frame(encode_message(append))) == [append]
    with pytest.raises(StreamError, match="bytes"):
        acceptor.receive((FRAME_BYTES_MAX + 1).to_bytes(4, "big") + bytes(4))


def test_an_unauthenticated_node_may_send_only_the_handshake() -> None:
    for data in (encode_frame(encode_message(HEARTBEAT)), encode_frame(INITIAL_STATE)):
        _, acceptor = pair()
        with pytest.raises(StreamError):
            acceptor.receive(data)


def test_an_acceptor_sends_no_messages() -> None:
    dialer, _ = handshake(*pair())
    for data in (encode_frame(encode_message(HEARTBEAT)), encode_frame(INITIAL_STATE)):
        with pytest.raises(StreamError):
            dialer.receive(data)


def test_random_bytes_never_crash_it() -> None:
    source = random.Random(5)
    for _ in range(300):
        _, acceptor = handshake(*pair())
        body = source.randbytes(source.randrange(1, 60))
        if source.random() < 0.5:
            body = b"\x00" + body
        with pytest.raises(StreamError):
            acceptor.receive(encode_frame(body))


def test_a_long_reason_is_cut() -> None:
    dialer, _ = pair()
    with pytest.raises(StreamError, match="refused"):
        dialer.receive(encode_frame(Refusal("x" * 4096)))
