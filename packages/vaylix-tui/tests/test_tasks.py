"""Operator workflows, key by key, with their confirmations."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from vaylix_tui.facts.text import Grade
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, entries, open_console, replication
from vaylix_tui.widgets.lines import Lines

pytestmark = pytest.mark.long

CHANGES = (
    vtp.MaintenanceOn,
    vtp.MaintenanceOff,
    vtp.ClusterMaintenanceOn,
    vtp.ClusterMaintenanceOff,
    vtp.PromoteFollower,
    vtp.BackupTo,
    vtp.Del,
    vtp.ClusterJoin,
    vtp.ClusterRemove,
)


@asynccontextmanager
async def console_on(toys, **options):
    """Open the console on a cluster of toys, and wait for the first verdict."""
    fields = {"name": "prod-eu", "addresses": tuple(toys.addresses.values())}
    settings = ConsoleSettings(**fields | {"user": "ada", "password": "ada"} | options)
    async with open_console(settings) as driver:
        await driver.see("All 3 nodes are healthy")
        yield driver


def asked(toys, name):
    """Return what changes something and was sent to a node."""
    return [each for each in toys.nodes[name].received if isinstance(each, CHANGES)]


async def test_the_first_screen_answers_without_a_key():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for text in (
            "1 may fail without stopping writes.",
            "leader node-1 · term 7",
            "● streaming",
        ):
            assert text in driver.screen


async def test_a_key_is_read_with_its_value_and_time_to_live():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-1"].store.apply(vtp.Set(b"user:1234", b'{"name":"Ada"}'))
        await driver.press("2", "slash")
        await driver.write("user:1234")
        await driver.press("enter")
        await driver.see("user:1234 · 14 bytes · JSON · never expires")


async def test_a_pattern_scans_the_keys_of_the_leader():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for number in range(30):
            toys.nodes["node-1"].store.apply(vtp.Set(b"user:%d" % number, b"\xff\x00"))
        await driver.press("2", "slash")
        await driver.write("user:1*")
        await driver.press("enter")
        await driver.see("11 found at node-1")
        await driver.see("0xff00")


async def test_a_scan_stops_at_the_result_limit():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for number in range(5001):
            toys.nodes["node-1"].store.apply(vtp.Set(b"user:%d" % number, b"v"))
        await driver.press("2", "slash", "u", "*", "enter")
        await driver.see("5 000 found at node-1. There are more keys")
        await driver.press("G")
        await driver.see(" · 1 byte · text · never expires")


async def test_users_are_shown_while_the_selected_node_is_down():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for toy in toys.nodes.values():
            toy.replies[vtp.ShowUsers] = entries({"tim": "roles=support disabled=false"})
        await driver.press("down")
        await toys.nodes["node-2"].stop()
        await driver.see("node-2 does not answer")
        await driver.press("4")
        await driver.see("1 user, 0 locked at node-1")
        assert "support" in driver.screen


async def test_a_click_selects_a_node_when_the_mouse_is_captured():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.click(5, 9)
        await driver.press("m")
        await driver.see("Maintenance on node-3")


async def test_maintenance_is_turned_on_and_off():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-2"].replies |= {vtp.MaintenanceOn: vtp.Ok(), vtp.MaintenanceOff: vtp.Ok()}
        await driver.press("down", "m")
        await driver.see("type node-2 to confirm")
        await driver.write("node-2")
        await driver.press("enter")
        await driver.see("maintenance on node-2: done, by ada")
        assert asked(toys, "node-2") == [vtp.MaintenanceOn()]
        toys.say("node-2", said={"maintenance_mode": "true"})
        await driver.press("r")
        await driver.see("○ Maintenance on node-2")
        await driver.press("m")
        await driver.see("y  confirm")
        await driver.press("enter")
        assert len(asked(toys, "node-2")) == 1
        await driver.press("escape", "m")
        await driver.see("y  confirm")
        await driver.press("y")
        await driver.see("end maintenance on node-2: done")


async def test_maintenance_of_the_cluster_is_offered_first_and_goes_to_the_leader():
    on, off = vtp.ClusterMaintenanceOn(), vtp.ClusterMaintenanceOff()
    said = {"extensions": "cluster_maintenance_on,cluster_maintenance_off"}
    async with ToyCluster() as toys:
        toys.say("node-1", said=said)
        toys.nodes["node-1"].replies |= {type(on): vtp.Ok(), type(off): vtp.Ok()}
        async with console_on(toys) as driver:
            await driver.press("down", "M")
            await driver.see("type node-2 to confirm")
            await driver.press("escape", "m")
            await driver.see("ALL WRITES TO prod-eu WOULD STOP")
            assert "For node-2 alone: esc, then M." in driver.screen
            await driver.write("prod-eu")
            await driver.press("enter")
            await driver.see("cluster maintenance on: done, by ada")
            toys.say("node-1", said={"maintenance_mode": "true", "maintenance_scope": "cluster"})
            await driver.press("r")
            await driver.see("▲ The cluster is in maintenance")
            await driver.see("maintenance on the cluster began")
            await driver.press("m")
            await driver.see("y  confirm")
            await driver.press("y")
            await driver.see("cluster maintenance off: done")
            assert (asked(toys, "node-1"), asked(toys, "node-2")) == ([on, off], [])


async def test_a_data_engine_is_named_has_cluster_maintenance_and_no_backup():
    said = {"role": "standalone", "data_engine": "postgres", "shared_users": "true"}
    said["extensions"] = "cluster_maintenance_on"
    async with ToyCluster() as toys:
        for name, node in toys.nodes.items():
            toys.say(name, said=said)
            node.replies[vtp.ShowReplication] = entries({"role": "standalone"})
            node.replies[vtp.ClusterMaintenanceOn] = vtp.Ok()
        addresses = tuple(toys.addresses.values())
        settings = ConsoleSettings(name="prod-eu", addresses=addresses, user="ada", password="ada")
        async with open_console(settings) as driver:
            await driver.see("postgres keeps keys and users")
            await driver.press("b", "m")
            await driver.see("ALL WRITES TO prod-eu WOULD STOP, on all servers.")
            await driver.write("prod-eu")
            await driver.press("enter")
            await driver.see("cluster maintenance on: done")
            sent = [command for name in toys.nodes for command in asked(toys, name)]
            assert sent == [vtp.ClusterMaintenanceOn()]


async def test_maintenance_on_the_leader_warns_first_and_points_to_promote():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("m")
        await driver.see("node-1 LEADS prod-eu: ALL WRITES WOULD STOP.")
        assert "then p on that node" in driver.screen
        await driver.press("escape")
        assert asked(toys, "node-1") == []


async def test_a_backup_is_written_and_verified():
    async with ToyCluster() as toys, console_on(toys) as driver:
        replies = toys.nodes["node-2"].replies
        replies |= {vtp.BackupTo: vtp.Ok(), vtp.BackupVerifyFrom: entries({"status": "ok"})}
        await driver.press("down", "b")
        await driver.see("y  confirm")
        await driver.press("y")
        await driver.see("written at node-2 and verified")
        (written,) = asked(toys, "node-2")
        verified = [
            each for each in toys.nodes["node-2"].received if "Verify" in type(each).__name__
        ]
        assert [each.path for each in verified] == [written.path]


async def test_a_text_for_another_window_confirms_nothing(monkeypatch):
    # However slowly the keys arrive on a busy machine, they count as one text.
    monkeypatch.setattr("vaylix_tui.screens.dialogs._PAUSE_SECONDS", 3600)
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-1"].replies[vtp.BackupTo] = vtp.Ok()
        for text in ("by", "body"):
            await driver.write(text)
            await driver.see("esc  cancel")
            await driver.press("escape")
        assert asked(toys, "node-1") == []


async def test_a_backup_that_cannot_be_verified_is_reported_as_failed():
    async with ToyCluster() as toys, console_on(toys) as driver:
        replies = toys.nodes["node-2"].replies
        replies |= {
            vtp.BackupTo: vtp.Ok(),
            vtp.BackupVerifyFrom: vtp.error_reply(
                vtp.ErrorCode.BACKUP_VERIFICATION_FAILED, detail="damaged"
            ),
        }
        await driver.press("down", "b")
        await driver.see("y  confirm")
        await driver.press("y")
        await driver.see("SRV-029")
        assert "verified" not in driver.screen


async def test_a_backup_is_restored_after_a_check():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for name in ("node-1", "node-2"):
            replies = toys.nodes[name].replies
            replies[vtp.ShowBackups] = entries({f"{name}.json": "created_at_ms=5 entries=7"})
            replies[vtp.RestoreCheckFrom] = vtp.CountReply(7)
            replies[vtp.RestoreFrom] = vtp.CountReply(7)
            replies[vtp.BackupVerifyFrom] = entries({"warning": "this backup may be old"})
        toys.nodes["node-3"].replies[vtp.ShowBackups] = entries({})
        await driver.press("3")
        await driver.see("node-2.json")
        await driver.press("g", "enter")
        await driver.see("ALL KEYS OF prod-eu ARE REPLACED by the 7 of this backup.")
        await driver.see("this backup may be old")
        await driver.write("prod-eu")
        await driver.press("enter")
        await driver.see("7 keys restored from node-1.json, by ada")


async def test_a_leadership_transfer_is_followed_until_it_completes():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-2"].replies[vtp.PromoteFollower] = vtp.Ok()
        await driver.press("p")
        await driver.see("node-1 is already the leader")
        await driver.press("down", "p")
        await driver.see("Make node-2 the leader of prod-eu")
        await driver.write("node-2")
        await driver.press("enter")
        await driver.see("Make node-2 the leader of prod-eu …")
        for name in toys.nodes:
            toys.say(name, leader="node-2", term=8)
        await driver.see("leadership moved to node-2, by ada")
        await driver.see("node-2 became leader")


async def test_in_a_critical_context_the_confirmation_includes_the_context_name():
    async with ToyCluster() as toys, console_on(toys, is_critical=True) as driver:
        toys.nodes["node-2"].replies[vtp.MaintenanceOn] = vtp.Ok()
        await driver.press("down", "m")
        await driver.see("type prod-eu/node-2 to confirm")
        await driver.write("node-2")
        await driver.press("enter")
        await driver.see("type prod-eu/node-2 to confirm")
        assert asked(toys, "node-2") == []
        await driver.write("prod-eu/node-2")
        await driver.press("enter")
        await driver.see("done, by ada")


async def test_a_read_only_context_offers_and_accepts_no_changes():
    async with ToyCluster() as toys, console_on(toys, is_read_only=True) as driver:
        assert "Promote" not in driver.screen
        await driver.press("down", "m", "colon")
        await driver.write("del k")
        await driver.press("enter")
        await driver.see("prod-eu is read-only in your configuration")
        assert asked(toys, "node-1") == asked(toys, "node-2") == []


async def test_help_and_palette_show_what_this_user_can_do():
    async with ToyCluster() as toys:
        for name in toys.nodes:
            toys.nodes[name].replies[vtp.WhoAmI] = entries({"permissions": "read,metrics"})
        async with console_on(toys) as driver:
            await driver.press("question_mark")
            await driver.see("Show the details of the node")
            assert "Make the node the leader" not in driver.screen
            await driver.press("escape", "ctrl+p")
            await driver.write("a value")
            await driver.see("Read a value: get <key>")
            assert "Write a value" not in driver.screen
            await driver.press("enter")
            await driver.see(" :get")
            await driver.press("escape", "ctrl+p")
            await driver.write("bindings of this screen")
            await driver.press("enter")
            await driver.see("Key bindings: Cluster")


async def test_the_command_line_completes_and_runs_the_language_of_the_shell():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("colon")
        await driver.write("mainten")
        await driver.press("tab")
        await driver.see("off  on  status")
        await driver.press("escape", "colon")
        await driver.write("set greeting hello nx")
        await driver.press("enter")
        await driver.see("y  confirm")
        await driver.press("y")
        await driver.see("done, by ada")
        await driver.press("colon")
        await driver.write("get greeting")
        await driver.press("enter")
        await driver.see("○ hello")
        await driver.press("colon")
        await driver.write("del greeting")
        await driver.press("enter")
        await driver.see("type greeting to confirm")
        await driver.press("escape", "colon")
        await driver.write("gte greeting")
        await driver.press("enter")
        await driver.see("× unknown command: gte")
        await driver.press("colon")
        await driver.write("users")
        await driver.press("enter")
        await driver.see("4 Users")


async def test_a_membership_change_shows_its_effect_on_the_quorum():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-1"].replies |= {vtp.ClusterJoin: vtp.Ok(), vtp.ClusterRemove: vtp.Ok()}
        await driver.press("colon")
        await driver.write("cluster join node-4 10.0.0.4:9173")
        await driver.press("enter")
        await driver.see("It votes once it has caught up")
        await driver.write("node-4")
        await driver.press("enter")
        await driver.see("done, by ada")
        shown = replication("node-1", leader="node-1", addresses=toys.addresses)
        shown["follower.node-2.snapshot_percent"] = "43"
        toys.nodes["node-1"].replies[vtp.ShowReplication] = entries(shown)
        await driver.press("escape", "r")
        await driver.see("snapshot 43 %")
        await driver.press("colon")
        await driver.write("cluster remove node-3")
        await driver.press("enter")
        await driver.see("2 of the 2 remaining voters form a quorum")
        await driver.write("node-3")
        await driver.press("enter")
        await driver.see("cluster remove node-3 at node-1: done")
        assert asked(toys, "node-1") == [
            vtp.ClusterJoin("node-4", "10.0.0.4:9173"),
            vtp.ClusterRemove("node-3"),
        ]


async def test_a_second_multi_keeps_the_queue():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for text, answer in (
            ("discard", "nothing is queued"),
            ("multi", "MULTI"),
            ("get a", "1 queued"),
            ("multi", "a transaction of 1 command is open"),
            ("get b", "2 queued"),
        ):
            driver.console.run_line(text)
            await driver.see(answer)


@pytest.mark.parametrize(
    "lines",
    [
        ["multi", "set a 1", "del b # old"],
        ["multi", "set a 1", "sett b 1"],
        ["multi", "set a 1", "del --prefix b"],
        ["multi", "set a 1", r'watch "b\c"'],
        ["multi", *["set a 1"] * 128],
        ["multi # transfer"],
    ],
)
async def test_exec_applies_nothing_after_a_refused_line(lines):
    async with ToyCluster() as toys, console_on(toys) as driver:
        for text in (*lines, "set c 1"):
            driver.console.run_line(text)
        await driver.see("not queued")
        driver.console.run_line("exec")
        await driver.see("transaction not executed")
        assert asked(toys, "node-1") == []


async def test_a_transaction_is_queued_and_runs_as_one():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for text in ("multi", "incr visits", "get visits", "exec"):
            await driver.press("colon")
            await driver.write(text)
            await driver.press("enter")
        await driver.see("type prod-eu to confirm")
        await driver.write("prod-eu")
        await driver.press("enter")
        await driver.see("Transaction of 2 commands at node-1")


async def test_a_changed_password_is_tried_once_a_node_and_asked_for_when_nobody_types():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("colon")
        await driver.write("get")
        for server in toys.nodes.values():
            server.credentials = ("ada", "new")
            server.received.clear()
            server.disconnect()
        driver.console.fleet.wake()
        await driver.see("LOGIN REFUSED as ada")
        await driver.see("no reply")
        assert ":get" in driver.screen
        assert "Log in to all nodes" not in driver.screen
        await driver.press("escape")
        await driver.see("Log in to all nodes")
        for server in toys.nodes.values():
            assert sum(isinstance(each, vtp.Auth) for each in server.received) <= 1


@pytest.mark.parametrize("seed", range(2))
async def test_random_typing_changes_nothing(seed):
    rng = random.Random(seed)
    keys = [*"abcdefghijklmnoprstuvwxz0123456:/", "enter", "enter", "escape", "down", "up", "space"]
    async with ToyCluster() as toys, console_on(toys) as driver:
        for _ in range(15):
            # Without `y`, which confirms reversible actions, and `q`.
            await driver.press(*rng.choices(keys, k=10))
            await driver.resize(rng.choice((20, 80, 150)), rng.choice((5, 24, 50)))
        assert driver.console.is_running
        assert all(asked(toys, name) == [] for name in toys.nodes)


async def test_a_removal_counts_the_nodes_that_are_lost_already():
    async with ToyCluster() as toys, console_on(toys) as driver:
        shown = replication("node-1", addresses=toys.addresses)
        shown["member.node-4.advertise_addr"] = "127.0.0.1:0"
        toys.nodes["node-1"].replies[vtp.ShowReplication] = entries(shown)
        await driver.see("node-4 does not answer")
        driver.console.run_line("cluster remove node-3")
        await driver.see("2 of the 3 remaining voters form a quorum")
        assert "no more may fail" in driver.screen


async def test_a_command_beyond_the_transaction_limit_is_refused():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for text in ("multi", *["incr visits"] * 128):
            driver.console.run_line(text)
        await driver.see("transaction given up: a transaction holds at most 127 commands")


async def test_a_command_is_unsupported_only_if_the_node_reports_so():
    async with ToyCluster() as toys:
        await toys.nodes["node-1"].stop()
        for name in ("node-2", "node-3"):
            toys.nodes[name].replies[vtp.ShowBackups] = entries({})
        toys.say("node-2", said={"extensions": "show_backups"})
        addresses = tuple(toys.addresses.values())
        settings = ConsoleSettings(name="here", addresses=addresses, user="ada", password="ada")
        async with open_console(settings) as driver:
            await driver.see("connected to 2 nodes")
            await driver.press("3")
            await driver.see("0 dumps; 2 nodes searched")
            await driver.press("1", "down", "0")
            await driver.see("node-2 does not support SHOW CLIENTS")


async def test_a_list_says_when_it_was_read_and_shows_what_the_user_adds():
    async with ToyCluster() as toys, console_on(toys) as driver:
        replies = toys.nodes["node-1"].replies
        replies |= {vtp.ShowUsers: entries({}), vtp.CreateUser: vtp.Ok()}
        await driver.press("2", "slash", "k", "enter")
        await driver.see(" k · as of ")
        await driver.press("4")
        await driver.see("0 users, 0 locked at node-1, node-2, node-3 · as of ")
        replies[vtp.ShowUsers] = entries({"tim": "roles= disabled=false"})
        await driver.press("n", *"tim", "enter", "x", "enter", "x", "enter")
        await driver.see("1 user, 0 locked")


async def test_the_verdict_behind_a_dialog_stays_current():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("down", "p")
        await driver.see("type node-2 to confirm")
        await toys.nodes["node-3"].stop()
        await driver.see("node-3 does not answer")


async def test_updates_that_arrive_while_it_quits_are_not_drawn(monkeypatch):
    async with ToyCluster() as toys, console_on(toys) as driver:
        draw = driver.console.screen.refresh_all
        monkeypatch.setattr(Lines, "on_unmount", lambda _: draw(), raising=False)


async def test_a_new_member_that_the_leader_reaches_is_shown_as_catching_up():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.say("node-3", leader=None, said={"ready": "false", "reason": "awaiting_leader"})
        toys.say("node-1", lags={"node-3": 891})
        await driver.see("node-3 is behind by 891 entries")
        assert "catching up" in driver.screen
        toys.say("node-1", lags={"node-3": 891}, silences={"node-3": 9000})
        await driver.see("node-3 does not follow the leader yet")


async def test_an_emptied_member_is_shown_with_its_remedy():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.say("node-3", leader=None, said={"ready": "false", "reason": "awaiting_leader"})
        shown = replication("node-1", addresses=toys.addresses) | {"member.node-3.state": "emptied"}
        toys.nodes["node-1"].replies[vtp.ShowReplication] = entries(shown)
        await driver.see("node-3 has lost its data directory")
        assert "emptied" in driver.screen
        assert "R replaces it" in driver.screen


async def test_a_replacement_that_fails_after_the_removal_goes_on_with_the_join():
    async with ToyCluster() as toys, console_on(toys) as driver:
        replies, address = toys.nodes["node-1"].replies, toys.addresses["node-3"]
        emptied = {"member.node-3.state": "emptied"}
        shown = replication("node-1", addresses=toys.addresses)
        replies[vtp.ShowReplication] = replies[vtp.ShowCluster] = entries(shown | emptied)
        replies[vtp.ClusterRemove] = vtp.Ok()
        replies[vtp.ClusterJoin] = vtp.ErrorReply("SRV-030", "Refused", "it was not found")
        await driver.see("R Replace")
        await driver.press("R", *"node-2", "enter")
        await driver.see("does not match")
        assert not asked(toys, "node-1")
        await driver.press(*"node-3", "enter")
        await driver.see("enter  try again")
        assert f":cluster join node-3 {address}" in driver.screen
        replies |= {vtp.ShowCluster: entries({}), vtp.ClusterJoin: vtp.Ok()}
        toys.say("node-1", lags={"node-3": 4000})
        await driver.press("enter")
        await driver.see("node-3 has joined: catching up, lag 4 000 entries.")
        join = vtp.ClusterJoin("node-3", address)
        assert asked(toys, "node-1") == [vtp.ClusterRemove("node-3"), join, join]


async def test_an_unnamed_cluster_is_called_by_its_own_name():
    async with ToyCluster() as toys, console_on(toys, name="db1:9173", is_named=False) as driver:
        await driver.press("colon", *"clear", "enter")
        await driver.see('ALL KEYS OF cluster "shop" ARE DELETED. It has 1 204 311 now.')
        assert "cluster shop" in driver.screen
        assert "db1" not in driver.screen
        await driver.press("s", "h")
        assert "type shop to confirm" in driver.screen
        await driver.press("enter")
        await driver.see('"sh" does not match')


async def test_in_an_outage_screens_ask_a_survivor_and_enter_leads_to_the_recovery():
    async with ToyCluster() as toys, console_on(toys) as driver:
        survivor = toys.nodes["node-3"]
        survivor.store.apply(vtp.Set(b"kept", b"v"))
        survivor.replies |= {vtp.ShowAudit: entries({}), vtp.ShowUsers: entries({})}
        driver.console.report("leadership moved to node-1", Grade.GOOD)
        await toys.nodes["node-1"].stop()
        await toys.nodes["node-2"].stop()
        toys.say("node-3", leader=None, said={"ready": "false", "reason": "election_in_progress"})
        await driver.press("r")
        await driver.see("QUORUM LOST")
        assert not driver.console.message.plain
        await driver.press("enter")
        await driver.see("vaylix cluster recover --data-dir DIR --yes")
        assert "Stop node-3." in driver.screen
        await driver.press("escape")
        for digit, text in (
            ("2", "1 found at node-3"),
            ("4", "at node-3"),
            ("5", "node-3: not searched"),
        ):
            await driver.press(digit)
            await driver.see(text)
            assert "QUORUM LOST" in driver.screen
        driver.console.run_line("get kept")
        await driver.see("○ v")


async def test_passwords_are_hidden_and_a_refusal_is_shown_whole_in_its_form():
    refusal = vtp.ErrorReply("SRV-032", "Policy", f"[b]{'too weak, ' * 12}[/x] add a digit")
    async with ToyCluster() as toys, console_on(toys) as driver:
        leader = toys.nodes["node-1"]
        leader.replies |= {vtp.ShowUsers: entries({}), vtp.CreateUser: refusal}
        await driver.press("colon", *"AUTH bob qwe")
        await driver.see("AUTH bob ***")
        await driver.press("escape", "4", "n")
        await driver.see("New user")
        await driver.press(*"bob", "enter", *"qwe", "enter", *"qw", "enter")
        await driver.see("The two passwords differ")
        await driver.press("e", "enter")
        await driver.see("[/x] add a digit")
        assert "qwe" not in driver.screen
        assert vtp.CreateUser("bob", "qwe") in leader.received
        await driver.press("escape")
        await driver.see("Create user bob: SRV-032")
        assert "digit" in driver.screen


async def test_a_refusal_that_names_no_remedy_gets_one():
    async with ToyCluster() as toys, console_on(toys) as driver:
        refusal = vtp.error_reply(vtp.ErrorCode.USER_EXISTS, name="bob")
        toys.nodes["node-1"].replies |= {vtp.ShowUsers: entries({}), vtp.CreateUser: refusal}
        await driver.press("4", "n")
        await driver.see("New user")
        await driver.press(*"bob", "enter", "q", "enter", "q", "enter")
        await driver.see("; choose another")


async def test_members_join_and_are_removed_through_forms():
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-1"].replies |= {vtp.ClusterJoin: vtp.Ok(), vtp.ClusterRemove: vtp.Ok()}
        await driver.press("a")
        await driver.see("Join a node to prod-eu")
        await driver.press("n", "enter", "h", "enter")
        await driver.see('"h" is not HOST:PORT')
        await driver.press(*":1", "enter")
        await driver.see("type n to confirm")
        await driver.press("n", "enter")
        await driver.see("join n: done")
        await driver.press("G", "d")
        await driver.see("Remove a node from prod-eu")
        await driver.press("enter")
        await driver.see("node-3 stops serving")
        await driver.press(*"node-3", "enter")
        await driver.see("remove node-3: done")
        assert asked(toys, "node-1") == [vtp.ClusterJoin("n", "h:1"), vtp.ClusterRemove("node-3")]


async def test_a_backup_of_a_follower_is_restored_after_that_has_become_the_leader():
    async with ToyCluster() as toys, console_on(toys) as driver:
        for toy in toys.nodes.values():
            toy.replies[vtp.ShowBackups] = entries({})
        follower = toys.nodes["node-2"]
        follower.replies |= {
            vtp.ShowBackups: entries({"b.json": "created_at_ms=5 entries=7"}),
            vtp.RestoreCheckFrom: vtp.CountReply(7),
            vtp.RestoreFrom: vtp.CountReply(7),
            vtp.PromoteFollower: vtp.Ok(),
        }
        await driver.press("3")
        await driver.see("b.json")
        await driver.press("enter")
        await driver.see("node-2 becomes the leader first")
        await driver.press(*"prod-eu", "enter")
        await driver.see("Make node-2 the leader of prod-eu …")
        assert vtp.RestoreFrom("b.json") not in follower.received
        for name in toys.nodes:
            toys.say(name, leader="node-2", term=8)
        await driver.see("7 keys restored from b.json")
        assert asked(toys, "node-2") == [vtp.PromoteFollower()]


async def test_clients_fit_80_columns_and_are_closed_at_their_node():
    client = "user=tim b address=192.168.100.209:40112 age=7100.0 idle=3.2 last=GET waiting=20480"
    async with ToyCluster() as toys, console_on(toys) as driver:
        toys.nodes["node-2"].replies |= {
            vtp.ShowClients: entries({"12": client, "more": "4"}),
            vtp.CloseClient: vtp.Bool(value=True),
        }
        await driver.press("down", "colon", *"show clients", "enter")
        await driver.see("5 connections at node-2, 4 not listed")
        lines = [" ".join(line.split()) for line in driver.screen.splitlines()]
        assert "– – tim b – node-2 12 192.168.100.209:40112 GET –" in lines
        await driver.press("1", "0", "d")
        await driver.see("type 12 to confirm")
        await driver.press(*"12", "enter")
        await driver.see("close connection 12 at node-2: done")
        assert vtp.CloseClient(12) in toys.nodes["node-2"].received


async def test_a_typed_maintenance_of_the_leader_warns_and_names_the_handover():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("colon", *"maintenance on", "enter")
        await driver.see("node-1 LEADS prod-eu: ALL WRITES WOULD STOP.")
        assert "Make another node the leader first" in driver.screen


@pytest.mark.parametrize("finds_members", [True, False])
async def test_a_member_that_was_lost_earlier_is_shown_as_the_leader_sees_it(finds_members):
    view = {
        "reachable": "false",
        "lag_entries": "52",
        "last_contact_ms": "10800000",
        "version": "0.7.7",
    }
    async with ToyCluster() as toys:
        shown = replication("node-1", addresses=toys.addresses | {"node-3": "127.0.0.1:0"})
        shown |= {f"member.node-3.{name}": value for name, value in view.items()}
        toys.nodes["node-1"].replies[vtp.ShowReplication] = entries(
            shown | {"failure_tolerance": "0"}
        )
        settings = ConsoleSettings(
            name="prod-eu",
            addresses=(toys.addresses["node-1"],),
            user="ada",
            password="ada",
            finds_members=finds_members,
        )
        async with open_console(settings) as driver:
            polled = ("no reply 3 h", "52 entries", "0.7.7", "No further node may fail")
            for text in polled if finds_members else ("does not reach node-3", "No node may fail"):
                await driver.see(text)


async def test_the_first_screen_shows_how_far_a_continuous_backup_is_behind():
    async with ToyCluster() as toys, console_on(toys) as driver:
        assert "BACKUP" not in driver.screen
        toys.say("node-1", said={"backup_lag_seconds": "97"})
        toys.say("node-2", said={"backup_lag_seconds": "600"})
        await driver.see("97 s")
        await driver.see(f"{Grade.WARNING.sign} 10 min")
        assert f"{Grade.WARNING.sign} 97 s" not in driver.screen


async def test_a_refresh_repeats_no_denied_request():
    async with ToyCluster() as toys, console_on(toys) as driver:
        denying, other = toys.nodes["node-1"], toys.nodes["node-2"]
        denying.replies[vtp.ShowBackups] = vtp.error_reply(vtp.ErrorCode.PERMISSION_DENIED)
        await driver.press("3")
        await driver.see("SRV-017")
        denying.received.clear()
        other.replies[vtp.ShowBackups] = entries({"new.json": "bytes=1 manifest=missing"})
        await driver.see("new.json")
        assert vtp.ShowBackups() not in denying.received
        assert "SRV-017" in driver.screen


async def test_a_dump_that_a_refresh_has_selected_is_not_restored_at_once():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("3", "slash", *"dump-", "enter")
        for name in ("dump-old", "dump-new"):
            listed = entries({name: "bytes=1 manifest=missing"})
            toys.nodes["node-1"].replies[vtp.ShowBackups] = listed
            await driver.see(name)
        await driver.press("enter")
        await driver.see("A refresh has selected another row")
        assert vtp.RestoreCheckFrom("dump-new") not in toys.nodes["node-1"].received


async def test_a_screen_is_not_drawn_while_the_container_of_its_prompt_is_empty():
    async with ToyCluster() as toys, console_on(toys) as driver:
        screen = driver.console.screen
        # A poll can find a screen in this state while its widgets are mounted.
        await screen.prompt.remove()
        screen.refresh_all()
        assert not screen.has_parts
