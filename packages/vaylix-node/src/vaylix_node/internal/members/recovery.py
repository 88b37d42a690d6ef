"""Recovery: makes a new cluster from the data of one node, after the majority is lost for good.

No quorum can say any more what was committed. So the log of this node counts as it is, and a
configuration of only this node is its next entry. The new cluster has its own id and secret, so it
and the members of the old one refuse each other. Those that dial it get a notice, and stop serving.
It never dials them: a drill on a copy must not stop the original cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from vaylix_node.internal.members.bootstrap import log_members
from vaylix_node.internal.members.notices import with_former_cluster
from vaylix_node.internal.members.state import ClusterState, StoredMember, new_cluster_id
from vaylix_replication import Configuration
from vaylix_storage import replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage import Vfs
    from vaylix_storage.backend import Storage


def recover_cluster(
    storage: Storage, state_path: Path, state: ClusterState, *, secret: bytes, vfs: Vfs
) -> ClusterState:
    """Make the new cluster; this can be repeated after a crash. Raises StorageError and OSError.

    `state` has the old secrets. `secret` is the new one, or empty if the application derives it.
    """
    own = state.own_member
    single = Configuration((own.as_voter(),))
    state = msgspec.structs.replace(
        with_former_cluster(state).with_members(single),
        cluster_id=new_cluster_id(state.cluster_name),
        secret=secret,
        is_secret_logged=not secret,
        other_secrets=(),
        members=(StoredMember(own.node_id, own.advertise_addr, own.directory_id),),
        awaited=(),
        began_empty=False,
    )
    # First, so that the old members never accept a log that continues without them.
    replace_file_durably(vfs, state_path, state.encode())
    assert storage.group_log is not None
    log_members(storage.group_log, storage.snapshots.current, single)
    return state
