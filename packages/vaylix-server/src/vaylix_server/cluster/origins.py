"""Gives connections their origins, and tells a client what became of the requests of one.

`state.outcomes` has the rules. The entry that closes an origin travels like any write, so it
outlasts a failover, and the ack mode has acknowledged all earlier entries when it is answered.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorReply
from vaylix_protocol.recovery import NO_REQUEST
from vaylix_protocol.refusals import unrecoverable
from vaylix_server.state.keyspace_payload import ID_BYTES
from vaylix_server.write.origins import Origin
from vaylix_server.write.run import FutureOwner, Run
from vaylix_storage.commands import Ping

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.access import Principal
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.state.outcomes import Outcome, Question
    from vaylix_server.write.paths import ConnectionPath
    from vaylix_server.write.read_barrier import Confirmation


# The rest of an origin's name identifies the cluster.
_RANDOM_BYTES: Final = 12
_CLOSE_BYTES: Final = 64


class Origins:
    """The origins as one node sees them. Used on the loop's thread only.

    `path` must be served.
    """

    def __init__(
        self, machine: StateMachine, path: ConnectionPath, cluster_id: Callable[[], str]
    ) -> None:
        assert machine.outcomes is not None
        self._machine = machine
        self._cache = machine.outcomes
        self._path = path
        self._cluster_id = cluster_id
        # At most one of each connection, since RECOVER is a barrier there.
        self._questions: list[Question] = []
        self._next_pass: asyncio.Task[None] | None = None

    def new(self) -> Origin:
        """Return the origin of a new connection."""
        name = secrets.token_bytes(_RANDOM_BYTES) + _mark_of(self._cluster_id())
        return Origin(name, self._machine.last_applied)

    def of_run(self, origin: Origin, run: Run) -> Origin:
        """Return the origin of a connection as its next run names it."""
        is_open = self._cache.closed.is_open(origin.name, origin.open_index)
        open_index = self._machine.last_applied if is_open else origin.open_index
        return Origin(origin.name, open_index, run.joined_ids())

    async def recover(
        self, question: Question, principal: Principal
    ) -> dict[bytes, Outcome] | ErrorReply:
        """Close an origin; return by id the results of the applied requests that are asked for."""
        # A connection from before the bootstrap knows no cluster.
        if question.origin[_RANDOM_BYTES:] not in {_mark_of(self._cluster_id()), _mark_of("")}:
            return unrecoverable("the connection was to another cluster")
        if (failure := await self._close(question.origin, principal)) is not None:
            return failure
        if question.first_id == NO_REQUEST:
            return {}
        # A follower that lags answers a write before it has applied it.
        if (failure := await self._wait_until_current()) is not None:
            return failure
        await self._search(question)
        if not question.is_covered:
            return unrecoverable(
                "this node has restarted or received a snapshot since the request was sent, or "
                "its --replication-outcome-cache-bytes is too small"
            )
        found: dict[bytes, Outcome] = {}
        for source, results in question.runs:
            if source.principal != principal:
                return unrecoverable("another user has sent the requests")
            joined, skipped = source.request_ids, set(source.skipped)
            ids = [joined[at : at + ID_BYTES] for at in range(0, len(joined), ID_BYTES)]
            logged = [each for position, each in enumerate(ids) if position not in skipped]
            found.update(zip(logged, results, strict=True))
        return {each: found[each] for each in sorted(found) if each >= question.first_id}

    async def _search(self, question: Question) -> None:
        """Let one pass over the cache answer all questions that have gathered."""
        if not self._questions:
            self._next_pass = asyncio.create_task(self._run_pass(self._next_pass))
        self._questions.append(question)
        assert self._next_pass is not None
        await asyncio.shield(self._next_pass)

    async def _run_pass(self, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await asyncio.wait([previous])
        questions, self._questions = self._questions, []
        for _ in self._cache.search(questions):
            await asyncio.sleep(0)

    async def _close(self, name: bytes, principal: Principal) -> ErrorReply | None:
        owner = FutureOwner()
        run = Run(owner, principal, self._cache.now())
        run.origin = Origin(name, closes=True)
        # An entry needs a command.
        run.add_write(bytes(ID_BYTES), Ping(b""), _CLOSE_BYTES)
        self._path.submit(run)
        outcome = await owner.outcome
        result = outcome if isinstance(outcome, ErrorReply) else outcome[0]
        return result if isinstance(result, ErrorReply) else None

    async def _wait_until_current(self) -> ErrorReply | None:
        current: asyncio.Queue[Confirmation] = asyncio.Queue(1)
        self._path.read_barrier(current.put_nowait)
        confirmation = await current.get()
        return confirmation if isinstance(confirmation, ErrorReply) else None


def _mark_of(cluster_id: str) -> bytes:
    return hashlib.sha256(cluster_id.encode()).digest()[: ID_BYTES - _RANDOM_BYTES]
