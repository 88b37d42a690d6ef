"""The entries with which a point-in-time recovery keeps revisions above the discarded ones.

Cluster maintenance refuses `AdvanceRevisions` like any write, and existing logs must replay as they
did. So a target in maintenance ends it for that one entry. Every release applies these alike.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from vaylix_server.state.keyspace_payload import decode_payload, encode_items, join_payload
from vaylix_server.state.machine import encode_semantics_version
from vaylix_server.state.maintenance import SetMaintenance, encode_maintenance
from vaylix_server.state.user_replay import UserReplay
from vaylix_storage import BatchKind
from vaylix_storage.internal import advance_past
from vaylix_storage.operations import OPERATIONS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage import Batch


class RecoveryEpilogue(UserReplay):
    """Follows the target, whose version and maintenance decide over the entries."""

    def entries(self, discarded: Iterable[Batch], now_ms: int) -> list[tuple[int, bytes]]:
        """Return kind and payload of the entries that the target must end with."""
        try:
            advance = advance_past(
                discarded, lambda batch: decode_payload(batch.payload).commands, now_ms
            )
        except msgspec.MsgspecError:
            # An embedded store has written this log.
            return []
        if advance is None:
            return []
        entries: list[tuple[int, bytes]] = [
            (BatchKind.KEYSPACE, join_payload(0, [("", 1)], 1, [encode_items([advance])]))
        ]
        if (reason := self.machine.maintenance_reason) is not None:
            off, on = (
                (BatchKind.MAINTENANCE, encode_maintenance(SetMaintenance("", enabled, reason)))
                for enabled in (False, True)
            )
            entries = [off, *entries, on]
        # No higher than needed: the server of the target may hold its version.
        version = max(self.version, OPERATIONS[type(advance)].since)
        return [(BatchKind.SEMANTICS, encode_semantics_version(version)), *entries]
