"""The whole state as the sections of a snapshot, and back.

    machine      [state machine version]
    access       users, roles and grants; see `access`
    maintenance  during cluster maintenance: [reason]
    keyspace     all keys; see vaylix_storage
    entry        first, in a cluster: the state's last entry, as the replication core describes it

The state may go on changing while its chunks are taken one by one: the small sections are encoded
at the beginning, and the dump of the keyspace shows what it held then.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node.internal.system.constants import ENTRY
from vaylix_server.access import decode_access_state, encode_access_state
from vaylix_server.errors import StartupError
from vaylix_storage import KeyspaceDump, KeyspaceLoader, SnapshotMeta, load_keyspace_chunk

if TYPE_CHECKING:
    from vaylix_server.state.machine import StateMachine


MACHINE: Final = "machine"
ACCESS: Final = "access"
KEYSPACE: Final = "keyspace"
MAINTENANCE: Final = "maintenance"


def encode_machine(semantics_version: int) -> bytes:
    """Return the content of the section `machine`."""
    return msgspec.msgpack.encode([semantics_version])


class StateSnapshot:
    """What the state was when this object was made; close it when it is given up.

    Not while a restore is under way: what it has built so far is in no section.
    """

    def __init__(self, machine: StateMachine, *, created_at_ms: int) -> None:
        assert not machine.keyspace.is_being_restored
        self.meta = SnapshotMeta(
            index=machine.last_applied,
            term=machine.last_term,
            timestamp_ms=machine.last_timestamp_ms,
            created_at_ms=created_at_ms,
        )
        self._small = [
            (ACCESS, encode_access_state(machine.access), len(machine.access.users)),
            (MACHINE, encode_machine(machine.semantics_version), 1),
        ]
        if machine.maintenance_reason is not None:
            plain = msgspec.msgpack.encode([machine.maintenance_reason])
            self._small.append((MAINTENANCE, plain, 1))
        if machine.describe_entry is not None:
            self._small.append((ENTRY, machine.describe_entry(machine.last_applied), 1))
        self._keyspace = KeyspaceDump(machine.keyspace.begin_iteration())

    def next_chunk(self) -> tuple[str, bytes, int] | None:
        """Return section, content and number of items of the next chunk; None at the end.

        Takes a fraction of a millisecond, on the thread that applies batches.
        """
        if self._small:
            return self._small.pop()
        chunk = self._keyspace.next_chunk()
        return None if chunk is None else (KEYSPACE, *chunk)

    def close(self) -> None:
        """Release the state."""
        self._keyspace.close()


class StateLoader:
    """Builds the state of a fresh machine from the chunks of a snapshot.

    It is quicker when the machine is used only after the end. While others are `served`, no step
    takes more than some milliseconds.
    """

    def __init__(self, machine: StateMachine, meta: SnapshotMeta, *, served: bool = False) -> None:
        assert machine.last_applied == 0, "a snapshot is the beginning of a state"
        self._machine = machine
        self._meta = meta
        self._keyspace = None if served else KeyspaceLoader(machine.keyspace)

    def add(self, section: str, plain: bytes) -> None:
        """Load a chunk. Raises `StartupError` for one that this server does not know."""
        machine = self._machine
        if section == KEYSPACE:
            if self._keyspace is None:
                load_keyspace_chunk(machine.keyspace, plain)
            else:
                self._keyspace.add(plain)
        elif section == ACCESS:
            machine.access = decode_access_state(plain)
        elif section == MACHINE:
            (version,) = msgspec.msgpack.decode(plain, type=tuple[int])
            machine.adopt_semantics(version)
        elif section == MAINTENANCE:
            (machine.maintenance_reason,) = msgspec.msgpack.decode(plain, type=tuple[str])
        elif section == ENTRY:
            machine.restored_entry = plain
        else:
            raise StartupError(
                "ENG-009",
                "Unsupported Storage Format",
                f"the snapshot holds a section '{section}', which this server does not know",
                "start the server that wrote it, or a newer one",
            )

    def finish(self) -> None:
        """Let the machine go on behind the snapshot."""
        if self._keyspace is not None:
            self._keyspace.finish()
        machine, meta = self._machine, self._meta
        machine.last_applied = meta.index
        machine.last_term = meta.term
        machine.last_timestamp_ms = meta.timestamp_ms
