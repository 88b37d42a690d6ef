"""Users and roles at a point of the log, without the keys, and what a restore undoes of them."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.access import decode_access_commands, decode_access_state, proofs
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.maintenance import decode_maintenance
from vaylix_server.state.sections import ACCESS, KEYSPACE, MACHINE, MAINTENANCE
from vaylix_storage import BatchKind, Keyspace
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_server.access import AccessState, User
    from vaylix_storage import Batch
    from vaylix_storage.offline.pitr.history import History

# What the reading of a snapshot or a log can raise.
UNREADABLE: Final = (StorageError, OSError, msgspec.MsgspecError)
_UNDONE: Final = (
    "warning: the restore undoes these later changes; repeat them before clients connect"
)
_UNKNOWN: Final = (
    "warning: later changes of users are unknown, since later files could not be read, or belong "
    "to a database that was restored from this one; "
    "before clients connect, repeat each drop, change of a password and revoke since that point"
)


class UserReplay:
    """Follows the users, the version, and cluster maintenance, which refuses changes of users."""

    def __init__(self) -> None:
        self.machine = StateMachine(Keyspace())
        self.version = 0

    def note_chunk(self, section: str, plain: bytes) -> None:
        """Take the next chunk of a snapshot."""
        if section == ACCESS:
            self.machine.access = decode_access_state(plain)
        elif section == MACHINE:
            (self.version,) = msgspec.msgpack.decode(plain, type=tuple[int])
        elif section == MAINTENANCE:
            (self.machine.maintenance_reason,) = msgspec.msgpack.decode(plain, type=tuple[str])

    def note_snapshot(self, chunks: Iterable[tuple[str, bytes]]) -> None:
        """Read a snapshot only up to its keys, which come last."""
        for chunk in takewhile(lambda chunk: chunk[0] != KEYSPACE, chunks):
            self.note_chunk(*chunk)

    def note_batch(self, batch: Batch, count: int | None = None) -> None:
        """Take the next batch of the log, or its first `count` entries."""
        if batch.kind == BatchKind.ACCESS:
            for command in decode_access_commands(batch.payload)[:count]:
                self.machine.apply_change(command)
        elif batch.kind == BatchKind.SEMANTICS:
            self.version = int.from_bytes(batch.payload, "big")
        elif batch.kind == BatchKind.MAINTENANCE:
            self.machine.apply_change(decode_maintenance(batch.payload))


def undone_changes(restored: AccessState, later: AccessState, *, is_complete: bool) -> list[str]:
    """Return the lines that warn of each access which `restored` gives, and `later` does not.

    Without `is_complete`, there may be changes after `later`. Names are safe for a terminal.
    """
    users, roles = sorted(restored.users.items()), sorted(restored.roles.items())
    kept = [(name, user, later.users[name]) for name, user in users if name in later.users]
    found = {
        "dropped users": [repr(name) for name, _ in users if name not in later.users],
        "changed passwords": [repr(name) for name, old, new in kept if _proof(old) != _proof(new)],
        "dropped roles": [repr(name) for name, _ in roles if name not in later.roles],
        "revoked roles": [
            f"{role!r} from {name!r}"
            for name, old, new in kept
            for role in sorted(old.roles - new.roles)
            if role in later.roles
        ],
        "revoked grants": [
            f"{str(grant)!r} from {name!r}"
            for name, role in roles
            for grant in sorted(role.grants - later.roles.get(name, role).grants)
        ],
    }
    lines = [f"  {what}: {', '.join(names)}" for what, names in found.items() if names]
    return ([_UNDONE, *lines] if lines else []) + ([] if is_complete else [_UNKNOWN])


def _proof(user: User) -> str:
    return proofs.method_in(user.password_hash) or user.password_hash


def undone_in_log(history: History, index: int) -> list[str]:
    """Return `undone_changes` for a point-in-time recovery to an entry."""
    if index == history.last_index:
        return []
    restored, later = _users_at(history, index), _users_at(history, history.last_index)
    if restored is None:
        return [_UNKNOWN]
    return undone_changes(restored, later or restored, is_complete=later is not None)


def _users_at(history: History, index: int) -> AccessState | None:
    for base in history.bases_for(index):
        replay = UserReplay()
        with suppress(*UNREADABLE):
            if base is not None:
                with closing(history.open(base)) as reader:
                    replay.note_snapshot(reader.chunks())
            for batch in history.batches(0 if base is None else base.meta.index, index):
                replay.note_batch(batch, index + 1 - batch.first_index)
            return replay.machine.access
    return None
