"""What a command changes or destroys, in the words of its confirmation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_tui.facts.listings import shown_key
from vaylix_tui.facts.node import as_number
from vaylix_tui.facts.text import counted, duration, fit, number

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts


_NAMED_MAX: Final = 5
_FINAL: Final = "This cannot be undone."


def effects(command: vtp.Command, cluster: ClusterFacts, *, name: str, node: str) -> list[str]:
    """Return sentences about `command` at `node` of the cluster `name`; none for a read."""
    if command.reads_only:
        return []
    return (
        _on_keys(command)
        or _on_all_keys(command, cluster, name)
        or _on_users(command)
        or _on_maintenance(command, cluster, name, node)
        or _on_nodes(command, cluster, node)
        or [f"This changes {name}."]
    )


def shared_effects(node: NodeFacts | None) -> list[str]:
    """Return the warning that CLEAR or RESTORE at `node` also changes other servers, if it does."""
    if node is None or node.data_engine is None:
        return []
    return ["This affects ALL SERVERS OF THE DATABASE. Their writes wait or fail until it ends."]


def _keys(keys: Sequence[bytes]) -> str:
    named = ", ".join(
        fit(shown_key(key), 200 // len(keys[:_NAMED_MAX])) for key in keys[:_NAMED_MAX]
    )
    if len(keys) == 1:
        return f"the key {named}"
    return f"{counted(len(keys), 'key')}: {named}{', …' * (len(keys) > _NAMED_MAX)}"


def _on_keys(command: vtp.Command) -> list[str]:  # noqa: C901 - one for each command
    match command:
        case vtp.Del(keys=keys):
            return [f"Deletes {_keys(keys)}.", _FINAL]
        case vtp.GetDel(key=key):
            return [f"Deletes {_keys([key])}.", _FINAL]
        case vtp.SetNx(key=key) | vtp.Set(key=key, condition=vtp.SetCondition.NX):
            return [f"Creates {_keys([key])}, unless it exists."]
        case vtp.Set(key=key):
            return [f"Overwrites {_keys([key])}.", "Its present value is lost."]
        case vtp.MSet(pairs=pairs):
            return [f"Overwrites {_keys([key for key, _ in pairs])}.", "Present values are lost."]
        case vtp.Expire(key=key, seconds=seconds):
            return [f"Deletes {_keys([key])} {f'in {duration(seconds)}' if seconds else 'now'}."]
        case vtp.Persist(key=key) | vtp.GetEx(key=key, persist=True):
            return [f"Removes the expiry of {_keys([key])}."]
        case vtp.GetEx(key=key):
            return [f"Deletes {_keys([key])} when the new time to live ends."]
        case vtp.Rename(source=source, destination=destination):
            return [f"Renames {_keys([source])}.", f"Any value of {_keys([destination])} is lost."]
        case vtp.RenameNx(source=source):
            return [f"Renames {_keys([source])}, unless the new name exists."]
        case vtp.Incr(key=key) | vtp.Decr(key=key) | vtp.Add(key=key):
            return [f"Changes the number in {_keys([key])}."]
    return []


def _on_all_keys(command: vtp.Command, cluster: ClusterFacts, name: str) -> list[str]:
    if not isinstance(command, vtp.Clear | vtp.Restore | vtp.RestoreFrom):
        return []
    source = cluster.leader or next(iter(cluster.answering), None)
    count = None if source is None else as_number(source.info.get("storage.key_count"))
    present = "" if count is None else f" It has {number(count)} now."
    if isinstance(command, vtp.Clear):
        return [f"ALL KEYS OF {name} ARE DELETED.{present}", *shared_effects(source), _FINAL]
    return [
        f"ALL KEYS OF {name} ARE REPLACED by those of the backup.{present}",
        *shared_effects(source),
        "Later writes are lost. Users and roles are kept.",
    ]


def _on_users(command: vtp.Command) -> list[str]:
    match command:
        case vtp.DropUser(username=user):
            return [f"Deletes the user {user}, who cannot log in any more.", _FINAL]
        case vtp.DropRole(role=role):
            return [f"Deletes the role {role}. Its users lose its permissions.", _FINAL]
        case vtp.AlterUserPassword(username=user):
            return [f"Replaces the password of {user}. Its other connections are logged out."]
        case vtp.RevokeRole(role=role, username=user):
            return [f"{user} loses the role {role} and its permissions."]
        case vtp.RevokePermission(permission=permission, pattern=pattern, role=role):
            return [f"All users of the role {role} lose {permission} on {pattern}."]
        case vtp.UnlockUser(username=user):
            return [f"{user} may try to log in again."]
    return []


def _on_maintenance(command: vtp.Command, cluster: ClusterFacts, name: str, node: str) -> list[str]:
    if not isinstance(command, vtp.MaintenanceOn | vtp.MaintenanceOnFor):
        return []
    found = cluster.find(node)
    role = None if found is None else found.role
    if role == "leader":
        lines = [
            f"{node} LEADS {name}: ALL WRITES WOULD STOP.",
            "Make another node the leader first: esc, 1, then p on that node.",
        ]
    elif found is not None and found.data_engine:
        lines = [f"WRITES AT {node} WOULD STOP; other servers of its database go on."]
    elif role == "standalone":
        lines = [f"{node} is standalone: ALL WRITES WOULD STOP."]
    elif node in cluster.read_replicas:
        lines = [f"{node} is a read replica of {name}."]
    else:
        lines = [f"{node} is a follower of {name}.", "If it is elected, all writes stop."]
    return [
        *lines,
        "",
        "It refuses writes, MULTI and restores until you end it.",
        "Reads and replication continue. The mode survives a restart.",
    ]


def _on_nodes(command: vtp.Command, cluster: ClusterFacts, node: str) -> list[str]:
    match command:
        case vtp.ClusterJoin(node_id=member, address=address):
            return [
                f"{member} at {address} receives all data first.",
                "It votes once it has caught up.",
            ]
        case vtp.ClusterRemove(node_id=member):
            left = [name for name in cluster.voters if name != member]
            return [
                f"{member} stops serving, and can rejoin only with an empty data directory.",
                f"{len(left) // 2 + 1} of the {len(left)} remaining voters form a quorum.",
                f"In their current state, {cluster.spare_among(left) or 'no'} more may fail.",
            ]
        case vtp.ClusterMaintenanceOn():
            return ["ALL WRITES STOP until you end the maintenance."]
        case vtp.PromoteFollower():
            return [f"{node} becomes the leader. Writes pause briefly; none is lost."]
        case vtp.PauseReplication():
            return [f"{node} stops replicating until you resume it."]
        case vtp.ReloadSettings():
            return ["Each node applies its configuration file.", "A smaller cache loses keys."]
        case vtp.CloseClient(number=client):
            return [f"Closes connection {client} of {node}. Its open transaction is lost."]
    return []
