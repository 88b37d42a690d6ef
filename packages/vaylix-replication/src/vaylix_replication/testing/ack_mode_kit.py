"""The contract of ack modes, as a check for custom ones.

def test_my_mode() -> None:
    check_ack_mode(MyMode(), may_precede_commit=False)
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from vaylix_replication import AckProgress

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_replication import AckMode

__all__ = ["check_ack_mode"]

_INDEX_MAX = 3


def check_ack_mode(mode: AckMode, *, may_precede_commit: bool) -> None:
    """Try `mode` on groups of one to three voters; raise AssertionError if it breaks a rule.

    - The result never decreases while the group makes progress.
    - No write is acknowledged that this node does not have, unless it is committed.
    - An absent member counts as a member with nothing.
    - Unless `may_precede_commit`, no write is acknowledged before it is committed.

    An ack mode decides up to which log index writes are reported to clients as successful. "The
    result" is that index, from `mode.acknowledged`. The group "makes progress" when `commit` or a
    value of `match` in its `AckProgress` rises. "This node" is `own_id`, and a member is "absent"
    if `match` lacks it.
    """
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
        for matches in itertools.product(range(_INDEX_MAX + 1), repeat=len(voters)):
            for commit in range(_INDEX_MAX + 1):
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
