"""Recovery of a server from a lost majority; see `vaylix_node.internal.members.recovery`."""

from __future__ import annotations

import secrets
from contextlib import closing
from typing import TYPE_CHECKING

import msgspec

from vaylix_node import DirectoryError
from vaylix_node.internal.members.recovery import recover_cluster
from vaylix_node.internal.members.state import SECRET_BYTES, ClusterState, read_state
from vaylix_server.cluster.members.secret import with_secret
from vaylix_server.errors import StartupError
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.sections import KEYSPACE, StateLoader
from vaylix_storage import Engine
from vaylix_storage.backend import wal_storage

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage import KeyProvider, Vfs
    from vaylix_storage.backend import Storage
    from vaylix_storage.offline.verify import Verification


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


def member_directories(directory: Path, vfs: Vfs) -> list[str]:
    """Return the directory ids of the members that a directory names; none if it cannot be read."""
    try:
        state = read_state(directory, vfs)
    except (DirectoryError, OSError):
        return []
    return [] if state is None else [member.directory_id for member in state.members]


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
        storage, secret = wal_storage(engine), secrets.token_bytes(SECRET_BYTES)
        state = _with_old_secret(state, storage)
        state = recover_cluster(storage, state_path, state, secret=secret, vfs=vfs)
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
