"""The advice about a node names only steps that help."""

import pytest

from vaylix_tui.facts.advice import advice
from vaylix_tui.facts.verdict import assess
from vaylix_tui.testing import cluster, node, silent


@pytest.mark.parametrize(
    "name", ["log_failed", "data_diverged", "history_diverged", "directory_copied", "data_engine"]
)
def test_a_restart_is_advised_only_for_a_failed_log(name):
    failed = node("node-3", said={"ready": "false", "reason": f"{name}: cause; remedy"})
    lines = advice(cluster(node("node-1"), node("node-2"), failed), failed)
    assert lines[:2] == [f"{name}: cause", "remedy"]
    assert ("restart" in lines[-1]) == (name == "log_failed")


def test_a_reason_that_warns_of_a_restart_is_not_contradicted():
    reason = "log_failed: the directory was removed; save the data before a restart"
    failed = node("node-3", said={"ready": "false", "reason": reason})
    lines = advice(cluster(node("node-1"), node("node-2"), failed), failed)
    assert lines[-1] == "save the data before a restart"


@pytest.mark.parametrize(("votes", "remedy"), [("true", "R replaces it"), ("false", "by itself")])
def test_only_an_emptied_voter_is_to_be_removed(votes, remedy):
    leader = node("node-1")
    leader.replication.update({"member.node-3.state": "emptied", "member.node-3.voter": votes})
    emptied = node("node-3", leader=None, said={"ready": "false", "reason": "awaiting_leader"})
    facts = cluster(leader, node("node-2"), emptied)
    assert remedy in advice(facts, emptied)[0]
    assert remedy in assess(facts).consequence


@pytest.mark.parametrize(("votes", "remedy"), [("true", "R replaces it"), ("false", "by itself")])
def test_a_node_whose_disk_is_lost_keeps_its_id(votes, remedy):
    leader, lost = node("node-1"), silent("node-3")
    leader.replication.update({"member.node-3.reachable": "false", "member.node-3.voter": votes})
    text = " ".join(advice(cluster(leader, node("node-2"), lost), lost))
    assert "with that ID and an empty directory" in text
    assert remedy in text
    assert ("remove it (d)" in text) == (votes == "true")
