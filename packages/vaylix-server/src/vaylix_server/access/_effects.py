"""Refuses a grant or revoke whose OK would mislead.

This runs before a change is logged, never when it is applied: a replay must not differ from the
first time. A revoke that has worked may be repeated, unless a part of the right is still granted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_protocol.redis_keys import PREFIXES
from vaylix_server.access import _commands as c
from vaylix_server.access._key_cover import KeyCover
from vaylix_server.access._permissions import Grant, Permission, Rights

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_server.access._state import AccessState


_ON_KEYS: Final = (Permission.READ, Permission.WRITE, Permission.CLEAR)
_LISTED_MAX: Final = 10


def refuse_ineffective(change: object, state: AccessState) -> ErrorReply | None:
    """Return why a change would not do what it says; None if it would, or is refused anyway."""
    match change:
        case c.GrantPermission(_, permission, pattern, role) if role in state.roles:
            if not _allows_anything(Grant(permission, pattern)):
                return ErrorCode.NO_EFFECT.reply(
                    f"nothing was granted: {permission} is a right on the whole server, and allows "
                    f"nothing on {pattern}; for some keys, grant read or write"
                )
        case c.RevokeRole(_, role, username) if role not in state.roles:
            user = state.user(username)
            if user is not None and user.roles:
                kept = f"the user {username} keeps {_listed(user.roles)}"
                why = f"nothing was revoked: there is no role {role}, and {kept}; name one of these"
                return ErrorCode.NO_EFFECT.reply(why)
        case c.RevokePermission(_, permission, pattern, role) if role in state.roles:
            revoked, grants = Grant(permission, pattern), state.roles[role].grants
            if revoked not in grants and (
                kept := _listed(str(each) for each in grants if _gives_part_of(each, revoked))
            ):
                return ErrorCode.NO_EFFECT.reply(
                    f"nothing was revoked: the role {role} has no grant of exactly {revoked}, and "
                    f"keeps {kept}; revoke a grant as it was given, and grant what should stay"
                )
    return None


def _allows_anything(grant: Grant) -> bool:
    if grant.permission == Permission.CLEAR:
        # FLUSHDB asks for it on the keys of one Redis database.
        return any(map(KeyCover([grant.pattern]).has_prefix, PREFIXES))
    return grant.permission in _ON_KEYS or bool(Rights([grant]).global_permissions)


def _gives_part_of(held: Grant, revoked: Grant) -> bool:
    if held.permission == revoked.permission and held.permission in _ON_KEYS:
        return _overlap(held.pattern, revoked.pattern)
    return Rights([held]).permits_globally(revoked.name)


def _overlap(first: str, second: str) -> bool:
    """Return whether some key matches both patterns."""
    for pattern, other in ((first, second), (second, first)):
        if "*" not in pattern:
            return KeyCover([other]).has_all([pattern.encode()])
    (start, _, end), (other_start, _, other_end) = first.partition("*"), second.partition("*")
    return (start.startswith(other_start) or other_start.startswith(start)) and (
        end.endswith(other_end) or other_end.endswith(end)
    )


def _listed(texts: Iterable[str]) -> str:
    ordered = sorted(texts)
    more = len(ordered) - _LISTED_MAX
    return ", ".join(ordered[:_LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
