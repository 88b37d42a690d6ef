"""Rotation: finished files stay, and the chain continues in a new one. Crashes: see test_crash."""

from __future__ import annotations

import pytest

from vaylix_audit import (
    GENESIS,
    AuditEvent,
    AuditLog,
    ChainHead,
    HmacSigner,
    finished_logs,
    read_records,
    verify_file,
)
from vaylix_audit.errors import LostRecordsError

SIGNER = HmacSigner(b"k" * 32)


def append(log, count):
    log.append([AuditEvent(event_type="auth", timestamp_ms=number) for number in range(count)])


def test_the_chain_runs_on_across_files(tmp_path):
    path = tmp_path / "audit.log"
    with AuditLog.open(path, signer=SIGNER) as log:
        append(log, 3)
        first = log.rotate()
        append(log, 2)
        second = log.rotate()
        assert log.head.sequence == 5
        append(log, 1)
    assert finished_logs(path) == [first, second]
    assert first.name == "audit-000000000003.log"
    base, counts = GENESIS, []
    for file in (first, second, path):
        report = verify_file(file, base=base)
        assert report.problem is None
        counts.append(report.head.sequence - base.sequence)
        base = ChainHead(report.head.sequence, report.head.event_hash, 0)
    assert counts == [3, 2, 1]
    assert verify_file(second).problem.reason == "expected sequence 1, found 4"
    with AuditLog.open(path, signer=SIGNER) as log:
        assert log.head.sequence == 6


def test_an_earlier_head_is_covered_by_the_new_file(tmp_path):
    path = tmp_path / "audit.log"
    with AuditLog.open(path, signer=SIGNER) as log:
        append(log, 2)
        earlier = log.head
        append(log, 1)
        last = log.head
        log.rotate()
        append(log, 1)
    for expected in (GENESIS, earlier, last):
        AuditLog.open(path, signer=SIGNER, expected=expected).close()
    forged = ChainHead(last.sequence, "0" * 64, last.size_bytes)
    with pytest.raises(LostRecordsError, match="record 3 is known"):
        AuditLog.open(path, signer=SIGNER, expected=forged)


def test_a_lost_file_after_a_rotation_is_noticed(tmp_path):
    path = tmp_path / "audit.log"
    with AuditLog.open(path, signer=SIGNER) as log:
        append(log, 2)
        log.rotate()
        append(log, 2)
    path.unlink()
    with pytest.raises(LostRecordsError, match="record 4 has a signed checkpoint"):
        AuditLog.open(path, signer=SIGNER)


@pytest.mark.parametrize("size", [10, 3000])
def test_records_are_found_by_their_numbers(tmp_path, size):
    path = tmp_path / "audit.log"
    with AuditLog.open(path, signer=SIGNER) as log:
        assert read_records(path, count=5) == []
        for _ in range(4):
            log.append([AuditEvent(event_type="x" * size, timestamp_ms=n) for n in range(100)])
            log.rotate()
        assert [record.sequence for record in read_records(path, count=3)] == [398, 399, 400]
        append(log, 50)
        for after, count, expected in (
            (None, 3, range(448, 451)),
            (None, 60, range(391, 451)),
            (0, 2, range(1, 3)),
            (98, 4, range(99, 103)),
            (250, 1, range(251, 252)),
            (449, 10, range(450, 451)),
            (450, 10, range(0)),
        ):
            found = read_records(path, after=after, count=count)
            assert [record.sequence for record in found] == list(expected)
