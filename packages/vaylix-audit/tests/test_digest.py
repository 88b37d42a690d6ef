"""The digest makes `open` quick, and never changes its verdict.

The work of an `open` is counted in verified signatures: each record here has a checkpoint.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from pathlib import Path

import pytest

from vaylix_audit import AuditEvent, AuditLog, ChainHead, HmacSigner, check_log
from vaylix_audit._digest import Digest, write_digest
from vaylix_audit.errors import AuditError, BrokenChainError, CheckpointError, LostRecordsError
from vaylix_audit.testing import MemoryFileSystem

PATH = Path("/data/audit.log")
CHECKPOINTS = Path("/data/audit.checkpoints")
DIGEST = Path("/data/audit.log.digest")
KEY = b"k" * 32
EVENT = AuditEvent(event_type="auth", timestamp_ms=1)
RECORDS = 30
# The first and the last covered checkpoint, the digest, and the checkpoints after it.
QUICK = 3 + 3


class CountingSigner(HmacSigner):
    verified = 0

    def verify(self, message: bytes, signature: bytes) -> bool:
        self.verified += 1
        return super().verify(message, signature)


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> MemoryFileSystem:
    """A disk with the log of a killed process, which wrote a digest after each fourth record."""
    monkeypatch.setattr("vaylix_audit._log.DIGEST_EVERY_BYTES", 1600)
    system = MemoryFileSystem()
    append(open_log(system), RECORDS)
    system.kill()
    return system


def open_log(
    system: MemoryFileSystem, signer: HmacSigner | None = None, expected: ChainHead | None = None
) -> AuditLog:
    signer = signer or HmacSigner(KEY)
    return AuditLog.open(PATH, signer=signer, expected=expected, file_system=system)


def append(log: AuditLog, count: int, event: AuditEvent = EVENT) -> None:
    for _ in range(count):
        log.append([event])
        log.checkpoint()


def work_of_open(system: MemoryFileSystem, records: int = RECORDS) -> int:
    signer = CountingSigner(KEY)
    assert open_log(system, signer).head.sequence == records
    system.kill()
    return signer.verified


def edit(system: MemoryFileSystem, path: Path, change: Callable[[bytes], bytes]) -> None:
    system.overwrite(path, change(system.content(path)))


def test_a_digest_follows_each_mib() -> None:
    system = MemoryFileSystem()
    log = open_log(system)
    large = AuditEvent(event_type="x" * 100_000, timestamp_ms=1)
    append(log, 10, large)
    assert DIGEST not in system.paths()
    append(log, 1, large)
    first = system.content(DIGEST)
    append(log, 10, large)
    assert system.content(DIGEST) == first
    append(log, 1, large)
    assert system.content(DIGEST) != first


@pytest.mark.parametrize("end", [MemoryFileSystem.kill, MemoryFileSystem.power_cut])
def test_open_verifies_only_the_end_after_each_crash(
    system: MemoryFileSystem, end: Callable[[MemoryFileSystem], None]
) -> None:
    for round_number in range(2, 5):
        append(open_log(system), RECORDS)
        end(system)
        assert work_of_open(system, round_number * RECORDS) <= QUICK


def test_check_log_verifies_everything(system: MemoryFileSystem) -> None:
    signer = CountingSigner(KEY)
    check_log(PATH, signer=signer, file_system=system)
    assert signer.verified == 1 + RECORDS


def test_the_file_after_a_rotation_gets_its_own_digest(system: MemoryFileSystem) -> None:
    open_log(system).rotate()
    system.kill()
    with open_log(system) as log:
        append(log, RECORDS)
        log.rotate()
        append(log, RECORDS)
    assert work_of_open(system, 3 * RECORDS) <= QUICK


@pytest.mark.parametrize("path", [PATH, CHECKPOINTS], ids=lambda path: path.name)
@pytest.mark.parametrize(
    "damage",
    [lambda old: old[:-1], lambda old: old[:-1] + bytes(9), lambda old: old + b'{"cut'],
    ids=["no newline", "zeros", "torn"],
)
def test_a_repaired_end_is_covered_by_the_next_digest(
    system: MemoryFileSystem, path: Path, damage: Callable[[bytes], bytes]
) -> None:
    edit(system, path, damage)
    signer = CountingSigner(KEY)
    with open_log(system, signer) as log:
        assert signer.verified <= QUICK
        append(log, RECORDS)
    assert work_of_open(system, 2 * RECORDS) <= QUICK


@pytest.mark.parametrize(
    "damage",
    [
        None,
        lambda _: b"",
        lambda old: old[:40],
        lambda old: bytes(len(old)),
        lambda old: old[:-11] + b'00000000"}\n',
        lambda old: old.replace(b'bytes":', b'bytes":9'),
        lambda old: old.replace(b'version":1', b'version":2'),
    ],
    ids=["lost", "empty", "cut", "zeros", "signature", "length", "version"],
)
def test_a_lost_or_damaged_digest_costs_one_full_verification(
    system: MemoryFileSystem, damage: Callable[[bytes], bytes] | None
) -> None:
    if damage is None:
        system.remove(DIGEST)
    else:
        edit(system, DIGEST, damage)
    assert work_of_open(system) > RECORDS
    assert work_of_open(system) <= QUICK


def test_a_digest_by_another_key_hides_no_change(system: MemoryFileSystem) -> None:
    edit(system, PATH, lambda old: old.replace(b"auth", b"AUTH", 1))
    # The forger has the right hashes, but not the key.
    digest = Digest()
    digest.log.update(system.content(PATH))
    digest.checkpoints.update(system.content(CHECKPOINTS))
    size = len(system.content(CHECKPOINTS))
    write_digest(digest, size, PATH, HmacSigner(b"x" * 32), system)
    with pytest.raises(BrokenChainError, match="line 1: event hash mismatch"):
        open_log(system)
    write_digest(digest, size, PATH, HmacSigner(KEY), system)
    assert work_of_open(system) <= QUICK


def test_a_forged_checkpoint_that_keeps_a_checksum_is_found(system: MemoryFileSystem) -> None:
    """With a mere checksum, the digest of one log could vouch for the checkpoints of another."""
    genuine = system.content(CHECKPOINTS)
    at = len(genuine) // 2
    # Adding its generator polynomial does not change a CRC-32.
    window = int.from_bytes(genuine[at : at + 5], "little") ^ 0x1_DB71_0641
    forged = genuine[:at] + window.to_bytes(5, "little") + genuine[at + 5 :]
    assert zlib.crc32(forged) == zlib.crc32(genuine)
    system.overwrite(CHECKPOINTS, forged)
    with pytest.raises(CheckpointError):
        open_log(system)


def test_a_change_while_the_log_is_open_enters_no_digest(system: MemoryFileSystem) -> None:
    with open_log(system) as log:
        log.append([AuditEvent(event_type="mine", timestamp_ms=1)])
        file = system.open_to_read(PATH)
        file.write_at(system.content(PATH).index(b"mine"), b"MINE")
        append(log, RECORDS)
    with pytest.raises(BrokenChainError, match=f"line {RECORDS + 1}: event hash mismatch"):
        open_log(system)


def verdict(contents: dict[Path, bytes]) -> object:
    system = MemoryFileSystem()
    for path, content in contents.items():
        system.overwrite(path, content)
    try:
        return open_log(system).report
    except AuditError as error:
        return type(error), str(error)


@pytest.mark.parametrize("path", [PATH, CHECKPOINTS], ids=lambda path: path.name)
@pytest.mark.parametrize(
    "step", [1499, pytest.param(17, marks=[pytest.mark.long, pytest.mark.exhaustive])]
)
def test_a_changed_byte_or_a_cut_has_the_same_result_as_without_a_digest(
    system: MemoryFileSystem, path: Path, step: int
) -> None:
    files = {name: system.content(name) for name in (PATH, CHECKPOINTS)}
    whole = files[path]
    for at in range(0, len(whole), step):
        for damaged in (whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :], whole[:at]):
            without = {**files, path: damaged}
            assert verdict({**without, DIGEST: system.content(DIGEST)}) == verdict(without), at


def test_an_expected_record_is_compared_also_if_the_digest_covers_it(
    system: MemoryFileSystem,
) -> None:
    with open_log(system) as log:
        known = log.head
        append(log, RECORDS)
    open_log(system, expected=known).close()
    with pytest.raises(LostRecordsError, match="holds another"):
        open_log(system, expected=ChainHead(known.sequence, "0" * 64, known.size_bytes))


def test_a_digest_does_not_replace_a_former_key(system: MemoryFileSystem) -> None:
    with open_log(system, HmacSigner(b"n" * 32, former_keys=[KEY])) as log:
        append(log, RECORDS)
    with pytest.raises(CheckpointError, match="checkpoint 1 has a wrong signature"):
        open_log(system, HmacSigner(b"n" * 32))


def test_the_log_continues_if_its_digest_cannot_be_written(system: MemoryFileSystem) -> None:
    system.open_locked(DIGEST.with_name(DIGEST.name + ".tmp"))
    with open_log(system) as log:
        append(log, RECORDS)
    assert RECORDS < work_of_open(system, 2 * RECORDS) <= RECORDS + QUICK
