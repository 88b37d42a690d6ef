"""How a group is formed, and which nodes it refuses."""

from __future__ import annotations

import msgspec
import pytest

from vaylix_server.cluster.members.state import Applicant, Group, Key, judge
from vaylix_server.cluster.network.wire import NONCE_BYTES, Hello, StreamError
from vaylix_server.state.machine import SEMANTICS_VERSION

FOUNDERS = {"c": "h:3", "a": "h:1", "b": "h:2"}
SECRET = b"s" * 32


def applicant(node_id, founders=FOUNDERS, group_name="main", directory=None):
    return Applicant(
        group_name=group_name,
        node_id=node_id,
        directory_id=directory or f"dir-{node_id}",
        founders=founders,
    )


def hello(own, directory=None, version=SEMANTICS_VERSION):
    is_member = isinstance(own, Group)
    return Hello(
        program="0.10",
        semantics_version=version,
        node_id=own.node_id,
        directory_id=directory or f"dir-{own.node_id}",
        group_name=own.group_name,
        group_id=own.group_id if is_member else "",
        founders=() if is_member else tuple(own.founders),
        wall_ms=0,
        nonce=bytes(NONCE_BYTES),
    )


def form():
    first = applicant("a")
    for name in "bc":
        first.note(hello(applicant(name)))
    return first.found("group", SECRET)


def test_the_first_founder_forms_the_group_once_all_have_answered() -> None:
    first = applicant("a")
    assert first.is_first
    assert not applicant("b").is_first
    first.note(hello(applicant("b")))
    assert first.missing == ["c"]
    with pytest.raises(AssertionError):
        first.found("group", SECRET)
    first.note(hello(applicant("c")))
    group = first.found("group", SECRET)
    assert group.configuration.voters == ("a", "b", "c")
    assert group.awaited == ("b", "c")
    assert group.without_awaited("b").awaited == ("c",)
    other = applicant("b").join(group.founding_for("b"))
    assert (other.members, other.secret) == (group.members, group.secret)
    assert Group.decode(other.encode()) == other


def test_a_node_alone_forms_a_group_at_once() -> None:
    alone = applicant("a", {"a": "h:1"})
    assert alone.missing == []
    assert alone.found("group", SECRET).awaited == ()


def test_founders_and_members_know_each_other_by_what_they_share() -> None:
    group = form()
    other = applicant("b").join(group.founding_for("b"))
    assert judge(applicant("a"), hello(applicant("b")), dialed="b") is Key.CREDENTIALS
    # The group is brought to a founder that has not stored it yet.
    assert judge(group, hello(applicant("b")), dialed="b") is Key.CREDENTIALS
    assert judge(applicant("b"), hello(group), dialed=None) is Key.CREDENTIALS
    assert judge(group, hello(other), dialed="b") is Key.SECRET
    assert judge(other, hello(group), dialed=None) is Key.SECRET


@pytest.mark.parametrize(
    ("own", "other", "dialed", "reason"),
    [
        (applicant("a"), hello(applicant("b")), "c", "b answers at the address of c"),
        (applicant("a"), hello(applicant("a")), None, "the name of both"),
        (applicant("a"), hello(applicant("b", group_name="x")), "b", "--replication-group-id"),
        (applicant("a"), hello(applicant("b", {"a": "", "b": ""})), "b", "--cluster-peers names"),
        (applicant("a"), hello(applicant("b"), version=99), "b", "nodes of one version"),
        (applicant("a"), hello(form().without_awaited("b")), None, "the name of both"),
        (form(), hello(applicant("d")), None, "d is no member"),
        (form(), hello(applicant("b"), "new"), "b", "known with another data directory"),
        (form(), hello(applicant("b")), None, "in a group already"),
        (form().without_awaited("b"), hello(applicant("b")), "b", "in a group already"),
    ],
)
def test_others_are_refused_with_the_reason(own, other, dialed, reason) -> None:
    with pytest.raises(StreamError, match=reason):
        judge(own, other, dialed=dialed)


def test_a_member_of_another_group_is_refused() -> None:
    other = applicant("b").join(form().founding_for("b"))
    with pytest.raises(StreamError, match="another group"):
        judge(form(), hello(msgspec.structs.replace(other, group_id="x")), dialed="b")


def test_a_group_without_this_directory_is_not_joined() -> None:
    for stranger in (applicant("b", directory="new"), applicant("d")):
        with pytest.raises(StreamError, match="not in the group"):
            stranger.join(form().founding_for("b"))


def test_a_file_that_this_version_has_not_written_is_refused() -> None:
    stranger = msgspec.structs.replace(form(), node_id="x")
    for content in (b"{}", b'{"members": [], "current_term": 3}', stranger.encode()):
        with pytest.raises(msgspec.MsgspecError):
            Group.decode(content)
