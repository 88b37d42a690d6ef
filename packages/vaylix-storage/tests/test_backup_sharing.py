"""Backup files beside other processes, which write, replace or own them."""

import errno
import fcntl
import os

import pytest

from vaylix_storage import RealVfs
from vaylix_storage.errors import BackupFileError, BackupFormatError, BackupVerificationError
from vaylix_storage.logical_backup import (
    BackupDirectory,
    BackupEntry,
    BackupHeader,
    DocumentWriter,
    EntryLimits,
    _document,
)

LIMITS = EntryLimits(100, 100_000)


def begin(path, value=b"v", count=1):
    """Return a file that has all but its commit, as another node would have, and its sidecar."""
    writer = DocumentWriter(BackupHeader(created_at_ms=1, source_sequence=1))
    entries = [BackupEntry(b"%03d" % number, value, None, 1) for number in range(count)]
    file = BackupDirectory(path, vfs=RealVfs()).create("a")
    file.append(writer.begin() + writer.feed(entries) + writer.end())
    return file, writer.sidecar()


def write(path, value=b"v", count=1):
    file, sidecar = begin(path, value, count)
    file.commit(sidecar)
    return sidecar


def test_a_second_writer_of_a_name_is_refused_and_spoils_nothing(tmp_path):
    file, sidecar = begin(tmp_path)
    with pytest.raises(BackupFileError, match="under way"):
        begin(tmp_path, b"other")
    file.commit(sidecar)
    assert BackupDirectory(tmp_path, vfs=RealVfs()).verify("a", 0).sha256 == sidecar.sha256
    assert {path.name for path in tmp_path.iterdir()} == {"a", "a.manifest.json"}


def test_the_files_of_a_killed_writer_hinder_no_other(tmp_path):
    file, _ = begin(tmp_path)
    left = list(tmp_path.iterdir())
    file.abandon()
    for path in left:
        path.touch()
    write(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"a", "a.manifest.json"}


def test_a_file_system_without_locks_takes_dumps(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    write(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"a", "a.manifest.json"}


def test_a_removal_spares_the_dump_that_takes_the_name(tmp_path):
    directory, old = BackupDirectory(tmp_path, vfs=RealVfs()), write(tmp_path)
    file, new = begin(tmp_path, b"new")
    assert not directory.remove("a", old)
    file.commit(new)
    assert not directory.remove("a", old)
    assert directory.remove("a", new)
    assert not list(tmp_path.iterdir())


def test_a_dump_that_changes_after_its_check_gives_no_commit(tmp_path):
    directory = BackupDirectory(tmp_path, vfs=RealVfs())
    write(tmp_path, b"a" * 100_000, 12)
    dump = directory.read_in_blocks("a", 0, LIMITS)
    assert sum(map(len, dump.chunks())) == 12
    write(tmp_path, b"b" * 100_000, 12)
    with pytest.raises(BackupVerificationError, match="changed while it was read"):
        list(dump.batches(bytes(16)))
    os.truncate(tmp_path / "a", 1_500_000)
    with pytest.raises(BackupFormatError, match="no proper end"):
        directory.read_in_blocks("a", 0, LIMITS)


@pytest.mark.parametrize("change", ["a value", "shorter", "longer"])
def test_no_entry_of_a_block_that_has_changed_after_the_check_is_read(tmp_path, change):
    write(tmp_path, bytes(3000), 500)
    dump = BackupDirectory(tmp_path, vfs=RealVfs()).read_in_blocks("a", 0, LIMITS)
    data = (tmp_path / "a").read_bytes()
    changed = {
        "a value": data.replace(b'"250","value_base64":"A', b'"250","value_base64":"B'),
        "shorter": data[: 16 * 64 * 1024],
        "longer": data + b" " * 100_000,
    }
    (tmp_path / "a").write_bytes(changed[change])
    values = set()
    with pytest.raises(BackupVerificationError, match="/a: the dump has changed"):  # noqa: PT012
        for chunk in dump.chunks():
            values.update(entry.value for entry in chunk)
    assert values == {bytes(3000)}


def test_a_restore_computes_the_checksum_once(tmp_path, monkeypatch):
    size_bytes, hashed = write(tmp_path, bytes(3000), 500).byte_len, []
    add = _document.ContentChecksum.add
    monkeypatch.setattr(
        _document.ContentChecksum, "add", lambda *of: hashed.append(len(of[1])) or add(*of)
    )
    dump = BackupDirectory(tmp_path, vfs=RealVfs()).read_in_blocks("a", 0, LIMITS)
    assert list(dump.batches(bytes(16)))
    assert 0.99 * size_bytes < sum(hashed) <= size_bytes


def test_the_first_live_entry_beyond_a_limit_is_named_by_its_place_in_the_dump(tmp_path):
    entries = [BackupEntry(b"%03d" % number, bytes(3000), None, 1) for number in range(500)]
    entries[299] = BackupEntry(b"299", bytes(3001), 7, 1)
    entries[300] = BackupEntry(b"300", bytes(3001), 8, 1)
    writer = DocumentWriter(BackupHeader(created_at_ms=1, source_sequence=1))
    directory, limits = BackupDirectory(tmp_path, vfs=RealVfs()), EntryLimits(3, 3000)
    directory.write("a", writer, [writer.begin(), writer.feed(entries), writer.end()])
    for verify in (directory.verify, directory.verify_in_blocks):
        with pytest.raises(BackupFormatError, match="entry 300: key '300'"):
            verify("a", 7, limits)
        assert verify("a", 8, limits).entries == 498


def test_a_dump_that_may_not_be_read_is_named_with_a_remedy(tmp_path):
    class Refusing(RealVfs):
        def open(self, path):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))

    write(tmp_path)
    with pytest.raises(BackupFileError) as failure:
        BackupDirectory(tmp_path, vfs=Refusing()).read_checked("a")
    assert f"{tmp_path / 'a'}; give user {os.geteuid()}" in failure.value.message
