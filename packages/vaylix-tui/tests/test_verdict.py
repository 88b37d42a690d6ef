"""Each situation has its verdict, and no mix of replies raises or gives false assurance."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from vaylix_protocol import ShowReplication
from vaylix_tui.facts.cluster import ClusterFacts
from vaylix_tui.facts.journal import Journal
from vaylix_tui.facts.node import NodeFacts
from vaylix_tui.facts.text import Grade
from vaylix_tui.facts.verdict import assess, summary
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import (
    NAMES,
    ToyCluster,
    cluster,
    electing,
    entries,
    node,
    open_console,
    silent,
)
from vaylix_tui.widgets.node_tables import resource_table, service_table

HEALTHY = (node("node-1"), node("node-2"), node("node-3", applied=1_284_911))

DISK = {"ready": "false", "status": "degraded", "reason": "log_failed: no space left on device"}
DIVERGED = DISK | {"reason": "data_diverged: the data of this node differ"}
PAUSED = DISK | {"reason": "replication_paused"}
MAINTENANCE = {"maintenance_mode": "true"}
READER = {"replication": {}, "refused": {"SHOW REPLICATION": "SRV-017"}}
# The leader has not heard from node-3 since it stopped answering the console.
MISSES_NODE_3 = node("node-1")
MISSES_NODE_3.replication["follower.node-3.lag_ms"] = "45000"

SITUATIONS = {
    "login refused": (
        cluster(*HEALTHY, login_refusal="wrong user or password (SRV-008)"),
        "× LOGIN REFUSED as ada: wrong user or password (SRV-008)",
        "Not retried, as failed logins lock the user. Press l to log in.",
    ),
    "no answer": (
        cluster(silent("node-1", 52.0, retry_seconds=4.1), silent("node-2"), silent("node-3")),
        "× No node answers",
        "Last answer 41 s ago. Retry in 4 s; r retries now.",
    ),
    "quorum lost": (
        cluster(electing("node-1"), silent("node-2"), silent("node-3")),
        "× QUORUM LOST: 1 of 3 nodes answer, 2 are needed",
        "No writes, no current reads. Recover node-2 or node-3: enter shows how.",
    ),
    "election": (
        cluster(electing("node-1"), electing("node-2"), electing("node-3")),
        "× NO LEADER: 3 of 3 nodes answer and are electing",
        "Writes are blocked. An election takes seconds.",
    ),
    "long election": (
        cluster(electing("node-1"), electing("node-2"), leaderless_seconds=45.0),
        "× NO LEADER: 2 of 3 nodes answer and are electing",
        "Writes blocked for 45 s. Can the nodes reach each other?",
    ),
    "disk": (
        cluster(HEALTHY[0], HEALTHY[1], node("node-3", said=DISK)),
        "× node-3 cannot write: log_failed",
        "It serves only reads. Repair the disk, restart the server.",
    ),
    "data diverged": (
        cluster(HEALTHY[0], HEALTHY[1], node("node-3", said=DIVERGED)),
        "× node-3 has other data than the majority: data_diverged",
        "It serves no clients. Test its memory, replace it with an empty node.",
    ),
    "two disks": (
        cluster(electing("node-1"), node("node-2", said=DISK), node("node-3", said=DISK)),
        "× node-2 and node-3 cannot write: log_failed",
        "The cluster has no leader. Repair the disk, restart the server.",
    ),
    "node lost": (
        cluster(MISSES_NODE_3, HEALTHY[1], silent("node-3")),
        "▲ node-3 does not answer",
        "Writes continue. No further node may fail.",
    ),
    "node unreachable from the console": (
        cluster(HEALTHY[0], HEALTHY[1], silent("node-3")),
        "○ node-3 does not answer this console, but follows node-1",
        "Writes continue. 1 may fail.",
    ),
    "leader gone a moment ago": (
        cluster(silent("node-1", 2.0), HEALTHY[1], HEALTHY[2]),
        "▲ node-1, the leader, does not answer this console",
        "If it is down, the others elect a new one within seconds.",
    ),
    "leader unreachable from the console": (
        cluster(silent("node-1"), HEALTHY[1], HEALTHY[2]),
        "▲ node-1, the leader, does not answer this console",
        "But node-2 and node-3 can reach it: check the network path from here.",
    ),
    "follower in maintenance": (
        cluster(HEALTHY[0], node("node-2", said=MAINTENANCE), HEALTHY[2]),
        "○ Maintenance on node-2",
        "Writes continue at the leader.",
    ),
    "leader in maintenance": (
        cluster(node("node-1", said=MAINTENANCE), HEALTHY[1], HEALTHY[2]),
        "▲ Maintenance on node-1",
        "The cluster refuses writes. m on node-1 ends that; p on another hands over.",
    ),
    "lost while the leader is in maintenance": (
        cluster(
            node("node-1", said=MAINTENANCE, replication=MISSES_NODE_3.replication),
            HEALTHY[1],
            silent("node-3"),
        ),
        "▲ node-3 does not answer",
        "No writes: the leader is in maintenance.",
    ),
    "new leader and a laggard": (
        cluster(
            node("node-1", leader="node-2", term=8),
            node("node-2", leader="node-2", term=8, lags={"node-1": 4611}),
            node("node-3", leader="node-2", term=8),
            handover_seconds=6.2,
        ),
        "▲ node-2 became leader 6 s ago",
        "Writes continue. No node may fail until node-1 has caught up.",
    ),
    "laggard": (
        cluster(node("node-1", lags={"node-3": 4101}), HEALTHY[1], HEALTHY[2]),
        "▲ node-3 is behind by 4 101 entries",
        "Writes continue. No node may fail until node-3 has caught up.",
    ),
    "one has not found the leader": (
        cluster(HEALTHY[0], HEALTHY[1], electing("node-3")),
        "▲ node-3 does not follow the leader yet",
        "Writes continue. No node may fail until node-3 has caught up.",
    ),
    "a problem that stops nothing": (
        cluster(
            HEALTHY[0], node("node-2", said={"reason": "snapshot_failed: disk full"}), HEALTHY[2]
        ),
        "▲ node-2 has a problem: snapshot_failed",
        "disk full",
    ),
    "a full prefix": (
        cluster(
            HEALTHY[0],
            node("node-2", info={"usage.memory_quotas": "a=b/*=65536/65536,@db1/*=9/10"}),
            HEALTHY[2],
        ),
        "▲ Memory quota reached: a=b/* (64.0 KiB)",
        "These keys cannot grow. Remove some, or raise --memory-quotas.",
    ),
    "reader": (
        cluster(*(node(name, **READER) for name in NAMES)),
        "● The 3 nodes polled are ready",
        "ada cannot see members and lag without the monitor permission.",
    ),
    "old server": (
        cluster(node("node-1", replication={}, refused={"SHOW REPLICATION": "SRV-016"})),
        "● 127.0.0.1:0 is ready; no other member is polled",
        "This server does not support SHOW REPLICATION.",
    ),
    "one node": (
        cluster(node("node-1", said={"role": "standalone"}, replication={})),
        "● One node, ready",
        "Standalone: no replica takes over if it fails.",
    ),
    "starting": (
        cluster(NodeFacts(address="db1:9173")),
        "○ Connecting",
        "to db1:9173",
    ),
    "one has not answered yet": (
        cluster(HEALTHY[0], HEALTHY[1], NodeFacts(address="127.0.0.1:7003", member="node-3")),
        "○ Connecting to node-3",
        "2 of 3 nodes have answered.",
    ),
    "only one is watched": (
        cluster(HEALTHY[1]),
        "● 1 of 3 nodes polled: ready",
        "Writes continue. Fault tolerance is unknown from here.",
    ),
    "healthy": (
        cluster(*HEALTHY),
        "● All 3 nodes are healthy",
        "1 may fail without stopping writes.",
    ),
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_each_situation_has_its_verdict(situation):
    facts, headline, consequence = SITUATIONS[situation]
    verdict = assess(facts)
    assert f"{verdict.grade.sign} {verdict.headline}" == headline
    assert verdict.consequence == consequence


def on_engine(*states, said=(), **others):
    """Return a server whose data engine lists servers in these states."""
    listed = {"server_count": str(len(states))}
    for name, state in enumerate(states):
        listed |= {f"server.{name}.address": f"h:{name}", f"server.{name}.state": state}
    said = {"role": "standalone", "data_engine": "pg"} | dict(said)
    return node("node-1", said=said, **{"replication": {}, "cluster": listed} | others)


@pytest.mark.parametrize(
    ("server", "text"),
    [
        (on_engine("ready", "ready"), "● 2 of 2 servers are ready: The data engine pg keeps"),
        (
            on_engine("ready", "silent", "not_ready"),
            "▲ 1 of 3 servers is ready: 1 silent. 1 not ready. The data engine",
        ),
        (
            on_engine("ready", said={"ready": "false", "reason": "data_engine: no route"}),
            "is not serving: data_engine",
        ),
        (on_engine("ready", said=MAINTENANCE), "▲ Maintenance on"),
        (on_engine("ready", failure="timed out"), "does not answer"),
        (
            on_engine(cluster={"servers_unknown": "no table"}),
            "○ One node, ready: The other servers are unknown: no table",
        ),
        (on_engine(cluster={}, **READER), "ada cannot see the other servers without the monitor"),
        # A server of 0.15 has no list.
        (on_engine(cluster={"role": "standalone"}), "● One node, ready: The data engine pg keeps"),
    ],
)
def test_the_verdict_counts_the_servers_of_an_engine_and_is_no_better_than_health(server, text):
    verdict = assess(cluster(server))
    assert text in f"{verdict.grade.sign} {verdict.headline}: {verdict.consequence}"


def test_the_line_below_names_leader_term_and_quorum():
    assert summary(cluster(*HEALTHY)) == "leader node-1 · term 7 · commit 1 284 913 · quorum 2 of 3"
    lost = cluster(electing("node-1"), silent("node-2"), silent("node-3"))
    assert summary(lost).startswith("no leader · term 7")


def test_of_two_leaders_the_one_with_the_higher_term_counts():
    old, new = node("node-1", term=7), node("node-2", leader="node-2", term=8)
    assert cluster(old, new).leader_name == "node-2"
    assert cluster(new, old).leader_name == "node-2"


def test_stale_replies_do_not_count_as_answers():
    stopped = node("node-1", age_seconds=60.0)
    assert not stopped.answers
    assert cluster(stopped).state(stopped)[1] == "no reply 60 s"


async def drawn(situations, size, *, is_ascii=False):
    """Return the first screen with each of these facts; times of the day are left out."""
    settings = ConsoleSettings(name="prod-eu", addresses=(), user=None, is_ascii=is_ascii)
    screens = []
    async with open_console(settings, size=size) as driver:
        fleet = driver.console.fleet
        for position in range(60):
            fleet.history.requests.append(4000.0 + 30 * position)
            fleet.history.behind.append(position % 7)
            fleet.history.errors.append(0)
            fleet.history.p99_ms.append(4 + position % 3)
        fleet.journal.note(0.0, Grade.GOOD, "connected to 3 nodes; leader node-1, term 7")
        for name in situations:
            facts, headline, _ = SITUATIONS[name]
            fleet.cluster = facts
            fleet.look = lambda: fleet.cluster
            driver.console.screen.refresh_all()
            await driver.see(headline[2 : size[0] - 4])
            screen = re.sub(r"\d\d:\d\d:\d\d", "hh:mm:ss", driver.screen)
            screens.append(f"=== {name}, {size[0]}x{size[1]}\n{screen}\n")
    return screens


@pytest.mark.parametrize(
    ("name", "tabs"),
    [
        ("prod-eu", "2 Keys  3 Backups  4 Users  5 Audit  6 Server  0 Clients"),
        ("cluster default", "2:Keys 3:Backups 4:Users 5:Audit 6:Server 0:Clients"),
        ("db1.frankfurt.eu.example.org:9173", "2  3  4  5  6"),
    ],
)
async def test_tabs_stay_apart_at_80_columns(name, tabs):
    async with open_console(ConsoleSettings(name=name, addresses=(), user=None)) as driver:
        await driver.see(name)
        assert tabs in driver.screen


@pytest.mark.medium
async def test_the_screens_are_drawn_as_before(tmp_path):
    parts = await drawn(SITUATIONS, (80, 10))
    for size in ((40, 10), (80, 24), (120, 40)):
        parts += await drawn(["healthy"], size)
    parts += await drawn(["quorum lost"], (80, 24), is_ascii=True)
    now = tmp_path / "screens.txt"
    now.write_text("\n".join(parts), encoding="utf-8")
    before = Path(__file__).with_name("data") / "screens.txt"
    assert now.read_text("utf-8") == before.read_text("utf-8"), f"if it is right: cp {now} {before}"


WORDS = st.sampled_from(
    (
        *("leader", "follower", "standalone", "candidate", "none", "true", "false", "7", "-1", ""),
        *("catching_up", "bootstrap", "log_failed: full", "awaiting_leader", *NAMES),
    )
)
HEALTH = st.dictionaries(
    st.sampled_from(("role", "ready", "reason", "maintenance_mode", "follower_phase", "status")),
    WORDS,
)
SHOWN = st.dictionaries(
    st.sampled_from(
        (
            *("node_id", "role", "leader_node_id", "current_term", "commit_sequence", "reason"),
            *(f"member.{name}.{end}" for name in NAMES for end in ("advertise_addr", "voter")),
            *(f"follower.{name}.{end}" for name in NAMES for end in ("lag_entries", "lag_ms")),
        )
    ),
    WORDS,
)
SECONDS = st.none() | st.floats(0, 1e7)
NODES = st.builds(
    NodeFacts,
    address=st.sampled_from(("a:1", "b:2", "c:3")),
    health=HEALTH,
    replication=SHOWN,
    refused=st.dictionaries(
        st.just("SHOW REPLICATION"), st.sampled_from(("SRV-016", "SRV-017", "SRV-012"))
    ),
    age_seconds=SECONDS,
    failure=st.none() | st.just("refused"),
    failing_seconds=SECONDS,
    retry_seconds=SECONDS,
)
CLUSTERS = st.builds(
    ClusterFacts,
    nodes=st.lists(NODES, max_size=4).map(tuple),
    leaderless_seconds=st.floats(0, 1e6),
    handover_seconds=st.none() | st.floats(0, 99),
)


@pytest.mark.medium
@given(facts=CLUSTERS)
@example(
    facts=ClusterFacts(nodes=(NodeFacts(address="a:1", health={"status": ""}, age_seconds=0.0),))
)
def test_any_replies_have_a_verdict_and_writes_continue_only_with_a_leader(facts):
    verdict = assess(facts)
    assert verdict.headline
    assert summary(facts)
    for each in facts.nodes:
        assert facts.state(each)[1] or each.problem is not None
    if "Writes continue" in verdict.consequence or "without stopping" in verdict.consequence:
        leads = [each for each in facts.answering if each.is_ready and each.role == "leader"]
        follows = [each for each in facts.answering if each.is_ready and each.leader_name]
        assert leads or follows


@pytest.mark.long
@given(views=st.lists(CLUSTERS, max_size=5))
def test_the_journal_accepts_any_replies(views):
    journal = Journal()
    for moment, facts in enumerate(views):
        journal.observe(facts, float(moment), float(moment))
        assert journal.leaderless_seconds(float(moment)) >= 0
    assert all(line.text for line in journal.lines)


def test_a_node_that_catches_up_after_a_start_is_behind_and_has_not_failed():
    said = {"ready": "false", "status": "degraded", "reason": "catching_up"}
    verdict = assess(cluster(*HEALTHY[:2], node("node-3", said=said)))
    assert (verdict.grade, verdict.headline) == (Grade.WARNING, "node-3 is behind")
    assert verdict.consequence == "Writes continue. No node may fail until node-3 has caught up."


def test_writes_do_not_continue_while_the_ack_mode_waits_for_a_lost_voter():
    leader = node("node-1", said={"status": "degraded", "reason": "ack_unavailable: ..."})
    leader.replication["follower.node-3.lag_ms"] = "45000"
    verdict = assess(cluster(leader, HEALTHY[1], silent("node-3")))
    assert verdict.headline == "node-3 does not answer"
    assert verdict.consequence.startswith("No writes: the ack mode waits")


STALLED = {"status": "degraded", "reason": "writes_stalled: entry 7 is not stored on b; check it"}


def test_writes_that_time_out_at_the_leader_are_an_outage_with_its_cause():
    facts = cluster(node("node-1", said=STALLED), node("node-2", said=STALLED), HEALTHY[2])
    verdict = assess(facts)
    assert (verdict.grade, verdict.headline) == (Grade.BAD, "WRITES TIME OUT")
    assert verdict.consequence == "entry 7 is not stored on b; check it"
    assert facts.is_down


def test_writes_that_time_out_at_a_follower_name_that_node():
    facts = cluster(HEALTHY[0], node("node-2", said=STALLED), HEALTHY[2])
    assert (assess(facts).grade, assess(facts).headline) == (Grade.BAD, "Writes time out at node-2")
    assert not facts.is_down


def test_followers_that_do_not_reach_each_other_are_named():
    leader = node("node-1")
    leader.replication.update(failure_tolerance="0", cut_links="node-2<->node-3")
    verdict = assess(cluster(leader, *HEALTHY[1:]))
    assert verdict.headline == "Followers do not reach each other: node-2<->node-3"
    assert verdict.consequence.startswith("Writes continue. No node may fail.")


def test_a_promotion_that_overrules_the_priorities_is_named():
    leader = node("node-1")
    leader.replication.update(leader_kept_by="promote_follower")
    verdict = assess(cluster(leader, *HEALTHY[1:]))
    assert verdict.grade is Grade.GOOD
    assert verdict.consequence.endswith(" node-1 leads by promotion, not by priority.")


def with_ack_mode(mode, *nodes):
    changed = (
        replace(each, replication={**each.replication, "write_ack_mode": mode}) for each in nodes
    )
    return assess(cluster(*changed))


def test_with_the_ack_mode_all_no_node_may_fail_and_a_lost_one_stops_writes():
    assert with_ack_mode("all", *HEALTHY).consequence.startswith("No node may fail")
    # The leader itself does not report it yet.
    verdict = with_ack_mode("all", MISSES_NODE_3, HEALTHY[1], silent("node-3"))
    assert (verdict.grade, verdict.consequence[:10]) == (Grade.BAD, "No writes:")
    verdict = with_ack_mode("all", *HEALTHY[:2], node("node-3", said=DISK))
    assert verdict.consequence.startswith("No writes:")
    assert "unknown" in with_ack_mode("of-a-plugin", *HEALTHY).consequence


def test_a_leader_that_has_lost_both_followers_promises_no_writes():
    leader = node("node-1")
    leader.replication.update({"follower.node-2.stale": "true", "follower.node-3.stale": "true"})
    verdict = assess(cluster(leader, silent("node-2"), silent("node-3")))
    assert verdict.consequence.startswith("Writes stop")


def test_voters_that_are_not_polled_do_not_count_as_lost():
    verdict = assess(cluster(electing("node-1")))
    assert verdict.headline == "NO LEADER known to node-1"


def test_what_an_older_server_does_not_report_is_a_dash():
    old = node("node-1", info={}, errors_per_second=None, p50_ms=None, p99_ms=None)
    (_, (row,)) = resource_table(cluster(old), 120)
    assert row.text.split()[2:] == ["–"] * 5
    (_, (row,)) = service_table(cluster(old), 80)
    assert "4 812 – – –" in row.text


@pytest.mark.parametrize(
    ("said", "headline", "below"),
    [
        ({}, "● node-2 is ready; no other member is polled", "leader node-1"),
        ({"silent_nodes": "node-3"}, "▲ The cluster does not reach node-3", "leader node-1"),
        (
            {"ready": "false", "reason": "awaiting_leader", "leader_node_id": "none"},
            "× NO LEADER known to node-2",
            "leader unknown",
        ),
    ],
)
def test_without_monitor_the_verdict_says_only_what_health_says(said, headline, below):
    health = {"node_id": "node-2", "leader_node_id": "node-1"} | said
    facts = cluster(node("node-2", said=health, **READER))
    verdict = assess(facts)
    assert (f"{verdict.grade.sign} {verdict.headline}", summary(facts)) == (headline, below)
    assert verdict.consequence == "ada cannot see members and lag without the monitor permission."


@pytest.mark.parametrize(
    ("said", "is_third_lost", "headline", "consequence"),
    [
        (PAUSED, False, "Replication is paused on node-2", "Writes continue. 1 may fail."),
        (PAUSED, True, "node-3 does not answer", "Writes continue. No further node may fail."),
        (DISK, True, "node-2 cannot write: log_failed; node-3 does not answer", "Repair the disk"),
        (
            PAUSED | {"reason": "replication_paused; backup_failed: no bucket"},
            False,
            "node-2 has a problem: backup_failed",
            "no bucket",
        ),
    ],
)
def test_one_problem_does_not_hide_a_worse_one(said, is_third_lost, headline, consequence):
    others = (MISSES_NODE_3, silent("node-3")) if is_third_lost else HEALTHY[::2]
    verdict = assess(cluster(*others, node("node-2", said=said)))
    assert verdict.headline == headline
    assert consequence in verdict.consequence


def test_a_note_does_not_hide_a_warning():
    leader = replace(HEALTHY[0], info={"usage.memory_quotas": "cache/*=10/10"})
    facts = cluster(leader, node("node-2", said=MAINTENANCE), HEALTHY[2])
    assert assess(facts).headline.startswith("Memory quota reached")


@pytest.mark.medium
@pytest.mark.parametrize(
    "name", ["vaylix-production-eu-{}", "vaylix-production-{}.db.svc.cluster.local"]
)
async def test_long_names_stay_distinct_at_80_columns(name):
    async with ToyCluster() as toys:
        for number, toy in enumerate(toys.nodes.values(), 7):
            toy.replies[ShowReplication] = entries({"node_id": name.format(number)})
        addresses = tuple(toys.addresses.values())
        settings = ConsoleSettings(name="here", addresses=addresses, user="ada", password="ada")
        async with open_console(settings, size=(80, 24)) as driver:
            await driver.see("3 of 3 nodes polled: ready")
            rows = driver.screen.partition(" NODE ")[2].splitlines()[1:4]
            assert [re.sub(r"\D", "", row.split()[0]) for row in rows] == ["7", "8", "9"]
