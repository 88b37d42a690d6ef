"""The secret of a group in the log, where it is encrypted like the data that it gives access to.

A node proves itself before it receives any log, so it first keeps the secret in
`cluster-state.json`. The leader logs it as the payload of a no-op, snapshots carry it with the
users, and each node takes it out of its file once it has applied that entry.

    payload    secret, 32 bytes | id of the group, UTF-8

Data can outlive their group, by a recovery or a restore. The id says whose secret an entry holds.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from vaylix_server.cluster.members.state import SECRET_BYTES
from vaylix_server.errors import StartupError
from vaylix_storage import BatchKind

if TYPE_CHECKING:
    from vaylix_server.cluster.members.state import Group
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage.backend import Storage

__all__ = ["secret_entry", "with_secret"]


def secret_entry(group: Group) -> bytes:
    """Return the payload that carries the secret of a group."""
    return group.secret + group.group_id.encode()


def with_secret(group: Group, machine: StateMachine, storage: Storage) -> Group:
    """Return a stored group with its secret; raises `StartupError`, StorageError."""
    if group.secret:
        return group
    # The commit point on the disk can lie before an entry that was applied.
    later = storage.log.read(machine.last_applied + 1)
    payloads = (batch.payload for batch in later if batch.kind == BatchKind.NOOP)
    for payload in chain((machine.access.group_secret,), payloads):
        if payload[SECRET_BYTES:] == group.group_id.encode():
            return msgspec.structs.replace(group, secret=payload[:SECRET_BYTES])
    raise StartupError(
        "SRV-030",
        "Invalid Arguments",
        f"the log of {group.node_id} has lost entries, and the secret of its cluster with them",
        "remove the node from the cluster and let it join with an empty directory; if no other "
        "node is left, run `vaylix cluster recover`",
    )
