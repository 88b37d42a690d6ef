"""A forked child gives up the sockets and the directory locks of the nodes of its parent.

Otherwise it would keep port and directory after the parent has ended, and peers would go on
sending to connections that nobody reads. A program that forks in C runs no hook.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, NoReturn

from vaylix_node._errors import NodeStoppedError
from vaylix_storage import RealVfs

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from vaylix_storage import Lock

_hooks: set[Callable[[], None]] = set()


@contextmanager
def after_fork(hook: Callable[[], None]) -> Iterator[None]:
    """Call the hook in each child that is forked during the block."""
    _hooks.add(hook)
    try:
        yield
    finally:
        _hooks.discard(hook)


def refuse_in_child(*_arguments: object, **_options: object) -> NoReturn:
    """Raise the error of any call in a forked child."""
    raise NodeStoppedError(
        "this process is a fork of the one in which the node runs; start the node after the fork "
        "(in gunicorn: without --preload), or send the request to that process"
    )


def drop_sockets(descriptors: Iterable[int]) -> None:
    """Close the child's copies. The numbers stay taken, since their objects may close them."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in descriptors:
        if descriptor >= 0:
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)


class ForkSafeVfs(RealVfs):
    """A file system whose locks no child inherits."""

    def lock(self, path: Path) -> Lock:
        """Lock a file for this process alone."""
        return _ProcessLock(super().lock(path))


class _ProcessLock:
    def __init__(self, lock: Lock) -> None:
        self._lock = lock
        # In a child, a release closes the descriptors and does not unlock them.
        _hooks.add(self.release)

    def check(self) -> None:
        # Optional in `Lock`, but each lock of `RealVfs` has it.
        self._lock.check()  # type: ignore[attr-defined]

    def release(self) -> None:
        self._lock.release()
        _hooks.discard(self.release)


def _run_hooks() -> None:
    while _hooks:
        _hooks.pop()()


os.register_at_fork(after_in_child=_run_hooks)
