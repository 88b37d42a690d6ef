"""What the servers of a data engine share: users, roles and cluster maintenance. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol import ErrorReply
from vaylix_server.access import decode_access_state, encode_access_state, refuse_ineffective
from vaylix_server.state.machine import StateMachine
from vaylix_storage import Keyspace

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_server.access import AccessCommand
    from vaylix_server.state.maintenance import SetMaintenance


class SharedState(msgspec.Struct, frozen=True, array_like=True):
    """The content of a `SharedRow`; see docs/internals/storage-format.md."""

    # The section of a snapshot.
    access: bytes
    # The revision of the row that created each user, which tells users of one name apart.
    created_at: dict[str, int]
    maintenance_reason: str | None

    @classmethod
    def of(cls, machine: StateMachine, revision: int, earlier: Mapping[str, int]) -> SharedState:
        """Return the state of a machine; users that are not `earlier` ones get this revision."""
        created_at = {name: earlier.get(name, revision) for name in machine.access.users}
        return cls(encode_access_state(machine.access), created_at, machine.maintenance_reason)

    @classmethod
    def decode(cls, content: bytes) -> SharedState:
        """Raise `msgspec.DecodeError` for anything that `encode` has not returned."""
        return _DECODE_STATE(content)

    def encode(self) -> bytes:
        """Return the content of the row."""
        return msgspec.msgpack.encode(self)

    def after(
        self, change: AccessCommand | SetMaintenance, revision: int
    ) -> SharedState | ErrorReply:
        """Return the state after a change, or its refusal."""
        machine = StateMachine(Keyspace())
        machine.access = decode_access_state(self.access)
        machine.maintenance_reason = self.maintenance_reason
        outcome = refuse_ineffective(change, machine.access) or machine.apply_change(change)
        if isinstance(outcome, ErrorReply):
            return outcome
        return self.of(machine, revision, self.created_at)


_DECODE_STATE: Final = msgspec.msgpack.Decoder(SharedState).decode
