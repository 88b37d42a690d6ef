"""A log closes only its own file descriptors."""

import errno
import os
from contextlib import ExitStack

import pytest

from vaylix_audit import AuditEvent, AuditLog, HmacSigner, RealFileSystem
from vaylix_audit.errors import AuditLogFailedError


def test_a_close_after_a_failed_rotation_leaves_other_files_open(tmp_path, monkeypatch):
    path, open_locked = tmp_path / "audit.log", RealFileSystem.open_locked

    def refuse_new_log(file_system, name):
        if name == path:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return open_locked(file_system, name)

    log = AuditLog.open(path, signer=HmacSigner(bytes(32)))
    log.append([AuditEvent(event_type="login", timestamp_ms=1)])
    monkeypatch.setattr(RealFileSystem, "open_locked", refuse_new_log)
    with pytest.raises(AuditLogFailedError):
        log.rotate()
    with ExitStack() as stack:
        # These get the numbers that the rotation has freed.
        others = [stack.enter_context((tmp_path / name).open("wb", 0)) for name in "abcd"]
        log.close()
        assert [file.write(b"data") for file in others] == [4] * 4
