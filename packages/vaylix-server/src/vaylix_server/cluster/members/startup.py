"""Checks at a start that the flags and the data directory describe the same node of a cluster."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from vaylix_node import DirectoryError
from vaylix_node.internal.members.state import STATE_NAME, NewNode
from vaylix_server.errors import StartupError
from vaylix_server.state.restore_report import read_restore_report

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_node.internal.members.state import ClusterState
    from vaylix_server.settings import Settings
    from vaylix_storage.backend import Storage


_ADD_EMPTY = "to add a node to a cluster, give it an empty directory"


def startup_error(what: str, remedy: str) -> StartupError:
    """Return the error for a data directory that cannot be used as this node of a cluster."""
    return StartupError("SRV-030", "Invalid Arguments", what, remedy)


@contextmanager
def directory_errors_translated() -> Iterator[None]:
    """Raise `StartupError` for a `DirectoryError`."""
    try:
        yield
    except DirectoryError as error:
        raise startup_error(error.cause, error.remedy) from error


def unfit_backend(settings: Settings) -> StartupError:
    """Return the error for a storage backend that a member of a cluster cannot use."""
    return startup_error(
        f"--storage-backend {settings.storage_backend} cannot keep the log of a cluster",
        "choose `wal`",
    )


def check_startup(
    stored: ClusterState | None, settings: Settings, storage: Storage
) -> NewNode | ClusterState:
    """Return what a node with this storage starts as; raises `StartupError` if it may not."""
    if storage.group_log is None or storage.group_snapshots is None:
        raise unfit_backend(settings)
    if stored is not None:
        if stored.directory_id != storage.node_id:
            raise startup_error(
                f"{settings.data_dir / STATE_NAME} belongs to another data directory",
                "start the node with the directory that it joined the cluster with; if only this "
                "file was replaced, restore it, or replace the node by one with an empty directory",
            )
        check_name(stored, settings)
        return stored
    assert settings.node_id is not None
    # A single-node cluster can begin with data: no other log can conflict with it.
    members = settings.initial_members
    if len(members) != 1 and storage.log.last_index:
        if not members or read_restore_report(settings.data_dir) is None or _last_term(storage):
            raise _refuse_data(settings, storage)
        # Only one name may, or a restore on each node would make a cluster of each.
        if settings.node_id != min(members):
            raise startup_error(
                f"{settings.data_dir} was restored from a backup, and only {min(members)}, whose "
                "name sorts first, begins a new cluster from one",
                f"restore on {min(members)}, start this node with an empty directory, and add it "
                "with CLUSTER JOIN",
            )
        members = {settings.node_id: members[settings.node_id]}
    return NewNode(
        cluster_name=settings.replication_group_id,
        node_id=settings.node_id,
        directory_id=storage.node_id,
        initial_members=members,
    )


def check_name(stored: ClusterState, settings: Settings) -> None:
    """Raise `StartupError` if the flags describe another node than the directory does.

    Another name at the member's own address is ignored, like the other flags of the first start.
    """
    name, own = settings.node_id, stored.own_member
    if name is None or name == own.node_id:
        return
    address = settings.configured_addresses.get(name)
    if address != own.advertise_addr:
        raise startup_error(
            f"--node-id is {name}, but {settings.data_dir} is the directory of the member "
            f"{own.node_id} of the cluster {stored.cluster_name!r}, or a copy of it",
            f"{_ADD_EMPTY}; if this is {own.node_id} itself, start it with --node-id {own.node_id}",
        )


def _refuse_data(settings: Settings, storage: Storage) -> StartupError:
    """Return the error for a new node that has data, but is to join others."""
    found, section = "holds the data of a standalone server", "Grow a server into a cluster"
    if (settings.data_dir / "restore.json").exists():
        found = "was made by a point-in-time recovery or a restore"
    elif _last_term(storage):
        found, section = "holds data from a member of a cluster", "A cluster from a copy"
    return startup_error(
        f"{settings.data_dir} {found}, but a new node must be empty",
        f'{_ADD_EMPTY}. To begin a cluster with these data, see "{section}" in '
        "docs/guide/cluster.md",
    )


def _last_term(storage: Storage) -> int:
    """Return the term of the last entry: 0 unless an elected leader has written to this log."""
    log, snapshot = storage.log, storage.snapshots.current
    # A log that begins after its snapshot may have no entry.
    is_in_snapshot = log.last_index <= (0 if snapshot is None else snapshot.index)
    terms = [] if is_in_snapshot else [batch.term for batch in log.read(log.last_index)]
    return max([0 if snapshot is None else snapshot.term, *terms])
