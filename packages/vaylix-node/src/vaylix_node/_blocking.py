"""`BlockingNode`: a `Node` on an event loop in a thread of its own."""

from __future__ import annotations

import asyncio
import atexit
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from math import inf
from typing import TYPE_CHECKING, Final, Generic, ParamSpec, Self, TypeVar

from vaylix_node._errors import (
    NodeStoppedError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
)
from vaylix_node._forks import refuse_in_child
from vaylix_node._node import Node
from vaylix_node._status import Role, Status

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping

    from vaylix_node._machine import PersistentStateMachine, StateMachine
    from vaylix_node._settings import Tls

_Result = TypeVar("_Result")
_T = TypeVar("_T")
_P = ParamSpec("_P")

# The timeouts of a `Node` are timers on its loop, which the state machine can block. So the calling
# thread gives up this much later. A change waits longer, since the loop may know its outcome.
_READ_GRACE_SECONDS: Final = 0.25
_CHANGE_GRACE_SECONDS: Final = 1.0
_BUSY: Final = "the node's thread is busy, probably in `restore`, `apply` or `snapshot`"


class BlockingNode(Generic[_Result]):
    """A `Node` for programs without asyncio, with the same arguments, guarantees and errors.

    It cannot be started a second time. It runs inside `with`, or from `start` until `close` or the
    exit of the program. Any thread may call it. The state machine runs in the node's thread, so
    other threads must access it only through `read`.
    """

    def __init__(  # noqa: PLR0913 - the settings of a node
        self,
        machine: StateMachine[_Result] | PersistentStateMachine[_Result],
        *,
        directory: str | os.PathLike[str],
        node_id: str,
        secret: str | bytes,
        peers: Mapping[str, str] | None = None,
        listen: str | None = None,
        tls: Tls | None = None,
        election_timeout_seconds: float = 1.0,
        directory_timeout_seconds: float = 0.0,
    ) -> None:
        self._node: Node[_Result] = Node(
            machine,
            directory=directory,
            node_id=node_id,
            secret=secret,
            peers=peers,
            listen=listen,
            tls=tls,
            election_timeout_seconds=election_timeout_seconds,
            directory_timeout_seconds=directory_timeout_seconds,
        )
        self._process_id = 0
        self._thread: threading.Thread | None = None
        # The task that runs the node, while its loop accepts calls. The lock guards it.
        self._task: asyncio.Task[None] | None = None
        self._lock = threading.RLock()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> Self:
        """Start the node, as `async with` starts a `Node`, and return it."""
        self._check_caller()
        started: Future[None] = Future()
        with self._lock:
            if self._thread is not None:
                raise NodeStoppedError("a node runs once; make a new one, with a new state machine")
            loop = asyncio.new_event_loop()
            self._task = task = loop.create_task(self._serve(started))
            self._process_id = os.getpid()
            self._thread = threading.Thread(
                target=_run_loop, args=(task,), name="vaylix-node", daemon=True
            )
            self._thread.start()
        atexit.register(self.close)
        try:
            started.result()
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Stop the node, and wait until it has released its port and its data directory.

        Calls that other threads have in progress end. In a forked child, this does nothing.
        """
        if self._thread is None or os.getpid() != self._process_id:
            return
        self._check_caller()
        with self._lock:
            task, self._task = self._task, None
            if task is not None:
                task.get_loop().call_soon_threadsafe(task.cancel)
        self._thread.join()
        atexit.unregister(self.close)

    @property
    def node_id(self) -> str:
        """The name of this node."""
        return self._node.node_id

    @property
    def leader(self) -> str | None:
        """See `Node.leader`."""
        return self.status.leader

    @property
    def members(self) -> dict[str, str]:
        """See `Node.members`. Raises `NodeStoppedError` before `start` and after `close`."""
        return self.read(lambda: self._node.members, stale=True, timeout_seconds=inf)

    @property
    def status(self) -> Status:
        """See `Node.status`."""
        try:
            return self.read(lambda: self._node.status, stale=True, timeout_seconds=inf)
        except NodeStoppedError:
            return Status(role=Role.STOPPED)

    def watch_status(self) -> Iterator[Status]:
        """See `Node.watch_status`."""
        changes = self._node.watch_status()
        status = self._call(lambda: anext(changes))
        while status.role is not Role.STOPPED:
            yield status
            try:
                status = self._call(lambda: anext(changes))
            except NodeStoppedError:
                status = Status(role=Role.STOPPED)
        yield status

    def propose(self, command: bytes, *, timeout_seconds: float = 30.0) -> _Result:
        """See `Node.propose`.

        The state machine's `apply` runs in the node's thread, and the caller uses its result in
        another. So `apply` must return no mutable object that later commands change.
        """
        return self._change(
            lambda: self._node.propose(command, timeout_seconds=timeout_seconds), timeout_seconds
        )

    def read(
        self, function: Callable[[], _T], *, stale: bool = False, timeout_seconds: float = 30.0
    ) -> _T:
        """Return `function()`, which runs in the node's thread while no command is applied.

        The read is linearizable: it sees every command that was committed before the call. It
        raises the errors of `Node.read_barrier`. With `stale`, it does not contact other nodes, and
        may see an outdated state. The function must be quick, and return a copy of any mutable
        state.

        `ReadTimeoutError` is also raised if the state machine blocks the node's thread beyond the
        timeout. After that error, `function` is never called.
        """
        outcome: Future[_T] = Future()

        async def read() -> None:
            if not stale:
                await self._node.read_barrier(timeout_seconds=timeout_seconds)
            if outcome.set_running_or_notify_cancel():
                _complete(outcome, function)

        try:
            self._call(read, timeout_seconds + _READ_GRACE_SECONDS)
        except _BusyError:
            if outcome.cancel():
                raise ReadTimeoutError(f"the read has timed out: {_BUSY}") from None
        return outcome.result()

    def add_member(
        self,
        node_id: str,
        address: str,
        *,
        wait_for_vote: bool = False,
        timeout_seconds: float = 30.0,
    ) -> None:
        """See `Node.add_member`."""
        self._change(
            lambda: self._node.add_member(
                node_id, address, wait_for_vote=wait_for_vote, timeout_seconds=timeout_seconds
            ),
            timeout_seconds,
        )

    def remove_member(self, node_id: str, *, timeout_seconds: float = 30.0) -> None:
        """See `Node.remove_member`."""
        self._change(
            lambda: self._node.remove_member(node_id, timeout_seconds=timeout_seconds),
            timeout_seconds,
        )

    def transfer_leadership(
        self, node_id: str | None = None, *, timeout_seconds: float = 30.0
    ) -> None:
        """See `Node.transfer_leadership`."""
        self._change(
            lambda: self._node.transfer_leadership(node_id, timeout_seconds=timeout_seconds),
            timeout_seconds,
        )

    def take_snapshot(self, *, timeout_seconds: float = 30.0) -> None:
        """See `Node.take_snapshot`."""
        self._change(
            lambda: self._node.take_snapshot(timeout_seconds=timeout_seconds), timeout_seconds
        )

    def wait_stopped(self) -> None:
        """See `Node.wait_stopped`."""
        try:
            self._call(self._node.wait_stopped)
        except NodeStoppedError:
            # Another thread may have closed the node before this call.
            if self._thread is None or self._task is not None:
                raise

    def _check_caller(self) -> None:
        if self._thread is not None and os.getpid() != self._process_id:
            refuse_in_child()
        if threading.current_thread() is self._thread:
            raise NotAppliedError(
                "the node would wait for itself; call it outside of the state machine and `read`"
            )

    def _change(self, begin: Callable[[], Awaitable[_T]], timeout_seconds: float) -> _T:
        try:
            return self._call(begin, timeout_seconds + _CHANGE_GRACE_SECONDS)
        except _BusyError:
            raise OutcomeUnknownError(f"the call has timed out: {_BUSY}") from None

    def _call(self, begin: Callable[[], Awaitable[_T]], seconds: float = inf) -> _T:
        """Run a call on the node's loop; raises `_BusyError` if it takes longer than `seconds`."""

        async def run() -> _T:
            return await begin()

        self._check_caller()
        with self._lock:
            if self._task is None:
                raise NodeStoppedError("this node does not run; use it between `start` and `close`")
            future = asyncio.run_coroutine_threadsafe(run(), self._task.get_loop())
        try:
            # The node itself refuses a timeout that is negative or no number.
            if 0 < seconds < threading.TIMEOUT_MAX and not wait([future], seconds).done:
                raise _BusyError
            return future.result()
        finally:
            # After a `KeyboardInterrupt`, this withdraws a proposal that was not sent yet.
            future.cancel()

    async def _serve(self, started: Future[None]) -> None:
        """Run until `close` cancels this, also after a failed start."""
        closed = asyncio.get_running_loop().create_future()
        try:
            async with self._node:
                started.set_result(None)
                await closed
        except Exception as error:
            if started.done():
                raise
            started.set_exception(error)
            await closed
        finally:
            if not started.done():
                started.set_exception(NodeStoppedError("this node was closed"))


class _BusyError(Exception):
    """The loop has not ended a call in time."""


def _run_loop(task: asyncio.Task[None]) -> None:
    loop = task.get_loop()
    loop.set_default_executor(_Executor(thread_name_prefix="vaylix-node"))
    try:
        # The other tasks are calls, which end when the node has stopped.
        while tasks := asyncio.all_tasks(loop):
            loop.run_until_complete(asyncio.wait(tasks))
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


class _Executor(ThreadPoolExecutor):
    """Works in the calling thread after the main thread has ended, when a pool refuses work."""

    def submit(self, fn: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError as error:
            # Without a free thread the pool raises, too, but has queued the work.
            if "shutdown" not in str(error):
                raise
            return _complete(Future(), lambda: fn(*args, **kwargs))


def _complete(outcome: Future[_T], function: Callable[[], _T]) -> Future[_T]:
    """Set and return the outcome; a task could pass on neither `StopIteration` nor `SystemExit`."""
    try:
        outcome.set_result(function())
    except BaseException as error:  # noqa: BLE001 - it belongs to the caller.
        outcome.set_exception(error)
    return outcome
