"""What a leader logs of runs that are repeated, late or out of order."""

from types import SimpleNamespace

import msgspec

from vaylix_node._messages import CommandSequence, Missing, Submit
from vaylix_node._sequencer import PROPOSERS_MAX, Sequencer


class Leader:
    def __init__(self) -> None:
        self.batches, self.replies = [], []
        self.driver = SimpleNamespace(
            status=SimpleNamespace(node_id="leader", leads_in=lambda term: term == 7),
            is_busy=False,
            position=lambda: (1, 7, 0),
            propose=self.batches.append,
        )
        self.sequencer = Sequencer(self.driver, lambda _name, reply: self.replies.append(reply))

    def submit(self, first, text, *, term=7, floor=0, proposer=b"proposer") -> None:
        run = CommandSequence(proposer, first, text.encode().split())
        self.sequencer.receive("follower", Submit(term, floor, 0, run))

    @property
    def logged(self) -> str:
        runs = [run for batch in self.batches for run in msgspec.msgpack.decode(batch.payload)]
        return b" ".join(command for run in runs for command in run[2]).decode()


def test_each_number_is_logged_once_in_order_and_only_in_its_term() -> None:
    leader = Leader()
    leader.submit(0, "stale", term=6)
    leader.submit(0, "a b")
    leader.submit(0, "a b")
    leader.submit(3, "d")
    leader.submit(4, "")
    assert (leader.logged, leader.replies) == ("a b", [Missing(b"proposer", 0, 2)])
    leader.submit(1, "b c d")
    assert leader.logged == "a b c d"


def test_a_command_that_was_given_up_is_not_logged_after_a_later_one() -> None:
    leader = Leader()
    leader.submit(1, "later", floor=1)
    leader.submit(0, "late")
    assert leader.logged == "later"


def test_runs_that_wait_for_the_driver_share_a_batch_of_bounded_size() -> None:
    leader = Leader()
    leader.driver.is_busy = True
    for first in range(0, 1536, 512):
        leader.submit(first, "x " * 512)
    leader.driver.is_busy = False
    leader.sequencer.flush()
    assert [batch.count for batch in leader.batches] == [1024, 512]


def test_a_leader_remembers_a_bounded_number_of_starts_of_a_member() -> None:
    leader = Leader()
    for number in (*range(PROPOSERS_MAX + 1), 1, 0):
        leader.submit(0, str(number), proposer=b"%d" % number)
    assert leader.logged.split()[PROPOSERS_MAX + 1 :] == ["0"]
