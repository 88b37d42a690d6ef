"""What is left of a cluster becomes a new one, which begins with the data of one node.

For a cluster that has lost its majority for good: nobody can be asked any more what was committed.
So the log of this node counts as it is, and a membership of this node alone is its next entry.
The new cluster has an id and a secret of its own; members of the old one refuse it, and it them.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

import msgspec

from vaylix_replication import Configuration
from vaylix_server.cluster.members.state import SECRET_BYTES, Group, GroupMember
from vaylix_storage import Batch, BatchKind, Engine, HardState, replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage import KeyProvider, SnapshotMeta, Vfs
    from vaylix_storage.backend import GroupLogPort
    from vaylix_storage.offline import Verification

__all__ = ["describe_price", "log_members", "recover"]


def describe_price(group: Group, found: Verification) -> list[str]:
    """Return what a recovery would do and may cost, for people."""
    newest, committed = found.report.newest_sequence or 0, found.commit_index or 0
    others = [member.node_id for member in group.members if member.node_id != group.node_id]
    if not others:
        return [f"{group.node_id} is the only member, so nothing is lost"]
    lines = [
        f"{group.node_id} goes on alone, with the log that it has: up to entry {newest}",
        "acknowledged writes that only other nodes have are lost",
        "recover the node that has the most: compare newest_sequence of `vaylix storage verify`",
    ]
    if newest > committed:
        lines.append(
            f"entries {committed + 1} to {newest} count from now on, also those whose clients were "
            "told that the outcome is not known"
        )
    lines.append(
        f"{', '.join(others)} cannot come back with their data: give them empty directories "
        "and let them join"
    )
    return lines


def recover(
    directory: Path, state_path: Path, group: Group, *, provider: KeyProvider, vfs: Vfs, now_ms: int
) -> Group:
    """Make the new cluster; after a crash it can be done again. Raises StorageError."""
    engine = Engine.open(directory, vfs=vfs, provider=provider, now_ms=now_ms)
    try:
        own = group.find(group.node_id)
        assert own is not None
        alone = Configuration((own.as_voter(),))
        group = msgspec.structs.replace(
            group.follow(alone),
            group_id=f"{group.group_name[:200]}-{secrets.token_hex(8)}",
            secret=secrets.token_bytes(SECRET_BYTES),
            is_secret_logged=False,
            members=(GroupMember(own.node_id, own.advertise_addr, own.directory_id),),
            awaited=(),
        )
        # First, so that the old members never meet a log that goes on without them.
        replace_file_durably(vfs, state_path, group.encode())
        current = engine.manifest.current
        log_members(engine.log, None if current is None else current.meta, alone)
        engine.close()
    finally:
        engine.abandon()
    return group


def log_members(log: GroupLogPort, snapshot: SnapshotMeta | None, members: Configuration) -> None:
    """Let the members of a node's log be these from its end on, whatever it has said before.

    Only for a log that no other node goes on with.
    """
    time_ms, term = (0, 0) if snapshot is None else (snapshot.timestamp_ms, snapshot.term)
    if log.last_index >= log.first_index:
        (last,) = log.read(log.last_index)
        time_ms, term = last.timestamp_ms, last.term
    state = log.hard_state
    term = 1 + max(state.term, term)
    batch = Batch.create(
        first_index=log.last_index + 1,
        count=1,
        term=term,
        kind=BatchKind.CONFIGURATION,
        timestamp_ms=time_ms,
        payload=members.encode(),
    )
    log.append((batch,), HardState(term=term, vote=b"", commit=state.commit))
    log.sync()
