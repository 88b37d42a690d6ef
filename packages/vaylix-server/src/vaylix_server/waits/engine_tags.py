"""Compares the tags of WAITs with a data engine, by polling: other servers write to it, too.

- A WAIT is due when it begins, when it ends, and after a write of this server to one of its keys.
  Each poll adds those that were compared longest ago, as many as one query holds.
- One query is in flight at a time. It has a bounded number of keys, and fetches no values.
- A WAIT is compared only with a query that began after it was due, and that has all its keys.
- If a query fails, its WAITs end with the error, so none hangs while the engine is away.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from vaylix_server.waits.registry import Wait
    from vaylix_server.write.engine.lifecycle import Engine


# Of one query. Not Final: tests lower it.
SELECTORS_MAX = 4096

_ABSENT: Final = vtp.Tag(0, 0)


class EngineTags:
    """A `TagSource` for keys; prefixes are refused before. For the loop's thread only."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # Compared longest ago first.
        self._waits: OrderedDict[Wait, None] = OrderedDict()
        self._by_key: dict[bytes, set[Wait]] = {}
        self._due: OrderedDict[Wait, None] = OrderedDict()
        self._ending: set[Wait] = set()
        self._comparing: asyncio.Task[None] | None = None
        engine.path.on_commit = self._note_commit

    def add(self, wait: Wait) -> None:
        """See `TagSource`."""
        self._waits[wait] = None
        for selector in wait.selectors:
            self._by_key.setdefault(selector.name, set()).add(wait)
        self._make_due((wait,))

    def conclude(self, wait: Wait) -> None:
        """See `TagSource`."""
        self._ending.add(wait)
        self._make_due((wait,))

    def remove(self, wait: Wait) -> None:
        """See `TagSource`."""
        del self._waits[wait]
        self._due.pop(wait, None)
        self._ending.discard(wait)
        for key in {selector.name for selector in wait.selectors}:
            self._by_key[key].remove(wait)
            if not self._by_key[key]:
                del self._by_key[key]

    def poll(self) -> None:
        """See `TagSource`."""
        self._make_due(_for_one_query(self._waits))

    def _note_commit(self, keys: Collection[bytes]) -> None:
        if self._by_key:
            for key in keys:
                self._make_due(self._by_key.get(key, ()))

    def _make_due(self, waits: Iterable[Wait]) -> None:
        for wait in waits:
            self._due[wait] = None
        if self._due and (self._comparing is None or self._comparing.done()):
            self._comparing = asyncio.create_task(self._compare_due())

    async def _compare_due(self) -> None:
        while waits := _for_one_query(self._due):
            for wait in waits:
                del self._due[wait]
                self._waits.move_to_end(wait)
            ending = self._ending.intersection(waits)
            keys = {selector.name for wait in waits for selector in wait.selectors}
            revisions = await self._engine.live_revisions(keys)
            for wait in waits:
                if isinstance(revisions, vtp.ErrorReply):
                    wait.finish(revisions)
                elif (positions := _differing(wait, revisions)) or wait in ending:
                    wait.finish(vtp.Changed(positions))


def _for_one_query(waits: Iterable[Wait]) -> list[Wait]:
    """Return as many of the first WAITs as one query holds, and at least one."""
    taken: list[Wait] = []
    count = 0
    for wait in waits:
        count += len(wait.selectors)
        if taken and count > SELECTORS_MAX:
            break
        taken.append(wait)
    return taken


def _differing(wait: Wait, revisions: Mapping[bytes, int]) -> tuple[int, ...]:
    positions = []
    for position, selector in enumerate(wait.selectors):
        revision = revisions.get(selector.name)
        if selector.tag != (_ABSENT if revision is None else vtp.Tag(revision, 1)):
            positions.append(position)
    return tuple(positions)
