"""Recovery of a `Node` from a lost majority; `internal.members.recovery` has the rules."""

from __future__ import annotations

import os
from dataclasses import dataclass

from vaylix_node._directory import (
    close_directory,
    open_storage,
    read_own_state,
    with_derived_secret,
)
from vaylix_node._errors import DirectoryError, OutcomeUnknownError
from vaylix_node._settings import encode_secret
from vaylix_node.internal.members.credentials import Credentials
from vaylix_node.internal.members.recovery import recover_cluster
from vaylix_node.internal.members.state import STATE_NAME
from vaylix_storage import RealVfs
from vaylix_storage.errors import StorageError
from vaylix_storage.internal import local_path


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """The directory as `recover` has found it.

    `log_end` is the Raft term and index of the last entry in the node's log. If several nodes have
    survived, call `recover` with `dry_run` on each, and recover the one with the greatest
    `log_end`. `unconfirmed_entries` counts the entries that were not known to be committed; the
    recovery commits them. `removed_members` has the ids of all other members, which the recovery
    removes.
    """

    node_id: str
    log_end: tuple[int, int]
    unconfirmed_entries: int
    removed_members: tuple[str, ...]


def recover(
    directory: str | os.PathLike[str], *, secret: str | bytes, dry_run: bool = False
) -> Recovery:
    """Make a stopped node the only member of a new cluster, after the majority is lost for good.

    Commands that only other nodes have are lost, even acknowledged ones. With `dry_run`, the call
    returns the same `Recovery`, but recovers nothing. The call blocks its thread. Raises
    `DirectoryError`, or `OutcomeUnknownError` if the disk fails. Repeat an interrupted recovery
    before the node starts.
    """
    path, key = local_path(directory, "directory").absolute(), encode_secret(secret)
    no_member = DirectoryError(
        f"{path} has no readable {STATE_NAME}", "give the directory of a member that has survived"
    )
    # `Path.exists` raises for missing permissions.
    if not os.access(path / STATE_NAME, os.R_OK):
        raise no_member
    storage = open_storage(path, key)
    try:
        state, log = read_own_state(path, storage), storage.group_log
        if state is None or log is None:
            raise no_member
        snapshot = storage.snapshots.current
        term, commit = (0, 0) if snapshot is None else (snapshot.term, snapshot.index)
        for batch in log.read(max(commit + 1, log.last_index)):
            term = batch.term
        found = Recovery(
            node_id=state.node_id,
            log_end=(term, log.last_index),
            unconfirmed_entries=log.last_index - max(commit, log.hard_state.commit),
            removed_members=tuple(m.node_id for m in state.members if m.node_id != state.node_id),
        )
        if not dry_run:
            state = with_derived_secret(state, Credentials("node", key))
            recover_cluster(storage, path / STATE_NAME, state, secret=b"", vfs=RealVfs())
    except (StorageError, OSError) as error:
        raise OutcomeUnknownError(
            f"the recovery has failed: {error}; check the disk, and repeat it before a start"
        ) from error
    finally:
        close_directory(storage)
    return found
