"""Storage backends for tests of the server, with logs that fail or wait when a test wants it."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from vaylix_server.builtin.storage_wal import open_wal
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import StorageBackend, StorageRequest
from vaylix_server.settings import Settings
from vaylix_storage import Batch
from vaylix_storage.backend import LogPort, Storage

# Choose the backend of `Backend`.
OF_TEST = Settings(storage_backend="of-test")


class Backend:
    """A plugin: what a function opens."""

    def __init__(self, open_storage: Callable[[StorageRequest], Storage]) -> None:
        self._open = open_storage

    @hookimpl
    def vaylix_storage_backends(self) -> list[StorageBackend]:
        return [StorageBackend(name="of-test", open=self._open)]


class WrappedLog:
    """Passes on to a log what a subclass does not do itself."""

    def __init__(self, log: LogPort) -> None:
        self._log = log

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)


class FailingLog(WrappedLog):
    """Fails one call on demand, or holds a sync until it is released."""

    def __init__(self, log: LogPort) -> None:
        super().__init__(log)
        self.fail: str | None = None
        # How many calls of that kind go well before.
        self.spared = 0
        self.error: Exception | None = None
        self.go_on = threading.Event()
        self.go_on.set()
        self.failed = False

    def append(self, batches: Sequence[Batch]) -> None:
        self._check("append", errno.ENOSPC)
        self._log.append(batches)

    def sync(self) -> None:
        assert self.go_on.wait(30)
        self._check("sync", errno.EIO)
        self._log.sync()

    def _check(self, call: str, number: int) -> None:
        assert not self.failed, "nothing may be written after a failure"
        if self.error is not None:
            self.failed = True
            raise self.error
        if self.fail == call and self.spared:
            self.spared -= 1
        elif self.fail == call:
            self.failed = True
            raise OSError(number, "as the test wants it")


class FailingBackend(Backend):
    """The built-in backend with a `FailingLog`, which is `log` once it is open."""

    def __init__(self) -> None:
        super().__init__(self.open)
        self.log: FailingLog | None = None

    def open(self, request: StorageRequest) -> Storage:
        storage = open_wal(request)
        self.log = FailingLog(storage.log)
        return replace(storage, log=self.log)
