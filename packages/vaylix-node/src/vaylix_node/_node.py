"""`Node`, the public interface: the lifetime of a node, and its coroutines."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Generic, Self, TypeVar

from vaylix_node._directory import close_directory, open_directory, translate
from vaylix_node._errors import NodeError, NodeStoppedError, NotAppliedError, ReadTimeoutError
from vaylix_node._runtime import TICK_SECONDS, Runtime
from vaylix_node._settings import Settings, check_machine, check_member, check_timeout
from vaylix_node.internal.members.credentials import Credentials
from vaylix_node.internal.raft.driver import NotLeaderError
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    import os
    from collections.abc import Mapping

    from vaylix_node._replica import StateMachine
    from vaylix_node._settings import Tls

_Result = TypeVar("_Result")


class Node(Generic[_Result]):
    """One member of a cluster that replicates `machine`. It runs inside `async with`, once.

    - `directory` holds its log and snapshots, and is made if it is missing.
    - `peers` has the `host:port` of all nodes that form the cluster, this one included. Without
      peers, a node with an empty directory waits for `add_member`.
    - `secret` is the same on all nodes. It authenticates them, and encrypts the directory.
    - `listen` is the address to bind, if that is not the one in `peers`.
    - Followers elect another leader after one to two times `election_timeout_seconds` of silence.

    Entering restores the newest snapshot, and does not wait for other nodes. It raises
    `DirectoryError`, `NodeStoppedError`, or `NodeError` for the port and the TLS files. All methods
    belong to the event loop in which the node was entered.
    """

    def __init__(
        self,
        machine: StateMachine[_Result],
        *,
        directory: str | os.PathLike[str],
        node_id: str,
        secret: str | bytes,
        peers: Mapping[str, str] | None = None,
        listen: str | None = None,
        tls: Tls | None = None,
        election_timeout_seconds: float = 1.0,
    ) -> None:
        check_machine(machine)
        if not isinstance(secret, str | bytes):
            raise TypeError(f"secret must be str or bytes, not {type(secret).__name__}")
        if peers is not None and not hasattr(peers, "items"):
            raise TypeError("peers must map each node id to its 'host:port'")
        self._machine = machine
        self._settings = Settings(
            directory=Path(directory).absolute(),
            node_id=node_id,
            peers=dict(peers or {}),
            secret=secret.encode() if isinstance(secret, str) else secret,
            listen=listen,
            tls=tls,
            election_timeout_seconds=election_timeout_seconds,
        )
        self._runtime: Runtime | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_leaving = asyncio.Event()

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise NodeStoppedError("a node runs once; make a new one, with a new state machine")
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
        """The id of the leader as far as this node knows, or None. It is a hint, not a lock."""
        return None if self._runtime is None else self._runtime.driver.status.leader_id

    @property
    def members(self) -> dict[str, str]:
        """The address of each member as far as this node knows; empty until it has joined."""
        status = None if self._runtime is None else self._runtime.driver.status.raft
        members = () if status is None else status.configuration.members
        return {member.node_id: member.address for member in members}

    async def propose(self, command: bytes, *, timeout_seconds: float = 30.0) -> _Result:
        """Have a command of up to 4 MiB applied on all nodes; return what `apply` returns here.

        By then it is on the disks of a majority. The call outlasts an election, and no command is
        applied twice. Concurrent calls on one node are applied in their order, and share syncs.

        Raises `NotAppliedError` or `OutcomeUnknownError`. After a cancellation the outcome is
        unknown, too.
        """
        if not isinstance(command, bytes):
            raise TypeError(f"a command is bytes, not {type(command).__name__}; encode it first")
        proposer = (await self._running(timeout_seconds)).proposer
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
        self, node_id: str, address: str, *, timeout_seconds: float = 30.0
    ) -> None:
        """Add the node that waits at `address` with an empty directory, or move a member there.

        The node gets the state, and votes once it has caught up. Raises `NotAppliedError` or
        `OutcomeUnknownError`; the call may be repeated after both.
        """
        check_member(node_id, str(address))
        await self._change(node_id, address, timeout_seconds)

    async def remove_member(self, node_id: str, *, timeout_seconds: float = 30.0) -> None:
        """Remove a member, which stops; it may be the leader or this node. Raises as `add_member`.

        The removal is refused if the other members would have no reachable majority. Nothing
        happens if there is no such member.
        """
        check_member(node_id, None)
        await self._change(node_id, None, timeout_seconds)

    async def wait_stopped(self) -> None:
        """Serve until the node is closed; raises `NodeStoppedError` if it fails or is removed."""
        runtime = await self._running(1.0) if self._runtime is None else self._runtime
        await runtime.has_stopped.wait()
        if not self._is_leaving.is_set():
            raise runtime.make_error()

    async def _running(self, timeout_seconds: float) -> Runtime:
        check_timeout(timeout_seconds)
        runtime = self._runtime
        if runtime is not None and runtime.refusal is None:
            return runtime
        # A caller that retries at once must not block the event loop.
        await asyncio.sleep(0)
        if runtime is None:
            raise NodeStoppedError("this node has not started; use it inside `async with`")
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

    async def _run(self, started: asyncio.Future[None]) -> None:
        """Start, serve and release everything, also when the node stops by itself."""
        settings, credentials = self._settings, Credentials("node", self._settings.secret)
        accepting, dialing = await asyncio.to_thread(settings.load_tls)
        storage, own = await asyncio.to_thread(open_directory, settings, credentials)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(asyncio.to_thread, close_directory, storage)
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
                stack.callback((await runtime.listen(settings.own_address, accepting)).close)
                runtime.start()
            except StorageError as error:
                raise translate(error, settings.directory) from error
            self._runtime = runtime
            stack.callback(runtime.stop, "this node was closed")
            if not self._is_leaving.is_set():
                started.set_result(None)
                await runtime.has_stopped.wait()
