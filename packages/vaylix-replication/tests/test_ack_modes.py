"""When writes are acknowledged."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from vaylix_replication import AckMode, AckProgress, find_ack_mode
from vaylix_replication._ack_modes import AllVoters, LocalDisk, Majority
from vaylix_replication.testing import LockstepGroup


def progress(commit: int, **match: int) -> AckProgress:
    return AckProgress(own_id="a", voters=("a", "b", "c"), match=match, commit=commit)


@pytest.mark.parametrize(
    ("mode", "expected"),
    [(LocalDisk(), 9), (Majority(), 7), (AllVoters(), 5)],
    ids=["local", "majority", "all"],
)
def test_each_mode_acknowledges_what_it_promises(mode: AckMode, expected: int) -> None:
    assert mode.acknowledged(progress(7, a=9, b=7, c=5)) == expected


def test_all_waits_for_a_voter_that_was_never_heard() -> None:
    assert AllVoters().acknowledged(progress(7, a=9, b=7)) == 0


def test_all_waits_for_the_commit_too() -> None:
    """`all` delays the answer; it does not change what is committed."""
    assert AllVoters().acknowledged(progress(3, a=9, b=9, c=9)) == 3


def test_replica_is_another_name_for_majority() -> None:
    assert find_ack_mode("replica").name == "majority"
    assert {find_ack_mode(name).name for name in ("local", "majority", "all")} == {
        "local",
        "majority",
        "all",
    }
    with pytest.raises(KeyError):
        find_ack_mode("most")


@pytest.mark.parametrize(
    ("mode", "may_precede_commit"), [(LocalDisk(), True), (Majority(), False), (AllVoters(), False)]
)
def test_the_modes_keep_the_rules(mode: AckMode, may_precede_commit: bool) -> None:
    assert mode.name, "an ack mode has a name"
    for progress in _small_groups():
        index = mode.acknowledged(progress)
        assert index >= 0, f"{progress}: negative"
        own = progress.match.get(progress.own_id, 0)
        assert index <= max(own, progress.commit), (
            f"{progress}: acknowledges {index}, which this node does not have"
        )
        if not may_precede_commit:
            assert index <= progress.commit, f"{progress}: acknowledges {index} before its commit"
        known = {node_id: match for node_id, match in progress.match.items() if match}
        without = _with(progress, known, progress.commit)
        assert mode.acknowledged(without) == index, f"{progress}: absent is not the same as 0"
        for further in _steps(progress):
            assert mode.acknowledged(further) >= index, f"{progress} to {further}: decreases"


def _small_groups() -> Iterator[AckProgress]:
    for voters in ("a", "ab", "abc"):
        for matches in itertools.product(range(4), repeat=len(voters)):
            for commit in range(4):
                yield AckProgress(
                    own_id="a",
                    voters=tuple(voters),
                    match=dict(zip(voters, matches, strict=True)),
                    commit=commit,
                )


def _steps(progress: AckProgress) -> Iterator[AckProgress]:
    yield _with(progress, dict(progress.match), progress.commit + 1)
    for node_id in progress.voters:
        match = dict(progress.match)
        match[node_id] = match.get(node_id, 0) + 1
        yield _with(progress, match, progress.commit)


def _with(progress: AckProgress, match: dict[str, int], commit: int) -> AckProgress:
    return AckProgress(own_id=progress.own_id, voters=progress.voters, match=match, commit=commit)


def test_progress_comes_from_the_node() -> None:
    group = LockstepGroup("abc")
    leader = group.elect()
    silent = next(n for n in group.nodes if n != leader.node_id)
    group.cut = {silent}
    group.propose(b"x")
    group.settle()
    now = leader.raft.ack_progress()
    assert (now.own_id, now.voters, now.commit) == (leader.node_id, ("a", "b", "c"), 2)
    assert now.match[silent] == 1
    assert [mode.acknowledged(now) for mode in (LocalDisk(), Majority(), AllVoters())] == [2, 2, 1]
