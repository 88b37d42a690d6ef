"""A file system that another program wrote needs no more methods than in 0.10.0."""

from pathlib import Path

from support.reduced import Reduced
from vaylix_storage import Engine, FileKeyProvider, RealVfs, Store
from vaylix_storage.backend import wal_storage
from vaylix_storage.offline import copy_directory

FILE = "read_at write_at size allocate give_back sync close"
VFS = """create open exists resolve is_directory is_mount_point list_directory list_subdirectories
    make_directory remove_directory rename unlink sync_directory mode set_mode is_own
    lock lock_shared"""


class OldVfs(Reduced):
    """What opens files returns such as have the old methods, too."""

    def __init__(self):
        super().__init__(RealVfs(), VFS)

    def create(self, path):
        return Reduced(self._whole.create(path), FILE)

    def open(self, path):
        return Reduced(self._whole.open(path), FILE)


def test_a_store_and_its_tools_work_on_it(tmp_path: Path) -> None:
    vfs, source, target = OldVfs(), tmp_path / "data", tmp_path / "copy"
    with Store.open(source, vfs=vfs) as store:
        store.set(b"k", b"v")
        store.snapshot()
    copy_directory(
        source,
        target,
        vfs=vfs,
        provider_for=lambda path: FileKeyProvider(path / "storage.key", vfs=vfs),
    )
    with Store.open(target, vfs=vfs) as store:
        assert store.get(b"k") == b"v"


def test_a_server_finds_no_fault_with_it(tmp_path: Path) -> None:
    engine = Engine.open(tmp_path / "data", vfs=OldVfs(), now_ms=1)
    disk = wal_storage(engine).disk
    disk.check_place()
    assert disk.space() == (0, 0), "not known"
    engine.close()


class RootedVfs(RealVfs):
    """Keeps its files below a root. It inherits the methods that it does not know."""

    def __init__(self, root: Path) -> None:
        old = OldVfs()

        def rooted(method):
            def call(*arguments):
                paths = (root / a.relative_to("/") if isinstance(a, Path) else a for a in arguments)
                return method(*paths)

            return call

        for name in set(VFS.split()) - {"resolve"}:
            setattr(self, name, rooted(getattr(old, name)))
        self.adopt_owner = rooted(RealVfs().adopt_owner)


def test_a_subclass_with_paths_of_its_own_serves_a_store_and_a_copy(tmp_path: Path) -> None:
    vfs, source, target = RootedVfs(tmp_path), tmp_path / "data", tmp_path / "copy"
    with Store.open(source, vfs=vfs) as store:
        store.set(b"k", b"v")
    vfs.make_directory(target)
    copy_directory(
        source,
        target,
        vfs=vfs,
        provider_for=lambda path: FileKeyProvider(path / "storage.key", vfs=vfs),
    )
    with Store.open(target, vfs=vfs) as store:
        assert store.get(b"k") == b"v"
