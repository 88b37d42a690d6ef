"""Subclasses that were written against an earlier release keep working."""

import pytest

from vaylix_audit import AuditEvent, AuditLog, HmacSigner, read_records

SIGNER = HmacSigner(b"k" * 32)


class WithPath(AuditLog):
    def __init__(self, path, file, checkpoints, report, checkpoint_every):
        assert path.name == "audit.log"
        super().__init__(
            path=path,
            file=file,
            checkpoints=checkpoints,
            report=report,
            checkpoint_every=checkpoint_every,
        )


class WithSite(AuditLog):
    def __init__(self, site, file, checkpoints, report, checkpoint_every):
        super().__init__(
            site=site,
            file=file,
            checkpoints=checkpoints,
            report=report,
            checkpoint_every=checkpoint_every,
        )


@pytest.mark.parametrize("subclass", [WithPath, WithSite])
def test_a_subclass_with_its_own_constructor_appends_and_rotates(subclass, tmp_path):
    path = tmp_path / "audit.log"
    with subclass.open(path, signer=SIGNER) as log:
        assert (type(log), log.path) == (subclass, path)
        written = log.append([AuditEvent(event_type="auth", timestamp_ms=1)])
        log.rotate()
        written += log.append([AuditEvent(event_type="auth", timestamp_ms=2)])
    assert tuple(read_records(path, count=2)) == written
    with subclass.open(path, signer=SIGNER) as log:
        assert log.head.sequence == 2


def test_the_constructor_requires_the_opened_files(tmp_path):
    with pytest.raises(TypeError, match=r"use AuditLog\.open"):
        AuditLog(tmp_path / "audit.log")
