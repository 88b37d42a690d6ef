"""Keeps the cluster secret in the log, where it is encrypted like the data that it gives access to.

A node authenticates before it receives any log, so at first it keeps the secret in
`cluster-state.json`. The leader logs it as the payload of a no-op, snapshots carry it with the
users, and each node removes it from its file once it has applied that entry.

    payload    secret, 32 bytes | cluster id, UTF-8

Data can outlive their cluster, by a recovery or a restore. The id says whose secret an entry holds.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from vaylix_replication.errors import RefusedError
from vaylix_server.cluster.members.state import SECRET_BYTES, startup_error
from vaylix_storage import BatchKind

if TYPE_CHECKING:
    from vaylix_server.access import AccessState
    from vaylix_server.cluster.members.state import ClusterState, StateStore
    from vaylix_server.cluster.network.wire import Hello
    from vaylix_server.cluster.raft.driver import Driver
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage.backend import Storage

__all__ = ["SecretKeeper", "with_secret"]


class SecretKeeper:
    """Moves the secret from the file into the log. Used on the loop's thread only."""

    def __init__(self, store: StateStore, driver: Driver, access: AccessState) -> None:
        self._store = store
        self._driver = driver
        self._access = access
        # `Hello.logs_secret` of each member, by name.
        self._logs_secret = {store.node_id: True}
        self._has_applied_secret = False

    def on_authenticated(self, hello: Hello) -> None:
        """Record whether a member keeps a secret that the log brings."""
        self._logs_secret[hello.node_id] = hello.logs_secret

    def reconcile(self, *, may_log: bool) -> None:
        """Have the secret in the log, and in the file only while log and snapshot lack it."""
        state = self._store.state
        if state is None:
            return
        entry = state.secret + state.cluster_id.encode()
        is_logged = self._access.cluster_secret == entry
        # After a start the log may hold it beyond the commit point.
        self._has_applied_secret |= is_logged
        if self._has_applied_secret and is_logged != state.is_secret_logged:
            self._store.update(msgspec.structs.replace(state, is_secret_logged=is_logged))
        # A member of an older version would drop it, and might later send a snapshot without it.
        all_keep_it = all(self._logs_secret.get(member.node_id) for member in state.members)
        if may_log and all_keep_it and not is_logged:
            # The next tick retries.
            with suppress(RefusedError):
                self._driver.log_noop(entry)


def with_secret(state: ClusterState, machine: StateMachine, storage: Storage) -> ClusterState:
    """Return a stored state with its secret; raises `StartupError`, StorageError."""
    if state.secret:
        return state
    # The commit point on the disk can lie before an entry that was applied.
    later = storage.log.read(machine.last_applied + 1)
    payloads = (batch.payload for batch in later if batch.kind == BatchKind.NOOP)
    for payload in chain((machine.access.cluster_secret,), payloads):
        if payload[SECRET_BYTES:] == state.cluster_id.encode():
            return msgspec.structs.replace(state, secret=payload[:SECRET_BYTES])
    raise startup_error(
        f"the log of {state.node_id} has lost entries, and the secret of its cluster with them",
        "remove the node from the cluster and let it join with an empty directory; if no other "
        "node is left, run `vaylix cluster recover`",
    )
