"""The tasks of operators, key by key, and consent."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, entries, open_console, replication
from vaylix_tui.widgets.lines import Lines

pytestmark = pytest.mark.long

CHANGES = (
    vtp.MaintenanceOn,
    vtp.MaintenanceOff,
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
    async with open_console(settings) as hands:
        await hands.see("All 3 nodes are healthy")
        yield hands


def asked(toys, name):
    """Return what changes something and was sent to a node."""
    return [each for each in toys.nodes[name].received if isinstance(each, CHANGES)]


async def test_the_first_screen_answers_without_a_key():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for text in (
            "1 may fail without stopping writes.",
            "leader node-1 · term 7",
            "● streaming",
        ):
            assert text in hands.screen


async def test_a_key_is_read_with_its_value_and_time_to_live():
    async with ToyCluster() as toys, console_on(toys) as hands:
        toys.nodes["node-1"].store.apply(vtp.Set(b"user:1234", b'{"name":"Ada"}'))
        await hands.press("2", "slash")
        await hands.write("user:1234")
        await hands.press("enter")
        await hands.see("user:1234 · 14 bytes · JSON · never expires")
        assert not [each for each in toys.nodes["node-1"].received if isinstance(each, vtp.Scan)]


async def test_a_pattern_walks_the_keys_of_the_leader():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for number in range(30):
            toys.nodes["node-1"].store.apply(vtp.Set(b"user:%d" % number, b"\xff\x00"))
        await hands.press("2", "slash")
        await hands.write("user:1*")
        await hands.press("enter")
        await hands.see("11 found at node-1")
        await hands.see("0xff00")


async def test_a_walk_ends_when_enough_is_found():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for number in range(5001):
            toys.nodes["node-1"].store.apply(vtp.Set(b"user:%d" % number, b"v"))
        await hands.press("2", "slash", "u", "*", "enter")
        await hands.see("5 000 found at node-1, and there are more")
        await hands.press("G")
        await hands.see(" · 1 byte · text · never expires")


async def test_users_are_shown_while_the_selected_node_is_down():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for toy in toys.nodes.values():
            toy.replies[vtp.ShowUsers] = entries({"tim": "roles=support disabled=false"})
        await hands.press("down")
        await toys.nodes["node-2"].stop()
        await hands.see("node-2 does not answer")
        await hands.press("4")
        await hands.see("1 user, 0 locked at node-1")
        assert "support" in hands.screen


async def test_a_click_selects_a_node_where_the_mouse_is_given_to_the_console():
    async with ToyCluster() as toys, console_on(toys) as hands:
        await hands.click(5, 9)
        await hands.press("m")
        await hands.see("Maintenance on node-3")


async def test_a_node_is_taken_out_for_work_and_back():
    async with ToyCluster() as toys, console_on(toys) as hands:
        toys.nodes["node-2"].replies |= {vtp.MaintenanceOn: vtp.Ok(), vtp.MaintenanceOff: vtp.Ok()}
        await hands.press("down", "m")
        await hands.see("type node-2 to confirm")
        await hands.write("node-2")
        await hands.press("enter")
        await hands.see("maintenance on node-2: done, by ada")
        assert asked(toys, "node-2") == [vtp.MaintenanceOn()]
        toys.say("node-2", said={"maintenance_mode": "true"})
        await hands.press("r")
        await hands.see("○ Maintenance on node-2")
        await hands.press("m")
        await hands.see("y  confirm")
        await hands.press("enter")
        assert len(asked(toys, "node-2")) == 1
        await hands.press("escape", "m")
        await hands.see("y  confirm")
        await hands.press("y")
        await hands.see("end maintenance on node-2: done")


async def test_maintenance_on_the_leader_warns_first_and_points_to_promote():
    async with ToyCluster() as toys, console_on(toys) as hands:
        await hands.press("m")
        await hands.see("node-1 IS THE LEADER of prod-eu: ALL WRITES WOULD STOP.")
        assert "then p on that node" in hands.screen
        await hands.press("escape")
        assert asked(toys, "node-1") == []


async def test_a_backup_is_written_and_verified():
    async with ToyCluster() as toys, console_on(toys) as hands:
        replies = toys.nodes["node-2"].replies
        replies |= {vtp.BackupTo: vtp.Ok(), vtp.BackupVerifyFrom: entries({"status": "ok"})}
        await hands.press("down", "b")
        await hands.see("y  confirm")
        await hands.press("y")
        await hands.see("written at node-2 and verified")
        (written,) = asked(toys, "node-2")
        verified = [
            each for each in toys.nodes["node-2"].received if "Verify" in type(each).__name__
        ]
        assert [each.path for each in verified] == [written.path]


async def test_a_text_for_another_window_confirms_nothing():
    async with ToyCluster() as toys, console_on(toys) as hands:
        toys.nodes["node-1"].replies[vtp.BackupTo] = vtp.Ok()
        for text in ("by", "body"):
            await hands.write(text)
            await hands.see("y  confirm")
            await hands.press("escape")
        assert asked(toys, "node-1") == []


async def test_a_backup_that_cannot_be_verified_is_not_called_good():
    async with ToyCluster() as toys, console_on(toys) as hands:
        replies = toys.nodes["node-2"].replies
        replies |= {
            vtp.BackupTo: vtp.Ok(),
            vtp.BackupVerifyFrom: vtp.error_reply(
                vtp.ErrorCode.BACKUP_VERIFICATION_FAILED, detail="damaged"
            ),
        }
        await hands.press("down", "b")
        await hands.see("y  confirm")
        await hands.press("y")
        await hands.see("SRV-029")
        assert "verified" not in hands.screen


async def test_a_backup_is_restored_only_at_the_leader_and_after_a_check():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for name in ("node-1", "node-2"):
            replies = toys.nodes[name].replies
            replies[vtp.ShowBackups] = entries({f"{name}.json": "created_at_ms=5 entries=7"})
            replies[vtp.RestoreCheckFrom] = vtp.CountReply(7)
            replies[vtp.RestoreFrom] = vtp.CountReply(7)
        toys.nodes["node-3"].replies[vtp.ShowBackups] = entries({})
        await hands.press("3")
        await hands.see("node-2.json")
        await hands.press("G", "enter")
        await hands.see("node-2 is not the leader")
        await hands.press("g", "enter")
        await hands.see("ALL KEYS OF prod-eu ARE REPLACED by the 7 of this backup.")
        await hands.write("prod-eu")
        await hands.press("enter")
        await hands.see("7 keys restored from node-1.json, by ada")


async def test_the_leader_is_moved_and_the_console_watches_until_it_is():
    async with ToyCluster() as toys, console_on(toys) as hands:
        toys.nodes["node-2"].replies[vtp.PromoteFollower] = vtp.Ok()
        await hands.press("p")
        await hands.see("node-1 is already the leader")
        await hands.press("down", "p")
        await hands.see("Make node-2 the leader of prod-eu")
        await hands.write("node-2")
        await hands.press("enter")
        await hands.see("Make node-2 the leader of prod-eu …")
        for name in toys.nodes:
            toys.say(name, leader="node-2", term=8)
        await hands.see("node-2 is now the leader, by ada")
        await hands.see("node-2 became leader")


async def test_in_a_critical_context_the_name_proves_the_cluster():
    async with ToyCluster() as toys, console_on(toys, is_critical=True) as hands:
        toys.nodes["node-2"].replies[vtp.MaintenanceOn] = vtp.Ok()
        await hands.press("down", "m")
        await hands.see("type prod-eu/node-2 to confirm")
        await hands.write("node-2")
        await hands.press("enter")
        await hands.see("type prod-eu/node-2 to confirm")
        assert asked(toys, "node-2") == []
        await hands.write("prod-eu/node-2")
        await hands.press("enter")
        await hands.see("done, by ada")


async def test_a_read_only_context_offers_and_takes_no_changes():
    async with ToyCluster() as toys, console_on(toys, is_read_only=True) as hands:
        assert "Promote" not in hands.screen
        await hands.press("down", "m", "colon")
        await hands.write("del k")
        await hands.press("enter")
        await hands.see("prod-eu is read-only in your configuration")
        assert asked(toys, "node-1") == asked(toys, "node-2") == []


async def test_help_and_palette_show_what_this_user_can_do():
    async with ToyCluster() as toys:
        for name in toys.nodes:
            toys.nodes[name].replies[vtp.WhoAmI] = entries({"permissions": "read,metrics"})
        async with console_on(toys) as hands:
            await hands.press("question_mark")
            await hands.see("Show the details of the node")
            assert "Make the node the leader" not in hands.screen
            await hands.press("escape", "ctrl+p")
            await hands.write("a value")
            await hands.see("Read a value: get <key>")
            assert "Write a value" not in hands.screen
            await hands.press("enter")
            await hands.see(" :get")
            await hands.press("escape", "ctrl+p")
            await hands.write("bindings of this screen")
            await hands.press("enter")
            await hands.see("Key bindings: Cluster")


async def test_the_command_line_completes_and_runs_the_language_of_the_shell():
    async with ToyCluster() as toys, console_on(toys) as hands:
        await hands.press("colon")
        await hands.write("mainten")
        await hands.press("tab")
        await hands.see("off  on  status")
        await hands.press("escape", "colon")
        await hands.write("set greeting hello nx")
        await hands.press("enter")
        await hands.see("y  confirm")
        await hands.press("y")
        await hands.see("done, by ada")
        await hands.press("colon")
        await hands.write("get greeting")
        await hands.press("enter")
        await hands.see("○ hello")
        await hands.press("colon")
        await hands.write("del greeting")
        await hands.press("enter")
        await hands.see("type greeting to confirm")
        await hands.press("escape", "colon")
        await hands.write("gte greeting")
        await hands.press("enter")
        await hands.see("× unknown command: gte")
        await hands.press("colon")
        await hands.write("users")
        await hands.press("enter")
        await hands.see("4 Users")


async def test_nodes_join_and_go_and_the_console_says_what_that_means():
    async with ToyCluster() as toys, console_on(toys) as hands:
        toys.nodes["node-1"].replies |= {vtp.ClusterJoin: vtp.Ok(), vtp.ClusterRemove: vtp.Ok()}
        await hands.press("colon")
        await hands.write("cluster join node-4 10.0.0.4:9173")
        await hands.press("enter")
        await hands.see("It votes once it has caught up")
        await hands.write("node-4")
        await hands.press("enter")
        await hands.see("done, by ada")
        shown = replication("node-1", leader="node-1", addresses=toys.addresses)
        shown["follower.node-2.snapshot_percent"] = "43"
        toys.nodes["node-1"].replies[vtp.ShowReplication] = entries(shown)
        await hands.press("escape", "r")
        await hands.see("snapshot 43 %")
        await hands.press("colon")
        await hands.write("cluster remove node-3")
        await hands.press("enter")
        await hands.see("2 of the 2 remaining voters form a quorum")
        await hands.write("node-3")
        await hands.press("enter")
        await hands.see("cluster remove node-3 at node-1: done")
        assert asked(toys, "node-1") == [
            vtp.ClusterJoin("node-4", "10.0.0.4:9173"),
            vtp.ClusterRemove("node-3"),
        ]


async def test_a_transaction_is_queued_and_runs_as_one():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for text in ("multi", "incr visits", "get visits", "exec"):
            await hands.press("colon")
            await hands.write(text)
            await hands.press("enter")
        await hands.see("type prod-eu to confirm")
        await hands.write("prod-eu")
        await hands.press("enter")
        await hands.see("Transaction of 2 commands at node-1")


async def test_a_changed_password_is_tried_once_a_node_and_asked_for_when_nobody_types():
    async with ToyCluster() as toys, console_on(toys) as hands:
        await hands.press("colon")
        await hands.write("get")
        for server in toys.nodes.values():
            server.credentials = ("ada", "new")
            server.received.clear()
            server.disconnect()
        hands.console.fleet.wake()
        await hands.see("LOGIN REFUSED as ada")
        await hands.see("no reply")
        assert ":get" in hands.screen
        assert "Log in to all nodes" not in hands.screen
        await hands.press("escape")
        await hands.see("Log in to all nodes")
        for server in toys.nodes.values():
            assert sum(isinstance(each, vtp.Auth) for each in server.received) <= 1


@pytest.mark.parametrize("seed", range(2))
async def test_random_typing_changes_nothing(seed):
    rng = random.Random(seed)
    keys = [*"abcdefghijklmnoprstuvwxz0123456:/", "enter", "enter", "escape", "down", "up", "space"]
    async with ToyCluster() as toys, console_on(toys) as hands:
        for _ in range(15):
            # Without `y`, which is what consent to small things is made of, and `q`.
            await hands.press(*rng.choices(keys, k=10))
            await hands.resize(rng.choice((20, 80, 150)), rng.choice((5, 24, 50)))
        assert hands.console.is_running
        assert all(asked(toys, name) == [] for name in toys.nodes)


async def test_a_removal_counts_the_nodes_that_are_lost_already():
    async with ToyCluster() as toys, console_on(toys) as hands:
        shown = replication("node-1", addresses=toys.addresses)
        shown["member.node-4.advertise_addr"] = "127.0.0.1:0"
        toys.nodes["node-1"].replies[vtp.ShowReplication] = entries(shown)
        await hands.see("node-4 does not answer")
        hands.console.take_line("cluster remove node-3")
        await hands.see("2 of the 3 remaining voters form a quorum")
        assert "no more may fail" in hands.screen


async def test_a_command_that_a_transaction_has_no_room_for_is_refused():
    async with ToyCluster() as toys, console_on(toys) as hands:
        for text in ("multi", *["incr visits"] * 128):
            hands.console.take_line(text)
        await hands.see("NOT queued: a transaction holds at most 127 commands")


async def test_a_list_is_said_to_be_missing_only_by_the_word_of_a_server():
    async with ToyCluster() as toys:
        await toys.nodes["node-1"].stop()
        for name in ("node-2", "node-3"):
            toys.nodes[name].replies[vtp.ShowBackups] = entries({})
        toys.say("node-2", said={"extensions": "show_backups"})
        addresses = tuple(toys.addresses.values())
        settings = ConsoleSettings(name="here", addresses=addresses, user="ada", password="ada")
        async with open_console(settings) as hands:
            await hands.see("connected to 2 nodes")
            await hands.press("3")
            await hands.see("0 backups at 2 nodes")
            await hands.press("1", "down", "5")
            await hands.see("node-2 does not support SHOW AUDIT")


async def test_a_list_says_when_it_was_read_and_shows_what_the_user_adds():
    async with ToyCluster() as toys, console_on(toys) as hands:
        replies = toys.nodes["node-1"].replies
        replies |= {vtp.ShowUsers: entries({}), vtp.CreateUser: vtp.Ok()}
        await hands.press("2", "slash", "k", "enter")
        await hands.see("k · as of ")
        await hands.press("4")
        await hands.see("0 users, 0 locked at node-1 · as of ")
        await hands.press("n", *"tim password x", "enter")
        await hands.see("y  confirm")
        replies[vtp.ShowUsers] = entries({"tim": "roles= disabled=false"})
        await hands.press("y")
        await hands.see("1 user, 0 locked")


async def test_the_verdict_behind_a_dialog_is_of_the_present():
    async with ToyCluster() as toys, console_on(toys) as hands:
        await hands.press("down", "p")
        await hands.see("type node-2 to confirm")
        await toys.nodes["node-3"].stop()
        await hands.see("node-3 does not answer")


async def test_news_that_arrive_while_it_quits_are_not_drawn(monkeypatch):
    async with ToyCluster() as toys, console_on(toys) as hands:
        draw = hands.console.screen.refresh_all
        monkeypatch.setattr(Lines, "on_unmount", lambda _: draw(), raising=False)


async def test_a_new_member_that_the_leader_hears_is_said_to_catch_up():
    async with ToyCluster() as toys, console_on(toys) as hands:
        toys.say("node-3", leader=None, said={"ready": "false", "reason": "awaiting_leader"})
        toys.say("node-1", lags={"node-3": 891})
        await hands.see("node-3 is behind by 891 entries")
        assert "catching up" in hands.screen
        toys.say("node-1", lags={"node-3": 891}, silences={"node-3": 9000})
        await hands.see("node-3 does not follow the leader yet")
