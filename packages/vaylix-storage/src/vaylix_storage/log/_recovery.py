"""Recovery of a log directory: which bytes are valid, and how the log ended.

Nothing here changes a file. The segments form a chain: each header names its predecessor and says
how much of it is valid. The segment with the highest number is the newest; what its chain does not
reach has been superseded. Names are for people, with two exceptions: a *newest* segment under the
name of a clean stop must end in its closing frame, and one under a sealed name had a successor,
which is missing.

There are three outcomes:

- `CLEAN_END`: the closing frame of a clean stop is the last thing in the log.
- `UNCLEAN_END`: whole frames to the end, but no clean stop.
- `TORN_TAIL`: as before, and after the last whole frame something that was never fully written.

Everything else is a CorruptionError (`_tail` explains why).

The log may begin after a snapshot, its *base*: then segments that lie wholly within the base may
have been removed, the oldest first. So the predecessor of the oldest segment may be missing, if the
base reaches to its first entry and nothing older is there. The log must reach the end of the base,
and agree with it about the term there; if not, something is lost. Only an *installed* base, which
came from elsewhere, may be ahead of the log or at odds with it: then the log was about to be reset,
and only its hard state is kept.

Sealed segments that the base covers are *history*. A start skips them: the header of each successor
gives the size and the last entry. A damaged header or a missing file ends the chain there, and the
history before it is *unreachable*. It is not superseded, so a start does not remove it.

Frames after the last point that is known to be synced were read from the page cache, which proves
nothing: after a failed fsync it shows what the disk never got. They are valid, but they are
`unsynced`: the caller must write them to a new segment, and sync that, before it relies on them.
Names are no different: only frames that were appended after a segment was begun prove that its name
has been synced, so until there are any, all of it is unsynced.
"""

from __future__ import annotations

import errno
from contextlib import closing
from enum import Enum
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._vfs import files_are_equal, read_file
from vaylix_storage.errors import CorruptionError, check_timeline, damage_at
from vaylix_storage.format._batch import HardState
from vaylix_storage.format._segment_format import (
    HEADER_BYTES,
    SegmentCipher,
    parse_body,
    parse_header,
)
from vaylix_storage.format._segment_parts import Body, BodyKind, FormatError, header_errors
from vaylix_storage.log._catalog import (
    NameKind,
    SegmentInfo,
    TermRuns,
    is_history,
    parse_segment_name,
)
from vaylix_storage.log._kept_batches import KEPT_BYTES_MAX, KeptBatches
from vaylix_storage.log._segment import Frame, FramePosition, FrameReader
from vaylix_storage.log._segment_facts import Mark
from vaylix_storage.log._sparse_index import build_index
from vaylix_storage.log._tail import find_evidence, is_blank, is_torn, written_end

if TYPE_CHECKING:
    from vaylix_storage._vfs import File, Vfs
    from vaylix_storage.keys._keyring import Keyring


_NAME_ORDER: Final = (NameKind.ACTIVE, NameKind.CLOSED, NameKind.SEALED)


class RecoveryOutcome(Enum):
    """The state in which `Log.open` has found the end of the log."""

    # The log was closed cleanly, or is new.
    CLEAN_END = "clean end"
    # The log was not closed, as after a kill, but it ends with a complete write.
    UNCLEAN_END = "unclean end"
    # The log ended with an incomplete write, which was left out.
    TORN_TAIL = "torn tail"


class LogBase(msgspec.Struct, frozen=True, gc=False):
    """The snapshot that a log continues: its last entry has this `index` and Raft `term`.

    `installed` says that the snapshot came from a peer or a restore. The existing log is then
    discarded, unless it holds entry `index` with this `term`.
    """

    index: int
    term: int
    installed: bool


class RecoveredLog(msgspec.Struct):
    """The result of reading a log. `segments` are the chain in order; the last may have no entries.

    `is_reset` says that an installed base has superseded all entries that were found.
    """

    segments: list[SegmentInfo]
    superseded: list[Path]
    terms: TermRuns
    hard_state: HardState
    outcome: RecoveryOutcome
    batch_count: int
    entry_count: int
    # Of the newest segment: where its whole frames end, and the bytes after that were left out.
    whole_end: FramePosition | None
    left_out_bytes: int
    # What the next entry and the next segment will have.
    next_index: int
    next_number: int
    # The batches after the base, up to the memory bound, for the replay.
    kept: KeptBatches
    is_reset: bool = False
    unreachable: tuple[Path, ...] = ()

    @property
    def newest(self) -> SegmentInfo | None:
        """The segment that was written last; None in a new directory."""
        return self.segments[-1] if self.segments else None


def terms_after(index: int, term: int) -> TermRuns:
    """Return what is known of terms when the log begins after entry `index`."""
    terms = TermRuns()
    if index > 0:
        terms.note(index, term)
    return terms


class _Replay:
    """The state that is carried from frame to frame through the whole log."""

    def __init__(self, first_index: int, terms: TermRuns, kept: KeptBatches) -> None:
        self.next_index = first_index
        self.batch_count = 0
        self.hard_state = HardState()
        self.terms = terms
        self.kept = kept
        # -1 as long as no term is known, since the first one has to be noted even if it is 0.
        self._last_term = terms.last_term if terms.knows(first_index - 1) else -1

    def follow(self, info: SegmentInfo, frame: Frame) -> Body:
        """Check that a frame continues the log and note it."""
        try:
            body = parse_body(frame.body)
        except FormatError as error:
            raise damage_at(info.path, frame.position.offset, str(error)) from error
        batches = body.batches
        for batch in batches:
            first_index, term = batch.first_index, batch.term
            if first_index != self.next_index or not batch.count:
                reason = f"entry {first_index} follows entry {self.next_index - 1}"
                raise damage_at(info.path, frame.position.offset, reason)
            if term != self._last_term:
                if term < self._last_term:
                    reason = f"term {term} follows term {self._last_term}"
                    raise damage_at(info.path, frame.position.offset, reason)
                self.terms.note(first_index, term)
                self._last_term = term
            self.next_index = first_index + batch.count
        self.batch_count += len(batches)
        if body.hard_state is not None:
            self.hard_state = body.hard_state
        info.extend(frame.position, frame.end, batches)
        self.kept.add(frame.body, body, self.next_index - 1)
        return body


def recover(
    directory: Path,
    vfs: Vfs,
    keyring: Keyring,
    timeline: bytes,
    base: LogBase | None = None,
    *,
    skips_history: bool = False,
) -> RecoveredLog:
    """Read and check every valid byte, or with `skips_history` those that a start needs.

    Raises CorruptionError, KeyringError, OSError.
    """
    history_end = base.index if skips_history and base is not None else 0
    infos, unreachable = _read_headers(directory, vfs, keyring, timeline, history_end)
    segments = _link(_without_twins(infos, vfs), base, history_end)
    if segments and segments[0].header.predecessor is not None:
        unreachable += [
            info.path for info in infos if info.header.number < segments[0].header.number
        ]
    members = {*unreachable, *(info.path for info in segments)}
    needed = _skip_history(segments, base, vfs) if history_end and base is not None else segments
    replay = _begin(needed, base)
    first_read = replay.next_index
    first_index = segments[0].first_index if segments else first_read
    recovered = RecoveredLog(
        segments=segments,
        superseded=[info.path for info in infos if info.path not in members],
        terms=replay.terms,
        hard_state=replay.hard_state,
        outcome=RecoveryOutcome.CLEAN_END,
        batch_count=0,
        entry_count=0,
        whole_end=None,
        left_out_bytes=0,
        next_index=first_index,
        next_number=segments[-1].header.number + 1 if segments else 1,
        kept=replay.kept,
        unreachable=tuple(unreachable),
    )
    for info, successor in pairwise(needed):
        _check_first_index(info, replay)
        _follow_sealed(info, successor, vfs, replay)
    if segments:
        _check_first_index(segments[-1], replay)
        _follow_newest(segments[-1], vfs, replay, recovered)
    recovered.hard_state = replay.hard_state
    recovered.batch_count = replay.batch_count
    recovered.entry_count = replay.next_index - first_index
    recovered.next_index = replay.next_index
    if base is not None:
        _compare(recovered, first_read, base, directory)
    return recovered


def _read_headers(
    directory: Path, vfs: Vfs, keyring: Keyring, timeline: bytes, history_end: int
) -> tuple[list[SegmentInfo], list[Path]]:
    """Return the segments, and the files of history whose headers are damaged."""
    infos, damaged = [], []
    for name in vfs.list_directory(directory):
        if (parsed := parse_segment_name(name)) is None:
            continue
        try:
            infos.append(read_segment_header(directory / name, parsed[0], vfs, keyring, timeline))
        except (CorruptionError, OSError) as error:
            is_damage = isinstance(error, CorruptionError) or error.errno == errno.EIO
            if not (is_damage and history_end and is_history(name, history_end)):
                raise
            damaged.append(directory / name)
    return infos, damaged


def _skip_history(segments: list[SegmentInfo], base: LogBase, vfs: Vfs) -> list[SegmentInfo]:
    """Return the segments that have to be read, each from its present `end` on."""
    # Only the term of its last entry shows whether an installed base continues this log.
    needed_from = base.index if base.installed else base.index + 1
    for position, (info, successor) in enumerate(pairwise(segments)):
        if info.first_index >= needed_from:
            return segments[position:]
        valid = successor.header.predecessor
        assert valid is not None
        info.skip_to(FramePosition(valid.counted_bytes, 0, valid.tag), successor.first_index - 1)
        if info.last_index >= needed_from:
            # Writes continue during a snapshot, so it usually ends inside a segment.
            with closing(vfs.open(info.path)) as file:
                build_index(info, file)
            info.cut(info.mark_before(base.index))
            return segments[position:]
    return segments[-1:]


def _begin(segments: list[SegmentInfo], base: LogBase | None) -> _Replay:
    """Check that nothing is missing between the base and the oldest segment."""
    base_index, base_term = (0, 0) if base is None else (base.index, base.term)
    if segments:
        first_index = segments[0].last_index + 1
    else:
        first_index = base_index + 1 if base is not None and base.installed else 1
    if first_index > base_index + 1:
        reason = f"entries {base_index + 1} to {first_index - 1} are missing"
        if base is not None:
            reason = f"{reason}: the snapshot ends with entry {base_index}"
        raise damage_at(segments[0].path, 24, reason)
    begins_at_base = first_index == base_index + 1
    terms = terms_after(base_index, base_term) if begins_at_base else TermRuns()
    return _Replay(first_index, terms, KeptBatches(base_index, KEPT_BYTES_MAX))


def _compare(recovered: RecoveredLog, first_index: int, base: LogBase, directory: Path) -> None:
    """Check that the log reaches the end of its base and agrees with it."""
    last_index = recovered.next_index - 1
    if last_index < base.index:
        reason = (
            f"the log ends with entry {last_index}, but the snapshot holds entry {base.index}: "
            "the segments between are missing"
        )
    elif first_index <= base.index and recovered.terms.term_of(base.index) != base.term:
        reason = (
            f"entry {base.index} is of term {recovered.terms.term_of(base.index)} in the log and "
            f"of term {base.term} in the snapshot"
        )
    else:
        return
    if not base.installed:
        newest, end = recovered.newest, recovered.whole_end
        if newest is None or end is None:
            raise damage_at(directory, 0, reason)
        raise damage_at(newest.path, end.offset, reason)
    recovered.superseded.extend(info.path for info in recovered.segments)
    recovered.segments = []
    recovered.terms = terms_after(base.index, base.term)
    recovered.batch_count = recovered.entry_count = 0
    recovered.whole_end = None
    recovered.next_index = base.index + 1
    recovered.kept = KeptBatches(base.index, 0)
    recovered.is_reset = True


def read_segment_header(
    path: Path, first_index: int, vfs: Vfs, keyring: Keyring, timeline: bytes
) -> SegmentInfo:
    """Return what the header of a segment says, checked, with no frame noted yet.

    Raises CorruptionError, ForeignFormatError, KeyringError, OSError.
    """
    data = read_file(vfs, path, HEADER_BYTES)
    with header_errors(path):
        header, tag = parse_header(data)
        cipher = SegmentCipher(keyring.key(header.key_id), header.salt)
    if cipher.header_tag(data) != tag:
        raise damage_at(path, 0, "the header of the segment was altered")
    check_timeline("segment", path, header.timeline, timeline)
    if header.first_index != first_index:
        raise damage_at(path, 24, f"the segment begins with entry {header.first_index}")
    return SegmentInfo(path, header, cipher, FramePosition(HEADER_BYTES, 1, tag))


def _without_twins(infos: list[SegmentInfo], vfs: Vfs) -> list[SegmentInfo]:
    """Return the segments with one name each: the latest of those that a segment is ever given.

    A rename whose sync failed can be half undone by a power cut, and then both names are there.
    """
    found: dict[int, SegmentInfo] = {}
    for info in sorted(infos, key=_name_order):
        twin = found.get(info.header.number)
        if twin is not None and not files_are_equal(vfs, info.path, twin.path):
            raise damage_at(info.path, 16, f"{twin.path.name} has the same number")
        found[info.header.number] = info
    return list(found.values())


def _name_order(info: SegmentInfo) -> int:
    parsed_name = parse_segment_name(info.path.name)
    assert parsed_name is not None
    return _NAME_ORDER.index(parsed_name[1])


def _link(infos: list[SegmentInfo], base: LogBase | None, history_end: int) -> list[SegmentInfo]:
    """Return the chain that ends in the newest segment, oldest first."""
    if not infos:
        return []
    by_number = {info.header.number: info for info in infos}
    chain = [by_number[max(by_number)]]
    while (predecessor := chain[-1].header.predecessor) is not None:
        previous = by_number.get(predecessor.number)
        if predecessor.number >= chain[-1].header.number:
            previous = None
        elif previous is None and _may_be_the_oldest(chain[-1], by_number, base, history_end):
            break
        if previous is None:
            reason = f"segment number {predecessor.number}, which comes before, is missing"
            raise damage_at(chain[-1].path, 96, reason)
        chain.append(previous)
    chain.reverse()
    return chain


def _may_be_the_oldest(
    info: SegmentInfo, by_number: dict[int, SegmentInfo], base: LogBase | None, history_end: int
) -> bool:
    """Return whether what came before a segment can have been removed because the base holds it."""
    is_within_base = base is not None and 1 < info.first_index <= base.index + 1
    return is_within_base and (history_end > 0 or min(by_number) == info.header.number)


def _check_first_index(info: SegmentInfo, replay: _Replay) -> None:
    if info.last_index + 1 != replay.next_index:
        reason = f"entry {info.first_index} follows entry {replay.next_index - 1}"
        raise damage_at(info.path, 24, reason)


def _follow_sealed(info: SegmentInfo, successor: SegmentInfo, vfs: Vfs, replay: _Replay) -> None:
    """Follow the frames of a segment that has a successor: each must be there, whole."""
    predecessor = successor.header.predecessor
    assert predecessor is not None
    with closing(vfs.open(info.path)) as file:
        reader = FrameReader(file, info.cipher, info.end, predecessor.counted_bytes)
        while (frame := reader.next_frame()) is not None:
            replay.follow(info, frame)
    position = reader.position
    if position.offset != predecessor.counted_bytes or position.previous_tag != predecessor.tag:
        reason = reader.damage or "the segment does not end where its successor says"
        raise damage_at(info.path, position.offset, reason)


def _follow_newest(info: SegmentInfo, vfs: Vfs, replay: _Replay, recovered: RecoveredLog) -> None:
    """Follow the frames of the newest segment, decide how it ends, and find what was synced."""
    with closing(vfs.open(info.path)) as file:
        size = file.size()
        reader = FrameReader(file, info.cipher, info.start, size)
        synced_bytes = 0
        is_begun = is_closed = False
        while not is_closed and (frame := reader.next_frame()) is not None:
            if is_begun and frame.synced_bytes > synced_bytes:
                synced_bytes = frame.synced_bytes
            body = replay.follow(info, frame)
            is_begun |= body.hard_state is not None
            is_closed = body.kind is BodyKind.CLOSING
        recovered.whole_end = reader.position
        recovered.outcome, recovered.left_out_bytes = classify_end(
            file, info, reader, size, is_closed=is_closed
        )
        _cut_unsynced(info, file, synced_bytes)
    if not is_begun:
        # It was on the disk before the segment got its name, with all that was carried over.
        reason = "the frame with the hard state that every segment begins with is missing"
        raise damage_at(info.path, reader.position.offset, reason)


def _cut_unsynced(info: SegmentInfo, file: File, synced_bytes: int) -> None:
    """Truncate the segment logically to what is known to be synced."""
    mark = info.mark_before_offset(synced_bytes)
    reader = FrameReader(file, info.cipher, mark.position, info.end.offset)
    while reader.position.offset < synced_bytes and (frame := reader.next_frame()) is not None:
        batches = parse_body(frame.body).batches
        if batches:
            mark = Mark(frame.end, batches[-1].last_index, batches[-1].timestamp_ms)
    info.cut(msgspec.structs.replace(mark, position=reader.position))


def classify_end(
    file: File, info: SegmentInfo, reader: FrameReader, size: int, *, is_closed: bool
) -> tuple[RecoveryOutcome, int]:
    """Return the outcome and the number of bytes left out, or raise CorruptionError."""
    offset = reader.position.offset
    parsed_name = parse_segment_name(info.path.name)
    assert parsed_name is not None
    if parsed_name[1] is NameKind.SEALED:
        raise damage_at(info.path, offset, "the segment that followed this one is missing")
    blank = reader.damage is None and is_blank(file, offset, size)
    if is_closed:
        if blank:
            return RecoveryOutcome.CLEAN_END, 0
        raise damage_at(info.path, offset, "bytes follow the closing frame of a clean stop")
    if parsed_name[1] is NameKind.CLOSED:
        reason = reader.damage or "the closing frame of a clean stop is missing"
        raise damage_at(info.path, offset, reason)
    if blank:
        return RecoveryOutcome.UNCLEAN_END, 0
    if not is_torn(file, info.cipher, offset, size):
        raise damage_at(info.path, offset, reader.damage or "a frame is damaged")
    evidence = find_evidence(file, info.cipher, offset, size)
    if evidence is not None:
        reason = f"a frame is blank that the frame at byte {evidence} says was synced"
        raise damage_at(info.path, offset, reason)
    return RecoveryOutcome.TORN_TAIL, written_end(file, offset, size) - offset
