"""The keys screen, on a server in this process."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager

import pytest
from textual import events

import vaylix_protocol as vtp
from vaylix_client import connect
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server.app.server import compose
from vaylix_server.settings import Settings
from vaylix_tui.nodes import keys
from vaylix_tui.screens import keys as keys_screen
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, open_console
from vaylix_tui.widgets.rows import Row

pytestmark = pytest.mark.long


@asynccontextmanager
async def keys_of(tmp_path, values):
    """Yield the console on its keys screen, and a client of the same server."""
    settings = Settings(port=0, data_dir=tmp_path / "data", disable_auth=True)
    async with (
        compose(settings) as server,
        await connect(f"vaylix://{server.address}", authenticate=False) as client,
        open_console(
            ConsoleSettings(name="here", addresses=(server.address,), user=None)
        ) as driver,
    ):
        await client.mset(values)
        await driver.see("One node, ready")
        await driver.press("2")
        await driver.see(f"{len(values)} found at")
        yield driver, client


async def test_it_opens_with_keys_filters_while_one_types_and_follows_the_selected_key(tmp_path):
    values = {"a": "first", "cart[items]": "[b]x[/b]", "path[/tmp]": "[/oops]"}
    async with keys_of(tmp_path, values) as (driver, client):
        await driver.see(f"revision {(await client.read('a')).revision}")
        await driver.see("[b]x[/b]")
        await driver.press("slash", *"TMP")
        await driver.see("1 found at")
        assert "cart" not in driver.screen
        await driver.press("enter", "d")
        await driver.see("─ Delete path[/tmp] ─")
        assert "Deletes the key path[/tmp]." in driver.screen
        await driver.press("escape")
        # No poll can deliver the change before `see` gives up.
        driver.console.fleet.interval_seconds = 30.0
        await driver.see("never expires · live")
        await client.set("path[/tmp]", "changed", ex=7300)
        await driver.see("7 bytes · text · expires in 2 h · live")
        await client.delete("path[/tmp]")
        await driver.see("(deleted or expired)")


async def test_values_get_the_room_of_revisions_on_a_narrow_screen(tmp_path):
    value = "0123456789" * 5
    async with keys_of(tmp_path, {"a": "first", "b": value}) as (driver, client):
        await driver.see(value)
        assert "REVISION" not in driver.screen
        await driver.resize(120, 24)
        await driver.see(str((await client.read("b")).revision))


async def test_a_save_is_guarded_by_the_revision_and_keeps_the_expiry(tmp_path):
    async with keys_of(tmp_path, {"a": "old\n", "b": b"\xff"}) as (driver, client):
        await driver.see("a · 4 bytes")
        await driver.press("e")
        await driver.see("Saved only if")
        await client.set("a", "theirs", ex=3600)
        await driver.press("x", "ctrl+s")
        await driver.see("CONFLICT, not saved")
        assert "theirs" in driver.screen
        assert await client.get("a") == b"theirs"
        await driver.press("ctrl+s")
        await driver.see("edit a: done")
        item = await client.read("a")
        assert (item.value, item.ttl is not None) == (b"xold\n", True)
        await driver.press("down")
        await driver.see("b · 1 byte · binary")
        await driver.press("e")
        await driver.see("This value is binary")


async def test_the_editor_keeps_every_byte_that_was_not_edited_or_refuses_the_value(tmp_path):
    kept = "\ufeff\te\u0301 \u00a0\u202e😀  \n\n\tend \n\n".encode()
    values = {"a": kept, "b": "one\r\ntwo\n", "c": "x" + "é" * 2**15}
    async with keys_of(tmp_path, values) as (driver, client):
        await driver.see(f"a · {len(kept)} bytes")
        await driver.press("e")
        await driver.see("Saved only if")
        assert "\u202e" not in driver.screen
        await driver.press("x", "ctrl+s")
        await driver.see("edit a: done")
        assert await client.get("a") == b"x" + kept
        await driver.press("down")
        await driver.see("b · 9 bytes")
        await driver.press("e")
        await driver.see("has control characters")
        await driver.press("down")
        await driver.see("KiB · text")
        await driver.press("e")
        await driver.see("The editor holds at most")


async def test_a_new_key_overwrites_none_and_a_lifetime_has_units(tmp_path):
    async with keys_of(tmp_path, {"a": "old"}) as (driver, client):
        await driver.press("n")
        await driver.see("New key in here")
        await driver.press("a", "enter", "enter", "v", "ctrl+s")
        await driver.see("Not saved: a exists")
        await driver.press("tab", "b", "ctrl+s")
        await driver.see("2 found at")
        assert await client.mget("a", "b") == [b"old", b"v"]
        await driver.see("a · 3 bytes")
        await driver.press("t", *"10x", "enter")
        await driver.see('"10x" is not a lifetime')
        await driver.press("backspace", "m", "enter")
        await driver.see("Deletes the key a in 10 min.")
        await driver.press("a", "enter")
        await driver.see("expire a in 10m: done")
        assert 0 < await client.ttl("a") <= 600


@asynccontextmanager
async def toy_keys(count):
    """Yield the console on its keys screen, and a leader that has so many keys."""
    async with ToyCluster() as toys:
        leader = toys.nodes["node-1"]
        for number in range(count):
            leader.store.apply(vtp.Set(b"k%d" % number, b"old"))
        addresses = tuple(toys.addresses.values())
        settings = ConsoleSettings(name="here", addresses=addresses, user="ada", password="ada")
        async with open_console(settings) as driver:
            await driver.see("All 3 nodes")
            await driver.press("2")
            await driver.see("found at node-1")
            yield driver, leader


async def test_a_refused_scan_is_not_shown_as_an_empty_store_and_is_polled_again():
    async with toy_keys(1) as (driver, leader):
        driver.console.fleet.interval_seconds = 0.2
        leader.replies[vtp.Scan] = vtp.ErrorReply("SRV-037", "Not Leader", "no majority")
        await driver.see("no majority")
        assert driver.console.screen.rows.passing == ["k0"]
        del leader.replies[vtp.Scan]
        await driver.see("1 found at")
        leader.replies[vtp.Scan] = vtp.ErrorReply("SRV-037", "Not Leader", "no majority")
        await driver.press("slash", "x", "enter")
        await driver.see("The keys cannot be listed")


async def test_a_long_scan_is_not_repeated_when_a_dialog_closes():
    async with toy_keys(3001) as (driver, leader):
        await driver.see("k0 · 3 bytes")
        await driver.press("enter")
        await driver.see("esc Back")
        leader.received.clear()
        leader.store.apply(vtp.Set(b"k0", b"newer"))
        await driver.press("escape")
        await driver.see("k0 · 5 bytes")
        assert not [each for each in leader.received if isinstance(each, vtp.Scan)]
        leader.store.apply(vtp.Set(b"a", b""))
        await driver.press("1", "2")
        await driver.see("3 002 found at")


async def test_a_move_of_the_cursor_makes_rows_only_for_the_visible_keys(monkeypatch):
    made = []
    async with toy_keys(1500) as (driver, _):
        await driver.see("k0 · 3 bytes")
        monkeypatch.setattr(keys_screen, "Row", lambda *parts: made.append(parts) or Row(*parts))
        await driver.press("down")
        await driver.see("k1 · 3 bytes")
        assert 0 < len(made) < 1500


async def test_a_long_search_is_not_drawn_after_each_page(monkeypatch):
    drawn = []
    monkeypatch.setattr(keys, "PAGE_KEYS", 10)
    monkeypatch.setattr(keys_screen, "DRAW_SECONDS", 3600)
    monkeypatch.setattr(keys_screen.KeysScreen, "_show_progress", lambda *_: drawn.append(1))
    async with toy_keys(100) as (driver, leader):
        driver.console.fleet.interval_seconds = 3600.0
        await driver.see("100 found at")
        pages = [each.cursor for each in leader.received if isinstance(each, vtp.Scan)]
        assert len(drawn) <= pages.count(0) <= len(pages) // 5


async def test_without_revisions_keys_are_shown_and_editing_is_said_to_be_unavailable():
    async with toy_keys(1) as (driver, leader):
        await driver.see("1 found at node-1. No revisions here: no editing, no live view.")
        leader.store.apply(vtp.Set(b"k0", b"newer"))
        await driver.see("k0 · 5 bytes")
        await driver.press("e")
        await driver.see("Editing needs a revision")
        assert not [each for each in leader.received if isinstance(each, vtp.Read | vtp.Wait)]


async def test_a_prefix_is_counted_and_deleted_once_its_name_is_typed(tmp_path):
    async with keys_of(tmp_path, {"a/1": "", "a/2": "", "b": ""}) as (driver, client):
        await driver.press("D", "backspace", "backspace", "enter")
        await driver.see("an empty prefix would delete all keys")
        driver.console.run_line("del --prefix b")
        await driver.see("Deletes 1 key of here")
        await driver.press("escape", "D", "enter")
        await driver.see("Deletes 2 keys of here")
        await driver.press(*"a/", "enter")
        await driver.see("1 found at")
        assert [key async for key in client.scan()] == ["b"]


async def test_the_tree_opens_a_prefix_and_a_stopped_scan_stays_a_sample(tmp_path, monkeypatch):
    async with keys_of(tmp_path, {"[b]/x:1": "x" * 2993, "c/1": "x" * 997}) as (driver, client):
        await driver.press("u")
        await driver.see("3 000 bytes    75%           1       100%    [b]/")
        await driver.press("down", "enter")
        await driver.see("3 000 bytes   100%           1       100%  [b]/")
        for part in range(24):
            await client.mset({f"many/{part}-{n}": "" for n in range(250)})
        ask, is_held = driver.console.runner.ask, asyncio.Event()

        async def first_page_only(address, call):
            if isinstance(call.command, vtp.ScanSizes) and call.command.cursor:
                is_held.set()
                await asyncio.Future()
            return await ask(address, call)

        monkeypatch.setattr(driver.console.runner, "ask", first_page_only)
        await driver.press("escape")
        await is_held.wait()
        await driver.press("escape")
        await driver.see("%, stopped")
        assert "SAMPLE" in driver.screen
        await driver.see("many/")
        await driver.press("escape")
        await driver.see("All keys")


async def test_a_lock_shows_its_holder(tmp_path):
    async with keys_of(tmp_path, {"a": "", "a␛lock": '["s-1",0]'}) as (driver, client):
        await driver.see("held by session 's-1', no expiry")
        async with client.lock("job", identify=True):
            await driver.press("r")
            await driver.see(f"process {os.getpid()}")


async def test_a_hash_shows_its_fields_and_the_editor_never_replaces_it(tmp_path):
    async with keys_of(tmp_path, {"a": "text"}) as (driver, client):
        await driver.see("a · 4 bytes")
        await driver.press("e")
        await driver.see("Saved only if")
        await client.set_typed("a", encode_hash({b"name": b"ada"}), KIND)
        for _ in range(2):
            await driver.press("ctrl+s")
            await driver.see("the key is a hash now")
        await driver.press("escape")
        await driver.see('(hash) {"name": "ada"}')
        await driver.press("e")
        await driver.see("This key is a hash")


def type_at_once(driver, *keys):
    """Deliver keys as the terminal does when they arrive in one packet."""
    for key in keys:
        name = {":": "colon", "/": "slash", " ": "space"}.get(key, key)
        driver.console.post_message(events.Key(name, key if len(key) == 1 else None))


async def test_keys_that_arrive_together_and_pasted_text_arrive_whole_and_in_order(tmp_path):
    async with keys_of(tmp_path, {"queue": "waiting", "other": "x"}) as (driver, _):
        type_at_once(driver, *"1:get qx", "backspace", *"ueue", "enter")
        await driver.see("One node, ready")
        await driver.see("waiting")
        type_at_once(driver, *"2/que", "enter")
        await driver.see("1 found at")
        driver.console.post_message(events.Paste(":mget a b"))
        type_at_once(driver, *" c")
        driver.console.post_message(events.Paste(" d\n"))
        await driver.see(":mget a b c d")
        type_at_once(driver, "escape", *"nnew-name")
        await driver.see("new-name")


@pytest.mark.parametrize(("typed", "pasted"), [("", ":del a\nget b"), (":", "del a\rget b\r")])
async def test_a_paste_of_several_lines_is_refused(tmp_path, typed, pasted):
    async with keys_of(tmp_path, {"a": "1", "b": "2"}) as (driver, _):
        await driver.press(":", "x", "escape", *typed)
        driver.console.post_message(events.Paste(pasted))
        await driver.see("Not pasted: the text has several lines")
        assert driver.console.screen.prompt.value == ""


async def test_the_commands_of_the_shell_open_their_screens(tmp_path):
    async with keys_of(tmp_path, {"config/a": "1", "config/bb": "2"}) as (driver, client):
        for start in range(0, 3000, 200):
            await client.mset({f"session:{start + n}": "x" for n in range(200)})
        for line, text in {
            "report slow": "slow command",
            "report clients": "connections at",
            "keys config/?": "1 found at",
            "keys config/*": "2 found at",
            "report backups": "No continuous backup",
            "usage config/": "Usage of config/",
            "watch config/bb": "1 found at",
            "holder config/a": "Redis lock or other key, no expiry",
            "report": "usage: report <",
            "export": "runs only in the shell",
            "follow config/a": "follow runs only in the shell",
            "show locks": ":holder lists held locks",
        }.items():
            type_at_once(driver, ":", *line, "enter")
            await driver.see(text)


async def test_locks_clients_and_backups_refresh_themselves_and_keep_the_selection(tmp_path):
    async with keys_of(tmp_path, {"a": "1"}) as (driver, client):
        driver.console.fleet.interval_seconds = 0.1
        await driver.press("L")
        await driver.see("Held locks named *: 0")
        async with client.lock("job", value="db-2"):
            await driver.see("value 'db-2'")
        await driver.press("3")
        await driver.see("0 dumps")
        await client.backup_to("a.json")
        await client.backup_to("b.json")
        await driver.see("2 dumps")
        await driver.press("down")
        selected = driver.console.screen.rows.selected
        await client.backup_to("c.json")
        await driver.see("3 dumps")
        assert driver.console.screen.rows.selected == selected
        await driver.press("0")
        await driver.see("connections at")
        url = f"vaylix://{driver.console.settings.addresses[0]}"
        async with await connect(url, authenticate=False, client_name="latecomer"):
            await driver.see("latecomer")


@pytest.mark.parametrize(("count", "shown"), [(4, ":aaaab"), (5, ":b"), (7, ":b")])
async def test_input_beyond_the_bound_is_discarded_up_to_the_next_pause(
    tmp_path, monkeypatch, count, shown
):
    monkeypatch.setattr("vaylix_tui.widgets.type_ahead._PENDING_MAX", 4)
    async with keys_of(tmp_path, {"k": "1"}) as (driver, _):
        await driver.press("colon")
        console, later = driver.console, events.Key("b", "b")
        for _ in range(count):
            key = events.Key("a", "a")
            key.time = later.time - 2
            await console.on_event(key)
        await console.last_input
        await console.on_event(later)
        await driver.see(shown)


async def test_a_connection_that_a_refresh_has_selected_is_not_closed_at_once(tmp_path):
    async with keys_of(tmp_path, {"a": "1"}) as (driver, _):
        driver.console.fleet.interval_seconds = 0.1
        url = f"vaylix://{driver.console.settings.addresses[0]}"
        async with await connect(url, authenticate=False, client_name="job-old"):
            await driver.press("0", "slash", *"job-", "enter")
            await driver.see("job-old")
            await driver.press("down")
        async with await connect(url, authenticate=False, client_name="job-new"):
            await driver.see("job-new")
            await driver.press("d")
            await driver.see("A refresh has selected another row")
            await driver.press("d")
            await driver.see("Close connection")
