"""How the snapshot of a state machine is laid out in a snapshot file of `vaylix_storage`.

    section "entry"   one block: `Driver.describe_entry`, with the index of the last command as id
    section "state"   form u8 (0: one `bytes`, 1: chunks), then for each chunk: length u64 | chunk

The state is cut into blocks without regard to its chunks, which may be tiny or huge.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from vaylix_node.internal.raft.log import decode_snapshot_meta

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator

STATE: Final = "state"
_WHOLE: Final = b"\x00"
_CHUNKED: Final = b"\x01"
_LENGTH_BYTES: Final = 8


def encode_state(snapshot: bytes | Iterable[bytes]) -> Generator[bytes, None, None]:
    """Yield the content of the section `STATE`, in parts of any size."""
    is_whole = isinstance(snapshot, bytes | bytearray)
    yield _WHOLE if is_whole else _CHUNKED
    chunks: Iterable[object] = (snapshot,) if is_whole else snapshot
    for chunk in chunks:
        if not isinstance(chunk, bytes | bytearray):
            raise TypeError(f"a snapshot consists of bytes, not of {type(chunk).__name__}")
        yield len(chunk).to_bytes(_LENGTH_BYTES)
        yield bytes(chunk)


def with_command_index(entry: bytes, index: int) -> bytes:
    """Return the block of the section "entry"."""
    meta = decode_snapshot_meta(entry)
    # Version 0.1 accepts no further field, and ignores this one: a transfer sets its own id.
    return msgspec.msgpack.encode(replace(meta, snapshot_id=index.to_bytes(_LENGTH_BYTES)))


def read_command_index(entry: bytes, default: int) -> int:
    """Return the index of the last command; a snapshot of version 0.1 does not have it."""
    stored = decode_snapshot_meta(entry).snapshot_id
    return int.from_bytes(stored) if stored else default


def read_state(blocks: Iterator[bytes]) -> bytes | Iterator[bytes]:
    """Return the argument for `StateMachine.restore`, from the blocks of the section `STATE`."""
    first = next(blocks)
    chunks = _split(chain((first[1:],), blocks))
    return b"".join(chunks) if first[:1] == _WHOLE else chunks


def _split(blocks: Iterable[bytes]) -> Iterator[bytes]:
    buffer = bytearray()
    for block in blocks:
        buffer += block
        while len(buffer) >= (end := _LENGTH_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES])):
            with memoryview(buffer) as view:
                chunk = bytes(view[_LENGTH_BYTES:end])
            del buffer[:end]
            yield chunk
