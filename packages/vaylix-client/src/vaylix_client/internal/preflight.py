"""Warnings for administrative commands whose OK would mislead, such as a REVOKE of no grant.

A server answers OK to a revoke that may be a repeat, and to one beside which another grant stays.
So shell and console read the state before the command, and show the warning after its OK.

A check must not affect its command. Its caller therefore gives it a separate connection, since rate
limits and the order of replies apply per connection, and ends it after `TIMEOUT_SECONDS`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client._base.logins import DEFAULT_USER
from vaylix_client._call import call_of, text_entries
from vaylix_client._connection.steps import send
from vaylix_client.errors import ServerError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_client._connection.steps import Steps


TIMEOUT_SECONDS: Final = 2.0
_LISTED_MAX: Final = 10
_SEPARATORS: Final = ("/", ":")
_AFTER_LEAK: Final = "after a leak, remove each that is not yours, and change the password again"


def preflight(command: vtp.Command) -> Steps[str] | None:
    """Return the reads that result in the warning, which may be empty; None if none are needed.

    The steps raise `ClientError`.
    """
    match command:
        case vtp.AlterUserPassword():
            return _alter_user(command)
        case vtp.RevokePermission(permission, pattern, role):
            return _revoke_permission(permission.lower(), pattern, role)
        case vtp.RevokeRole(role, user):
            return _revoke_role(role, user)
        case vtp.PauseReplication() | vtp.ResumeReplication():
            return _pause_or_resume(is_pause=isinstance(command, vtp.PauseReplication))
        case vtp.MaintenanceOff():
            return _other_maintenance("cluster", "cluster maintenance off")
        case vtp.ClusterMaintenanceOff():
            return _other_maintenance("node", "maintenance off")
    return None


def operand_warning(command: vtp.Command) -> str:
    """Return the warning that follows from the operands alone; empty if there is none."""
    match command:
        case vtp.GrantPermission(_, pattern):
            return _grant_permission(pattern)
        case vtp.CreateUser(_, password) | vtp.AlterUserPassword(_, password):
            return "the ; at the end is part of the password" if password.endswith(";") else ""
    return ""


def unchecked_warning(command: vtp.Command, cause: str) -> str:
    """Return the warning for a command whose check has failed."""
    doubt = "the command may have changed nothing"
    if isinstance(command, vtp.AlterUserPassword):
        doubt = f"if {command.username} is the administrator of a cluster, check its members"
    failure = f"the check on a second connection failed: {cause}"
    return _joined(operand_warning(command), doubt, failure)


def _grant_permission(pattern: str) -> str:
    if "*" in pattern.partition("*")[2]:
        return "only the first * of a grant is a wildcard; a later one matches only itself"
    if "*" not in pattern and pattern.endswith(_SEPARATORS):
        return f"this grant covers only the key {pattern}; {pattern}* covers the keys that begin so"
    return ""


def _alter_user(command: vtp.AlterUserPassword) -> Steps[str]:
    warning = operand_warning(command)
    # INFO needs a permission.
    info = (yield from _read(vtp.Info())) or {}
    if command.username != info.get("security.administrator", DEFAULT_USER):
        return warning
    members = [
        f"{key.removeprefix('member.').removesuffix('.advertise_addr')} ({address})"
        for key, address in ((yield from _read(vtp.ShowCluster())) or {}).items()
        if key.startswith("member.") and key.endswith(".advertise_addr")
    ]
    if len(members) < 2:
        return warning
    return _joined(warning, f"these nodes stay members: {', '.join(members)}", _AFTER_LEAK)


def _revoke_permission(permission: str, pattern: str, role: str) -> Steps[str]:
    fields = yield from _read(vtp.ShowGrantsForRole(role))
    if fields is None:
        return ""
    revoked = f"{permission} on {pattern}"
    others = [grant for grant in fields.values() if grant != revoked]
    if revoked in fields.values():
        remaining = [grant for grant in others if _still_applies(grant, permission, pattern)]
        if not remaining:
            return ""
        return f"{revoked} is revoked, but the role {role} still has {_listed(remaining)}"
    return _joined(
        f"nothing was revoked: the role {role} has no grant of exactly {revoked}",
        f"it still has {_listed(others)}" if others else "",
    )


def _still_applies(grant: str, permission: str, pattern: str) -> bool:
    """Whether a grant gives the permission on the whole pattern; for `*`, on any key."""
    if grant == "admin on *" or (grant, permission) == ("monitor on *", "metrics"):
        return True
    name, _, granted = grant.partition(" on ")
    prefix, star, suffix = granted.partition("*")
    covers = bool(star) and pattern.startswith(prefix) and pattern[len(prefix) :].endswith(suffix)
    return name == permission and (covers or pattern == "*")


def _revoke_role(role: str, user: str) -> Steps[str]:
    fields = yield from _read(vtp.ShowGrantsForUser(user))
    held = None if fields is None else fields.get(f"user.{user}.roles")
    # The name of a role may contain commas.
    if held is None or f",{role}," in f",{held},":
        return ""
    return _joined(
        f"nothing was revoked: the user {user} has no role {role}",
        f"it still has {_listed(held.split(','))}" if held else "",
    )


def _pause_or_resume(*, is_pause: bool) -> Steps[str]:
    fields = (yield from _read(vtp.ShowReplication())) or {}
    node, role = fields.get("node_id"), fields.get("role")
    if role == "standalone":
        return f"nothing was {'paused' if is_pause else 'resumed'}: this server is standalone"
    if is_pause and role == "leader":
        return f"nothing was paused: {node} leads; send the command to a follower"
    if not is_pause and fields.get("paused") == "false":
        return f"nothing was resumed: {node} is not paused; send the command to the paused node"
    return ""


def _other_maintenance(scope: str, remedy: str) -> Steps[str]:
    fields = (yield from _read(vtp.MaintenanceStatus())) or {}
    if scope not in fields.get("scope", "").split(","):
        return ""
    return f'the maintenance of the {scope} is still on, and refuses writes; "{remedy}" ends it'


def _read(query: vtp.Command) -> Steps[dict[str, str] | None]:
    """Return the fields of a reply, or None if this user or server can never run the query."""
    try:
        if (needed := query.spec.permission) is not None:
            # A denied request would appear in the audit log as an attempt of the user.
            user = yield from send(call_of(vtp.WhoAmI(), text_entries))
            if {"admin", needed}.isdisjoint(user.get("permissions", "").split(",")):
                return None
        return (yield from send(call_of(query, text_entries)))
    except ServerError as error:
        if error.code != vtp.ErrorCode.UNSUPPORTED_COMMAND.code:
            raise
        return None


def _listed(texts: Sequence[str]) -> str:
    more = len(texts) - _LISTED_MAX
    return ", ".join(texts[:_LISTED_MAX]) + (f" and {more} more" if more > 0 else "")


def _joined(*clauses: str) -> str:
    return "; ".join(filter(None, clauses))
