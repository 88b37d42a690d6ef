"""Recovery: makes a new cluster from the data of one node, after the majority is lost for good.

No quorum can say any more what was committed. So the log of this node counts as it is, and a
configuration of only this node is its next entry. The new cluster has its own id and secret, so it
and the members of the old one refuse each other. Those that dial it get a notice, and stop serving.
It never dials them: a drill on a copy must not stop the original cluster.
"""

from __future__ import annotations

import secrets
from contextlib import closing
from typing import TYPE_CHECKING

import msgspec

from vaylix_node.internal.members.bootstrap import log_members
from vaylix_node.internal.members.notices import with_former_cluster
from vaylix_node.internal.members.state import (
    SECRET_BYTES,
    ClusterState,
    StoredMember,
    new_cluster_id,
)
from vaylix_replication import Configuration
from vaylix_server.cluster.members.secret import with_secret
from vaylix_server.errors import StartupError
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.sections import KEYSPACE, StateLoader
from vaylix_storage import Engine, replace_file_durably
from vaylix_storage.backend import wal_storage

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage import KeyProvider, Vfs
    from vaylix_storage.backend import Storage
    from vaylix_storage.offline import Verification


def describe_losses(state: ClusterState, found: Verification) -> list[str]:
    """Return lines for the operator on what a recovery would do, and what it may lose."""
    newest, committed = found.report.newest_sequence or 0, found.commit_index or 0
    others = [member.node_id for member in state.members if member.node_id != state.node_id]
    if not others:
        return [f"{state.node_id} is the only member, so nothing is lost"]
    lines = [
        f"{state.node_id} becomes the only member, with its log up to entry {newest}",
        "acknowledged writes that only other nodes have are lost",
        "recover the node that has the most: compare newest_sequence of `vaylix storage verify`",
    ]
    if newest > committed:
        lines.append(
            f"entries {committed + 1} to {newest} become committed, including writes whose outcome "
            "was reported as unknown"
        )
    lines.append(
        f"{', '.join(others)} cannot come back with their data: destroy their directories before "
        "they start again, and let them join with empty ones"
    )
    lines.append(
        "with their old directories they continue as a second cluster; they stop serving only "
        f"once they reach the recovered cluster at {state.own_member.advertise_addr}"
    )
    lines.append(
        "do not recover while the cluster still has its majority: to add a node, let an empty one "
        "join; for a drill, use a copy at another address"
    )
    return lines


def recover(
    directory: Path,
    state_path: Path,
    state: ClusterState,
    *,
    provider: KeyProvider,
    vfs: Vfs,
    now_ms: int,
) -> ClusterState:
    """Make the new cluster; this can be repeated after a crash. Raises StorageError."""
    engine = Engine.open(directory, vfs=vfs, provider=provider, now_ms=now_ms)
    try:
        own = state.own_member
        single = Configuration((own.as_voter(),))
        state = msgspec.structs.replace(
            with_former_cluster(_with_old_secret(state, wal_storage(engine))).with_members(single),
            cluster_id=new_cluster_id(state.cluster_name),
            secret=secrets.token_bytes(SECRET_BYTES),
            is_secret_logged=False,
            other_secrets=(),
            members=(StoredMember(own.node_id, own.advertise_addr, own.directory_id),),
            awaited=(),
            began_empty=False,
        )
        # First, so that the old members never accept a log that continues without them.
        replace_file_durably(vfs, state_path, state.encode())
        current = engine.manifest.current
        log_members(engine.log, None if current is None else current.meta, single)
        engine.close()
    finally:
        engine.abandon()
    return state


def _with_old_secret(state: ClusterState, storage: Storage) -> ClusterState:
    """Return the state with its secret, if the log still has that; loads no keys."""
    machine, reader = StateMachine(storage.keyspace), storage.snapshots.open_current()
    try:
        if reader is not None:
            with closing(reader):
                loader = StateLoader(machine, reader.meta)
                for section, plain in reader.chunks():
                    if section == KEYSPACE:
                        break
                    loader.add(section, plain)
                loader.finish()
        return with_secret(state, machine, storage)
    except (StartupError, msgspec.MsgspecError):
        # Recovery is also the remedy for a lost secret. Old members are then only refused.
        return state
