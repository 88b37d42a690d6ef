"""Applies the commands of a batch to the entries that a data engine has shown."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.access import may_apply
from vaylix_server.limits.maintenance_errors import cluster_refusal
from vaylix_storage import Entry, Excerpt, make_entry
from vaylix_storage.commands import Ping
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from vaylix_server.access import AccessState
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.engine.batch import Batch
    from vaylix_storage.commands import Command


class BatchExecutor:
    """Uses the keyspace's own code, with the rights that users have at that moment."""

    def __init__(self, access: AccessState) -> None:
        self._access = access
        # Of cluster maintenance that the servers share; None while it is off.
        self.maintenance_reason: str | None = None
        self._excerpt = Excerpt()
        # Stands for a value that was not fetched. It is random because a client that stored the
        # same bytes would seem to have changed nothing.
        self._unfetched = os.urandom(16)

    def execute(
        self,
        batch: Batch,
        entries: Mapping[bytes, Entry],
        now_ms: int,
        revisions: Sequence[int] = (),
    ) -> Mapping[bytes, Entry | None]:
        """Set the results of the batch; return what has changed.

        `revisions` are those for `batch.revision_starts`; none if nothing is stored with one.
        """
        if len(batch.value_keys) < len(batch.keys):
            entries = self._mark_unfetched(entries, batch.value_keys)
        refusals = self._refusals(batch)
        commands: list[Command] = batch.commands.copy()
        for position in refusals:
            # A placeholder without any effect.
            commands[position] = Ping(b"")
        by_position = dict(zip(batch.revision_starts, revisions, strict=False))
        found, changes = self._excerpt.apply(commands, entries, now_ms, by_position)
        for entry in changes.values():
            assert entry is None or entry.value != self._unfetched, "a used value was fetched"
        results: list[Outcome] = list(found)
        for position, refusal in refusals.items():
            results[position] = refusal
        batch.results = results
        return changes

    def _mark_unfetched(
        self, entries: Mapping[bytes, Entry], value_keys: set[bytes]
    ) -> dict[bytes, Entry]:
        marked = dict(entries)
        for key, entry in entries.items():
            if key not in value_keys:
                marked[key] = make_entry(
                    self._unfetched, entry.version, entry.expires_at_ms, entry.revision, entry.kind
                )
        return marked

    def _refusals(self, batch: Batch) -> dict[int, ErrorReply]:
        """Return, by position, the admitted commands that are refused by now."""
        refusals: dict[int, ErrorReply] = {}
        revision, reason = self._access.revision, self.maintenance_reason
        of_writes = batch.write_refusal if reason is None else cluster_refusal(reason)
        for position, source in enumerate(batch.sources):
            if of_writes is not None and is_write(batch.commands[position]):
                refusals[position] = of_writes
            if source.access_revision == revision:
                continue
            rights = self._access.rights_now(source.run.principal)
            if isinstance(rights, ErrorReply):
                refusals[position] = rights
            elif self._access.has_login_ended(source.run.principal, since=source.access_revision):
                refusals[position] = error_reply(ErrorCode.AUTH_REQUIRED)
            elif not may_apply(batch.commands[position], rights):
                refusals[position] = error_reply(ErrorCode.PERMISSION_DENIED)
        return refusals
