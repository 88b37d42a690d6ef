"""Commands run on separate connections, so that a poll never waits behind a backup."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

from vaylix_client import Call
from vaylix_client.contexts import reads_only
from vaylix_client.errors import ClientError, server_error
from vaylix_client.internal import all_nodes
from vaylix_client.internal.preflight import (
    TIMEOUT_SECONDS,
    operand_warning,
    preflight,
    unchecked_warning,
)
from vaylix_client.internal.reach import DumpCheck
from vaylix_client.internal.standalone import AT_ANY_SERVER, standalone_error
from vaylix_client.reports import NodeReply
from vaylix_client.tools import run
from vaylix_protocol import ErrorReply, Ok, Wait
from vaylix_tui.facts.danger import LOCAL
from vaylix_tui.facts.text import Grade

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator, Sequence

    from vaylix_client import Client
    from vaylix_protocol import Command, Reply
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.nodes.access import Access


T = TypeVar("T")
# An address, and whether the connection is for long polls, which any other request would end.
_Lane = tuple[str, bool]

_IDLE_SECONDS: Final = 60.0


def expecting(command: Command, kind: type[T]) -> Call[T]:
    """Return a call whose reply is of this kind; an error reply raises its `ServerError`."""

    def decode(reply: Reply) -> T:
        if isinstance(reply, ErrorReply):
            raise server_error(reply)
        assert isinstance(reply, kind)
        return reply

    return Call(command, decode, reads_only=reads_only(command))


def unnamed_servers(cluster: ClusterFacts) -> list[NodeReply]:
    """Return a failure for each server with the same users that the console may not connect to."""
    is_shared = any(node.shares_users for node in cluster.nodes)
    listed = [server.address for server in cluster.servers if is_shared]
    return all_nodes.unnamed_servers(listed, [node.address for node in cluster.nodes])


@dataclass(frozen=True, slots=True)
class CheckedReply:
    """A reply, and what the shell would write about it to standard error; empty for nothing."""

    reply: Reply
    warning: str
    reach: str

    @property
    def remarks(self) -> str:
        """The warning and the reach."""
        return "; ".join(filter(None, (self.warning, self.reach)))

    @property
    def grade(self) -> Grade:
        """The grade of a message that the command has succeeded."""
        return Grade.WARNING if self.warning else Grade.GOOD

    def with_remarks(self, text: str) -> str:
        """Return a message, followed by the remarks."""
        return f"{text}; {self.remarks}" if self.remarks else text


class Runner:
    """Executes commands on nodes, and retries none of them.

    The `unrelated` addresses get only reports, and commands about the node itself.
    """

    def __init__(
        self, access: Callable[[], Access], unrelated: Callable[[], Sequence[str]] = tuple
    ) -> None:
        self._access = access
        self._unrelated = unrelated
        self._clients: dict[_Lane, Client] = {}
        self._in_flight: dict[_Lane, int] = {}
        self._idle_timers: dict[_Lane, asyncio.TimerHandle] = {}
        self._connect_locks: defaultdict[_Lane, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._closing: set[asyncio.Task[None]] = set()

    async def run(self, address: str, command: Command) -> Reply:
        """Return the reply to a command, errors of the server too; raise other `ClientError`."""
        call: Call[Reply] = Call(command, lambda reply: reply, reads_only=reads_only(command))
        return await self.ask(address, call)

    async def run_checked(self, address: str, command: Command) -> CheckedReply:
        """Do as `run`, with the checks that the shell makes."""
        # The command connects first, so that the check cannot take the last connection slot.
        async with self._client((address, False)):
            warning = await self._warning(address, command)
        reply = await self.run(address, command)
        outdated, reach = DumpCheck(command).remarks(reply)
        return CheckedReply(reply, outdated or (warning if isinstance(reply, Ok) else ""), reach)

    async def run_at_all(self, cluster: ClusterFacts, command: Command) -> CheckedReply:
        """Run one of `all_nodes.COMMANDS` at each node, and name those that fail."""
        call, seconds = all_nodes.node_call(command), all_nodes.reply_seconds(command)

        async def ask(node: NodeFacts) -> NodeReply:
            try:
                async with asyncio.timeout(seconds):
                    return NodeReply(node.name, {}, await self.ask(node.address, call))
            except ClientError as error:
                return NodeReply(node.name, {}, {}, f"{error.message} ({error.code})")
            except TimeoutError:
                return NodeReply(node.name, {}, {}, f"no reply within {seconds:g} s")

        replies = await asyncio.gather(*map(ask, cluster.nodes))
        reply, remark, warning = all_nodes.combine(command, [*replies, *unnamed_servers(cluster)])
        return CheckedReply(reply, warning, remark)

    async def _warning(self, address: str, command: Command) -> str:
        if (steps := preflight(command)) is None:
            return operand_warning(command)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                return await self._run_check(address, steps)
        except ClientError as error:
            return unchecked_warning(command, error.message)
        except TimeoutError:
            return unchecked_warning(command, f"no reply within {TIMEOUT_SECONDS:g} s")

    async def _run_check(self, address: str, steps: Generator[Any, Any, T]) -> T:
        """Run steps on a connection of their own, which their first request opens."""
        client: Client | None = None

        async def execute(call: Call[object]) -> object:
            nonlocal client
            if client is None:
                client = await self._access().connect(address, call_timeout_seconds=None)
            return await client.execute(call)

        try:
            return await run(steps, execute)
        finally:
            if client is not None:
                await client.close()

    async def ask(self, address: str, call: Call[T]) -> T:
        """Return the result of a call, without a timeout."""
        self._check(address, [call.command])
        async with self._client((address, isinstance(call.command, Wait))) as client:
            return await client.execute(call)

    async def run_as_one(self, address: str, commands: Sequence[Command]) -> list[Reply]:
        """Execute commands as one transaction."""
        self._check(address, commands)
        async with self._client((address, False)) as client:
            async with client.transaction() as transaction:
                pending = [
                    transaction.execute(Call(command, lambda reply: reply)) for command in commands
                ]
            return [each.result() for each in pending]

    def _check(self, address: str, commands: Sequence[Command]) -> None:
        if address in self._unrelated() and not all(
            isinstance(each, AT_ANY_SERVER) or type(each) in LOCAL for each in commands
        ):
            raise standalone_error(address)

    async def close(self) -> None:
        """Close all connections."""
        for timer in self._idle_timers.values():
            timer.cancel()
        clients, self._clients = list(self._clients.values()), {}
        for client in clients:
            await client.close()

    @asynccontextmanager
    async def _client(self, lane: _Lane) -> AsyncIterator[Client]:
        async with self._connect_locks[lane]:
            client = self._clients.get(lane)
            # A client would log in again by itself, also with a password that was refused.
            if client is None or not client.is_connected:
                client = await self._access().connect(lane[0], call_timeout_seconds=None)
                self._clients[lane] = client
        if lane in self._idle_timers:
            self._idle_timers.pop(lane).cancel()
        self._in_flight[lane] = self._in_flight.get(lane, 0) + 1
        try:
            yield client
        finally:
            self._in_flight[lane] -= 1
            if not self._in_flight[lane]:
                loop = asyncio.get_running_loop()
                self._idle_timers[lane] = loop.call_later(_IDLE_SECONDS, self._close_idle, lane)

    def _close_idle(self, lane: _Lane) -> None:
        self._idle_timers.pop(lane, None)
        client = self._clients.pop(lane, None)
        if client is not None:
            task = asyncio.ensure_future(client.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
