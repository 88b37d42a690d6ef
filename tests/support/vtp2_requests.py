"""Seeded VTP2 input for a server: requests of all data commands, well-formed and damaged."""

from __future__ import annotations

import struct
import zlib
from typing import TYPE_CHECKING

import zstandard

import vaylix_protocol as vtp
from vaylix_protocol._request_codec import encode_request

if TYPE_CHECKING:
    from random import Random

# Around the sizes at which MessagePack, the checksum, holes and compression change their way.
_SIZES = (0, 1, 15, 16, 47, 63, 64, 255, 256, 500, 1002, 1003, 1500)
_KEYS = (b"", b"a", b"b", b"n", "ä€😀".encode(), b"k" * 64, "ü".encode() * 150)
_NUMBERS = (0, 1, 2, 127, 128, 255, 256, 65_535, 65_536, 2**32 - 1, 2**32, 2**63 - 1)
_UNSIGNED = (*_NUMBERS, 2**64 // 1000, 2**64 // 1000 + 1, 2**64 - 1)
_SIGNED = (*_NUMBERS, -1, -32, -33, -128, -129, -(2**15), -32_769, -(2**31), -(2**31) - 1, -(2**63))
_OTHERS = (vtp.Ping(), vtp.DbSize(), vtp.Multi(), vtp.Exec(), vtp.Discard(), vtp.Scan(0))
_METADATA = (
    vtp.Metadata(deadline_ms=5),
    vtp.Metadata(deadline_ms=0),
    vtp.Metadata(trace_id=b"t" * 16),
    vtp.Metadata(sequence=0),
    vtp.Metadata(9, b"t" * 16, 7),
)
_COMPRESSORS = (
    zstandard.ZstdCompressor(level=3),
    zstandard.ZstdCompressor(level=1, write_checksum=True, write_content_size=False),
)


def frame(payload: bytes, flags: int = 0) -> bytes:
    """Return a frame with a correct length and checksum."""
    return b"VTP2\x02" + struct.pack(">BII", flags, len(payload), zlib.crc32(payload)) + payload


def compressed_frame(content: bytes) -> bytes:
    """Return a frame as clients of version 0.9 send it."""
    return frame(_COMPRESSORS[0].compress(content), 1)


def body(command: vtp.Command, metadata: vtp.Metadata = vtp.NO_METADATA, number: int = 0) -> bytes:
    """Return the body of a request."""
    return encode_request(number.to_bytes(16), command, metadata)


def _value(random: Random) -> bytes:
    size = random.choice((65_535, 65_536) if random.random() < 0.01 else _SIZES)
    return random.choice((b"7", b"v" * size, random.randbytes(size)))


def _part(random: Random) -> vtp.Command:
    key, other = random.choice(_KEYS), random.choice(_KEYS)
    keys = tuple(random.choices(_KEYS, k=random.choice((0, 1, 2, 15, 16))))
    number = random.choice(_UNSIGNED)
    optional = random.choice((None, random.choice(_UNSIGNED)))
    expiration = random.choice((None, vtp.Expiration(random.choice(list(vtp.TimeUnit)), number)))
    first, second = random.random() < 0.3, random.random() < 0.3
    condition = random.choice(list(vtp.SetCondition))
    makers = (
        lambda: vtp.Set(key, _value(random)),
        lambda: vtp.Set(key, _value(random), condition, expiration, first, second, optional),
        lambda: vtp.SetNx(key, _value(random)),
        lambda: vtp.MSet(tuple((each, _value(random)) for each in keys)),
        lambda: vtp.GetEx(key, expiration, first),
        lambda: vtp.Add(key, random.choice(_SIGNED), optional),
        lambda: vtp.Expire(key, number),
        lambda: random.choice((vtp.Del, vtp.MGet))(keys),
        lambda: random.choice((vtp.Rename, vtp.RenameNx))(key, other),
        lambda: random.choice((vtp.Get, vtp.GetDel, vtp.Exists))(key),
        lambda: random.choice((vtp.Incr, vtp.Decr, vtp.Ttl, vtp.Persist))(key),
    )
    return random.choice(makers)()


def _atomic(random: Random) -> vtp.Atomic:
    key, number = random.choice(_KEYS), random.choice(_UNSIGNED)
    guards = (
        vtp.RevisionGuard(b"absent", 0),
        vtp.RevisionGuard(key, number, random.choice((None, number))),
        vtp.ValueGuard(key, _value(random)),
    )
    parts = [
        _part(random) if random.random() < 0.8 else vtp.ExpireMs(key, number, random.random() < 0.5)
        for _ in range(random.choice((0, 1, 3, 16)))
    ]
    once = vtp.Once(b"once", 1) if random.random() < 0.1 else None
    return vtp.Atomic(tuple(random.choices(guards, k=random.randrange(3))), tuple(parts), once)


def random_commands(random: Random) -> list[vtp.Command]:
    """Return one command, or those of a transaction."""
    chance = random.random()
    if chance < 0.1:
        queued = [_part(random) for _ in range(random.choice((0, 1, 3, 15, 16)))]
        if random.random() < 0.2:
            queued.append(random.choice((*_OTHERS, vtp.Read(()), _atomic(random))))
        return [vtp.Multi(), *queued, vtp.Exec()]
    if chance < 0.2:
        return [_atomic(random)]
    if chance < 0.25:
        return [vtp.Read(tuple(random.choices(_KEYS, k=random.randrange(4))))]
    return [random.choice(_OTHERS) if chance < 0.32 else _part(random)]


def _damaged(random: Random, data: bytes) -> bytes:
    # Lengths and options stand near both ends.
    near = random.randrange(min(len(data), 40))
    at = random.choice((near, len(data) - 1 - near))
    changed = random.choice((data[at] ^ 1 << random.randrange(8), 0, 1, 2, 0xC0, 0xED, 0xFF))
    return random.choice(
        (data[:at] + bytes([changed]) + data[at + 1 :],) * 3 + (data[:at], data[:-1], data + b"\0")
    )


def random_frames(random: Random, count: int, damage: float = 0.0) -> list[bytes]:
    """Return the frames of `count` commands; `damage` is the chance of a fault in each."""
    frames = []
    for _ in range(count):
        for command in random_commands(random):
            metadata = random.choice(_METADATA) if random.random() < 0.1 else vtp.NO_METADATA
            payload, flags = body(command, metadata, random.getrandbits(128)), 0
            if random.random() < damage:
                payload = _damaged(random, payload)
            if random.random() < 0.3:
                payload, flags = random.choice(_COMPRESSORS).compress(payload), 1
                if random.random() < damage / 5:
                    payload = _damaged(random, payload)
            whole = frame(payload, flags)
            frames.append(_damaged(random, whole) if random.random() < damage / 20 else whole)
    return frames
