"""Backup files: the path sandbox, whole files only, and what a crash leaves.

The crash tests stop the process before, and fail, each call of a backup that is written where there
is none and over an older one, with every part of the un-synced bytes and names surviving.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias, cast

import pytest

from vaylix_storage import File, RealVfs
from vaylix_storage.errors import (
    BackupFileError,
    BackupFormatError,
    BackupNameError,
    BackupPathError,
    BackupVerificationError,
)
from vaylix_storage.logical_backup import (
    BackupDirectory,
    BackupEntry,
    BackupHeader,
    DocumentWriter,
    list_backups,
    parse_document,
)
from vaylix_storage.testing import MemoryVfs, SimulatedCrash, Survival, counting_random_bytes


def document(value: bytes = b"v", count: int = 3) -> tuple[DocumentWriter, list[bytes]]:
    writer = DocumentWriter(BackupHeader(created_at_ms=1, source_sequence=7))
    entries = [BackupEntry(b"k%d" % n, value, None, 1) for n in range(count)]
    return writer, [
        writer.begin(),
        writer.feed(entries[:1]),
        writer.feed(entries[1:]),
        writer.end(),
    ]


def everything_below(path: Path) -> list[str]:
    return sorted(str(found.relative_to(path)) for found in path.rglob("*"))


@pytest.fixture
def base(tmp_path: Path) -> Path:
    return tmp_path / "data" / "backups"


@pytest.fixture
def directory(base: Path) -> BackupDirectory:
    return BackupDirectory(base, vfs=RealVfs())


def test_a_dump_and_its_sidecar_are_written_and_read_back(
    directory: BackupDirectory, base: Path
) -> None:
    writer, chunks = document()
    assert directory.write("daily/x.json", writer, chunks) == base / "daily" / "x.json"
    assert everything_below(base) == ["daily", "daily/x.json", "daily/x.json.manifest.json"]
    assert (base / "daily/x.json").read_bytes() == b"".join(chunks)
    assert (base / "daily/x.json.manifest.json").read_bytes() == writer.sidecar().encode()
    for text in ("daily/x.json", str(base / "daily/x.json"), "./daily//x.json"):
        assert len(directory.read_checked(text).entries) == 3
        assert directory.verify(text, 0).entry_count == 3
    assert {path.stat().st_mode & 0o777 for path in base.rglob("*.json")} == {0o600}


@pytest.mark.parametrize(
    "text", ["", ".", "./", "..", "../x.json", "a/../x.json", "a/..", "/..", "x\0y"]
)
def test_bad_paths_are_refused_before_the_file_system_is_touched(
    directory: BackupDirectory, tmp_path: Path, text: str
) -> None:
    refused: list[Callable[[str], object]] = [
        directory.create,
        directory.read_checked,
        directory.resolve_for_writing,
        lambda text: directory.verify(text, 0),
    ]
    for use in refused:
        with pytest.raises(BackupPathError) as refusal:
            use(text)
        assert refusal.value.code == "SRV-027"
        assert refusal.value.message == (
            f"backup path is outside the configured backup directory: {text}"
        )
    assert everything_below(tmp_path) == []


@pytest.mark.parametrize("text", ["c.manifest.json", "new/c.manifest.json", ".manifest.json"])
def test_no_dump_gets_the_name_of_a_sidecar(
    directory: BackupDirectory, base: Path, text: str
) -> None:
    """The next backup of `c` would put its sidecar in the place of that dump."""
    writer, chunks = document()
    with pytest.raises(BackupNameError, match="is kept for the manifest of a backup"):
        directory.write(text, writer, chunks)
    assert not base.exists()
    directory.write("manifest.json", *document())
    directory.write("c.manifest.json.gz", *document())


def test_no_directory_is_made_outside(directory: BackupDirectory, tmp_path: Path) -> None:
    for outside in (tmp_path / "else/where/x.json", tmp_path / "data/backups-2/x.json", Path("/")):
        with pytest.raises(BackupPathError):
            directory.create(str(outside))
    assert everything_below(tmp_path) == []


def test_links_do_not_lead_outside(directory: BackupDirectory, base: Path, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "x.json").write_bytes(b"secret")
    base.mkdir(parents=True)
    (base / "link").symlink_to(outside)
    (base / "dangling").symlink_to(tmp_path / "nowhere")
    (base / "file.json").symlink_to(outside / "x.json")
    (base / "new.json.manifest.json").symlink_to(outside / "x.json")
    before = everything_below(tmp_path)
    for text in ("link/y.json", "link/a/y.json", "dangling/y.json", "dangling", "file.json"):
        with pytest.raises(BackupPathError):
            directory.create(text)
    with pytest.raises(BackupPathError):
        directory.create("new.json")
    for text in ("link/x.json", "file.json"):
        with pytest.raises(BackupPathError):
            directory.read_checked(text)
    assert everything_below(tmp_path) == before
    assert (outside / "x.json").read_bytes() == b"secret"


def test_a_sidecar_that_is_a_link_to_the_outside_is_not_read(
    directory: BackupDirectory, base: Path, tmp_path: Path
) -> None:
    directory.write("x.json", *document())
    (base / "x.json.manifest.json").rename(tmp_path / "m.json")
    (base / "x.json.manifest.json").symlink_to(tmp_path / "m.json")
    with pytest.raises(BackupPathError):
        directory.verify("x.json", 0)


def test_links_inside_are_followed_when_reading(directory: BackupDirectory, base: Path) -> None:
    directory.write("2026/x.json", *document())
    (base / "latest.json").symlink_to("2026/x.json")
    assert directory.verify("latest.json", 0).entries == 3


def test_the_backup_directory_itself_may_be_reached_through_a_link(
    base: Path, tmp_path: Path
) -> None:
    volume = tmp_path / "volume"
    volume.mkdir()
    base.parent.mkdir()
    base.symlink_to(volume)
    directory = BackupDirectory(base, vfs=RealVfs())
    assert directory.write(str(base / "x.json"), *document()) == volume / "x.json"
    assert directory.verify(str(volume / "x.json"), 0).entries == 3


def test_missing_files_are_reported_as_such(directory: BackupDirectory, base: Path) -> None:
    for text in ("x.json", "a/b/c.json"):
        with pytest.raises(BackupFileError) as missing:
            directory.read_checked(text)
        assert missing.value.code == "SRV-004"
        assert missing.value.message == (
            "filesystem I/O failed: No such file or directory (os error 2)"
        )
    directory.write("x.json", *document())
    (base / "x.json.manifest.json").unlink()
    assert len(directory.read_checked("x.json").entries) == 3
    with pytest.raises(BackupFileError):
        directory.verify("x.json", 0)


def test_what_is_no_file_is_neither_read_nor_replaced(
    directory: BackupDirectory, base: Path
) -> None:
    base.mkdir(parents=True)
    os.mkfifo(base / "pipe")
    (base / "directory").mkdir()
    (base / "x.json.manifest.json").mkdir()
    for text in ("pipe", "directory"):
        with pytest.raises(BackupFileError, match="not a regular file"):
            directory.read_checked(text)
    for text in ("pipe", "directory", "x.json"):
        with pytest.raises(BackupFileError, match="not a regular file"):
            directory.create(text)
    with pytest.raises(BackupFileError):
        directory.create("n" * 300)


def test_a_dump_that_is_not_utf8_is_a_file_error(directory: BackupDirectory, base: Path) -> None:
    base.mkdir(parents=True)
    (base / "x.json").write_bytes(b'{"version":2,"x":"\xff"}')
    with pytest.raises(BackupFileError, match="UTF-8"):
        directory.read_checked("x.json")


def test_a_sidecar_that_is_there_must_match(directory: BackupDirectory, base: Path) -> None:
    writer, chunks = document()
    directory.write("x.json", writer, chunks)
    (base / "x.json").write_bytes(b"".join(chunks).replace(b"k1", b"k9"))
    with pytest.raises(BackupVerificationError, match=r"x\.json: .*does not match"):
        directory.read_checked("x.json")
    with pytest.raises(BackupVerificationError, match=r"x\.json: .*does not match"):
        directory.verify("x.json", 0)
    (base / "x.json.manifest.json").write_bytes(b"{")
    with pytest.raises(BackupVerificationError, match=r"x\.json: "):
        directory.read_checked("x.json")
    (base / "x.json").write_bytes(b"{}")
    with pytest.raises(BackupFormatError, match=r"x\.json: "):
        directory.read_checked("x.json")


def test_two_backups_to_one_file_do_not_mix(directory: BackupDirectory, base: Path) -> None:
    writer, chunks = document()
    first = directory.create("x.json")
    for text in ("x.json", "./x.json"):
        with pytest.raises(BackupFileError, match="under way"):
            directory.create(text)
    other = directory.create("y.json")
    other.abandon()
    other.abandon()
    for chunk in chunks:
        first.append(chunk)
    first.commit(writer.sidecar())
    directory.create("x.json").abandon()
    assert everything_below(base) == ["x.json", "x.json.manifest.json"]


def test_leftovers_of_a_crash_are_removed_by_the_next_backup(
    directory: BackupDirectory, base: Path
) -> None:
    base.mkdir(parents=True)
    kept = ["other.json.0123456789abcdef.tmp", "x.json.bak", "x.json.tmp"]
    for name in (*kept, "x.json.0123456789abcdef.tmp", "x.json.manifest.json.0123456789abcdef.tmp"):
        (base / name).write_bytes(b"")
    directory.write("x.json", *document())
    assert everything_below(base) == [*kept[:1], "x.json", kept[1], "x.json.manifest.json", kept[2]]


# Crashes

BASE = Path("/data/backups")
DUMP = BASE / "x.json"
SIDECAR = BASE / "x.json.manifest.json"
Contents: TypeAlias = tuple[bytes | None, bytes | None]
SURVIVALS = [(data, names) for data in Survival for names in Survival]


def back_up(vfs: MemoryVfs, value: bytes) -> None:
    # Short chunks, so that a dump spans several sectors and writes.
    writer, chunks = document(value * 600, 3)
    directory = BackupDirectory(BASE, vfs=vfs, random_bytes=counting_random_bytes(vfs.generation))
    directory.write("x.json", writer, chunks)


def expected_contents(value: bytes) -> tuple[bytes, bytes]:
    writer, chunks = document(value * 600, 3)
    return b"".join(chunks), writer.sidecar().encode()


def found_contents(vfs: MemoryVfs) -> Contents:
    dump, sidecar = (vfs.content(path) if vfs.exists(path) else None for path in (DUMP, SIDECAR))
    return dump, sidecar


def disk(disk_type: type[MemoryVfs] = MemoryVfs, *, with_old: bool) -> MemoryVfs:
    vfs = disk_type()
    if with_old:
        back_up(vfs, b"old")
    else:
        vfs.make_directory(BASE)
    return vfs


def calls_of(*, with_old: bool) -> range:
    vfs = disk(with_old=with_old)
    before = vfs.call_count
    back_up(vfs, b"new")
    return range(before + 1, vfs.call_count + 1)


def allowed(*, with_old: bool) -> list[Contents]:
    old: Contents = expected_contents(b"old") if with_old else (None, None)
    new = expected_contents(b"new")
    return [old, (old[0], None), (new[0], None), new]


def crash_everywhere(disk_type: type[MemoryVfs], *, with_old: bool) -> set[Contents]:
    """Crash before each call, then cut the power; check and return what was found."""
    seen: set[Contents] = set()
    for call in calls_of(with_old=with_old):
        for data, names in SURVIVALS:
            vfs = disk(disk_type, with_old=with_old)
            vfs.crash_at(call)
            with suppress(SimulatedCrash):
                back_up(vfs, b"new")
            vfs.power_cut(data, names)
            found = found_contents(vfs)
            assert found in allowed(with_old=with_old), (call, data, names)
            seen.add(found)
            back_up(vfs, b"new")
            assert found_contents(vfs) == expected_contents(b"new")
            assert vfs.list_directory(BASE) == [DUMP.name, SIDECAR.name]
    return seen


@pytest.mark.medium
@pytest.mark.parametrize("with_old", [False, True])
def test_a_crash_leaves_the_old_dump_or_the_new_one_and_no_foreign_sidecar(
    *, with_old: bool
) -> None:
    seen = crash_everywhere(MemoryVfs, with_old=with_old)
    # Everything but the end: that needs a power cut after the last call.
    assert seen >= set(allowed(with_old=with_old)[:3])


class SkipsDirectorySync(MemoryVfs):
    def sync_directory(self, path: Path) -> None:
        del path
        self.count_call(self.generation)


class UnsyncedFile:
    def __init__(self, file: File) -> None:
        self.file = file

    def __getattr__(self, name: str) -> object:
        return getattr(self.file, name)

    def sync(self) -> None:
        pass


class SkipsFileSync(MemoryVfs):
    def create(self, path: Path) -> File:
        return cast("File", UnsyncedFile(super().create(path)))


@pytest.mark.parametrize("planted", [SkipsDirectorySync, SkipsFileSync])
def test_a_missing_sync_would_be_found(planted: type[MemoryVfs]) -> None:
    with pytest.raises(AssertionError):
        crash_everywhere(planted, with_old=True)


@pytest.mark.parametrize("with_old", [False, True])
def test_a_failed_call_is_reported_and_leaves_a_whole_file(*, with_old: bool) -> None:
    for call in calls_of(with_old=with_old):
        vfs = disk(with_old=with_old)
        vfs.fail_at(call)
        with pytest.raises(BackupFileError):
            back_up(vfs, b"new")
        assert found_contents(vfs) in allowed(with_old=with_old)
        assert set(vfs.list_directory(BASE)) <= {DUMP.name, SIDECAR.name}
        vfs.power_cut()
        assert found_contents(vfs) in allowed(with_old=with_old), call


def test_a_finished_backup_survives_a_power_cut() -> None:
    for data, names in SURVIVALS:
        vfs = disk(with_old=True)
        back_up(vfs, b"new")
        vfs.power_cut(data, names)
        assert found_contents(vfs) == expected_contents(b"new")


def test_what_a_crash_between_dump_and_sidecar_leaves_can_be_restored_but_not_verified() -> None:
    vfs = disk(with_old=True)
    vfs.crash_at(calls_of(with_old=True)[-2])
    with pytest.raises(SimulatedCrash):
        back_up(vfs, b"new")
    vfs.power_cut()
    assert found_contents(vfs) == (expected_contents(b"new")[0], None)
    directory = BackupDirectory(BASE, vfs=vfs)
    assert directory.read_checked("x.json") == parse_document(expected_contents(b"new")[0])
    with pytest.raises(BackupFileError) as missing:
        directory.verify("x.json", 0)
    assert missing.value.code == "SRV-004"
    assert missing.value.path == SIDECAR


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a/" * 16_000 + "x.json", "is too long for a file"),
        ("x.json.0123456789abcdef.tmp", "is kept for unfinished backups"),
    ],
)
def test_paths_that_are_too_long_or_that_the_next_backup_would_delete_are_refused(
    directory: BackupDirectory, base: Path, text: str, reason: str
) -> None:
    with pytest.raises(BackupNameError, match=reason):
        directory.create(text)
    assert not base.exists()


def test_a_listing_leaves_out_what_belongs_to_another_user(tmp_path: Path) -> None:
    class Guarded(RealVfs):
        """Root may read anything, so the refusals are simulated."""

        def list_directory(self, path):
            return super().list_directory(self._check(path))

        def open(self, path):
            return super().open(self._check(path))

        def _check(self, path):
            if path.name in {"lost+found", "foreign.json"} or path.name.startswith("own.json."):
                raise PermissionError(path)
            return path

    for name in ("lost+found", "daily"):
        (tmp_path / name).mkdir()
    for name in ("daily/own.json", "foreign.json"):
        (tmp_path / name).touch()
    listed = list_backups(tmp_path, Guarded())
    assert [(each.name, each.sidecar) for each in listed] == [("daily/own.json", None)]
    with pytest.raises(PermissionError):
        list_backups(tmp_path / "lost+found", Guarded())
