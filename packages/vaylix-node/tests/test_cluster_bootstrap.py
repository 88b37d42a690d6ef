"""How a cluster is bootstrapped, and which nodes it refuses."""

from __future__ import annotations

import msgspec
import pytest

from vaylix_node.internal.members.bootstrap import create_cluster, join_cluster
from vaylix_node.internal.members.handshake import Key, authorize
from vaylix_node.internal.members.state import ClusterState, NewNode
from vaylix_node.internal.network.wire import NONCE_BYTES, Hello, StreamError
from vaylix_node.internal.options import Options

OPTIONS = Options(
    program="1.0",
    oldest_release=(1, 0),
    semantics_version=4,
    heartbeat_ms=100,
    election_min_ms=500,
    election_max_ms=900,
)

INITIAL_MEMBERS = {"c": "h:3", "a": "h:1", "b": "h:2"}
DIRECTORIES = {name: f"dir-{name}" for name in INITIAL_MEMBERS}


def new_node(node_id, initial_members=INITIAL_MEMBERS, cluster_name="main", directory=None):
    return NewNode(
        cluster_name=cluster_name,
        node_id=node_id,
        directory_id=directory or f"dir-{node_id}",
        initial_members=initial_members,
    )


def hello(own, directory=None, version=4):
    is_member = isinstance(own, ClusterState)
    return Hello(
        program="0.10",
        semantics_version=version,
        node_id=own.node_id,
        directory_id=directory or f"dir-{own.node_id}",
        cluster_name=own.cluster_name,
        cluster_id=own.cluster_id if is_member else "",
        initial_members=() if is_member else own.initial_names,
        wall_ms=0,
        nonce=bytes(NONCE_BYTES),
    )


def bootstrap():
    return create_cluster(new_node("a"), DIRECTORIES)


def test_the_coordinator_creates_the_cluster_once_all_initial_members_have_answered() -> None:
    assert new_node("a").is_coordinator
    assert not new_node("b").is_coordinator
    with pytest.raises(AssertionError):
        create_cluster(new_node("a"), {"a": "dir-a", "b": "dir-b"})
    state = bootstrap()
    assert state.configuration.voters == ("a", "b", "c")
    assert state.awaited == ("b", "c")
    assert state.without_awaited("b").awaited == ("c",)
    other = join_cluster(new_node("b"), state.initial_state_for("b"))
    assert (other.members, other.secret) == (state.members, state.secret)
    assert ClusterState.decode(other.encode()) == other


def test_a_single_initial_member_awaits_nobody() -> None:
    assert create_cluster(new_node("a", {"a": "h:1"}), {"a": "dir-a"}).awaited == ()


def test_the_state_file_keeps_its_published_keys() -> None:
    assert list(msgspec.json.decode(bootstrap().encode())) == [
        "format", "group_name", "group_id", "secret", "is_secret_logged", "node_id", "members",
        "founders", "awaited", "administrator", "began_empty", "former_members",
    ]  # fmt: skip


def test_new_nodes_authenticate_with_credentials_and_members_with_the_secret() -> None:
    state = bootstrap()
    other = join_cluster(new_node("b"), state.initial_state_for("b"))
    assert authorize(new_node("a"), hello(new_node("b")), OPTIONS, dialed="b") is Key.CREDENTIALS
    # The state is sent to an initial member that has not stored it yet.
    assert authorize(state, hello(new_node("b")), OPTIONS, dialed="b") is Key.CREDENTIALS
    assert authorize(new_node("b"), hello(state), OPTIONS, dialed=None) is Key.CREDENTIALS
    assert authorize(state, hello(other), OPTIONS, dialed="b") is Key.SECRET
    assert authorize(other, hello(state), OPTIONS, dialed=None) is Key.SECRET


@pytest.mark.parametrize(
    ("own", "other", "dialed", "reason"),
    [
        (new_node("a"), hello(new_node("b")), "c", "b answers at the address of c"),
        (new_node("a"), hello(new_node("a")), None, "the name of both"),
        (new_node("a"), hello(new_node("b", cluster_name="x")), "b", "cluster_name is"),
        (new_node("a"), hello(new_node("b", {"a": "", "b": ""})), "b", "peers names"),
        (new_node("a"), hello(new_node("b"), version=99), "b", "nodes of one version"),
        (new_node("a"), hello(bootstrap().without_awaited("b")), None, "the name of both"),
        (bootstrap(), hello(new_node("d")), None, "d is not a member"),
        (bootstrap(), hello(new_node("b"), "new"), "b", "known with another data directory"),
        (bootstrap(), hello(new_node("b")), None, "in a cluster already"),
        (bootstrap().without_awaited("b"), hello(new_node("b")), "b", "in a cluster already"),
    ],
)
def test_others_are_refused_with_the_reason(own, other, dialed, reason) -> None:
    with pytest.raises(StreamError, match=reason):
        authorize(own, other, OPTIONS, dialed=dialed)


def test_a_member_of_another_cluster_is_refused() -> None:
    other = join_cluster(new_node("b"), bootstrap().initial_state_for("b"))
    with pytest.raises(StreamError, match="another cluster"):
        authorize(
            bootstrap(), hello(msgspec.structs.replace(other, cluster_id="x")), OPTIONS, dialed="b"
        )


def test_a_cluster_without_this_directory_is_not_joined() -> None:
    for outsider in (new_node("b", directory="new"), new_node("d")):
        with pytest.raises(StreamError, match="not in the cluster"):
            join_cluster(outsider, bootstrap().initial_state_for("b"))


def test_a_file_that_this_version_has_not_written_is_refused() -> None:
    outsider = msgspec.structs.replace(bootstrap(), node_id="x")
    for content in (b"{}", b'{"members": [], "current_term": 3}', outsider.encode()):
        with pytest.raises(msgspec.MsgspecError):
            ClusterState.decode(content)
