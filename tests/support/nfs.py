"""Imitates what the NFS client of Linux does differently with locks, on every file system.

- The `flock` of a file is a byte-range lock on the NFS server. An exclusive one needs a descriptor
  that is open for writing, a shared one a descriptor that is open for reading; else EBADF.
- The `flock` of a directory never reaches the NFS server, since `nfs_dir_operations` of the kernel
  has no `flock`. It works with any descriptor, but other machines do not see it.
- A file that is removed while it is open stays in its directory as `.nfsXXXX` until it is closed.
  So that directory cannot be removed or replaced. Only the files of this process count here.
- After the end of its lease, each write through a descriptor that was locked before fails with EIO.

This module needs only the standard library, so that any Python can load it.
"""

import errno
import fcntl
import os
import stat
from contextlib import suppress
from pathlib import Path


def imitate(patch=setattr, *, separate_machines=False):
    """Apply the rules to this process; a test passes `monkeypatch.setattr`.

    With `separate_machines`, each lock is taken as if from a machine of its own.
    """
    real_flock, real_rmdir, real_rename = fcntl.flock, os.rmdir, os.rename

    def flock(file, operation):
        descriptor = file if isinstance(file, int) else file.fileno()
        access = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
        kind = operation & ~fcntl.LOCK_NB
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            if separate_machines:
                return
        elif (kind, access) in {(fcntl.LOCK_EX, os.O_RDONLY), (fcntl.LOCK_SH, os.O_WRONLY)}:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        real_flock(descriptor, operation)

    def rmdir(path, **options):
        _refuse_if_removed_file_is_open(path)
        real_rmdir(path, **options)

    def rename(source, target, **options):
        _refuse_if_removed_file_is_open(target)
        real_rename(source, target, **options)

    patch(fcntl, "flock", flock)
    patch(os, "rmdir", rmdir)
    patch(os, "rename", rename)


def with_lease(patch):
    """Record the locks of this process; return the function that ends their lease."""
    real_flock, real_pwrite, real_close = fcntl.flock, os.pwrite, os.close
    locked, lost = set(), set()

    def flock(file, operation):
        real_flock(file, operation)
        locked.add(file if isinstance(file, int) else file.fileno())

    def pwrite(descriptor, data, offset):
        if descriptor in lost:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_pwrite(descriptor, data, offset)

    def close(descriptor):
        locked.discard(descriptor)
        lost.discard(descriptor)
        real_close(descriptor)

    patch(fcntl, "flock", flock)
    patch(os, "pwrite", pwrite)
    patch(os, "close", close)
    return lambda: lost.update(locked)


def environment(directory, *, separate_machines=False):
    """Return the variables that apply the rules to a new Python process and to its children.

    This writes a `sitecustomize.py` into `directory`.
    """
    directory.mkdir(exist_ok=True)
    (directory / "sitecustomize.py").write_text(
        f"{Path(__file__).read_text(encoding='utf-8')}\nimitate({separate_machines=})\n",
        encoding="utf-8",
    )
    return {"PYTHONPATH": str(directory)}


def _refuse_if_removed_file_is_open(directory):
    # Empty on macOS.
    for link in Path("/proc/self/fd").glob("*"):
        # The descriptor of the listing itself is closed by now.
        with suppress(FileNotFoundError):
            file = link.readlink()
            if file.name.endswith(" (deleted)") and file.parent == Path(directory).resolve():
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(directory))
