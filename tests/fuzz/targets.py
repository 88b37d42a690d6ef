"""What the fuzzer runs: each target gives its input to native code and to the Python reference."""

from __future__ import annotations

import itertools
from contextlib import suppress
from functools import partial
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import msgspec

import vaylix_protocol as vtp
from support import resp_comparison, script_comparison, vtp2_comparison, vtp2_requests
from support.random_hashes import IRREGULAR, MALFORMED, VALID, hash_command
from support.resp import encoded as resp_command
from vaylix_server.settings import Settings
from vaylix_server.wire_protocols import RequestRun
from vaylix_storage import Keyspace, encoded
from vaylix_storage import commands as log
from vaylix_storage.errors import CommandEncodingError
from vaylix_storage.internal import journal
from vaylix_storage.operations import is_write, keys_of, returns_data
from vaylix_storage.testing import random_command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_NOW_MS = 1_700_000_000_000
_fields_of = attrgetter("value", "version", "expires_at_ms", "revision")
# Small, so that spans shrink.
_VALUES_BYTES_MAX = 8
# Small, so that the notes of removed keys overflow.
_JOURNAL_BYTES = 600
# Between the messages of one input. A mutation then moves no length that stands elsewhere.
_SEPARATOR = b"\xfe|\xfd"


class Target(NamedTuple):
    """A function that raises for a fault, and inputs to begin with."""

    run: Callable[[bytes], None]
    seeds: Callable[[], Iterator[bytes]]
    seed_bytes_max: int = 600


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
    for size in (0, 15, 16, 63, 64, 65, 255, 400):
        commands = vtp.Set(b"k", b"v" * size), vtp.Get(b"k")
        yield b"\0\0" + _SEPARATOR.join(b"\0" + vtp2_requests.body(each) for each in commands)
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


def _check_same_state(native: Keyspace, reference: Keyspace, now_ms: int) -> None:
    # The two tables free dead keys in different orders.
    for keyspace in (native, reference):
        while keyspace.expire_step(now_ms, 1000):
            pass
    # To list the reference would visit all its shards, which takes longer than the rest.
    entries = native.table.entries()
    assert len(entries) == reference.table.entry_count
    for key, entry in entries.items():
        assert _fields_of(entry) == _fields_of(reference.table.find(key, 0))


def _check_single_read(
    admission: encoded.Admission, message: bytes, leader: Keyspace, reference: Keyspace, now_ms: int
) -> None:
    answer = admission.execute_single_read(message, leader, now_ms)
    if answer is not None:
        (command,) = log.decode_concatenated(message, 0, 1)
        assert not is_write(command)
        expected = reference.apply([command], now_ms, want_results=True)
        assert answer[0] == command.__struct_config__.tag
        assert repr(encoded.decode_results(answer[1])) == repr(expected)


def _returned_keys(command: log.Command) -> list[bytes]:
    if isinstance(command, log.Bounded):
        return _returned_keys(command.command)
    if isinstance(command, log.Exec | log.ExecEach | log.Atomic):
        guarded = [guard.key for guard in getattr(command, "guards", ())]
        return guarded + [key for part in command.commands for key in _returned_keys(part)]
    return list(keys_of(command)) if returns_data(command) and type(command) is not log.Stat else []


def _check_limited_values(
    span: encoded.Span, leader: Keyspace, reference: Keyspace, now_ms: int
) -> None:
    total, count = 0, 0
    for command in span.commands():
        inner = getattr(command, "command", command)
        if any(isinstance(each, log.MapCommand) for each in getattr(inner, "commands", (inner,))):
            # The cost of a hash is an estimate, which has no reference.
            assert span.limit_values(leader, now_ms, _VALUES_BYTES_MAX) >= total
            return
        sizes = [reference.table.value_bytes(key, now_ms) for key in _returned_keys(command)]
        total, count = total + sum(sizes), count + 1
        if total >= _VALUES_BYTES_MAX:
            break
    assert (span.limit_values(leader, now_ms, _VALUES_BYTES_MAX), span.count) == (total, count)


def _pinned_values(
    span: encoded.Span, leader: Keyspace, reference: Keyspace, now_ms: int
) -> list[tuple[memoryview, bytes]]:
    """Return each value that is pinned, and what it must hold after any later write."""
    expected, count = [], span.count
    for command in span.commands():
        value = reference.get(command.key, now_ms) if isinstance(command, log.Get) else None
        if not value or len(value) > 100 or sum(map(len, expected)) >= _VALUES_BYTES_MAX:
            break
        expected.append(value)
    views = span.pin_values(leader, now_ms, 1, 100, _VALUES_BYTES_MAX)
    assert span.count == (len(expected) or count)
    return list(zip(views, expected, strict=True))


def _check_summaries(leader: Keyspace, reference: Keyspace, now_ms: int) -> None:
    keys = [b"missing", *sorted(leader.table.entries())]
    assert leader.table.summarize(keys, now_ms) == reference.table.summarize(keys, now_ms)


def _run_executor(data: bytes, stored_hash: bytes | None = None) -> None:
    """Carry out each message as a leader does, and replay it as a follower does."""
    keyspaces = [Keyspace(native=is_native) for is_native in (False, True, False, True)]
    reference, leader, *followers = keyspaces
    for keyspace in keyspaces:
        keyspace.enable_revisions()
        keyspace.table.start_journal(_JOURNAL_BYTES)
        if stored_hash is not None:
            keyspace.apply([log.SetTyped(b"h", stored_hash, 1)], _NOW_MS, want_results=False)
    admission, now_ms, pinned, stored = _admission(), _NOW_MS, [], set()
    for message in data.split(_SEPARATOR):
        now_ms += 100
        stored.update(leader.table.entries())
        assert encoded.skip_command(message, 0) <= len(message)
        _check_single_read(admission, message, leader, reference, now_ms)
        take = partial(admission.take, message, 0, 1 << 40, 0, False)
        if (span := take()) is not None:
            _check_limited_values(take(), leader, reference, now_ms)
            pinned += _pinned_values(take(), leader, reference, now_ms)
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
    _check_summaries(leader, reference, now_ms)
    assert all(view == value for view, value in pinned)
    _check_same_state(leader, reference, now_ms)
    _check_same_state(followers[1], followers[0], now_ms)
    for table in (leader.table, reference.table):
        records = journal.decode_journal(table.take_journal())
        if not table.generation:
            assert stored <= {each.key for each in records if each.action == journal.PUT}


def _executor_seeds() -> Iterator[bytes]:
    first = msgspec.msgpack.encode(log.MSet(((b"a", b"7"), (b"n", b"x"))))
    reads = log.Get(b"a"), log.Exists(b"a"), log.Ttl(b"a"), log.MGet((b"a", b"n"))
    writes = log.Set(b"a", b"8"), log.Incr(b"a"), log.Expire(b"a", 1), log.Del((b"a",))
    for read, write, count in itertools.product(reads, writes, (1, 9)):
        packed = msgspec.msgpack.encode(read) * count
        yield _SEPARATOR.join([first, packed, msgspec.msgpack.encode(write), packed])
    for random in map(Random, range(100)):
        commands = [
            random_command(random, (b"a", b"n"), with_exec_each=True, with_kinds=True)
            for _ in range(6)
        ]
        yield _SEPARATOR.join([first, *map(msgspec.msgpack.encode, commands)])
    for random in map(Random, range(600)):
        codec = vtp2_comparison.Terms().opened()
        frames = vtp2_requests.random_frames(random, 2)
        runs = [run for run in codec.receive_data(b"".join(frames)) if isinstance(run, RequestRun)]
        yield _SEPARATOR.join([first, *(run.commands for run in runs)])


def _run_hashes(data: bytes) -> None:
    """The first message is the stored value of a hash, which may be malformed."""
    stored_hash, _, messages = data.partition(_SEPARATOR)
    _run_executor(messages, stored_hash)


def _hash_seeds() -> Iterator[bytes]:
    for seed, value in enumerate((VALID + IRREGULAR) * 20 + MALFORMED * 3):
        random = Random(seed)
        commands = [hash_command(random, (b"h", b"h", b"g")) for _ in range(3)]
        yield _SEPARATOR.join([value, *map(msgspec.msgpack.encode, commands)])


_RESP_SETTINGS = (Settings(), Settings(max_request_payload_bytes=64))
# Text of each width in UTF-8, invalid UTF-8, and what resembles a prefix or an escape.
_RESP_KEYS = (
    *(
        key.encode()
        for key in ("\xf6", "\u20ac", "\U0010ffff", "\u241b", "\u241bff", "@db1/k", "@db")
    ),
    *(b"\xac\xed\0\5t", b"\xc0\x80", b"\xed\xa0\x80", b"\xf4\x90\x80\x80", b"\xe2\x90", b"\\\xff"),
)


def _run_resp(data: bytes) -> None:
    """The first byte chooses the database and the payload limit, the second the cuts."""
    choices, cuts = data[:2].ljust(2, b"\0")
    selection = resp_command(["SELECT", choices & 15])
    settings = _RESP_SETTINGS[choices >= 192]
    resp_comparison.compare([selection, *_split(data[2:], cuts)], settings)


def _resp_seeds() -> Iterator[bytes]:
    lines = (
        "GET k,SET k v,SET k v EX 9 NX,SET k v PX 9 XX GET,SET k v KEEPTTL,SETEX k 9 v,SETNX k v,"
        "PSETEX k 9 v,GETSET k v,GETDEL k,GETEX k EX 9,GETEX k PERSIST,MGET k n,MSET k v n 1,"
        "DEL k n,UNLINK k,EXISTS k,INCR n,DECR n,INCRBY n 300,DECRBY n -70000,EXPIRE k 9,"
        "PEXPIRE k 9,EXPIREAT k 1700000002,PEXPIREAT k 9,PERSIST k,TTL k,PTTL k,DELIFEQ k v,"
        "PING,MULTI,SELECT 2,RESET,APPEND k v,MOVE k 1,SETRANGE k 3 v,STRLEN k,EXPIRE k 9 NX,"
        "PEXPIREAT k 1700000002000 GT,HSET h f v g 1,HMSET h f v,HSETNX h f v,HINCRBY h g -300,"
        "HDEL h f g,HGET h f,HMGET h f g,HEXISTS h f,HGETALL h,HLEN h,HGET k f"
    )
    for line in lines.split(","):
        commands = "MULTI", "SET k v", "HSET h f 1", line, "INCR k", "EXEC", "TTL k"
        yield b"\1\0" + b"".join(map(resp_command, commands))
    for version, line in itertools.product((2, 3), lines.split(",")):
        stream = b"".join(map(resp_command, (f"HELLO {version}", "SET k 1", line, "GET k")))
        yield from (bytes([choices, 0]) + stream for choices in (0, 1, 192 + 15))
    # Evaluated commands are split natively up to a number of words, and join a pipeline.
    for count in (0, 2, 31, 32):
        commands = "INCRBYFLOAT n 1", ["MSETNX", *["k"] * count], "EVAL return 1 k", "GET k"
        yield b"\0\0" + b"".join(map(resp_command, commands))
    for database, key in itertools.product((0, 1), _RESP_KEYS):
        commands = ["SET", key, "1"], ["MSET", "k", "v", key, key], ["MGET", "k", key]
        yield bytes([database, 0]) + b"".join(map(resp_command, commands))


def _run_scripts(data: bytes) -> None:
    """The first byte chooses database and RESP version. The input precedes the worker's outcome."""
    (choices,) = data[:1] or b"\0"
    commands, _, outcome = data[1:].partition(_SEPARATOR)
    script_comparison.compare(commands, outcome, choices & 15, 2 + (choices >> 7))


def _script_seeds() -> Iterator[bytes]:
    for commands, outcome in script_comparison.cases():
        yield b"\0" + commands + _SEPARATOR + msgspec.msgpack.encode(outcome)
    for key, count in itertools.product(_RESP_KEYS, (1, 5)):
        commands = resp_command(["EVAL", "", 1, key]) * count + resp_command(["DEL", key])
        yield b"\x81" + commands + _SEPARATOR + msgspec.msgpack.encode([[1]])


TARGETS = {
    "vtp2": Target(_run_vtp2, _vtp2_seeds),
    "executor": Target(_run_executor, _executor_seeds),
    # A page is split only beyond 128 fields.
    "hashes": Target(_run_hashes, _hash_seeds, 4096),
    "resp": Target(_run_resp, _resp_seeds),
    "scripts": Target(_run_scripts, _script_seeds),
}
