"""Compares the tags of WAITs with a data engine, by polling: other servers write to it, too.

- A WAIT is due when it begins, when it ends, and after a write of this server to one of its keys.
  Each poll adds those that were compared longest ago, as many as one query holds.
- A queue has one query in flight. It has a bounded number of keys, and fetches no values.
- A WAIT is compared only with a query that began after it was due, and that has all its keys.
- WAITs with a prefix have a queue of their own, so that those for locks never wait behind them. The
  database reads every key of a prefix for its tag, so that queue pauses between its queries.
- If a query fails, its WAITs end with the error, so none hangs while the engine is away.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_node.internal.system.background import start_task
from vaylix_server.waits.registry import too_many_keys

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from vaylix_server.waits.registry import Wait
    from vaylix_server.write.engine.lifecycle import Engine


# Of one query. Not Final: tests lower it.
SELECTORS_MAX = 4096

# The pause after a query of prefixes, as a multiple of its duration.
_PAUSE_FACTOR: Final = 4
_PAUSE_SECONDS_MAX: Final = 1.0

_ABSENT: Final = vtp.Tag(0, 0)
_UNCHANGED: Final = vtp.Changed(())

# By name, and whether that is a prefix.
_Tags = dict[tuple[bytes, bool], vtp.Tag | None]


class EngineTags:
    """A `TagSource`. For the loop's thread only."""

    def __init__(self, engine: Engine) -> None:
        self._keys, self._prefixes = _Queue(engine), _Queue(engine)
        engine.path.on_commit = self._note_commit

    def add(self, wait: Wait) -> None:
        """See `TagSource`."""
        self._queue_of(wait).add(wait)

    def conclude(self, wait: Wait) -> None:
        """See `TagSource`."""
        self._queue_of(wait).conclude(wait)

    def remove(self, wait: Wait) -> None:
        """See `TagSource`."""
        self._queue_of(wait).remove(wait)

    def poll(self) -> None:
        """See `TagSource`."""
        self._keys.poll()
        self._prefixes.poll()

    def _note_commit(self, keys: Collection[bytes]) -> None:
        self._keys.note_commit(keys)
        self._prefixes.note_commit(keys)

    def _queue_of(self, wait: Wait) -> _Queue:
        return self._prefixes if any(each.is_prefix for each in wait.selectors) else self._keys


class _Queue:
    """WAITs that are compared in turn."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # Compared longest ago first.
        self._waits: OrderedDict[Wait, None] = OrderedDict()
        self._by_key: dict[bytes, set[Wait]] = {}
        self._due: OrderedDict[Wait, None] = OrderedDict()
        self._ending: set[Wait] = set()
        self._comparing: asyncio.Task[None] | None = None
        # By the clock of the loop.
        self._paused_until = 0.0

    def add(self, wait: Wait) -> None:
        self._waits[wait] = None
        for selector in wait.selectors:
            self._by_key.setdefault(selector.name, set()).add(wait)
        self._make_due((wait,))

    def conclude(self, wait: Wait) -> None:
        self._ending.add(wait)
        self._make_due((wait,))

    def remove(self, wait: Wait) -> None:
        del self._waits[wait]
        self._due.pop(wait, None)
        self._ending.discard(wait)
        for key in {selector.name for selector in wait.selectors}:
            self._by_key[key].remove(wait)
            if not self._by_key[key]:
                del self._by_key[key]

    def poll(self) -> None:
        self._make_due(_for_one_query(self._waits))

    def note_commit(self, keys: Collection[bytes]) -> None:
        if self._by_key:
            for key in keys:
                self._make_due(self._by_key.get(key, ()))

    def _make_due(self, waits: Iterable[Wait]) -> None:
        for wait in waits:
            self._due[wait] = None
        if self._due and (self._comparing is None or self._comparing.done()):
            self._comparing = start_task(self._compare_due())

    async def _compare_due(self) -> None:
        loop = asyncio.get_running_loop()
        while self._due:
            if (pause := self._paused_until - loop.time()) > 0:
                await asyncio.sleep(pause)
            waits = _for_one_query(self._due)
            for wait in waits:
                del self._due[wait]
                self._waits.move_to_end(wait)
            ending = self._ending.intersection(waits)
            tags = await self._tags_of([each for wait in waits for each in wait.selectors])
            for wait in waits:
                reply = tags if isinstance(tags, vtp.ErrorReply) else _compare(wait, tags)
                if reply != _UNCHANGED or wait in ending:
                    wait.finish(reply)

    async def _tags_of(self, selectors: list[vtp.Selector]) -> _Tags | vtp.ErrorReply:
        tags: _Tags = {}
        if prefixes := list({each.name for each in selectors if each.is_prefix}):
            assert self._engine.prefixes is not None
            now = asyncio.get_running_loop().time
            began = now()
            found = await self._engine.prefixes.tags(prefixes)
            self._paused_until = now() + min(_PAUSE_FACTOR * (now() - began), _PAUSE_SECONDS_MAX)
            if isinstance(found, vtp.ErrorReply):
                return found
            if (error := await self._engine.prefixes.refresh_users()) is not None:
                return error
            tags |= {(prefix, True): tag for prefix, tag in found.items()}
        if keys := {each.name for each in selectors if not each.is_prefix}:
            revisions = await self._engine.live_revisions(keys)
            if isinstance(revisions, vtp.ErrorReply):
                return revisions
            tags |= {(key, False): vtp.Tag(revision, 1) for key, revision in revisions.items()}
        return tags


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


def _compare(wait: Wait, tags: _Tags) -> vtp.Changed | vtp.ErrorReply:
    positions = []
    for position, selector in enumerate(wait.selectors):
        tag = tags.get((selector.name, selector.is_prefix), _ABSENT)
        if tag is None:
            return too_many_keys(selector.name)
        if tag != selector.tag:
            positions.append(position)
    return vtp.Changed(tuple(positions))
