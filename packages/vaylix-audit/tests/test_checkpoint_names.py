"""Logs in one directory whose names differ only in their suffix."""

import shutil
from contextlib import closing

import pytest

from vaylix_audit import (
    AuditEvent,
    AuditLog,
    HmacSigner,
    RealFileSystem,
    check_log,
    checkpoints_path,
    read_records,
)
from vaylix_audit.errors import LostRecordsError

SIGNER = HmacSigner(bytes(32))


def write_and_rotate(path):
    event = AuditEvent(event_type=path.name, timestamp_ms=1)
    with AuditLog.open(path, signer=SIGNER) as log:
        assert log.report.messages() == ()
        log.append([event])
        log.rotate()
        log.append([event])


@pytest.fixture
def logs(tmp_path):
    return tmp_path / "audit.log.n1", tmp_path / "audit.log.n2"


def test_each_log_has_its_own_records_and_checkpoints(logs):
    for path in logs * 2:
        write_and_rotate(path)
    for path in logs:
        assert check_log(path, signer=SIGNER).checkpoint.head.sequence == 4
        assert [each.event.event_type for each in read_records(path, count=9)] == [path.name] * 4


@pytest.mark.parametrize("deleted", [0, 1])
def test_the_deletion_of_either_log_is_detected(logs, deleted):
    for path in logs:
        write_and_rotate(path)
    logs[deleted].unlink()
    write_and_rotate(logs[1 - deleted])
    with pytest.raises(LostRecordsError):
        write_and_rotate(logs[deleted])


def test_the_first_log_keeps_the_file_that_earlier_releases_use(logs, tmp_path):
    write_and_rotate(logs[0])
    (tmp_path / "audit.log.checkpoints.owner").unlink()
    for path in logs:
        write_and_rotate(path)
    assert checkpoints_path(logs[0]).name == "audit.log.checkpoints"


@pytest.mark.parametrize("move", [shutil.move, shutil.copy])
def test_a_log_keeps_its_checkpoints_under_another_suffix(logs, move):
    write_and_rotate(logs[0])
    move(*logs)
    write_and_rotate(logs[1])
    assert checkpoints_path(logs[1]).name == "audit.log.checkpoints"


def test_a_log_opens_while_another_claims_the_checkpoints(logs, tmp_path):
    with closing(RealFileSystem().open_locked(tmp_path / "audit.log.checkpoints.owner")):
        write_and_rotate(logs[1])
    assert checkpoints_path(logs[1]).name == "audit.log.n2-checkpoints"
