"""A simulated disk with the limits of a container: volumes, and read-only directories."""

import errno
from pathlib import Path

from vaylix_storage.testing import MemoryVfs


class ContainerDisk(MemoryVfs):
    """Refuses what Linux refuses for `mount_points`, and new names in `read_only` directories."""

    def __init__(self) -> None:
        super().__init__()
        self.read_only: set[Path] = set()

    def mount(self, path: Path) -> None:
        """Make a directory a volume with `lost+found`."""
        self.make_directory(path / "lost+found")
        self.mount_points.add(path)

    def is_writable(self, path: Path) -> bool:
        return path not in self.read_only

    def make_directory(self, path: Path) -> None:
        for each in (path, *path.parents):
            if each.parent in self.read_only and not self.exists(each):
                raise OSError(errno.EROFS, "read-only file system", str(each))
        super().make_directory(path)

    def remove_directory(self, path: Path) -> None:
        self._check_removal(path)
        super().remove_directory(path)

    def rename(self, source: Path, target: Path) -> None:
        self._check_removal(source)
        self._check_removal(target)
        if self.mount_points & {*source.parents} != self.mount_points & {*target.parents}:
            raise OSError(errno.EXDEV, "invalid cross-device link", str(source))
        super().rename(source, target)

    def _check_removal(self, path: Path) -> None:
        if path in self.mount_points:
            raise OSError(errno.EBUSY, "device or resource busy", str(path))
        if path.parent in self.read_only:
            raise OSError(errno.EROFS, "read-only file system", str(path))
