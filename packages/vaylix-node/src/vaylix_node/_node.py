"""`Node`, the public interface: the lifetime of a node, and its coroutines.

The elected *leader* orders all commands in a log. It *commits* a command once a majority has stored
it, and each node then passes the command to the `apply` of its state machine.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack, suppress
from inspect import iscoroutinefunction
from threading import get_ident
from typing import TYPE_CHECKING, Generic, NoReturn, Self, TypeVar

from vaylix_node._directory import close_directory, open_directory, translate
from vaylix_node._errors import (
    DirectoryError,
    NodeError,
    NodeStoppedError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
)
from vaylix_node._forks import after_fork, refuse_in_child
from vaylix_node._handover import hand_over
from vaylix_node._runtime import TICK_SECONDS, Runtime
from vaylix_node._settings import (
    Settings,
    check_machine,
    check_member,
    check_timeout,
    encode_secret,
)
from vaylix_node._status import Role, Status, read_status
from vaylix_node.internal.members.credentials import Credentials
from vaylix_node.internal.raft.driver import NotLeaderError
from vaylix_node.internal.system import timeouts
from vaylix_node.internal.system.listening import close_server
from vaylix_storage.errors import DirectoryLockedError, StorageError
from vaylix_storage.internal import local_path

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from vaylix_node._machine import PersistentStateMachine, StateMachine
    from vaylix_node._settings import Tls
    from vaylix_node.internal.members.state import ClusterState, NewNode
    from vaylix_storage.backend import Storage

_Result = TypeVar("_Result")


class Node(Generic[_Result]):
    """One member of a cluster that replicates `machine`. It runs inside `async with`, once.

    - `directory` holds its log and snapshots, and is made if it is missing.
    - `peers` maps the id of each node that forms the cluster, this one included, to its
      `host:port`. Without peers, a node with an empty directory waits for `add_member`.
    - `secret` is the same on all nodes. It authenticates them, and encrypts the directory.
    - `listen` is the address to bind, if that is not the one in `peers`.
    - Followers elect another leader after one to two times `election_timeout_seconds` of silence.
    - The start waits up to `directory_timeout_seconds` for another process to free the directory.

    Entering the block rebuilds `machine` up to the last command that this node knows to be
    committed, and does not wait for other nodes. It raises `DirectoryError`, `NodeStoppedError`, or
    `NodeError` if the port or the TLS files cannot be used. All methods belong to the event loop in
    which the node was entered, and refuse any other.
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
        check_machine(machine)
        if peers is not None and not hasattr(peers, "items"):
            raise TypeError("peers must map each node id to its 'host:port'")
        self._machine = machine
        self._settings = Settings(
            directory=local_path(directory, "directory").absolute(),
            node_id=node_id,
            peers=dict(peers or {}),
            secret=encode_secret(secret),
            listen=listen,
            tls=tls,
            election_timeout_seconds=election_timeout_seconds,
            directory_timeout_seconds=directory_timeout_seconds,
        )
        self._runtime: Runtime | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_leaving = asyncio.Event()
        self._process_id = 0

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise NodeStoppedError("a node runs once; make a new one, with a new state machine")
        self._process_id = os.getpid()
        started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # A task of its own, so that no cancellation leaves the directory locked.
        self._task = asyncio.create_task(self._run(started))
        try:
            await asyncio.wait([started, self._task], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            with suppress(NodeError):
                await self.__aexit__()
            raise
        if not started.done():
            await self._task
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None
        if os.getpid() != self._process_id:
            return
        if not self._task.done() and not self._is_own_loop():
            self._refuse_other_loop()
        self._is_leaving.set()
        if self._runtime is not None:
            self._runtime.stop("this node was closed")
        await asyncio.shield(self._task)

    @property
    def node_id(self) -> str:
        """The name of this node."""
        return self._settings.node_id

    @property
    def leader(self) -> str | None:
        """The id of the leader as far as this node knows, or None.

        The value may be outdated, so do not use it for mutual exclusion.
        """
        return None if self._runtime is None else self._runtime.driver.status.leader_id

    @property
    def members(self) -> dict[str, str]:
        """Each member's address by its id, as far as this node knows; empty until it has joined."""
        status = None if self._runtime is None else self._runtime.driver.status.raft
        members = () if status is None else status.configuration.members
        return {member.node_id: member.address for member in members}

    @property
    def status(self) -> Status:
        """This node's present view of the cluster; `Status` explains the fields."""
        runtime = self._runtime
        if runtime is None or runtime.refusal is not None:
            return Status(role=Role.STOPPED)
        return read_status(runtime.driver.status)

    async def watch_status(self) -> AsyncIterator[Status]:
        """Yield the status now and after each change; the last one has `Role.STOPPED`.

        A change of `Status.lag` alone yields nothing. Nothing is queued: a slow reader gets the
        newest status. Do not use the role for mutual exclusion: a leader that is cut off or paused
        learns late of its successor.
        """
        runtime, last = await self._started(), None
        while last is None or last.role is not Role.STOPPED:
            if (status := self.status) == last:
                await runtime.wait_for_change()
            else:
                last = status
                yield status

    async def propose(self, command: bytes, *, timeout_seconds: float = 30.0) -> _Result:
        """Have a command of up to 4 MiB applied on all nodes; return what `apply` returns here.

        When the call returns, the command is on the disks of a majority. If the leader changes, the
        call continues with the new one, and no command is applied twice. Concurrent calls on one
        node are applied in the order in which they were made, and one disk sync can cover several
        of them.

        Raises `NotAppliedError` or `OutcomeUnknownError`. After a cancellation the outcome is
        unknown, too.
        """
        if not isinstance(command, bytes):
            raise TypeError(f"a command is bytes, not {type(command).__name__}; encode it first")
        check_timeout(timeout_seconds)
        runtime = self._runtime
        # A shortcut of `_running`: in Python 3.11, `get_running_loop` costs a system call.
        if not (
            runtime is not None
            and runtime.refusal is None
            and runtime.thread_id == get_ident()
            and runtime.loop.is_running()
        ):
            runtime = await self._running(timeout_seconds)
        proposer = runtime.proposer
        try:
            # MessagePack refuses a subclass of `bytes`. An exact `bytes` is not copied.
            proposal = proposer.add(bytes(command), timeout_seconds)
        except NotAppliedError:
            # As in `_running`: the queue drains only while the event loop runs.
            await asyncio.sleep(0)
            raise
        try:
            result: _Result = await proposal.result
        except asyncio.CancelledError:
            proposer.withdraw(proposal)
            raise
        return result

    async def read_barrier(self, *, timeout_seconds: float = 30.0) -> None:
        """Wait until this node has applied all that was committed before the call.

        A read of the state machine that follows is linearizable. Raises `ReadTimeoutError` or
        `NodeStoppedError`.
        """
        runtime = await self._running(timeout_seconds)
        answer: asyncio.Future[int | str] = asyncio.get_running_loop().create_future()

        def done(confirmation: int | str) -> None:
            if not answer.done():
                answer.set_result(confirmation)

        runtime.barrier.wait(done, timeout_seconds=timeout_seconds, retry=True)
        is_confirmed = isinstance(await answer, int)
        if runtime.refusal is not None:
            raise runtime.make_error()
        if not is_confirmed:
            raise ReadTimeoutError(f"the read barrier has timed out: {runtime.explain()}")

    async def add_member(
        self,
        node_id: str,
        address: str,
        *,
        wait_for_vote: bool = False,
        timeout_seconds: float = 30.0,
    ) -> None:
        """Add the node that waits at `address` with an empty directory.

        If `node_id` is a member already, only its address changes. A new node receives the
        replicated state, and becomes a voter once it has caught up with the leader; with
        `wait_for_vote`, the call returns only then. Raises `NotAppliedError` or
        `OutcomeUnknownError`; the call may be repeated after both.
        """
        check_member(node_id, str(address))
        runtime, now = await self._running(timeout_seconds), asyncio.get_running_loop().time
        deadline = now() + timeout_seconds
        await self._change(node_id, address, timeout_seconds)
        while wait_for_vote and not runtime.is_committed_voter(node_id):
            if runtime.refusal is not None or now() >= deadline:
                remedy = runtime.refusal or "repeat the call to wait longer"
                raise OutcomeUnknownError(f"{node_id} was added, but does not vote yet; {remedy}")
            await runtime.wait_for_change()

    async def remove_member(self, node_id: str, *, timeout_seconds: float = 30.0) -> None:
        """Remove a member, which stops; it may be the leader or this node. Raises as `add_member`.

        The removal is refused if the other members would have no reachable majority. Nothing
        happens if there is no such member. The removal of a running voter waits until all newly
        added members have become voters, and is refused if that takes 20 s.
        """
        check_member(node_id, None)
        await self._change(node_id, None, timeout_seconds)

    async def transfer_leadership(
        self, node_id: str | None = None, *, timeout_seconds: float = 30.0
    ) -> None:
        """Make a voter the leader; call this on the leader, or on that voter.

        Without `node_id`, a call on the leader chooses the most up-to-date voter, and a call on a
        follower does nothing. Raises as `add_member`.
        """
        if node_id is not None:
            check_member(node_id, None)
        runtime = await self._running(timeout_seconds)
        deadline = asyncio.get_running_loop().time() + timeout_seconds
        try:
            await self.read_barrier(timeout_seconds=timeout_seconds)
        except ReadTimeoutError:
            raise NotAppliedError(f"the transfer has timed out: {runtime.explain()}") from None
        await hand_over(runtime, node_id, deadline)

    async def take_snapshot(self, *, timeout_seconds: float = 30.0) -> None:
        """Return once a snapshot on this node's disk has all that this node has applied.

        If the state machine's `snapshot` or the disk fails, raises `NodeError` with that exception
        as its `__cause__`. Raises `NodeStoppedError` if the node stops, and `OutcomeUnknownError`
        if the snapshot is not finished within the timeout.
        """
        runtime = await self._running(timeout_seconds)
        try:
            async with timeouts.timeout(timeout_seconds):
                await runtime.snapshotter.request()
        except TimeoutError:
            raise OutcomeUnknownError(
                "the snapshot is not finished yet; repeat the call to wait longer"
            ) from None
        if runtime.refusal is not None:
            raise runtime.make_error()

    async def wait_stopped(self) -> None:
        """Wait until the node stops; return normally if its `async with` block was left.

        Raises `NodeStoppedError` if the node has failed, or was removed from its cluster.
        """
        runtime = await self._started()
        await runtime.has_stopped.wait()
        if not self._is_leaving.is_set():
            raise runtime.make_error()

    def _is_own_loop(self) -> bool:
        return self._task is not None and self._task.get_loop() is asyncio.get_running_loop()

    def _refuse_other_loop(self) -> NoReturn:
        if os.getpid() != self._process_id:
            refuse_in_child()
        raise NotAppliedError(
            "this node runs on another event loop; use a `BlockingNode`, or pass the call to that "
            "loop with `asyncio.run_coroutine_threadsafe`"
        )

    def _after_fork(self) -> None:
        self._runtime = None
        # The call itself must raise: a coroutine that is passed to the parent's loop never runs.
        for name, method in vars(Node).items():
            if iscoroutinefunction(method) and not name.startswith("_"):
                setattr(self, name, refuse_in_child)

    async def _started(self) -> Runtime:
        """Return the runtime, which may have stopped."""
        runtime = self._runtime
        if runtime is not None and (runtime.refusal is not None or self._is_own_loop()):
            return runtime
        await asyncio.sleep(0)
        if self._task is not None and not self._is_own_loop():
            self._refuse_other_loop()
        raise NodeStoppedError("this node has not started; use it inside `async with`")

    async def _running(self, timeout_seconds: float) -> Runtime:
        check_timeout(timeout_seconds)
        runtime = await self._started()
        if runtime.refusal is None:
            return runtime
        # A caller that retries at once must not block the event loop.
        await asyncio.sleep(0)
        raise runtime.make_error()

    async def _change(self, node_id: str, address: str | None, timeout_seconds: float) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_seconds
        runtime = await self._running(timeout_seconds)
        while (seconds := deadline - now()) > 0:
            # After the barrier this node knows the leader, and no outdated members.
            with suppress(ReadTimeoutError, NotLeaderError):
                await self.read_barrier(timeout_seconds=seconds)
                if (leader := runtime.find_leader()) is not None:
                    await runtime.changes.request(leader[0], node_id, address, deadline)
                    break
            await asyncio.sleep(TICK_SECONDS)
        else:
            raise NotAppliedError(f"the change has timed out: {runtime.explain()}")
        # So that `members` shows the change.
        with suppress(NodeError):
            await self.read_barrier(timeout_seconds=max(deadline - now(), TICK_SECONDS))

    async def _open(self, credentials: Credentials) -> tuple[Storage, NewNode | ClusterState]:
        now = asyncio.get_running_loop().time
        deadline = now() + self._settings.directory_timeout_seconds
        while True:
            try:
                return await asyncio.to_thread(open_directory, self._settings, credentials)
            except DirectoryError as error:
                is_in_use = isinstance(error.__cause__, DirectoryLockedError)
                if not is_in_use or now() >= deadline or self._is_leaving.is_set():
                    raise
            await asyncio.sleep(TICK_SECONDS)

    async def _run(self, started: asyncio.Future[None]) -> None:
        """Start, serve and release everything, also when the node stops by itself."""
        settings, credentials = self._settings, Credentials("node", self._settings.secret)
        accepting, dialing = await asyncio.to_thread(settings.load_tls)
        storage, own = await self._open(credentials)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(asyncio.to_thread, close_directory, storage)
            stack.enter_context(after_fork(self._after_fork))
            try:
                runtime = Runtime(
                    self._machine,
                    settings,
                    storage=storage,
                    own=own,
                    credentials=credentials,
                    dialing=dialing,
                )
                stack.push_async_callback(runtime.close)
                listener = await runtime.listen(settings.own_address, accepting)
                stack.callback(close_server, listener)
                stack.enter_context(after_fork(lambda: runtime.drop_sockets(listener)))
                runtime.start()
            except StorageError as error:
                raise translate(error, settings.directory) from error
            self._runtime = runtime
            stack.callback(runtime.stop, "this node was closed")
            if not self._is_leaving.is_set():
                await runtime.has_replayed.wait()
                started.set_result(None)
                await runtime.has_stopped.wait()
