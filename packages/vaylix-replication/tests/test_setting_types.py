"""The compiled core accepts the settings that the pure one does."""

from math import inf

import pytest

from support.solo_node import SoloNode
from vaylix_replication import Role


@pytest.mark.parametrize("bound", [1e6, 1000.5, inf])
def test_settings_may_be_floats(bound):
    kinds = ("append", "inflight", "uncommitted", "apply", "window")
    bounds = {f"{kind}_bytes_max": bound for kind in kinds}
    node = SoloNode(election_ticks_min=10.5, heartbeat_ticks=1.0, allows_leases=0, **bounds)
    node.time_out()
    node.grant_pre_votes("b")
    node.grant_votes("b")
    node.tick()
    assert node.raft.role is Role.LEADER
