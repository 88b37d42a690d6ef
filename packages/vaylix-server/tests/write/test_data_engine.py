"""Keys that live in another database: the same answers, in order, and clear errors."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import (
    Change,
    DataEngine,
    EngineStore,
    EngineUnavailableError,
    EngineView,
    OutcomeUnknownError,
)
from vaylix_server.settings import Settings
from vaylix_server.testing import (
    ENGINE_CHECKS,
    EngineUnderTest,
    MemoryEngine,
    WireClient,
    free_ports,
    serve_in_memory,
)
from vaylix_server.testing._engine_kit import EngineCheck
from vaylix_server.write.engine import path as engine_path

WITH_ENGINE = Settings(data_engine="in-memory", data_engine_url="anywhere")


class Gate(MemoryEngine):
    """Waits or fails at the steps that a test names."""

    def __init__(self) -> None:
        super().__init__()
        self.stops: dict[str, BaseException | asyncio.Event] = {}
        self.steps: list[str] = []

    async def meet(self, step: str) -> None:
        self.steps.append(step)
        stop = self.stops.get(step)
        if isinstance(stop, asyncio.Event):
            await stop.wait()
        elif stop is not None:
            raise stop


def code_of(reply: vtp.Reply) -> str:
    assert isinstance(reply, vtp.ErrorReply), reply
    return reply.code


async def health(client: WireClient) -> dict[bytes, bytes]:
    reply = await client.ask(vtp.Health())
    assert isinstance(reply, vtp.Entries)
    return dict(reply.pairs)


async def until_healthy(client: WireClient) -> None:
    while (await health(client))[b"status"] != b"ready":
        await asyncio.sleep(0.05)


async def test_commands_are_answered_from_the_engine_in_the_order_of_a_session(
    tmp_path: Path,
) -> None:
    engine = MemoryEngine()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        replies = await client.ask_all(
            [
                vtp.Get(b"a"),
                vtp.Set(b"a", b"1"),
                vtp.Get(b"a"),
                vtp.Incr(b"a"),
                vtp.MGet((b"a", b"b")),
                vtp.Del((b"a",)),
                vtp.Get(b"a"),
                vtp.Set(b"c", b"3"),
                vtp.Scan(0),
                vtp.Set(b"d", b"3"),
            ]
        )
    assert replies == [
        vtp.NotFound(),
        vtp.Ok(),
        vtp.Value(b"1"),
        vtp.Integer(2),
        vtp.Strings((b"2", None)),
        vtp.CountReply(1),
        vtp.NotFound(),
        vtp.Ok(),
        vtp.ScanPage(0, (b"c",)),
        vtp.Ok(),
    ]
    assert set(engine.entries) == {b"c", b"d"}


@pytest.mark.parametrize("check", ENGINE_CHECKS)
async def test_the_engine_in_memory_keeps_the_rules(check: EngineCheck) -> None:
    (engine,) = MemoryEngine().vaylix_data_engines()
    await check(EngineUnderTest(engine=engine, url="anywhere"))


class Careless(MemoryEngine):
    """Forgets that others may have changed something since it has read."""

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        changes = change(self._view(keys))
        await asyncio.sleep(0.001)
        for key, entry in changes.items():
            if entry is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = entry


class SnapshotIsolated(MemoryEngine):
    """Detects conflicts only on the keys that it writes."""

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        while True:
            view = self._view(keys)
            changes = change(view)
            await asyncio.sleep(0)
            if all(self.entries.get(key) == view.entries.get(key) for key in changes):
                break
        for key, entry in changes.items():
            if entry is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = entry


class Lagging(MemoryEngine):
    """Answers each read with what the read before it should have seen."""

    replica: EngineView | None = None

    async def read(self, keys: Sequence[bytes]) -> EngineView:
        current = await super().read(keys)
        stale, self.replica = self.replica, current
        return stale or current


@pytest.mark.parametrize(
    ("faulty", "name", "finding"),
    [
        (Careless, "check_transactions_do_not_mix", "lost|half a transaction"),
        (Careless, "check_is_linearizable", "no order"),
        (SnapshotIsolated, "check_prevents_write_skew", "write skew"),
        (Lagging, "check_reads_are_never_stale", "stale read"),
    ],
)
async def test_the_rules_find_an_engine_that_is_not_serializable(
    faulty: type[MemoryEngine], name: str, finding: str
) -> None:
    (engine,) = faulty().vaylix_data_engines()
    (check,) = (each for each in ENGINE_CHECKS if each.__name__ == name)
    with pytest.raises(AssertionError, match=finding):
        await check(EngineUnderTest(engine=engine, url="anywhere"))


async def test_the_runs_of_a_turn_are_one_transaction_with_a_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_path, "BATCH_COMMANDS_MAX", 4)
    engine = Gate()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        clients = [await server.login() for _ in range(8)]
        engine.stops["commit"] = first = asyncio.Event()
        waiting = [asyncio.create_task(clients[0].ask(vtp.Incr(b"n")))]
        while "commit" not in engine.steps:
            await asyncio.sleep(0)
        waiting += [asyncio.create_task(client.ask(vtp.Incr(b"n"))) for client in clients[1:]]
        # Reads wait for no commit.
        assert await (await server.login()).ask(vtp.Get(b"n")) == vtp.NotFound()
        del engine.stops["commit"]
        first.set()
        replies = await asyncio.gather(*waiting)
    assert [reply.value for reply in replies] == list(range(1, 9))
    # One alone, then four and three.
    assert engine.steps.count("commit") == 3


async def test_a_session_is_never_on_both_lanes(tmp_path: Path) -> None:
    engine = Gate()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        engine.stops["commit"] = commit = asyncio.Event()
        client.send(vtp.Set(b"a", b"1"))
        while "commit" not in engine.steps:
            await asyncio.sleep(0)
        client.send(vtp.Get(b"a"))
        await (await server.login()).ask(vtp.Get(b"a"))
        commit.set()
        assert [await client.receive(), await client.receive()] == [vtp.Ok(), vtp.Value(b"1")]


async def test_a_transaction_is_carried_out_as_a_whole(tmp_path: Path) -> None:
    engine = MemoryEngine()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        await client.ask(vtp.Set(b"text", b"no number"))
        *_, failed = await client.ask_all(
            [vtp.Multi(), vtp.Set(b"a", b"1"), vtp.Incr(b"text"), vtp.Exec()]
        )
        *_, done = await client.ask_all([vtp.Multi(), vtp.Ping(), vtp.Get(b"a"), vtp.Exec()])
    assert code_of(failed) == "ENG-015"
    assert done == vtp.ExecResults((vtp.Value(b"PONG"), vtp.NotFound()))


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        (vtp.DbSize(), "count them"),
        (vtp.Count(), "count them"),
        (vtp.List(), "SCAN"),
        (vtp.Clear(), "clear them"),
        (vtp.Save(), "itself"),
        (vtp.Snapshot(), "itself"),
        (vtp.Backup(), "copy them"),
        (vtp.BackupTo("f"), "copy them"),
        (vtp.Restore("{}"), "copy them"),
        (vtp.RestoreFrom("f"), "copy them"),
    ],
)
async def test_commands_on_all_keys_are_refused_with_the_means_of_the_engine(
    tmp_path: Path, command: vtp.Command, remedy: str
) -> None:
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[MemoryEngine()]) as server:
        client = await server.login()
        alone = await client.ask(command)
        await client.ask(vtp.Multi())
        queued = await client.ask(command)
        scan = await client.ask(vtp.Scan(0))
        assert "refused: count them" in server.output.getvalue()
    assert (code_of(alone), code_of(queued), code_of(scan)) == ("SRV-016",) * 3
    assert isinstance(alone, vtp.ErrorReply)
    assert remedy in alone.message


async def test_an_engine_that_is_away_is_named_and_found_again_without_clients(
    tmp_path: Path,
) -> None:
    engine = Gate()
    away = EngineUnavailableError("nobody at home")
    engine.stops = dict.fromkeys(("read", "begin", "scan", "tend"), away)
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        for command in (vtp.Get(b"a"), vtp.Set(b"a", b"1"), vtp.Scan(0), vtp.Get(b"a")):
            reply = await client.ask(command)
            assert code_of(reply) == "SRV-003"
            assert "nobody at home; nothing was changed" in str(reply)
        facts = await health(client)
        assert (facts[b"status"], facts[b"ready"]) == (b"degraded", b"false")
        assert b"nobody at home" in facts[b"reason"]
        assert b"vaylix.engine.failure.count" in dict((await client.ask(vtp.Metrics())).pairs)
        # Users are not there.
        assert await client.ask(vtp.CreateUser("ann", "a long Password 1")) == vtp.Ok()
        engine.stops.clear()
        await until_healthy(client)
        assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()


@pytest.mark.parametrize("error", [OutcomeUnknownError("cut off"), ZeroDivisionError("a defect")])
@pytest.mark.usefixtures("whole_runs")
async def test_a_break_in_the_commit_leaves_writes_in_doubt(
    tmp_path: Path, error: Exception
) -> None:
    engine = Gate()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        engine.stops["commit"] = error
        # In one write, so that they are one run.
        commands = [vtp.Set(b"a", b"1"), vtp.Get(b"a"), vtp.Set(b"b", b"1")]
        frames = [client.connection.send_request(bytes(16), command) for command in commands]
        client.send_bytes(b"".join(frames))
        replies = [await client.receive() for _ in commands]
        assert [code_of(reply) for reply in replies] == ["SRV-005", "SRV-003", "SRV-005"]
        assert "is not known" in str(replies[0])
        engine.stops.clear()
        await until_healthy(client)
        assert await client.ask(vtp.Get(b"a")) == vtp.NotFound()


async def test_an_engine_that_hangs_delays_nobody_for_longer_than_the_time_limit(
    tmp_path: Path,
) -> None:
    engine = Gate()
    settings = replace(WITH_ENGINE, replication_ack_timeout_ms=100)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        client = await server.login()
        engine.stops = dict.fromkeys(("begin", "read", "tend"), asyncio.Event())
        assert code_of(await client.ask(vtp.Set(b"a", b"1"))) == "SRV-003"
        assert code_of(await client.ask(vtp.Get(b"a"))) == "SRV-003"
        engine.stops = {"commit": asyncio.Event()}
        await until_healthy(client)
        assert code_of(await client.ask(vtp.Set(b"a", b"1"))) == "SRV-005"
        engine.stops.clear()
        await until_healthy(client)
        assert await client.ask(vtp.Set(b"a", b"2")) == vtp.Ok()


async def test_rights_count_when_the_engine_is_asked(tmp_path: Path) -> None:
    engine = Gate()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        admin = await server.login()
        await admin.ask_all(
            [
                vtp.CreateUser("ann", "a long Password 1"),
                vtp.CreateRole("writer"),
                vtp.GrantPermission("write", "*", "writer"),
                vtp.GrantRole("writer", "ann"),
            ]
        )
        ann = await server.login("ann", "a long Password 1")
        engine.stops["begin"] = begin = asyncio.Event()
        ann.send(vtp.Set(b"a", b"1"))
        while "begin" not in engine.steps:
            await asyncio.sleep(0)
        assert await admin.ask(vtp.RevokeRole("writer", "ann")) == vtp.Ok()
        begin.set()
        assert code_of(await ann.receive()) == "SRV-017"
    assert engine.entries == {}


async def test_maintenance_begins_when_earlier_writes_have_their_outcome(tmp_path: Path) -> None:
    engine = Gate()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        writer, admin = await server.login(), await server.login()
        engine.stops["commit"] = commit = asyncio.Event()
        writer.send(vtp.Set(b"a", b"1"))
        while "commit" not in engine.steps:
            await asyncio.sleep(0)
        maintenance = asyncio.create_task(admin.ask(vtp.MaintenanceOn()))
        reader = await server.login()
        while not server.server.services.maintenance.is_on:
            await asyncio.sleep(0)
        assert code_of(await reader.ask(vtp.Set(b"b", b"1"))) == "SRV-033"
        assert await reader.ask(vtp.Get(b"a")) == vtp.NotFound()
        assert not maintenance.done()
        commit.set()
        assert await maintenance == vtp.Ok()
        assert await writer.receive() == vtp.Ok()


async def test_sessions_stop_submitting_when_too_much_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_path, "WAITING_RUNS_MAX", 3)
    engine = Gate()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        clients = [await server.login() for _ in range(6)]
        engine.stops["begin"] = begin = asyncio.Event()
        clients[0].send(vtp.Incr(b"n"))
        while "begin" not in engine.steps:
            await asyncio.sleep(0)
        for client in clients[1:4]:
            client.send(vtp.Incr(b"n"))
        path = server.server.services.direct_path
        while not path.is_full:
            await asyncio.sleep(0)
        begin.set()
        assert [(await client.receive()).value for client in clients[:4]] == [1, 2, 3, 4]
        assert not path.is_full
        assert [(await client.ask(vtp.Incr(b"n"))).value for client in clients] == list(
            range(5, 11)
        )


class Strict(MemoryEngine):
    """Reads no URL but one, and takes short keys only."""

    @hookimpl
    def vaylix_data_engines(self) -> list[DataEngine]:
        (engine,) = super().vaylix_data_engines()
        return [replace(engine, open=self.open, key_bytes_max=2000)]

    def open(self, url: str) -> EngineStore:
        if url != "good":
            raise ValueError("this is no address")
        return self


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"data_engine": "mongo"}, "invalid value 'mongo' for --data-engine: expected one of"),
        ({"data_engine_url": None}, "need each other"),
        ({"data_engine_url": "secret"}, "--data-engine-url: this is no address"),
        ({"max_key_bytes": 2001}, "set --max-key-bytes to that or less"),
        ({"replication_role": "leader", "node_id": "n"}, "without a cluster"),
    ],
)
async def test_settings_that_cannot_work_stop_the_start(
    tmp_path: Path, settings: dict[str, object], problem: str
) -> None:
    given = {"data_engine": "in-memory", "data_engine_url": "good"} | settings
    if "node_id" in settings:
        given["replication_advertise_addr"] = "127.0.0.1:1"
    with pytest.raises((SettingsError, StartupError)) as caught:
        async with serve_in_memory(tmp_path, Settings(**given), extra_plugins=[Strict()]):
            pass
    assert problem in str(caught.value)
    assert "secret" not in str(caught.value)


async def test_keys_of_the_directory_are_kept_and_named(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        await (await server.login()).ask(vtp.Set(b"old", b"1"))
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[MemoryEngine()]) as server:
        client = await server.login()
        assert await client.ask(vtp.Get(b"old")) == vtp.NotFound()
        info = dict((await client.ask(vtp.Info())).pairs)
        assert info[b"storage.data_engine"] == b"in-memory"
        assert info[b"storage.key_count"] == b"none"
        assert "1 keys in" in server.output.getvalue()
    (tmp_path / "data" / "data-engine").unlink()
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(vtp.Get(b"old")) == vtp.Value(b"1")


class Stubborn(Gate):
    """Waits on when it is cancelled once, as a driver does that asks the database to stop."""

    async def meet(self, step: str) -> None:
        try:
            await super().meet(step)
        except asyncio.CancelledError:
            await super().meet(step)


async def test_the_time_limit_holds_for_an_engine_that_is_slow_to_give_up(tmp_path: Path) -> None:
    engine = Stubborn()
    engine.stops = dict.fromkeys(("scan", "tend"), asyncio.Event())
    engine.stops["begin"] = begin = asyncio.Event()
    settings = replace(WITH_ENGINE, replication_ack_timeout_ms=100)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        client = await server.login()
        assert b"no answer in 0.1 seconds" in (await health(client))[b"reason"]
        for command in (vtp.Scan(0), vtp.Set(b"a", b"1")):
            assert "0.1 seconds; nothing was changed" in str(await client.ask(command))
        begin.set()
        engine.stops.clear()
        await until_healthy(client)
    assert engine.entries == {}


async def test_health_names_failing_writes_although_tending_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("vaylix_server.write.engine.lifecycle.RETRY_SECONDS", 60.0)
    engine = Gate()
    engine.stops["commit"] = EngineUnavailableError("no space left")
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        while engine.steps.count("commit") < 3:
            assert code_of(await client.ask(vtp.Set(b"a", b"1"))) == "SRV-003"
        assert b"no space left" in (await health(client))[b"reason"]
        assert ": resolved" not in server.output.getvalue()


async def test_a_start_without_the_engine_is_refused_until_it_is_left_on_purpose(tmp_path) -> None:
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[MemoryEngine()]):
        pass
    marker = tmp_path / "data" / "data-engine"
    member = Settings(node_id="n1", cluster_peers=f"n1@127.0.0.1:{free_ports(1)[0]}")
    for settings in (Settings(), member):
        with pytest.raises(StartupError, match=f"--data-engine in-memory.*delete {marker}"):
            async with serve_in_memory(tmp_path, settings):
                pass
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[MemoryEngine()]):
        pass
    marker.unlink()
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(vtp.Set(b"a", b"1")) == vtp.Ok()


async def test_info_says_who_keeps_the_data_and_backup_names_export(tmp_path) -> None:
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[MemoryEngine()]) as server:
        client = await server.login()
        facts = dict((await client.ask(vtp.Info())).pairs)
        assert b"left to the data engine in-memory" in facts[b"security.storage_encryption"]
        for command in (vtp.Backup(), vtp.RestoreFrom("dump.json")):
            assert "`vaylix-client export` and `import`" in (await client.ask(command)).message


async def test_a_database_that_refuses_writes_answers_the_reads_between_them(tmp_path):
    engine, read = Gate(), vtp.Get(b"a")
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.login()
        await client.ask(vtp.Set(b"a", b"1"))
        engine.stops["begin"] = engine.stops["tend"] = EngineUnavailableError("read-only")
        # The second time, the writes are refused without an attempt.
        for _ in range(2):
            replies = await client.ask_all([vtp.Incr(b"a"), read, vtp.Del((b"a",)), read])
            assert [code_of(reply) for reply in replies[::2]] == ["SRV-003"] * 2
            assert replies[1::2] == [vtp.Value(b"1")] * 2
        engine.stops["read"] = EngineUnavailableError("no route")
        assert set(map(code_of, await client.ask_all([vtp.Incr(b"a"), read]))) == {"SRV-003"}
