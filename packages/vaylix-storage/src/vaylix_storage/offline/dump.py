"""Showing every entry of a log, of a damaged one as far as it can be read.

Only unreadable and missing parts are reported as damage: entries that a cut has superseded are not
shown, those after the known commit are. What a payload means is up to the application that wrote
it, so the caller passes a decoder; that of a `Store` is the default.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Final, TypeAlias, Union

import msgspec

from vaylix_storage._names import MANIFEST_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage.commands import decode_commands
from vaylix_storage.directory._directory import has_log_begun
from vaylix_storage.errors import CorruptionError, ForeignFormatError, StorageError
from vaylix_storage.format._batch import Batch, BatchKind
from vaylix_storage.log._catalog import sealed_last_index
from vaylix_storage.log._log import missing_log
from vaylix_storage.offline._consistent_view import ConsistentViewVfs
from vaylix_storage.offline._layout import load_identity, load_keyring, segment_names
from vaylix_storage.offline._segments import Segments, SegmentScanner, read_segments
from vaylix_storage.offline.verify import LIVE_REMEDY, reading
from vaylix_storage.snapshot._manifest import load_manifest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.format._segment_parts import Body, Predecessor
    from vaylix_storage.keys._key_providers import KeyProvider
    from vaylix_storage.keys._keyring import Keyring
    from vaylix_storage.log._catalog import SegmentInfo


JsonValue: TypeAlias = Union[bool, int, float, str, "list[JsonValue]", "dict[str, JsonValue]", None]
_SHOWN_CHARACTERS: Final = 200
_GAP_REMEDY: Final = "bring the segment back from a copy, or see `vaylix storage repair`"


class DumpSegment(msgspec.Struct, frozen=True, tag_field="record", tag="segment"):
    """Marks the beginning of a segment."""

    path: str
    number: int
    first_index: int
    key_id: str

    def __str__(self) -> str:
        return f"segment {self.number} {self.path} from entry {self.first_index}"


class DumpHardState(msgspec.Struct, frozen=True, tag_field="record", tag="hard_state"):
    """The Raft term, vote and commit index that the node stored at this position of the log."""

    offset: int
    term: int
    commit: int
    vote: JsonValue

    def __str__(self) -> str:
        return f"  hard state: term {self.term}, commit {self.commit}, vote {_short(self.vote)}"


class DumpEntry(msgspec.Struct, frozen=True, tag_field="record", tag="entry"):
    """One log entry. `size_bytes` is the payload size of its whole batch."""

    index: int
    term: int
    timestamp_ms: int
    kind: str
    size_bytes: int
    batch_first_index: int
    batch_count: int
    value: JsonValue

    def __str__(self) -> str:
        return (
            f"  {self.index} term {self.term} at {self.timestamp_ms} {self.kind} "
            f"{self.size_bytes} bytes {_short(self.value)}"
        )


class DumpDamage(msgspec.Struct, frozen=True, tag_field="record", tag="damage"):
    """A part of the log that `dump_log` cannot read.

    After damage within a segment, the dump skips the rest of that segment. An unreadable header is
    reported before all segments, and the dump lacks that segment. A gap in the log is reported
    where it lies, with the path of the segment after it.
    """

    path: str
    offset: int | None
    code: str
    reason: str
    remedy: str | None

    def __str__(self) -> str:
        at = "" if self.offset is None else f" at byte {self.offset}"
        remedy = "" if self.remedy is None else f" ({self.remedy})"
        return f"damage: {self.path}: {self.reason}{at}{remedy}"


DumpRecord: TypeAlias = DumpSegment | DumpHardState | DumpEntry | DumpDamage


def describe(value: object) -> JsonValue:
    """Convert a decoded command, or another value, to lists, dicts and scalars for JSON.

    A command becomes a dict of its fields, with its class name under "command". Bytes become text
    if they are UTF-8, and otherwise `{"hex": ...}`.
    """
    if value is None or isinstance(value, (int, float, str)):
        return value
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"hex": value.hex()}
    if isinstance(value, (list, tuple)):
        return [describe(part) for part in value]
    if isinstance(value, msgspec.Struct):
        described: dict[str, JsonValue] = {}
        if type(value).__struct_config__.tag is not None:
            described["command"] = type(value).__name__
        # `msgspec.structs.fields` would evaluate the annotations for each value.
        for name in value.__struct_fields__:
            described[name] = describe(getattr(value, name))
        return described
    return str(value)


def decode_store_batch(batch: Batch) -> Sequence[JsonValue]:
    """Return the commands of a batch that a `Store` wrote.

    For a batch that holds no commands on keys, the only value is its payload in hexadecimal.
    """
    if batch.kind != BatchKind.KEYSPACE:
        return [{"hex": batch.payload.hex()}]
    return [describe(command) for command in decode_commands(batch.payload, batch.count)]


def dump_log(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    decode: Callable[[Batch], Sequence[JsonValue]] = decode_store_batch,
    live: bool = False,
) -> Iterator[DumpRecord]:
    """Yield what is in the log of a directory, in order; nothing is changed.

    `decode` returns one value for each entry of a batch, or a single value for the whole batch. If
    it raises ValueError or StorageError, the error's text becomes the value. Raises what
    `verify_directory` raises, but damage of the log is yielded as a `DumpDamage`. With `live`,
    another process may use the directory, and entries that it writes after the dump has begun are
    not shown.
    """
    with reading(path, vfs, LIVE_REMEDY, live=live) as read_only:
        view = ConsistentViewVfs(path, read_only) if live else read_only
        timeline = bytes.fromhex(load_identity(path, view).timeline)
        wal = path / WAL_NAME
        if not segment_names(path, view):
            if has_log_begun(path, view):
                yield _damage(missing_log(wal), wal)
            return
        keyring = load_keyring(path, vfs=view, provider=provider)
        segments = read_segments(wal, vfs=view, keyring=keyring, timeline=timeline)
        yield from (_damage(error, wal) for error in segments.errors)
        if segments.chain:
            snapshot_end = _snapshot_end(path, view, keyring, timeline)
            yield from _dump_chains(segments, snapshot_end, view, decode)


def _snapshot_end(path: Path, vfs: Vfs, keyring: Keyring, timeline: bytes) -> int | None:
    """Return the last entry of the current snapshot: 0 without one, None if that is unknown."""
    try:
        manifest = load_manifest(path / MANIFEST_NAME, vfs=vfs, keyring=keyring, timeline=timeline)
    except StorageError:
        # The log can be read without it.
        return None
    if manifest.current is not None:
        return manifest.current.meta.index
    # If only the manifest is lost, a snapshot may still cover the removed segments.
    snapshots = path / SNAPSHOTS_NAME
    return None if vfs.exists(snapshots) and vfs.list_directory(snapshots) else 0


def _dump_chains(
    segments: Segments,
    snapshot_end: int | None,
    vfs: Vfs,
    decode: Callable[[Batch], Sequence[JsonValue]],
) -> Iterator[DumpRecord]:
    """Yield all segments, and the gaps between them."""
    oldest = (*segments.older_chains, segments.chain)[0][0]
    # Retention removes only the oldest segments, and only those that the snapshot covers.
    if snapshot_end is not None and oldest.first_index > snapshot_end + 1:
        yield _gap(snapshot_end + 1, oldest)
    for chain, following in pairwise((*segments.older_chains, segments.chain)):
        *linked, last = chain
        for info in linked:
            yield from _dump_segment(info, segments.counted[info.header.number], vfs, decode)
        # The lost successor said how much of this segment is valid; now only its name does.
        last_index = sealed_last_index(last.path.name)
        yield from _dump_segment(last, None, vfs, decode, last_index)
        yield _gap((last.last_index if last_index is None else last_index) + 1, following[0])
    for info in segments.chain:
        yield from _dump_segment(info, segments.counted.get(info.header.number), vfs, decode)


def _gap(first_index: int, following: SegmentInfo) -> DumpDamage:
    reason = "the segment before this one is missing or cannot be read"
    if first_index < following.first_index:
        reason += f", so the dump lacks entries {first_index} to {following.first_index - 1}"
    return DumpDamage(str(following.path), None, CorruptionError.code, reason, _GAP_REMEDY)


def _dump_segment(
    info: SegmentInfo,
    counted: Predecessor | None,
    vfs: Vfs,
    decode: Callable[[Batch], Sequence[JsonValue]],
    last_index: int | None = None,
) -> Iterator[DumpRecord]:
    yield DumpSegment(
        str(info.path), info.header.number, info.first_index, info.header.key_id.hex()
    )
    scanner = SegmentScanner(info, counted)
    try:
        for frame, body in scanner.frames(vfs):
            yield from _dump_frame(info.path, frame.position.offset, body, decode)
            if last_index is not None and scanner.next_index > last_index:
                return
    except StorageError as error:
        yield _damage(error, info.path)


def _dump_frame(
    path: Path, offset: int, body: Body, decode: Callable[[Batch], Sequence[JsonValue]]
) -> Iterator[DumpRecord]:
    state = body.hard_state
    if state is not None:
        yield DumpHardState(offset, state.term, state.commit, describe(state.vote))
    for batch in body.batches:
        try:
            values = list(decode(batch))
        except (ValueError, StorageError) as error:
            values = [f"cannot be decoded: {error}"]
            reason = f"entry {batch.first_index} {values[0]}"
            remedy = "dump the log with the release that wrote it"
            yield DumpDamage(str(path), offset, ForeignFormatError.code, reason, remedy)
        kind = str(batch.kind)
        with suppress(ValueError):
            kind = BatchKind(batch.kind).name.lower()
        for position in range(batch.count):
            is_shared = len(values) != batch.count
            yield DumpEntry(
                batch.first_index + position,
                batch.term,
                batch.timestamp_ms,
                kind,
                len(batch.payload),
                batch.first_index,
                batch.count,
                (values[0] if values and not position else None) if is_shared else values[position],
            )


def _damage(error: StorageError, path: Path) -> DumpDamage:
    return DumpDamage(str(error.path or path), error.offset, error.code, error.reason, error.remedy)


def _short(value: JsonValue) -> str:
    text = msgspec.json.encode(value).decode()
    if len(text) <= _SHOWN_CHARACTERS:
        return text
    return f"{text[:_SHOWN_CHARACTERS]}... ({len(text)} characters)"
