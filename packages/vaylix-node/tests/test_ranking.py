"""The ranking of successors. The leader is `a`, and the voters are named in their order."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from vaylix_node.internal.raft.successors import Cause, Report, rank_successors
from vaylix_replication import (
    Configuration,
    Member,
    MemberKind,
    PeerStatus,
    ProgressMode,
    Role,
    Status,
)

TERM, END, SILENT = 7, 100, 15
IN_MAINTENANCE = {"is_unready": True, "is_in_maintenance": True}
VOLUNTARY = [cause for cause in Cause if cause is not Cause.LEAVING]
WHILE_SERVING = (Cause.SLOW_DISK, Cause.PRIORITY)


def rank(cause, voters="abc", *, replicas="", silent="", matches=(), among=None, **said):
    """Return the successors as one word. All others have a higher priority than `a` by default."""
    kinds = dict.fromkeys(voters, MemberKind.VOTER) | dict.fromkeys(replicas, MemberKind.LEARNER)
    known = {
        "role": Role.LEADER,
        "term": TERM,
        "leader_id": "a",
        "configuration": Configuration(tuple(Member(n, "", kind) for n, kind in kinds.items())),
        "peers": tuple(
            PeerStatus(n, dict(matches).get(n, END), ProgressMode.REPLICATE, SILENT * (n in silent))
            for n in kinds
            if n != "a"
        ),
    }
    status = Status(**dict.fromkeys(Status.__struct_fields__) | known)
    reports = {name: Report(**fields) for name, fields in ({"a": {"priority": 0}} | said).items()}
    ranked = rank_successors(
        cause, status, reports, silent_ticks=SILENT, recent_commit=END - 10, among=among
    )
    return "".join(peer.node_id for peer in ranked)


@pytest.mark.parametrize("cause", Cause)
def test_only_voters_whose_data_agree_are_chosen(cause):
    assert rank(cause, replicas="r") == "bc"
    assert rank(cause, b={"is_diverged": True}) == "c"


@pytest.mark.parametrize("cause", Cause)
def test_the_priority_decides_among_healthy_voters(cause):
    assert rank(cause, c={"priority": 2}) == "cb"


@pytest.mark.parametrize("cause", Cause)
@pytest.mark.parametrize(
    "fault",
    [
        IN_MAINTENANCE,
        {"is_unready": True},
        {"memory_shortage": 1},
        {"has_slow_disk": True},
        {"delays_votes": True},
        {"stall": "no answer"},
        {"losing_term": TERM},
        {"unreached": ("r",)},
    ],
    ids=str,
)
def test_each_fault_outweighs_the_priority(cause, fault):
    assert rank(cause, "abcde", replicas="r", b={"priority": 1000} | fault)[:3] == "cde"


def test_lag_outweighs_the_priority_but_the_newest_entries_do_not():
    assert rank(Cause.LEAVING, b={"priority": 5}, matches={"b": END - 11}) == "cb"
    assert rank(Cause.LEAVING, b={"priority": 5}, matches={"b": END - 10}) == "bc"
    assert rank(Cause.LEAVING, matches={"b": END - 1}) == "cb"


def test_a_leader_that_leaves_takes_any_voter_and_a_paused_one_before_one_in_maintenance():
    ranked = rank(Cause.LEAVING, "abcde", silent="b", c=IN_MAINTENANCE, d={"is_unready": True})
    assert ranked == "edcb"


@pytest.mark.parametrize("cause", Cause)
def test_a_voter_that_reaches_only_the_leader_is_the_last_resort(cause):
    ranked = rank(cause, "abcde", b={"priority": 9, "unreached": tuple("cde")})
    assert ranked == ("cdeb" if cause is Cause.LEAVING else "cde" * (cause not in WHILE_SERVING))


@pytest.mark.parametrize("cause", VOLUNTARY)
@pytest.mark.parametrize("cut", [{"b": {"unreached": ("c",)}}, {"c": {"unreached": ("b",)}}])
def test_with_its_followers_cut_apart_only_a_leader_that_takes_no_writes_hands_over(cause, cut):
    assert rank(cause, **cut) == ("bc" if cause is Cause.MAINTENANCE else "")


@pytest.mark.parametrize("cause", WHILE_SERVING)
def test_a_leader_that_serves_strands_no_read_replica_unless_that_is_down(cause):
    assert rank(cause, replicas="r", r={"unreached": ("b",)}) == "c"
    assert rank(cause, replicas="r", silent="r", r={"unreached": ("b",)}) == "bc"


@pytest.mark.parametrize("cause", [cause for cause in VOLUNTARY if cause is not Cause.LOST_ENTRIES])
def test_a_leader_stays_if_the_others_are_in_maintenance(cause):
    assert rank(cause, b=IN_MAINTENANCE, c=IN_MAINTENANCE) == ""


@pytest.mark.parametrize("cause", WHILE_SERVING)
def test_a_leader_that_serves_passes_over_a_voter_that_is_shorter_of_memory(cause):
    low, full = {"memory_shortage": 1}, {"memory_shortage": 2}
    assert rank(cause, b=low, c=low) == ""
    assert rank(cause, a=low | {"priority": 0}, b=low, c=low) == "bc"
    assert rank(cause, a=low | {"priority": 0}, b=full | {"priority": 9}) == "c"


def test_a_slow_disk_is_better_than_a_hung_one_but_not_than_a_slow_one():
    slow = {"has_slow_disk": True}
    assert rank(Cause.STALLED_WRITES, b=slow, c=slow) == "bc"
    assert rank(Cause.SLOW_DISK, b=slow, c=slow) == ""


@pytest.mark.parametrize("cause", [Cause.SLOW_DISK, Cause.STALLED_WRITES, Cause.LOST_ENTRIES])
def test_the_voters_that_work_must_be_a_majority_without_the_leader(cause):
    assert rank(cause, silent="c") == ""
    assert rank(cause, "abcde", among="cd") == ""
    assert rank(cause, "abcde", among="cde") == "cde"


def test_a_voter_that_gets_no_more_entries_must_win_with_its_log():
    assert rank(Cause.LOST_ENTRIES, b={"priority": 9}, matches={"b": END - 1}) == "c"


def test_a_priority_moves_the_lead_only_upwards():
    assert rank(Cause.PRIORITY, a={"priority": 1}) == ""
    assert rank(Cause.PRIORITY, a={"priority": 2}, b={"priority": 2}, c={"priority": 3}) == "c"


def test_a_priority_needs_the_vote_of_the_leader_in_time_if_a_voter_is_down():
    assert rank(Cause.PRIORITY, silent="c") == "b"
    assert rank(Cause.PRIORITY, silent="c", a={"priority": 0, "delays_votes": True}) == ""


REPORTS = st.fixed_dictionaries(
    {
        "priority": st.integers(0, 3),
        "is_unready": st.booleans(),
        "unreached": st.lists(st.sampled_from("bcde"), max_size=1).map(tuple),
    }
)


@given(
    st.sampled_from(sorted(WHILE_SERVING, key=str)),
    st.dictionaries(st.sampled_from("bcde"), REPORTS),
    st.sampled_from(["", "d", "de"]),
)
def test_the_successor_of_a_leader_that_serves_reaches_each_of_its_followers(cause, said, silent):
    cuts = [{name, other} for name, report in said.items() for other in report["unreached"]]
    for successor in rank(cause, "abcde", silent=silent, **said):
        assert successor not in silent
        assert not [name for name in "bcde" if name not in silent and {name, successor} in cuts]
