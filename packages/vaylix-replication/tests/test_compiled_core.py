"""Programs that work with the sources of the core also work where it is compiled."""

import copy
import pickle
import subprocess
import sys

import msgspec
import pytest

from support.solo_node import SoloNode, make_batches
from vaylix_replication import JoinAsLearner, Role, decode_message, encode_message
from vaylix_replication.testing import LockstepGroup

# The long tests run on the compiled build.
pytestmark = pytest.mark.long

PLANTS_LATER = """
from vaylix_replication.testing import LockstepGroup
from vaylix_replication.testing.planted_bugs import BUGS, plant

group = LockstepGroup("ab")
group.cut = {"b"}
with plant(next(bug for bug in BUGS if bug.name == "half-is-a-majority")):
    while group.leader is None:
        group.tick()
group.cut = set()
group.elect()
"""


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_payloads_snapshots_and_messages_may_be_any_buffer(kind):
    group = LockstepGroup("abc")
    leader = group.elect()
    behind = next(node for node in group.nodes.values() if node is not leader)
    group.cut = {behind.node_id}
    group.propose(kind(b"value"))
    group.settle()
    assert leader.applied[-1].payload == b"value"
    leader.raft.propose_membership(JoinAsLearner("d", "address"))
    group.settle()
    stored = [msgspec.structs.replace(b, payload=kind(b.payload)) for b in leader.log.batches]
    assert SoloNode(batches=stored).raft.configuration.find("d")
    leader.compact()
    leader.snapshots.data = kind(leader.snapshots.data)
    group.cut = set()
    group.tick(5)
    assert behind.snapshots.data == leader.snapshots.data
    append = SoloNode().append(*make_batches([1]), term=1)
    assert decode_message(kind(encode_message(append))) == append


def test_a_time_may_be_a_float_and_the_context_of_a_read_any_object():
    node = SoloNode(voters="a")
    node.time_out()
    assert node.raft.role is Role.LEADER
    node.raft.tick(lease_deadline=2.5, time_ms=1e13)
    assert (node.raft.lease_index(2.25), node.raft.lease_index(2.5)) == (1, None)
    node.raft.read_index("first")
    node.run()
    assert [read.context for read in node.reads] == ["first"]


@pytest.mark.parametrize(
    "clone",
    [copy.deepcopy, lambda group: pickle.loads(pickle.dumps(group))],
    ids=["deepcopy", "pickle"],
)
def test_a_copy_of_a_group_goes_on_by_itself(clone):
    group = LockstepGroup("abc")
    group.elect()
    group.cut = set(group.nodes)
    for node in group.nodes.values():
        node.raft.read_index(1)
        node.raft.tick(lease_deadline=9)
    group.settle()
    group.leader.raft.read_index(2)
    other = clone(group)
    other.cut = set()
    batch = other.propose(b"value")
    other.tick()
    assert (batch in other.leader.applied, other.leader.reads) == (True, [1, 2])
    assert group.leader.raft.next_index == batch.first_index


def test_a_bug_is_planted_in_nodes_that_exist_already():
    subprocess.run([sys.executable, "-c", PLANTS_LATER], check=True, timeout=60)
