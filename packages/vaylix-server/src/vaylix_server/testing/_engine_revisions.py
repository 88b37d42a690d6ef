"""The rules of revisions, checked through two servers on one database."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from vaylix_server.testing._memory import WireClient


_KEY: Final = b"key"
_HOUR_MS: Final = 3_600_000
_ACQUISITIONS: Final = 8


async def revisions_follow_values(clients: Sequence[WireClient]) -> None:
    """Require a higher revision for each stored value, and the same one for a new expiry."""
    store, remove = vtp.Set(_KEY, b"1"), vtp.Del((_KEY,))
    stores: list[list[vtp.Command]] = [
        [store],
        [store],
        [remove, store],
        [vtp.Multi(), remove, store, vtp.Exec()],
        [vtp.Rename(_KEY, _KEY)],
        [vtp.Rename(_KEY, b"other"), vtp.Rename(b"other", _KEY)],
        [vtp.Add(_KEY, 0)],
    ]
    latest = 1
    for number, commands in enumerate(stores):
        writer, other = clients[number % 2], clients[1 - number % 2]
        await writer.ask_all(commands)
        before, latest = latest, await _revision(other)
        assert before < latest < 2**53, f"{commands} give no higher revision"
        for renewal in (vtp.Expire(_KEY, 3600), vtp.Persist(_KEY)):
            await other.ask(renewal)
            assert await _revision(writer) == latest, f"{renewal} changes the revision"
    await revisions_outlast(lambda: asyncio.sleep(0), clients)


async def revisions_outlast(
    meanwhile: Callable[[], Awaitable[None]], clients: Sequence[WireClient]
) -> None:
    """Require a higher revision for a key that was removed or has expired."""
    store = vtp.Set(_KEY, b"1")
    await clients[0].ask(store)
    latest = await _revision(clients[0])
    for end in (vtp.Del((_KEY,)), vtp.Atomic((), (vtp.ExpireMs(_KEY, 1),))):
        await clients[0].ask(end)
        while await _revision(clients[1]):
            pass
        await meanwhile()
        await clients[1].ask(store)
        before, latest = latest, await _revision(clients[0])
        assert before < latest, f"the revision does not grow after {end}"


async def batches_keep_revisions_apart(clients: Sequence[WireClient]) -> None:
    """Require that pipelined writes of one key report the revisions that reads and repeats see."""
    writes = [
        vtp.Atomic((), (vtp.Set(_KEY, b"1"),), vtp.Once(b"once%d" % number, _HOUR_MS))
        for number in range(4)
    ]
    replies = await clients[0].ask_all([*writes, writes[0]])
    *revisions, repeated = (_result(reply).revision for reply in replies)
    assert all(a < b for a, b in pairwise(revisions)), "writes of one key share a revision"
    assert repeated == revisions[0], "a repeat in the same batch reports another revision"
    assert await _revision(clients[1]) == revisions[-1], "the stored revision is not the reported"
    for write, revision in zip(writes, revisions, strict=True):
        repeat = _result(await clients[1].ask(write))
        assert (repeat.is_repeat, repeat.revision) == (True, revision), "a ONCE record differs"
    guarded = vtp.Atomic((vtp.RevisionGuard(_KEY, revisions[-1]),), (vtp.Set(_KEY, b"1"),))
    first, second = map(_result, await clients[1].ask_all([guarded, guarded]))
    assert (first.succeeded, second.succeeded) == (True, False), "a guard misses an earlier write"
    assert second.items[0].revision == first.revision == await _revision(clients[0])


async def guards_exclude(clients: Sequence[WireClient]) -> None:
    """Contend for an absent key as for a lock: one holder at a time, with growing revisions."""
    acquire = vtp.Atomic((vtp.RevisionGuard(_KEY, 0),), (vtp.Set(_KEY, b"held"),))
    tokens: list[int] = []

    async def contend(client: WireClient) -> None:
        while len(tokens) < _ACQUISITIONS * len(clients):
            acquired = _result(await client.ask(acquire))
            if acquired.succeeded:
                tokens.append(acquired.revision)
                guard = vtp.RevisionGuard(_KEY, acquired.revision)
                released = _result(await client.ask(vtp.Atomic((guard,), (vtp.Del((_KEY,)),))))
                assert released.succeeded, "two guards on an absent key held at once"

    await asyncio.gather(*map(contend, clients))
    assert all(a < b for a, b in pairwise(tokens)), "revisions do not follow the order of commits"


async def _revision(client: WireClient) -> int:
    reply = await client.ask(vtp.Read((_KEY,)))
    assert isinstance(reply, vtp.Items), reply
    return reply.items[0].revision


def _result(reply: vtp.Reply) -> vtp.AtomicResult:
    assert isinstance(reply, vtp.AtomicResult), reply
    return reply
