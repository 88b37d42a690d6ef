"""The file calls of the product. The files stay real; the page cache and the faults are added."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

from simulation.reached import State, reach
from simulation.world.disk_faults import (
    BLOCK_BYTES,
    VOLUME_BYTES,
    disk_faults,
    in_whole_blocks,
    os_error,
)
from simulation.world.loop import KilledError, current_process, unix_time
from simulation.world.page_cache import page_cache

_SECTOR_BYTES = 512
_real = SimpleNamespace(**vars(os))
# By descriptor. A path is None for a file outside the directory of the scenario.
_paths = {}


def install():
    os.open, os.close, os.pwrite, os.ftruncate = _open, _close, _pwrite, _ftruncate
    os.rename, os.unlink, os.mkdir, os.statvfs = _rename, _unlink, _mkdir, _statvfs
    os.fsync = os.fdatasync = _sync


def allocate(descriptor, offset, size):
    """Stand for fallocate(2), and return its errno."""
    try:
        _begin("allocate", _paths.get(descriptor))
        _grow(descriptor, offset + size)
    except OSError as error:
        return error.errno
    _real.ftruncate(descriptor, max(offset + size, os.fstat(descriptor).st_size))
    return 0


def _open(name, flags, mode=0o777, *, dir_fd=None):
    path = _relative(name) if dir_fd is None else None
    is_new = path and flags & os.O_CREAT and not os.path.lexists(path)
    if is_new:
        _begin("create", path)
    descriptor = _real.open(name, flags, mode, dir_fd=dir_fd)
    _paths[descriptor] = path
    if is_new:
        page_cache.after_creation(path)
    return descriptor


def _close(descriptor):
    _paths.pop(descriptor, None)
    _real.close(descriptor)


def _pwrite(descriptor, data, offset):
    path = _paths.get(descriptor)

    def write(part):
        if path:
            page_cache.before_write(path, descriptor, offset, len(part))
        return _real.pwrite(descriptor, part, offset)

    middle = (offset + len(data) // 2) // _SECTOR_BYTES * _SECTOR_BYTES
    _begin("write", path, tear=lambda: write(data[: max(0, middle - offset)]))
    _grow(descriptor, offset + len(data))
    return write(data)


def _ftruncate(descriptor, size):
    _begin("truncate", _paths.get(descriptor))
    _real.ftruncate(descriptor, size)


def _sync(descriptor):
    _begin("sync", path := _paths.get(descriptor))
    server = _server()
    if path and (server is None or server.on_sync(path)):
        page_cache.sync(path, descriptor)
    # The backup compares the times of its files with the clock.
    os.utime(descriptor, (unix_time(), unix_time()))


def _rename(source, target):
    old, new = _relative(source), _relative(target)
    if disk_faults.before_backfill and new and new.endswith(".backfill") and _server():
        disk_faults.before_backfill(Path(source).stat().st_size)
    _begin("rename", new)
    if old and new and os.path.lexists(old):
        page_cache.before_rename(old, new)
    _real.rename(source, target)


def _unlink(name, *, dir_fd=None):
    if dir_fd is None and os.path.lexists(name) and (path := _relative(name)):
        _begin("unlink", path)
        page_cache.before_removal(path)
    _real.unlink(name, dir_fd=dir_fd)


def _mkdir(name, mode=0o777):
    path = None if os.path.lexists(name) else _relative(name)
    _begin("mkdir", path)
    _require_space(path, BLOCK_BYTES)
    _real.mkdir(name, mode)
    if path:
        page_cache.after_creation(path)


def _statvfs(name):
    total, free = VOLUME_BYTES // BLOCK_BYTES, _free_bytes(_relative(name)) // BLOCK_BYTES
    return os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, total, free, free, *[total] * 3, 0, 255))


def _begin(operation, path, tear=lambda: None):
    if path and (server := _server()):
        # Otherwise the `finally` blocks of a killed process would tidy up.
        if server.exit_code is not None:
            raise KilledError
        disk_faults.before(server, operation, path, tear)


def _grow(descriptor, end):
    if disk_faults.capacities:
        size = in_whole_blocks(end) - in_whole_blocks(os.fstat(descriptor).st_size)
        _require_space(_paths.get(descriptor), size)


def _require_space(path, size):
    if size > _free_bytes(path):
        reach(State.NO_SPACE)
        raise os_error(errno.ENOSPC)


def _free_bytes(path):
    server = _server()
    return disk_faults.free_bytes(server, path) if path and server else VOLUME_BYTES


def _server():
    """Return the present process if it is a server. The files of the operator never fail."""
    process = current_process.get()
    return process if hasattr(process, "volume") else None


def _relative(name):
    root = os.getcwd() + "/"  # noqa: PTH109 - `Path` is slow.
    path = os.path.abspath(name)  # noqa: PTH100
    return path.removeprefix(root) if path.startswith(root) else None
