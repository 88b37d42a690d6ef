"""The values that the bytes of a segment stand for; apart, since mypyc cannot compile structs."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path

import msgspec

from vaylix_storage.errors import ForeignFormatError, KeyringError, damage_at
from vaylix_storage.format._batch import Batch, HardState


class FormatError(Exception):
    """Bytes that are not what the format says; the reader knows file and offset."""


class VersionError(FormatError):
    """A segment of this family of formats, but of another version."""


@contextmanager
def header_errors(path: Path) -> Iterator[None]:
    """Raise a malformed header, or the lack of its key, as a StorageError that names the file."""
    try:
        yield
    except VersionError as error:
        remedy = "start the release that wrote it"
        raise ForeignFormatError(str(error), path=path, remedy=remedy) from error
    except FormatError as error:
        raise damage_at(path, 0, str(error)) from error
    except KeyringError as error:
        raise KeyringError(error.reason, path=path, remedy=error.remedy) from error


class Predecessor(msgspec.Struct, frozen=True, gc=False):
    """Where a segment continues: all but `counted_bytes` of segment `number` is to be ignored."""

    number: int
    counted_bytes: int
    tag: bytes


class SegmentHeader(msgspec.Struct, frozen=True, gc=False):
    """The header of a segment; `predecessor` is None for the first segment of a history."""

    number: int
    first_index: int
    timeline: bytes
    key_id: bytes
    salt: bytes
    predecessor: Predecessor | None


class FrameHeader(msgspec.Struct, frozen=True, gc=False):
    """The first 16 bytes of a frame; `frame_bytes` is the length of the whole, with padding."""

    sealed_bytes: int
    synced_bytes: int
    frame_bytes: int


class FramePosition(msgspec.Struct, frozen=True, gc=False):
    """A position between two frames, with the state to continue reading or writing there."""

    offset: int
    number: int
    previous_tag: bytes


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A frame that was read and found good."""

    position: FramePosition
    end: FramePosition
    synced_bytes: int
    body: bytes


class BodyKind(IntEnum):
    """The kind of a frame."""

    ENTRIES = 1
    CLOSING = 2


class Body(msgspec.Struct, frozen=True, gc=False):
    """The content of a frame; its batches begin at byte `batches_start`."""

    kind: BodyKind
    hard_state: HardState | None
    batches: tuple[Batch, ...]
    batches_start: int
