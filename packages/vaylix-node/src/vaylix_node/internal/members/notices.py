"""Notices: a node that refuses a peer proves to it that it must stop serving.

The two cannot complete a handshake, so the proof travels in the refusal. It is an HMAC over the
nonce of the recipient's hello, and is therefore good for that one connection only.

    kind        sent by                                    key
    REMOVED     a member that a removed node dials         from the secrets at the time of removal
    RECOVERED   a recovered node that an old member dials  from the secrets of the old cluster
    COPIED      a member that a copy of it dials           from the secrets of the cluster
    NAME_TAKEN  a member that dials another directory      the replication credentials

Keys from secrets are derived one way, for one kind and, but for RECOVERED, for one directory. So
they can stay in `cluster-state.json` after the secret has changed: they admit no node. They are
also too long to guess, so a node may answer with them before the other has authenticated. A
password can be guessed, so NAME_TAKEN goes only to what a member has dialed in the place of another
member.
"""

from __future__ import annotations

import hmac
from enum import StrEnum
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node.internal.members.state import FormerMember
from vaylix_node.internal.network.wire import NOTICE_CODES_MAX, Notice

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_node.internal.members.state import ClusterState
    from vaylix_node.internal.network.wire import Hello


# Beyond this the oldest are forgotten; they are still refused, but not told why.
FORMER_MEMBERS_MAX: Final = 64


class Kind(StrEnum):
    """What a notice says about its recipient; the values are part of the peer protocol."""

    REMOVED = "removed"
    RECOVERED = "recovered"
    COPIED = "copied"
    NAME_TAKEN = "name_taken"


def derive_keys(state: ClusterState, kind: Kind, directory_id: str) -> tuple[bytes, ...]:
    """Return the keys of notices to a directory, one for each secret that a member may have."""
    label = msgspec.msgpack.encode(
        ("vaylix notice", kind, "" if kind is Kind.RECOVERED else directory_id)
    )
    secrets = [secret for secret in state.secrets if secret]
    return tuple(hmac.digest(secret, label, "sha256") for secret in secrets[:NOTICE_CODES_MAX])


def make_notice(kind: Kind, sender: str, keys: Iterable[bytes], recipient: Hello) -> Notice:
    """Return the answer to a hello."""
    signed = _signed(kind, sender, recipient)
    return Notice(kind, sender, tuple(hmac.digest(key, signed, "sha256") for key in keys))


def is_proven(notice: Notice, keys: Iterable[bytes], own: Hello) -> bool:
    """Return whether a notice was made with one of the keys, in answer to this very hello."""
    signed = _signed(notice.kind, notice.sender, own)
    expected = [hmac.digest(key, signed, "sha256") for key in keys]
    return any(hmac.compare_digest(code, other) for code in notice.codes for other in expected)


def notice_for_former_member(state: ClusterState, hello: Hello) -> Notice | None:
    """Return the notice for a node that was removed, or whose cluster was recovered without it."""
    for former in state.former_members:
        if former.cluster_id == hello.cluster_id and former.directory_id == hello.directory_id:
            return make_notice(Kind.REMOVED, state.node_id, former.keys, hello)
    for former in state.former_members:
        if former.cluster_id == hello.cluster_id and not former.directory_id:
            return make_notice(Kind.RECOVERED, state.node_id, former.keys, hello)
    return None


def with_removals(state: ClusterState, directory_ids: Iterable[str]) -> ClusterState:
    """Return the state that remembers these directories as removed, and none of its members."""
    known = {former.directory_id for former in state.former_members}
    added = [
        FormerMember(state.cluster_id, directory_id, derive_keys(state, Kind.REMOVED, directory_id))
        for directory_id in sorted(set(directory_ids) - known)
    ]
    members = {member.directory_id for member in state.members}
    kept = [each for each in (*state.former_members, *added) if each.directory_id not in members]
    return _with_former_members(state, kept)


def with_former_cluster(state: ClusterState) -> ClusterState:
    """Return the state that remembers its present cluster as one that was replaced by recovery."""
    whole = FormerMember(state.cluster_id, "", derive_keys(state, Kind.RECOVERED, ""))
    return _with_former_members(state, [*state.former_members, whole])


def _with_former_members(state: ClusterState, former: list[FormerMember]) -> ClusterState:
    newest = tuple(former[-FORMER_MEMBERS_MAX:])
    if newest == state.former_members:
        return state
    return msgspec.structs.replace(state, former_members=newest)


def _signed(kind: str, sender: str, recipient: Hello) -> bytes:
    about = (recipient.node_id, recipient.directory_id, recipient.cluster_id, recipient.nonce)
    return msgspec.msgpack.encode(("vaylix notice", kind, sender, *about))
