"""What the fuzzer runs: each target gives its input to native code and to the Python reference."""

from __future__ import annotations

import itertools
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import msgspec

import vaylix_protocol as vtp
from support import resp_comparison, vtp2_comparison, vtp2_requests
from support.resp import encoded as resp_command
from vaylix_server.wire_protocols import RequestRun
from vaylix_storage import Keyspace, encoded
from vaylix_storage import commands as log
from vaylix_storage.errors import CommandEncodingError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

SEED_BYTES_MAX = 600
_NOW_MS = 1_700_000_000_000
# Between the messages of one input. A mutation then moves no length that stands elsewhere.
_SEPARATOR = b"\xfe|\xfd"


class Target(NamedTuple):
    """A function that raises for a fault, and inputs to begin with."""

    run: Callable[[bytes], None]
    seeds: Callable[[], Iterator[bytes]]


def _split(stream: bytes, seed: int) -> list[bytes]:
    cuts = sorted(Random(seed).choices(range(len(stream) + 1), k=seed % 4))
    return [stream[start:end] for start, end in itertools.pairwise([0, *cuts, None])]


# The first byte of a message chooses one of these. Checksums are added, or nothing would pass them.
_FRAMINGS = (
    vtp2_requests.frame,
    vtp2_requests.compressed_frame,
    lambda payload: vtp2_requests.frame(payload, 1),
    bytes,
)


def _run_vtp2(data: bytes) -> None:
    choices, cuts = data[:2].ljust(2, b"\0")
    terms = vtp2_comparison.Terms(
        frame_bytes_max=(vtp.FRAME_BYTES_MAX, 1024, 100, 10)[choices & 3],
        payload_bytes_max=50 if choices & 4 else 1 << 20,
        compression=vtp.Compression(choices >> 3 & 1),
        threshold_bytes=20 if choices & 16 else 1024,
        one_at_a_time=choices >= 224,
    )
    messages = filter(None, data[2:].split(_SEPARATOR))
    stream = b"".join(_FRAMINGS[message[0] & 3](message[1:]) for message in messages)
    vtp2_comparison.compare(_split(terms.hello() + stream, cuts), terms)


def _vtp2_seeds() -> Iterator[bytes]:
    for random in map(Random, range(400)):
        bodies = list(map(vtp2_requests.body, vtp2_requests.random_commands(random)))
        yield b"\0\0" + _SEPARATOR.join(b"\0" + body for body in bodies)
        frames = vtp2_requests.random_frames(random, 2)
        yield b"\x18\1" + _SEPARATOR.join(bytes([2 * each[5]]) + each[14:] for each in frames)
    yield b"\0\0\3" + vtp2_requests.frame(vtp2_requests.body(vtp.Get(b"k")))


def _admission() -> encoded.Admission:
    everything = ((b"",), None)
    return encoded.Admission(
        key_bytes_max=1024,
        value_bytes_max=1 << 20,
        batch_keys_max=256,
        queue_max=128,
        guards_max=256,
        command_bytes_max=1 << 20,
        reply_bytes_max=1 << 23,
        readable=everything,
        writable=everything,
        value_weight=16,
        weight_bytes=1024,
    )


def _state(keyspace: Keyspace, now_ms: int) -> object:
    # The two tables free dead keys in different orders.
    while keyspace.expire_step(now_ms, 1000):
        pass
    entries = keyspace.table.entries().items()
    return {key: (e.value, e.version, e.expires_at_ms, e.revision) for key, e in entries}


def _run_executor(data: bytes) -> None:
    """Carry out each message as a leader does, and replay it as a follower does."""
    keyspaces = [Keyspace(native=is_native) for is_native in (False, True, False, True)]
    reference, leader, *followers = keyspaces
    for keyspace in keyspaces:
        keyspace.enable_revisions()
    admission, now_ms = _admission(), _NOW_MS
    for message in data.split(_SEPARATOR):
        now_ms += 100
        assert encoded.skip_command(message, 0) <= len(message)
        if (span := admission.take(message, 0, 1 << 40, 0, False)) is not None:
            commands = log.decode_concatenated(message[: span.end], 0, span.count)
            expected = reference.apply(commands, now_ms, want_results=True)
            results = span.execute(leader, now_ms)
            found = encoded.decode_results(results) if isinstance(results, bytes) else results
            # As text, since True equals 1.
            assert repr(list(found)) == repr(expected)
        accepted = []
        for follower in followers:
            with suppress(CommandEncodingError):
                follower.apply_encoded(message, 0, 1, now_ms)
                accepted.append(follower)
        assert len(accepted) != 1
    assert _state(leader, now_ms) == _state(reference, now_ms)
    assert _state(followers[0], now_ms) == _state(followers[1], now_ms)


def _executor_seeds() -> Iterator[bytes]:
    first = msgspec.msgpack.encode(log.MSet(((b"a", b"7"), (b"n", b"x"))))
    for random in map(Random, range(600)):
        codec = vtp2_comparison.Terms().opened()
        frames = vtp2_requests.random_frames(random, 2)
        runs = [run for run in codec.receive_data(b"".join(frames)) if isinstance(run, RequestRun)]
        yield _SEPARATOR.join([first, *(run.commands for run in runs)])


def _run_resp(data: bytes) -> None:
    resp_comparison.compare(_split(data[1:], data[0] if data else 0))


def _resp_seeds() -> Iterator[bytes]:
    lines = (
        "GET k,SET k v,SET k v EX 9 NX,SET k v PX 9 XX GET,SET k v KEEPTTL,SETEX k 9 v,SETNX k v,"
        "PSETEX k 9 v,GETSET k v,GETDEL k,GETEX k EX 9,GETEX k PERSIST,MGET k n,MSET k v n 1,"
        "DEL k n,UNLINK k,EXISTS k,INCR n,DECR n,INCRBY n 300,DECRBY n -70000,EXPIRE k 9,"
        "PEXPIRE k 9,EXPIREAT k 1700000002,PEXPIREAT k 9,PERSIST k,TTL k,PTTL k,DELIFEQ k v,"
        "PING,MULTI"
    )
    for version, line in itertools.product((2, 3), lines.split(",")):
        yield b"\0" + b"".join(map(resp_command, (f"HELLO {version}", "SET k 1", line)))


TARGETS = {
    "vtp2": Target(_run_vtp2, _vtp2_seeds),
    "executor": Target(_run_executor, _executor_seeds),
    "resp": Target(_run_resp, _resp_seeds),
}
