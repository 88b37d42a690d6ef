"""SHOW CLIENTS, SHOW SLOW, CLOSE CLIENT, SHOW LOCKS, UNLOCK USER."""

from __future__ import annotations

import re
from pathlib import Path

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_protocol import Ok, Value
from vaylix_protocol.clients import NAME_LENGTH_MAX, client_fields
from vaylix_server.app import housekeeping
from vaylix_server.settings import Settings
from vaylix_server.status.slow_log import SLOW_COMMANDS_MAX, SlowCommand
from vaylix_server.testing import WireClient, serve_in_memory

ENTRY = re.compile(
    r"user=(?P<user>.*) address=(?P<address>\S+) age=\d+\.\d idle=\d+\.\d "
    r"last=(?P<last>\w+) waiting=(?P<waiting>\d+) port=vtp2 requests=\d+ rate=\d+\.\d name=\S*"
)


async def entries(client: WireClient, command: vtp.Command) -> dict[str, str]:
    reply = await client.ask(command)
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


async def test_each_client_is_shown_with_what_it_does(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        admin, writer, slow, anonymous = [await server.login() for _ in range(3)] + [
            await server.handshake()
        ]
        await writer.ask(vtp.Set(b"k", b"v" * 50_000))
        await writer.ask(vtp.Incr(b"n"))
        assert slow.transport is not None
        slow.transport.pause_reading()
        slow.send(vtp.Get(b"k"))
        del anonymous
        # Replies reach their transports at the end of a turn.
        await admin.ask(vtp.Ping())
        shown = await entries(admin, vtp.ShowClients())
        rows = {number: ENTRY.fullmatch(text) for number, text in shown.items()}
        facts = {number: row.group("user", "last") for number, row in rows.items() if row}
        assert facts == {
            "1": ("vaylix", "SHOW_CLIENTS"),
            "2": ("vaylix", "INCR"),
            "3": ("vaylix", "GET"),
            "4": ("", "none"),
        }
        assert [int(row["waiting"]) > 0 for row in rows.values()] == [False, False, True, False]


async def test_each_request_counts_for_its_client_and_the_rate_fades(tmp_path, monkeypatch):
    monkeypatch.setattr(housekeeping, "RATE_SAMPLE_SECONDS", 0)
    async with serve_in_memory(tmp_path) as server:
        admin, busy = await server.login(), await server.login()
        await busy.ask(vtp.Get(b"k"))
        await busy.ask_all([vtp.Get(b"k"), vtp.Set(b"k", b"v"), vtp.Ping()] * 5)
        await busy.ask_all([vtp.Multi(), vtp.Incr(b"n"), vtp.Exec()])

        async def has_faded():
            fields = client_fields((await entries(admin, vtp.ShowClients()))["2"])
            assert fields["requests"] == "20"
            return fields["rate"] == "0.0"

        await until(has_faded)


async def test_any_name_is_listed_as_one_bounded_word(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await server.handshake(
            vtp.ConnectionSettings(client_name="\x1b[2J\n address=x" + "é" * 300)
        )
        fields = client_fields((await entries(admin, vtp.ShowClients()))["2"])
    assert fields["name"].startswith("%1B[2J%0A%20address=x%C3%A9")
    assert (len(fields["name"]), fields["address"]) == (NAME_LENGTH_MAX, "memory:0")


async def test_only_the_newest_slow_commands_are_kept(tmp_path):
    async with serve_in_memory(tmp_path, Settings(slow_command_threshold_ms=0)) as server:
        for _ in range(SLOW_COMMANDS_MAX + 1):
            slow = SlowCommand("", "h:1", "vtp2", "", 5, 1, "GET", 1, b"k")
            server.server.services.slow_log.add(slow)
        listed = await entries(await server.login(), vtp.ShowSlow())
    assert list(map(int, listed)) == list(range(SLOW_COMMANDS_MAX, 0, -1))


async def test_a_client_can_be_closed_by_its_number(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        admin, other = await server.login(), await server.login()
        assert await admin.ask(vtp.CloseClient(2)) == vtp.Bool(True)
        await other.closed.wait()
        assert "connection_id=2 peer=memory:0 closed by vaylix" in server.output.getvalue()
        assert await admin.ask(vtp.CloseClient(2)) == vtp.Bool(False)
        # Its own connection ends behind the answer.
        assert await admin.ask(vtp.CloseClient(1)) == vtp.Bool(True)
        await admin.closed.wait()


async def test_a_locked_user_is_shown_and_can_be_unlocked(tmp_path: Path) -> None:
    settings = Settings(auth_failure_limit=2, auth_lockout_seconds=100)
    async with serve_in_memory(tmp_path, settings) as server:
        admin, guesser = await server.login(), await server.handshake()
        await guesser.ask_all([vtp.Auth("vaylix", "wrong")] * 3)
        assert await entries(admin, vtp.ShowLocks()) == {"vaylix from memory": "seconds=100"}
        assert await admin.ask(vtp.UnlockUser("nobody")) == vtp.CountReply(0)
        assert await admin.ask(vtp.UnlockUser("vaylix")) == vtp.CountReply(1)
        assert await entries(admin, vtp.ShowLocks()) == {}
        assert await guesser.ask(vtp.Auth("vaylix", "vaylix")) == Ok()
        assert await guesser.ask(vtp.Ping()) == Value(b"PONG")
