"""What a command on data needs: a permission, and the keys on which it must be held.

The commands are those of the log. `may_apply` runs twice: at admission, before a command is logged,
and at apply, when users or roles have changed in between. So it is part of the state machine, and
cannot change. `may_learn` runs only at admission.
"""

from __future__ import annotations

from typing import Final

from vaylix_server.access._permissions import Permission, Rights
from vaylix_storage import commands as log
from vaylix_storage.operations import OPERATIONS, Access, value_keys_of

_PERMISSIONS: Final = {
    Access.NONE: None,
    Access.READ: Permission.READ,
    Access.WRITE: Permission.WRITE,
    Access.CLEAR: Permission.CLEAR,
    Access.RESTORE: Permission.RESTORE,
}
_REQUIREMENTS: Final = {
    kind: (_PERMISSIONS[operation.access], operation.operands)
    for kind, operation in OPERATIONS.items()
}
# Writes that use a stored value, and tell no more of it than its size or whether a field exists.
_BLIND_WRITES: Final = frozenset(
    (
        log.Append,
        log.SetRange,
        log.MapSet,
        log.MapDel,
        log.Expire,
        log.ExpireAt,
        log.ExpireIf,
        log.Persist,
    )
)


def may_learn(command: log.Command, rights: Rights) -> bool:
    """Return whether the user may read each value that a write returns, counts with or moves."""
    if rights.permits_globally(Permission.READ):
        return True
    if isinstance(command, log.Bounded):
        return may_learn(command.command, rights)
    if isinstance(command, (log.Exec, log.ExecEach, log.Atomic)):
        return all(may_learn(part, rights) for part in command.commands)
    keys = () if type(command) in _BLIND_WRITES else value_keys_of(command)
    return not keys or rights.permits_keys(Permission.READ, keys)


def may_apply(command: log.Command, rights: Rights) -> bool:
    """Return whether `rights` cover the command; an EXEC needs those of all its parts."""
    if rights.is_admin:
        return True
    if isinstance(command, log.Bounded):
        return may_apply(command.command, rights)
    if isinstance(command, (log.Exec, log.ExecEach)):
        return all(may_apply(part, rights) for part in command.commands)
    if isinstance(command, log.Atomic):
        once = () if command.once is None else (command.once.key,)
        compared = (*(guard.key for guard in command.guards), *once)
        return (
            (not compared or rights.permits_keys(Permission.READ, compared))
            and (not once or rights.permits_keys(Permission.WRITE, once))
            and all(may_apply(part, rights) for part in command.commands)
        )
    if isinstance(command, log.ReadPrefix):
        readable = rights.cover(Permission.READ)
        return readable is not None and readable.has_prefix(command.prefix)
    permission, operands = _REQUIREMENTS[type(command)]
    if permission is None:
        return True
    if operands.pattern is not None:
        return rights.permits_pattern(permission, operands.pattern(command).decode())
    return rights.permits_keys(permission, operands.keys(command))
