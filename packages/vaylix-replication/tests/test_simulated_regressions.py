"""Seeds that once showed a real defect, of the core or of the simulator itself.

Their options are written down rather than drawn, and stripped of every fault that the defect does
not need, so a seed keeps its meaning whatever else is drawn one day. Each is run twice: as things
are, and with the defect planted again, which must be detected. Otherwise a change to the
simulator could turn such a seed into a run like any other, and nobody would notice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
import pytest

from vaylix_replication import ProgressMode
from vaylix_replication.errors import CorruptionError
from vaylix_replication.testing._sources import MODULES
from vaylix_replication.testing.planted_bugs import BUGS, PlantedBug, plant
from vaylix_replication.testing.simulation.cluster import simulate
from vaylix_replication.testing.simulation.nemesis import Nemesis
from vaylix_replication.testing.simulation.options import SimulationOptions

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication._progress import Progress
    from vaylix_replication._state import LeaderState, NodeState
    from vaylix_replication.messages import AppendReply

_leader, _sending = MODULES["_leader"], MODULES["_sending"]
_is_overdue = _sending._is_overdue
_on_rejection = _leader._on_rejection
_replicate = _sending.replicate


class Regression(msgspec.Struct, frozen=True):
    """A seed with its options, and the defect that it once showed."""

    name: str
    options: SimulationOptions
    defect: PlantedBug


def _replicate_chunks_after_replies(
    state: NodeState, leading: LeaderState, peer: str, progress: Progress
) -> None:
    """Send a chunk again when the member has answered something, and only then."""
    if progress.mode is not ProgressMode.SNAPSHOT:
        _replicate(state, leading, peer, progress)
    elif _is_overdue(state, progress):
        _sending.send_chunk(state, leading, peer, progress, probe=True)


def _compare_compacted_terms(state: NodeState, progress: Progress, message: AppendReply) -> None:
    """Assume that the terms below the base match, because none is known there."""
    probed = progress.mode is ProgressMode.PROBE and message.index == progress.next_index - 1
    if probed and progress.match < message.index == message.hint_index < state.log.base_index:
        raise CorruptionError(f"{message.sender} rejects entries that it claims to have")
    _on_rejection(state, progress, message)


def _break_although_healed(
    _: Nemesis, action: Callable[..., None], arguments: tuple[object, ...]
) -> None:
    action(*arguments)


REMOVED_TOO_EARLY = next(bug for bug in BUGS if bug.name == "removed-too-early")
LOST_CHUNK = PlantedBug(
    "lost-chunk",
    "a lost chunk of a snapshot is sent again only to a member that answers heartbeats",
    19,
    ("liveness: the nodes do not converge",),
    (
        (_sending, "_is_overdue", lambda *_: False),
        (_leader, "replicate", _replicate_chunks_after_replies),
    ),
)
COMPARED_BELOW_THE_BASE = PlantedBug(
    "compared-below-the-base",
    "a rejection of a probe below the compacted log is taken for corruption",
    2164,
    ("rejects entries that it claims to have",),
    ((_leader, "_on_rejection", _compare_compacted_terms),),
)
UNHEALED = PlantedBug(
    "unhealed",
    "what the nemesis has scheduled strikes after the healing too",
    1,
    ("healing is final",),
    ((Nemesis, "_unless_healed", _break_although_healed),),
)

REGRESSIONS = (
    Regression(
        "the last of two voters, the other of which is being removed, must still be elected",
        SimulationOptions(seed=4, voters=2, membership_interval_ms=200, partition_interval_ms=200),
        REMOVED_TOO_EARLY,
    ),
    Regression(
        "a member that does not know the leader yet has lost the first chunk of its snapshot",
        SimulationOptions(
            seed=19,
            spares=2,
            loss=0.2,
            partition_interval_ms=150,
            transfer_interval_ms=100,
            membership_interval_ms=30,
            snapshot_entries=3,
        ),
        LOST_CHUNK,
    ),
    Regression(
        "a leader compacts its log while a rejection of the compacted entries is in flight",
        SimulationOptions(
            seed=2164,
            loss=0.1,
            straggling=0.1,
            rolling_isolation=True,
            crash_interval_ms=100,
            snapshot_entries=1,
            append_bytes=1,
        ),
        COMPARED_BELOW_THE_BASE,
    ),
    Regression(
        "nodes are cut off one after the other, and the healing comes in between",
        SimulationOptions(seed=1, partition_interval_ms=278, snapshot_entries=3),
        UNHEALED,
    ),
)


@pytest.mark.usefixtures("core_from_sources")
@pytest.mark.parametrize("regression", REGRESSIONS, ids=lambda regression: regression.name)
def test_a_seed_that_once_failed_passes_and_still_shows_the_defect(
    regression: Regression,
) -> None:
    defect = regression.defect
    with plant(defect), pytest.raises((AssertionError, CorruptionError)) as caught:
        simulate(regression.options)
    assert defect.evidence(caught.value) is not None, caught.value
    simulate(regression.options)
