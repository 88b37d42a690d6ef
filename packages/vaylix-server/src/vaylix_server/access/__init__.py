"""Users, roles and grants: replicated state, built by applying log entries, and its checks."""

from vaylix_server.access._changes import CHANGES
from vaylix_server.access._commands import (
    AccessCommand,
    CreateRole,
    CreateUser,
    DropRole,
    DropUser,
    GrantPermission,
    GrantRole,
    Principal,
    ReconcileAdmin,
    RevokePermission,
    RevokeRole,
    SetPassword,
    UserCommand,
    decode_access_commands,
    encode_access_commands,
)
from vaylix_server.access._effects import refuse_ineffective
from vaylix_server.access._key_cover import KeyCover
from vaylix_server.access._permissions import Grant, Permission, Rights
from vaylix_server.access._records import ADMIN_ROLE, Role, User
from vaylix_server.access._replacement import replacement_commands
from vaylix_server.access._requirements import may_apply, may_learn
from vaylix_server.access._snapshot import decode_access_state, encode_access_state
from vaylix_server.access._state import AccessState

__all__ = [
    "ADMIN_ROLE",
    "CHANGES",
    "AccessCommand",
    "AccessState",
    "CreateRole",
    "CreateUser",
    "DropRole",
    "DropUser",
    "Grant",
    "GrantPermission",
    "GrantRole",
    "KeyCover",
    "Permission",
    "Principal",
    "ReconcileAdmin",
    "RevokePermission",
    "RevokeRole",
    "Rights",
    "Role",
    "SetPassword",
    "User",
    "UserCommand",
    "decode_access_commands",
    "decode_access_state",
    "encode_access_commands",
    "encode_access_state",
    "may_apply",
    "may_learn",
    "refuse_ineffective",
    "replacement_commands",
]
