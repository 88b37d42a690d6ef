"""The entries with which a point-in-time recovery keeps revisions above the discarded ones.

Cluster maintenance refuses `AdvanceRevisions` like any write, and existing logs must replay as they
did. So a target in maintenance ends it for that one entry. Every release applies these alike.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from vaylix_server.access import decode_access_commands, decode_access_state
from vaylix_server.state.keyspace_payload import decode_payload, encode_items, join_payload
from vaylix_server.state.machine import StateMachine, encode_semantics_version
from vaylix_server.state.maintenance import SetMaintenance, decode_maintenance, encode_maintenance
from vaylix_server.state.sections import ACCESS, MACHINE, MAINTENANCE
from vaylix_storage import BatchKind, Keyspace
from vaylix_storage.internal import advance_past
from vaylix_storage.operations import OPERATIONS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage import Batch


class RecoveryEpilogue:
    """Follows version and maintenance of the target, and the users, whose rights decide over it."""

    def __init__(self) -> None:
        self._machine = StateMachine(Keyspace())
        self._version = 0

    def note_chunk(self, section: str, plain: bytes) -> None:
        """Take the next chunk of the target's snapshot."""
        if section == ACCESS:
            self._machine.access = decode_access_state(plain)
        elif section == MACHINE:
            (self._version,) = msgspec.msgpack.decode(plain, type=tuple[int])
        elif section == MAINTENANCE:
            (self._machine.maintenance_reason,) = msgspec.msgpack.decode(plain, type=tuple[str])

    def note_batch(self, batch: Batch) -> None:
        """Take the next batch of the target's log."""
        if batch.kind == BatchKind.ACCESS:
            for command in decode_access_commands(batch.payload):
                self._machine.apply_change(command)
        elif batch.kind == BatchKind.SEMANTICS:
            self._version = int.from_bytes(batch.payload, "big")
        elif batch.kind == BatchKind.MAINTENANCE:
            self._machine.apply_change(decode_maintenance(batch.payload))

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
        if (reason := self._machine.maintenance_reason) is not None:
            off, on = (
                (BatchKind.MAINTENANCE, encode_maintenance(SetMaintenance("", enabled, reason)))
                for enabled in (False, True)
            )
            entries = [off, *entries, on]
        # No higher than needed: the server of the target may hold its version.
        version = max(self._version, OPERATIONS[type(advance)].since)
        return [(BatchKind.SEMANTICS, encode_semantics_version(version)), *entries]
