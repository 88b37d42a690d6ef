"""The locks on NFS, as far as `support.nfs` can imitate it."""

import errno
import fcntl
import os
import shutil
import stat
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support import nfs
from support.processes import FORMAT_3, failure, vaylix
from vaylix_audit import AuditLog, HmacSigner
from vaylix_audit.errors import AuditLogInUseError
from vaylix_node._forks import ForkSafeVfs
from vaylix_server.testing import ServerProcess, free_ports, serve_in_memory
from vaylix_storage import Engine, FileKeyProvider, RealVfs, Store
from vaylix_storage.errors import DirectoryLockedError, FileSystemError, LogPoisonedError
from vaylix_storage.format3 import MigrationOutcome, migrate
from vaylix_storage.offline.pitr import Point, RestoreOptions, restore
from vaylix_storage.offline.verify import verify_directory

VFS = RealVfs()


@pytest.fixture(params=[False, True], ids=["one machine", "separate machines"])
def on_nfs(request, monkeypatch):
    nfs.imitate(monkeypatch.setattr, separate_machines=request.param)


@pytest.fixture
def data(tmp_path):
    return store_at(tmp_path / "data", b"value")


def store_at(path, value):
    with Store.open(path) as store:
        store.set(b"k", value)
    return path


def value_at(path):
    with Store.open(path) as store:
        return store.get(b"k")


def key_of(path):
    return FileKeyProvider(path / "storage.key", vfs=VFS)


def verify(path):
    return verify_directory(path, vfs=VFS, provider=key_of(path))


def restore_to(target, source):
    restore(
        source,
        target,
        Point(sequence=2),
        vfs=VFS,
        provider=key_of(source),
        target_provider=key_of,
        options=RestoreOptions(now_ms=1, force=True),
    )


@contextmanager
def plain_writer(path):
    """Hold the locks of a server, by system calls alone."""
    with ExitStack() as stack:
        for name, flags in ((path, os.O_RDONLY), (path / "LOCK", os.O_RDWR)):
            descriptor = os.open(name, flags)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def fail_locks_of_files(monkeypatch, number):
    real_flock = fcntl.flock

    def flock(descriptor, operation):
        if not stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(number, os.strerror(number))
        real_flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.mark.usefixtures("on_nfs")
@pytest.mark.parametrize(("mode", "kind"), [("rb", fcntl.LOCK_EX), ("ab", fcntl.LOCK_SH)])
def test_the_imitation_refuses_a_lock_that_the_descriptor_does_not_allow(data, mode, kind):
    with (data / "LOCK").open(mode) as file, pytest.raises(OSError, match="Bad file descriptor"):
        fcntl.flock(file, kind)


@pytest.mark.usefixtures("on_nfs")
@pytest.mark.parametrize("writer", [Store.open, plain_writer])
def test_a_writer_keeps_out_writers_readers_and_restores(tmp_path, data, writer):
    other = store_at(tmp_path / "other", b"other")
    with writer(data):
        for use in (Store.open, verify, lambda path: restore_to(path, other)):
            with pytest.raises(DirectoryLockedError):
                use(data)
        with pytest.raises(BlockingIOError), plain_writer(data):
            pass
    assert value_at(data) == b"value"


@pytest.mark.usefixtures("on_nfs")
def test_a_reader_keeps_out_only_writers(data):
    lock = VFS.lock_shared(data / "LOCK")
    assert not verify(data).problems
    with pytest.raises(DirectoryLockedError):
        Store.open(data)
    with pytest.raises(BlockingIOError), plain_writer(data):
        pass
    lock.release()
    assert value_at(data) == b"value"


@pytest.mark.usefixtures("on_nfs")
def test_a_reader_needs_no_right_to_write(data, monkeypatch):
    real_open = os.open

    def open_read_only(path, flags, *mode):
        if flags & (os.O_ACCMODE | os.O_CREAT):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        return real_open(path, flags, *mode)

    monkeypatch.setattr(os, "open", open_read_only)
    assert not verify(data).problems


@pytest.mark.parametrize("number", [errno.ENOENT, errno.EACCES])
def test_a_reader_that_cannot_open_the_lock_file_locks_the_directory(data, monkeypatch, number):
    real_open = os.open

    def open_others(path, flags, *mode):
        if Path(path).name == "LOCK" and not flags & os.O_CREAT:
            raise OSError(number, os.strerror(number))
        return real_open(path, flags, *mode)

    nfs.imitate(monkeypatch.setattr)
    monkeypatch.setattr(os, "open", open_others)
    assert not verify(data).problems
    with Store.open(data), pytest.raises(DirectoryLockedError):
        verify(data)


def test_a_copy_of_hard_links_can_be_read_while_the_original_is_in_use(tmp_path, data):
    shutil.copytree(data, tmp_path / "copy", copy_function=os.link)
    with plain_writer(data):
        assert not verify(tmp_path / "copy").problems


def test_without_a_lock_service_a_directory_is_read_but_not_written(data, monkeypatch):
    fail_locks_of_files(monkeypatch, errno.ENOLCK)
    assert not verify(data).problems
    with pytest.raises(FileSystemError, match=os.strerror(errno.ENOLCK)):
        Store.open(data)


def test_a_refused_descriptor_means_neither_locked_nor_free(data, monkeypatch):
    fail_locks_of_files(monkeypatch, errno.EBADF)
    for use in (Store.open, verify):
        with pytest.raises(FileSystemError, match="Bad file descriptor"):
            use(data)
    with pytest.raises(OSError, match="Bad file descriptor"):
        VFS.hold_lock_file(data / "server.lock")


@pytest.mark.usefixtures("on_nfs")
@pytest.mark.parametrize("has_data", [False, True])
def test_a_restore_replaces_a_directory_with_a_lock_file(tmp_path, data, has_data):
    target = tmp_path / "target"
    if has_data:
        store_at(target, b"old")
    else:
        target.mkdir()
        (target / "LOCK").touch()
    restore_to(target, data)
    assert value_at(target) == b"value"


@pytest.mark.usefixtures("on_nfs")
def test_the_interrupted_migration_of_a_volume_is_completed(tmp_path):
    volume = tmp_path / "volume"
    shutil.copytree(FORMAT_3 / "b2_clean_stop_snapshot_only", volume)

    class Volume(RealVfs):
        def is_mount_point(self, path):
            return path == volume

    class Failing(Volume):
        def rename(self, source, target):
            if target == volume / "node.json":
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            super().rename(source, target)

    def run(vfs):
        return migrate(volume, vfs=vfs, provider_factory=key_of, sections=lambda _: [], now_ms=1)

    with pytest.raises(FileSystemError, match=os.strerror(errno.EIO)):
        run(Failing())
    assert run(Volume()).outcome is MigrationOutcome.COMPLETED
    assert not (volume / ".migrating").exists()


@pytest.mark.usefixtures("on_nfs")
def test_the_lock_file_of_a_dump_or_a_backend_has_one_holder(tmp_path):
    release = VFS.hold_lock_file(tmp_path / "server.lock")
    with pytest.raises(BlockingIOError):
        VFS.hold_lock_file(tmp_path / "server.lock")
    release()
    VFS.hold_lock_file(tmp_path / "server.lock")()


@pytest.mark.usefixtures("on_nfs")
def test_an_audit_log_has_one_writer(tmp_path):
    def open_log():
        return AuditLog.open(tmp_path / "audit.log", signer=HmacSigner(bytes(32)))

    with open_log(), pytest.raises(AuditLogInUseError):
        open_log()
    open_log().close()


@pytest.mark.usefixtures("on_nfs")
def test_ports_are_handed_out_once():
    assert len({*free_ports(2), *free_ports(2)}) == 4


@pytest.mark.long
def test_a_server_keeps_out_the_servers_and_tools_of_other_machines(tmp_path):
    variables = nfs.environment(tmp_path / "nfs", separate_machines=True)
    data = f"--data-dir={tmp_path / 'data'}"
    with ServerProcess(tmp_path / "data", environment=variables):
        assert "has this data directory open" in failure(vaylix(data, "--port=0", **variables))
        refused = vaylix("storage", "verify", data, **variables)
        assert "has this data directory open" in failure(refused)
        copied = vaylix("storage", "copy", data, f"--target-dir={tmp_path / 'copy'}", **variables)
        assert copied.code == 0, copied
    assert vaylix("storage", "verify", data, **variables).code == 0


def test_a_store_that_has_lost_its_lock_acknowledges_no_write(data, monkeypatch):
    end_lease = nfs.with_lease(monkeypatch.setattr)
    with Store.open(data) as store:
        end_lease()
        with pytest.raises(LogPoisonedError):
            store.set(b"k", b"lost")
    assert value_at(data) == b"value"


@pytest.mark.medium
async def test_a_server_that_has_lost_its_lock_acknowledges_no_write(tmp_path, monkeypatch):
    end_lease = nfs.with_lease(monkeypatch.setattr)
    async with serve_in_memory(tmp_path) as running:
        client = await running.login()
        assert await client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        end_lease()
        assert isinstance(await client.ask(vtp.Set(b"k", b"lost")), vtp.ErrorReply)


@pytest.mark.parametrize("vfs", [VFS, ForkSafeVfs()], ids=["server and store", "node"])
def test_a_log_that_has_lost_its_lock_starts_no_segment(data, vfs, monkeypatch):
    end_lease = nfs.with_lease(monkeypatch.setattr)
    engine = Engine.open(data, vfs=vfs, provider=key_of(data), now_ms=1)
    before = sorted((data / "wal").iterdir())
    end_lease()
    with pytest.raises(LogPoisonedError, match="lock of the directory may be lost"):
        engine.log.reset(10, 0)
    engine.abandon()
    assert sorted((data / "wal").iterdir()) == before
