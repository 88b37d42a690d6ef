"""Keeps the cluster secret in the encrypted log, and replaces it after a member was removed.

A node authenticates before it receives any log, so at first it keeps the secret in
`cluster-state.json`. The leader logs it as the payload of a no-op, snapshots carry it with the
users, and each node removes it from its file once it has applied that entry.

    a removal is applied -> the leader logs a new secret beside the old one
                         -> each member that has applied this says so
                         -> the leader logs the new one alone; streams with the old one are closed

The new secret is logged only while no change of the members is open, so no removed node is sent it.
The next rotation waits for the end of this one: it would lock nobody out while the oldest secret is
still valid. So at most two are valid, and a member has one of them however long it was down.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from vaylix_node.internal.members.handshake import secret_id
from vaylix_node.internal.members.state import SECRET_BYTES
from vaylix_replication.errors import RefusedError
from vaylix_server.cluster.dialect import TERMS
from vaylix_server.cluster.members.startup import startup_error
from vaylix_server.cluster.messages import HasSecret
from vaylix_server.state.cluster_secret import ClusterSecret, after_entry
from vaylix_storage import BatchKind

if TYPE_CHECKING:
    from vaylix_node.internal.members.state import ClusterState, StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_server.access import AccessState
    from vaylix_server.cluster.events import Events
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage.backend import Storage


class SecretKeeper:
    """Follows the secret in the log; on a leader, changes it. Used on the loop's thread only."""

    def __init__(
        self,
        *,
        store: StateStore,
        driver: Driver,
        peers: Peers,
        access: AccessState,
        events: Events,
    ) -> None:
        self._store = store
        self._driver = driver
        self._peers = peers
        self._access = access
        self._events = events
        # The id of the secret that each member has reported, by directory.
        self._reported: dict[str, bytes] = {}
        self._has_applied_secret = False
        # None until a secret is applied: what a start finds is no event.
        self._was_rotating: bool | None = None

    @property
    def phase(self) -> str:
        """One of "current", "rotation_pending" and "rotating", in which the old one is valid."""
        applied = self._applied()
        if self._was_rotating or (applied is not None and applied.previous):
            return "rotating"
        is_exposed = applied is not None and applied.is_exposed
        return "rotation_pending" if is_exposed or self._may_be_exposed else "current"

    @property
    def current(self) -> bytes:
        """The secret that this node uses; empty until the node belongs to a cluster."""
        state = self._store.state
        return b"" if state is None else state.secret

    @property
    def awaited(self) -> list[str]:
        """The members that are not known to have the new secret, during a rotation."""
        applied, state = self._applied(), self._store.state
        if applied is None or state is None or not applied.previous:
            return []
        wanted = secret_id(applied.current)
        return [
            member.node_id
            for member in state.members
            if member.node_id != state.node_id and self._reported.get(member.directory_id) != wanted
        ]

    def on_report(self, sender: str, report: HasSecret) -> None:
        """Record which secret a member has applied."""
        state = self._store.state
        member = None if state is None else state.find(sender)
        if member is not None:
            self._reported[member.directory_id] = report.secret_id

    def reconcile(self, *, may_log: bool) -> None:
        """Use the secrets that the log names, and take the next step of a rotation."""
        if self._store.state is None:
            return
        applied = self._applied()
        state = self._adopt(self._store.state, applied)
        directories = {member.directory_id for member in state.members}
        self._reported = {key: one for key, one in self._reported.items() if key in directories}
        if applied is not None and applied.previous:
            # To all, so that the next leader knows it, too.
            for name in self._peers.addresses:
                self._peers.request(name, HasSecret(secret_id(applied.current)))
        entry = self._next_entry(state, applied) if may_log else None
        if entry is not None:
            # The next tick retries.
            with suppress(RefusedError):
                self._driver.log_noop(entry.encode())

    @property
    def _may_be_exposed(self) -> bool:
        """Whether a node may have been removed before version 4, which records no removals."""
        applied, status = self._applied(), self._driver.status.raft
        is_recorded = applied is not None and applied.serial > 0
        return not is_recorded and status is not None and status.configuration_index > 0

    def _applied(self) -> ClusterSecret | None:
        state = self._store.state
        return None if state is None else _secret_of(state, self._access.cluster_secret)

    def _adopt(self, state: ClusterState, applied: ClusterSecret | None) -> ClusterState:
        """Have the secret in the file only while log and snapshot lack it."""
        is_logged = _is_meant_for(state, applied)
        # After a start the log may hold it beyond the commit point.
        self._has_applied_secret |= is_logged
        updated = _with_logged(state, applied, _secret_of(state, state.unapplied_secret))
        if self._has_applied_secret:
            updated = msgspec.structs.replace(updated, is_secret_logged=is_logged)
        if updated != state:
            self._store.update(updated)
        for secret in set(state.secrets) - set(updated.secrets):
            self._peers.revoke(secret)
        if is_logged and applied is not None:
            self._announce(is_rotating=bool(applied.previous))
        return updated

    def _announce(self, *, is_rotating: bool) -> None:
        was_rotating, self._was_rotating = self._was_rotating, is_rotating
        if was_rotating in {None, is_rotating}:
            return
        self._events.inform(
            "the cluster has a new secret; the old one is valid until every member has the new one"
            if is_rotating
            else "every member has the new cluster secret; the old one is no longer valid"
        )
        self._events.audit("cluster_secret", {"step": "issued" if is_rotating else "old_retired"})

    def _next_entry(
        self, state: ClusterState, applied: ClusterSecret | None
    ) -> ClusterSecret | None:
        status = self._driver.status.raft
        assert status is not None
        members = tuple(member.identity for member in status.configuration.members)
        if applied is None or not applied.serial:
            return ClusterSecret(
                cluster_id=state.cluster_id,
                current=state.secret,
                serial=1,
                members=members,
                is_exposed=self._may_be_exposed,
            )
        if status.configuration_index > status.commit:
            return None
        following = msgspec.structs.replace(applied, serial=applied.serial + 1, members=members)
        if applied.previous:
            wanted = secret_id(applied.current)
            others = set(members) - {state.directory_id}
            has_all = all(self._reported.get(directory) == wanted for directory in others)
            return msgspec.structs.replace(following, previous=b"") if has_all else None
        if not applied.is_exposed:
            return None
        return msgspec.structs.replace(
            following,
            current=secrets.token_bytes(SECRET_BYTES),
            previous=applied.current,
            is_exposed=False,
        )


def with_secret(state: ClusterState, machine: StateMachine, storage: Storage) -> ClusterState:
    """Return a stored state with its secrets; raises `StartupError`, StorageError."""
    # The commit point on the disk can lie before an entry that was applied, and reported.
    ahead = machine.access.cluster_secret
    for batch in storage.log.read(machine.last_applied + 1):
        if batch.kind == BatchKind.NOOP and _secret_of(state, batch.payload) is not None:
            ahead = after_entry(ahead, batch.payload)
    applied, last = _secret_of(state, machine.access.cluster_secret), _secret_of(state, ahead)
    if not state.secret:
        if last is None:
            raise startup_error(
                f"the log of {state.node_id} has lost entries, and the secret of its cluster with "
                "them",
                "remove the node from the cluster and let it join with an empty directory; "
                f"{TERMS.without_majority}; if no other node is left, run `vaylix cluster recover`",
            )
        state = msgspec.structs.replace(state, secret=_committed_secret(last))
    return _with_logged(state, applied, last)


def _secret_of(state: ClusterState, payload: bytes) -> ClusterSecret | None:
    """Return the secret in a payload, if it is that of this cluster."""
    found = ClusterSecret.decode(payload)
    return found if found.cluster_id == state.cluster_id else None


def _is_meant_for(state: ClusterState, applied: ClusterSecret | None) -> bool:
    """Return False while a new member replays secrets from before the one that it was given."""
    return applied is not None and (
        state.secret in applied.valid or state.directory_id in applied.members
    )


def _committed_secret(entry: ClusterSecret) -> bytes:
    """Return the newest secret that is committed even if this entry is not."""
    return entry.previous or entry.current


def _with_logged(
    state: ClusterState, applied: ClusterSecret | None, unapplied: ClusterSecret | None
) -> ClusterState:
    """Return the state with the secrets of the applied entry, and of a later one in the log."""
    if applied is not None and unapplied is not None and unapplied.serial <= applied.serial:
        unapplied = None
    secret, valid = state.secret, () if unapplied is None else unapplied.valid
    if applied is not None and _is_meant_for(state, applied):
        secret = applied.current if unapplied is None else _committed_secret(unapplied)
        valid += applied.valid
    others = tuple(other for other in dict.fromkeys(valid) if other != secret)
    return msgspec.structs.replace(
        state,
        secret=secret,
        other_secrets=others,
        unapplied_secret=b"" if unapplied is None else unapplied.encode(),
    )
