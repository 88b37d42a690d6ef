"""When a follower that lags leaves the service, and when it returns. Time is that of the ticks."""

from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from vaylix_server.cluster.monitors.catch_up import CatchUp
from vaylix_server.settings import Settings

TICKS_PER_SECOND = 10


class Follower:
    """A follower with the default timeouts, which is current."""

    def __init__(self, follower_mode="serve"):
        self.raft = SimpleNamespace(leader_id="a", receives_snapshot=False, contact_ticks=0)
        self._driver = SimpleNamespace(
            raft=self.raft,
            tick_count=0,
            tick_ms=1000 // TICKS_PER_SECOND,
            election_ticks_min=15,
            is_paused=False,
            is_state_outdated=False,
            is_leader=False,
        )
        self._asked = []
        self.paused_seconds = 0
        with patch("asyncio.get_running_loop", return_value=self):
            self.catch_up = CatchUp(
                settings=Settings(follower_mode=follower_mode),
                store=SimpleNamespace(state=SimpleNamespace(is_new=False)),
                driver=self._driver,
                read_index=self._ask,
                write_path=Mock(),
            )
        assert self.run(1, lag_seconds=0)[-1]

    def time(self):
        return self._driver.tick_count / TICKS_PER_SECOND + self.paused_seconds

    def _ask(self, answer):
        self._asked.append((self._driver.tick_count, answer))
        return True

    def run(self, seconds, *, lag_seconds):
        """Answer each read index after a lag; return whether the node was current at each tick."""
        states = []
        for _ in range(seconds * TICKS_PER_SECOND):
            self._driver.tick_count += 1
            self.catch_up.observe()
            due_tick = self._driver.tick_count - lag_seconds * TICKS_PER_SECOND
            while self._asked and self._asked[0][0] <= due_tick:
                self._asked.pop(0)[1](1)
            states.append(self.catch_up.is_current)
        return states


@pytest.mark.parametrize(("mode", "seconds"), [("serve", 8), ("redirect", 18)])
def test_a_follower_that_applies_nothing_leaves_in_time(mode, seconds):
    follower = Follower(mode)
    states = follower.run(60, lag_seconds=100)
    assert seconds - 1 <= states.count(True) / TICKS_PER_SECOND <= seconds
    assert follower.catch_up.is_lagging


def test_a_follower_stays_while_its_reads_succeed_within_the_ack_timeout():
    follower = Follower()
    for lag_seconds in (5, 0, 5, 3):
        assert all(follower.run(60, lag_seconds=lag_seconds))


def test_a_current_follower_knows_how_long_it_may_have_missed_entries():
    follower = Follower("redirect")
    assert follower.catch_up.unconfirmed_ms() == 6000
    assert all(follower.run(15, lag_seconds=100))
    assert 15_000 <= follower.catch_up.unconfirmed_ms() <= 16_000
    follower.paused_seconds = 60
    assert 75_000 <= follower.catch_up.unconfirmed_ms() <= 76_000


def test_a_lag_around_the_limit_does_not_flap():
    follower = Follower()
    assert not follower.run(20, lag_seconds=9)[-1]
    for lag_seconds in (7, 9, 4, 9):
        assert not any(follower.run(20, lag_seconds=lag_seconds))
    assert follower.run(5, lag_seconds=2)[-1]
    assert not follower.catch_up.is_lagging


def test_a_silent_leader_is_no_lag():
    follower = Follower()
    follower.raft.contact_ticks = 15
    assert all(follower.run(14, lag_seconds=100))
    assert not follower.run(10, lag_seconds=100)[-1]
    assert not follower.catch_up.is_lagging
