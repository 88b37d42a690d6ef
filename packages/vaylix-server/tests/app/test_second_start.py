"""A second start does not open the backend of a running server."""

import errno
import os

import pytest

from support import nfs
from vaylix_server import hookimpl
from vaylix_server.builtin.storage_wal import open_wal
from vaylix_server.errors import StartupError
from vaylix_server.interfaces import StorageBackend
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_storage import RealVfs
from vaylix_storage.backend import memory_storage


class Plugin:
    def __init__(self, open_storage=lambda _: memory_storage()):
        self.open_storage = open_storage
        # Whether the directory existed, for each call of `open`.
        self.calls = []

    @hookimpl
    def vaylix_storage_backends(self):
        return [StorageBackend(name="own", open=self.open)]

    def open(self, request):
        self.calls.append(request.directory.exists())
        return self.open_storage(request)

    def serve(self, path, **settings):
        own = Settings(storage_backend="own", **settings)
        return serve_in_memory(path, own, extra_plugins=[self])


@pytest.fixture(autouse=True, params=["local", "NFS"])
def file_system(request, monkeypatch):
    if request.param == "NFS":
        nfs.imitate(monkeypatch.setattr, separate_machines=True)


async def test_a_backend_in_use_is_not_opened(tmp_path):
    plugin = Plugin()
    for expected in ([False], [False, True]):
        async with plugin.serve(tmp_path):
            (tmp_path / "data" / "journal").touch()
            for audit_log in (None, tmp_path / "other.log"):
                with pytest.raises(StartupError, match="another server has this data directory"):
                    async with plugin.serve(tmp_path, audit_log_path=audit_log):
                        pass
            assert plugin.calls == expected


async def test_servers_with_their_own_audit_logs_share_a_directory_without_data(tmp_path):
    plugin = Plugin()
    async with plugin.serve(tmp_path):
        with pytest.raises(StartupError, match="another server has this data directory"):
            async with plugin.serve(tmp_path):
                pass
        assert len(plugin.calls) == 1
        async with plugin.serve(tmp_path, audit_log_path=tmp_path / "other.log") as second:
            assert second.server.is_started


@pytest.mark.parametrize("number", [errno.EROFS, errno.EACCES])
async def test_a_directory_without_data_may_be_read_only(tmp_path, monkeypatch, number):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(RealVfs, "hold_lock_file", refuse)
    (tmp_path / "data" / "..data").mkdir(parents=True)
    async with Plugin().serve(tmp_path, audit_log_path=tmp_path / "other.log") as server:
        assert server.server.is_started
    (tmp_path / "data" / "journal").touch()
    with pytest.raises(StartupError, match=os.strerror(number)):
        async with Plugin().serve(tmp_path):
            pass


async def test_a_backend_may_lock_the_directory_itself(tmp_path):
    (tmp_path / "data" / "lost+found").mkdir(parents=True)
    for _ in range(2):
        async with Plugin(open_wal).serve(tmp_path) as server:
            assert server.server.is_started


async def test_a_failed_start_releases_the_lock(tmp_path):
    with pytest.raises(StartupError, match="is a directory"):
        async with Plugin().serve(tmp_path, audit_log_path=tmp_path):
            pass
    async with Plugin().serve(tmp_path) as server:
        assert server.server.is_started
