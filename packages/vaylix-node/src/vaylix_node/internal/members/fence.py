"""A fence: why a node has stopped serving for good, kept in `fence.json`.

It outlives a restart, because the node that brought the proof may be down at the next start. It
holds for one directory in one cluster, so it ends when the node joins a cluster or is recovered.
An operator lifts it by deleting the file.
"""

from __future__ import annotations

from contextlib import closing, suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node._errors import DirectoryError
from vaylix_node.internal.members.state import ClusterState
from vaylix_storage import replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_node.internal.members.state import NewNode
    from vaylix_node.internal.options import Terms
    from vaylix_storage import Vfs


FENCE_NAME: Final = "fence.json"


class Reason(StrEnum):
    """Why a node is fenced, as programs compare it."""

    REMOVED = "removed_from_cluster"
    SUPERSEDED = "superseded_by_recovery"
    COPIED = "directory_copied"
    DIRECTORY_LOST = "directory_lost"
    SECOND_CLUSTER = "second_cluster"


_JOIN_EMPTY: Final = "stop it, and let it join with an empty directory and {terms.without_peers}"
_EXPLANATIONS: Final = {
    Reason.REMOVED: "this node was removed from the cluster, as {witness} confirms; "
    "stop it, and destroy its directory",
    Reason.SUPERSEDED: "{terms.recover} has made a new cluster from {witness}, which "
    f"replaces the cluster of this node; {_JOIN_EMPTY}",
    Reason.COPIED: "this directory is a copy of that of the member {node}, which is running; "
    f"to add this machine, {_JOIN_EMPTY}, under a {{terms.node_id}} of its own",
    Reason.DIRECTORY_LOST: "{witness} knows {node} as a member with another data directory, so "
    "this node does not bootstrap a second cluster; at the leader, run {remove}, then "
    "{join}; {terms.without_majority}",
    Reason.SECOND_CLUSTER: "this node has bootstrapped a cluster of its own, but {witness} knows "
    "{node} as a member with another data directory; run {remove} at the leader of "
    f"that cluster, set this directory aside if it has accepted writes, {_JOIN_EMPTY}; "
    "{terms.without_majority}",
}


class Fence(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `fence.json`. `witness` is the node that brought the proof."""

    reason: Reason
    witness: str
    node_id: str
    directory_id: str
    cluster_id: str

    @classmethod
    def of(cls, own: NewNode | ClusterState, reason: Reason, witness: str) -> Fence:
        """Return a fence for this node as it is now."""
        return cls(
            reason=reason,
            witness=witness,
            node_id=own.node_id,
            directory_id=own.directory_id,
            cluster_id=own.cluster_id if isinstance(own, ClusterState) else "",
        )

    def explain(self, terms: Terms) -> str:
        """Return cause and remedy, for operators."""
        return _EXPLANATIONS[self.reason].format(
            node=self.node_id,
            witness=self.witness,
            terms=terms,
            join=terms.join_address.format(node=self.node_id),
            remove=terms.remove_node.format(node=self.node_id),
        )


_DECODE_FENCE: Final = msgspec.json.Decoder(Fence).decode


class FenceFile:
    """The fence of a data directory."""

    def __init__(self, directory: Path, vfs: Vfs) -> None:
        self.path = directory / FENCE_NAME
        self._vfs = vfs

    def read(self, own: NewNode | ClusterState) -> Fence | None:
        """Return the fence that holds for this node, if any; raises `DirectoryError`."""
        if not self._vfs.exists(self.path):
            return None
        try:
            with closing(self._vfs.open(self.path)) as file:
                fence = _DECODE_FENCE(file.read_at(0, file.size()))
        except (OSError, msgspec.MsgspecError) as error:
            raise DirectoryError(
                f"{self.path} says that this node must not serve, but cannot be read: {error}",
                "see the earlier log for the reason; delete the file only if that no longer holds",
            ) from error
        return fence if fence == Fence.of(own, fence.reason, fence.witness) else None

    def write(self, fence: Fence) -> None:
        """Store a fence durably; raises OSError or StorageError."""
        content = msgspec.json.format(msgspec.json.encode(fence), indent=2) + b"\n"
        replace_file_durably(self._vfs, self.path, content)

    def remove(self) -> None:
        """Delete a fence that no longer holds; one that stays is ignored by `read`."""
        with suppress(OSError):
            self._vfs.unlink(self.path)
