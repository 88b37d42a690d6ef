"""BACKUP, RESTORE, COUNT and CLEAR on a data engine that handles all keys."""

import asyncio
import json
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.whole_engine import PAGE_KEYS, WholeEngine, WholeStore, login_with_kinds
from vaylix_protocol import ErrorCode, hashes
from vaylix_server.backups.dumps import of_engine, transfers
from vaylix_server.commands.handlers import engine as handlers
from vaylix_server.interfaces import EngineUnavailableError, OutcomeUnknownError
from vaylix_server.settings import Settings
from vaylix_server.testing import ENGINE_CHECKS, EngineUnderTest, serve_in_memory
from vaylix_server.write.engine import lifecycle
from vaylix_storage import make_entry

ON_ENGINE = Settings(data_engine="in-memory", data_engine_url="-")
OK, PASSWORD = vtp.Ok(), "app secret 12345"
HASH = vtp.SetTyped(b"hash", hashes.encode_hash({b"f": b"v"}), hashes.KIND)
CHECKS = {check.__name__: check for check in ENGINE_CHECKS}
NEW_CHECKS = (
    *("check_snapshots_are_of_one_moment", "check_replaces_all_or_nothing"),
    *("check_lists_servers", "check_keeps_sealed_data_apart"),
)


class Paused(WholeEngine):
    """Stops at one step until `go` is set, and then raises `failure` if there is one."""

    def __init__(self):
        super().__init__()
        self.step = self.failure = None
        self.reached, self.go = asyncio.Event(), asyncio.Event()

    async def meet(self, step):
        await asyncio.sleep(0.01 if step == "locked" else 0)
        if step == self.step:
            self.reached.set()
            await self.go.wait()
            if self.failure:
                raise self.failure


@pytest.fixture
def engine():
    return Paused()


@pytest.fixture
def serve(tmp_path, engine, monkeypatch):
    monkeypatch.setattr(lifecycle, "POLL_SECONDS", 3600)
    monkeypatch.setattr(lifecycle, "PROPAGATION_SECONDS", 0)
    monkeypatch.setattr(lifecycle, "RETRY_SECONDS", 0.01)
    return lambda name="a", **settings: serve_in_memory(
        tmp_path / name, replace(ON_ENGINE, **settings), extra_plugins=[engine]
    )


def dump_of(*keys, **header):
    fields = {"value_base64": "dg==", "expires_at_ms": None, "version": 1}
    head = {"version": 2, "created_at_ms": 1, "source_engine_version": 3, "source_sequence": 0}
    return json.dumps(head | header | {"entries": [{"key": key} | fields for key in keys]})


def fill(engine, count, value=b"v"):
    engine.entries |= {b"%05d" % number: make_entry(value, 1, 0, 1) for number in range(count)}


async def health(client):
    return {key.decode(): value.decode() for key, value in (await client.ask(vtp.Health())).pairs}


async def run_check(name, engine):
    (record,) = engine.vaylix_data_engines()
    await CHECKS[name](EngineUnderTest(engine=record, url="-"))


@pytest.mark.parametrize("name", NEW_CHECKS)
async def test_the_engine_of_these_tests_keeps_the_rules(name):
    await run_check(name, WholeEngine())


async def late_snapshot(self, snapshot=WholeStore.snapshot):
    yield await anext(snapshot(self))
    async for view in snapshot(self):
        yield view


async def clear_first(self, pages, floor, replace_all=WholeStore.replace_all):
    self.engine.entries = {}
    await replace_all(self, pages, floor)


async def ignore_floor(self, pages, _floor, replace_all=WholeStore.replace_all):
    await replace_all(self, pages, 0)


async def never_remove(self, name, content, report=WholeStore.report_server):
    await report(self, name, content or b"")


async def accept_all(self, keys, change):
    await self.engine.transact(keys, change)


@pytest.mark.parametrize(
    ("member", "fault", "check", "finding"),
    [
        ("snapshot", late_snapshot, 0, "differs from the entries at its beginning"),
        ("replace_all", clear_first, 1, "a part of a replacement"),
        ("replace_all", ignore_floor, 1, "lowers a revision"),
        ("report_server", never_remove, 2, "reports differ"),
        ("transact", accept_all, 3, "accepts a clear writer"),
    ],
)
async def test_the_rules_find_a_faulty_store(monkeypatch, member, fault, check, finding):
    monkeypatch.setattr(WholeStore, member, fault)
    with pytest.raises(AssertionError, match=finding):
        await run_check(NEW_CHECKS[check], WholeEngine())


async def test_a_dump_moves_from_a_server_to_an_engine_and_back(serve, tmp_path):
    keys = vtp.Read((b"text", b"hash", b"later"))

    async def contents(client):
        items = (await client.ask(keys)).items
        return [(each.value, each.expires_at_ms, each.kind) for each in items], items[0].revision

    async with serve_in_memory(tmp_path / "own") as own, serve() as on_engine:
        first, second = await login_with_kinds(own), await login_with_kinds(on_engine)
        await first.ask_all([vtp.Set(b"text", b"\xff"), HASH, vtp.Expire(b"hash", 600)])
        wanted, revision = await contents(first)
        assert wanted[1][::2] == (HASH.value, hashes.KIND)
        for source, target in ((first, second), (second, first)):
            dump = (await source.ask(vtp.Backup())).data.decode()
            await target.ask(vtp.Set(b"later", b"1"))
            asked = [vtp.RestoreCheck(dump), vtp.Restore(dump), vtp.Count(), vtp.DbSize()]
            assert await target.ask_all(asked) == [vtp.CountReply(2)] * 4
            found, later_revision = await contents(target)
            assert found == wanted
            assert later_revision > revision
            revision = later_revision


async def test_revisions_that_are_ahead_of_the_clock_stay_so_through_both_kinds_of_dump(serve):
    async with serve() as server:
        client = await server.login()
        await client.ask(vtp.Restore(dump_of("k", source_revision=2**52)))
        revision = (await client.ask(vtp.Read((b"k",)))).items[0].revision
        assert revision > 2**52
        assert json.loads((await client.ask(vtp.Backup())).data)["source_revision"] >= revision


async def test_an_entry_of_version_0_is_restored_with_version_1_as_on_any_server(serve, engine):
    dump = dump_of("k").replace('"version": 1', '"version": 0')
    async with serve() as server:
        assert await (await server.login()).ask(vtp.Restore(dump)) == vtp.CountReply(1)
    assert engine.entries[b"k"].version == 1


async def test_expired_entries_of_a_dump_do_not_leave_its_transaction_idle(serve, monkeypatch):
    monkeypatch.setattr(of_engine, "_PAGE_KEYS", 2)
    replace_all, sizes = WholeStore.replace_all, []

    async def counted(pages):
        async for page in pages:
            sizes.append(len(page))
            yield page

    monkeypatch.setattr(
        WholeStore, "replace_all", lambda self, pages, at: replace_all(self, counted(pages), at)
    )
    dump = dump_of(*"abcde").replace('"expires_at_ms": null', '"expires_at_ms": 5', 4)
    async with serve() as server:
        assert await (await server.login()).ask(vtp.Restore(dump)) == vtp.CountReply(1)
    assert sizes == [0, 0, 1]


async def test_a_dump_has_one_moment_and_delays_no_write(serve, engine):
    fill(engine, 3 * PAGE_KEYS)
    engine.step = "page"
    async with serve() as server:
        client, writer = await server.login(), await server.login()
        client.send(vtp.BackupTo("dump"))
        await engine.reached.wait()
        assert await writer.ask(vtp.Del((b"00000", b"00299"))) == vtp.CountReply(2)
        engine.go.set()
        assert await client.receive() == OK
        assert await client.ask(vtp.RestoreFrom("dump")) == vtp.CountReply(3 * PAGE_KEYS)


async def test_a_dump_that_the_engine_interrupts_keeps_the_earlier_one(serve, engine):
    fill(engine, 3)
    async with serve() as server:
        client = await server.login()
        assert await client.ask(vtp.BackupTo("dump")) == OK
        engine.step, engine.failure = "page", EngineUnavailableError("no route")
        engine.go.set()
        for command in (vtp.BackupTo("dump"), vtp.Backup(), vtp.DumpDownload(0)):
            reply = await client.ask(command)
            assert (reply.code, "no route" in reply.message) == ("SRV-003", True)
        assert (await health(client))["ready"] == "true"
        assert await client.ask(vtp.RestoreCheckFrom("dump")) == vtp.CountReply(3)


async def test_downloads_hold_a_bounded_number_of_snapshots(serve, engine, monkeypatch):
    fill(engine, 8 * PAGE_KEYS, bytes(4000))
    snapshot, open_ones = WholeStore.snapshot, []

    async def counted(self):
        open_ones.append(self)
        try:
            async for view in snapshot(self):
                yield view
        finally:
            open_ones.pop()

    monkeypatch.setattr(WholeStore, "snapshot", counted)
    monkeypatch.setattr(transfers, "TRANSFERS_MAX", 2)
    async with serve(disable_auth=True) as server:
        clients = [await server.handshake() for _ in range(4)]
        replies = await asyncio.gather(*(each.ask(vtp.DumpDownload(0)) for each in clients))
        assert [getattr(each, "code", None) for each in replies] == [None, None, *["SRV-013"] * 2]
        assert len(open_ones) == 2
    assert not open_ones


@pytest.mark.parametrize(
    ("failure", "code"),
    [(EngineUnavailableError("full"), "SRV-003"), (OutcomeUnknownError("lost"), "SRV-005")],
)
async def test_a_failed_restore_says_whether_its_outcome_is_known(serve, engine, failure, code):
    engine.step, engine.failure = "replace", failure
    engine.go.set()
    async with serve() as server:
        assert (await (await server.login()).ask(vtp.Restore(dump_of("k")))).code == code


async def test_a_key_that_the_engine_cannot_index_is_named_before_the_restore(serve, monkeypatch):
    records = WholeEngine.vaylix_data_engines

    def with_short_keys(self):
        return [replace(each, key_bytes_max=9) for each in records(self)]

    with_short_keys.__dict__.update(records.__dict__)
    monkeypatch.setattr(Paused, "vaylix_data_engines", with_short_keys)
    async with serve(max_key_bytes=9) as server:
        reply = await (await server.login()).ask(vtp.RestoreCheck(dump_of("0123456789")))
    assert "'0123456789': the key has 10 bytes, 9 are allowed" in reply.message


async def test_servers_stay_ready_and_serve_reads_during_a_long_restore(serve, engine):
    engine.step = "replace"
    async with serve("a") as a, serve("b", replication_ack_timeout_ms=200) as b:
        restorer, client = await a.login(), await b.login()
        assert await client.ask(vtp.Set(b"old", b"1")) == OK
        restorer.send(vtp.Restore(dump_of("new")))
        await engine.reached.wait()
        refusal, read = await client.ask_all([vtp.Set(b"k", b"1"), vtp.Get(b"old")])
        assert (refusal.code, "a RESTORE or CLEAR" in refusal.message) == ("SRV-003", True)
        assert read == vtp.Value(b"1")
        found = await health(client)
        assert (found["ready"], found["reason"].split(":")[0]) == ("true", "data_engine_restore")
        assert "no key can be written" not in b.output.getvalue()
        engine.go.set()
        assert await restorer.receive() == vtp.CountReply(1)
        while (await health(client))["reason"] != "none":
            await asyncio.sleep(0.01)
        assert await client.ask_all([vtp.Set(b"k", b"1"), vtp.Count()]) == [OK, vtp.CountReply(2)]


async def test_a_clear_gives_up_behind_a_long_restore_and_does_not_undo_it_later(serve, engine):
    engine.step = "replace"
    async with serve(disable_auth=True, replication_ack_timeout_ms=200) as server:
        restorer, client = await server.handshake(), await server.handshake()
        restorer.send(vtp.Restore(dump_of("new")))
        await engine.reached.wait()
        refusal = await client.ask(vtp.Clear())
        assert (refusal.code, "a RESTORE or CLEAR" in refusal.message) == ("SRV-003", True)
        engine.go.set()
        assert await restorer.receive() == vtp.CountReply(1)
        assert await client.ask_all([vtp.Count(), vtp.Clear()]) == [vtp.CountReply(1), OK]


async def test_a_server_that_loses_its_database_no_longer_reports_a_restore(serve, engine):
    engine.is_replacing = True
    async with serve() as server:
        client = await server.login()
        assert "data_engine_restore" in (await health(client))["reason"]
        # As at the end of `vaylix engine encrypt`.
        engine.wrapped, engine.is_replacing = [b"key"], False
        while (found := await health(client))["ready"] == "true":
            await asyncio.sleep(0.01)
        assert "data_engine_restore" not in found["reason"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("change", "code"),
    [
        (vtp.DropUser("app"), ErrorCode.AUTH_REQUIRED),
        (vtp.RevokeRole("admin", "app"), ErrorCode.PERMISSION_DENIED),
        (vtp.ClusterMaintenanceOn(), ErrorCode.MAINTENANCE_MODE),
    ],
)
async def test_a_change_at_another_server_stops_commands_on_all_keys(serve, engine, change, code):
    commands = [vtp.Clear(), vtp.Restore(dump_of("new"))]
    if code is not ErrorCode.MAINTENANCE_MODE:
        commands += [vtp.Count(), vtp.Backup(), vtp.DumpDownload(0)]
    fill(engine, 1)
    async with serve("admin", share_users=True) as first:
        admin = await first.login()
        for number, command in enumerate(commands):
            await admin.ask_all([vtp.CreateUser("app", PASSWORD), vtp.GrantRole("admin", "app")])
            await admin.ask(vtp.ClusterMaintenanceOff())
            async with serve(str(number)) as other:
                app = await other.login("app", PASSWORD)
                assert await admin.ask(change) == OK
                assert (await app.ask(command)).code == code.code, command
    assert list(engine.entries) == [b"00000"]


async def test_maintenance_that_begins_during_a_restore_rolls_it_back(serve, engine):
    engine.step = "replace"
    async with serve("a", share_users=True) as a, serve("b") as b:
        restorer = await b.login()
        restorer.send(vtp.Restore(dump_of("new")))
        await engine.reached.wait()
        assert await (await a.login()).ask(vtp.ClusterMaintenanceOn()) == OK
        engine.go.set()
        assert (await restorer.receive()).code == ErrorCode.MAINTENANCE_MODE.code
    assert not engine.entries


async def test_clear_follows_the_writes_before_it_and_is_no_part_of_a_transaction(serve):
    async with serve() as server:
        client = await server.login()
        replies = await client.ask_all([vtp.Set(b"k", b"1"), vtp.Clear(), vtp.Count()])
        assert replies == [OK, OK, vtp.CountReply(0)]
        for command in (vtp.Clear(), vtp.Count()):
            _, refusal, _ = await client.ask_all([vtp.Multi(), command, vtp.Discard()])
            assert "not in a transaction" in refusal.message


async def test_a_database_without_large_transactions_only_makes_dumps(serve, engine):
    engine.can_replace_all = False
    fill(engine, 1)
    async with serve() as server:
        client = await server.login()
        dump = (await client.ask(vtp.Backup())).data.decode()
        # The last three show that the refusal comes before the dump is sent or read.
        refused = [vtp.RestoreCheck(dump), vtp.Restore(dump), vtp.Clear()]
        refused += [vtp.DumpUpload(0, b"", True), vtp.RestoreFrom("no"), vtp.RestoreCheckFrom("no")]
        codes = {getattr(reply, "code", None) for reply in await client.ask_all(refused)}
        assert codes == {ErrorCode.UNSUPPORTED_COMMAND.code}
        assert isinstance(await client.ask(vtp.DumpUpload(0, b"", False)), vtp.CountReply)
        assert "LIST, SAVE, CLEAR and RESTORE are refused" in server.output.getvalue()


async def test_a_slow_count_fails_alone(serve, engine):
    engine.step = "count"
    async with serve(replication_ack_timeout_ms=100) as server:
        client = await server.login()
        assert (await client.ask(vtp.Count())).code == "SRV-003"
        assert (await health(client))["status"] == "ready"


async def test_a_count_ends_before_the_timeout_of_clients_and_names_another_way(
    serve, engine, monkeypatch
):
    assert handlers.COUNT_SECONDS_MAX < 30, "the default timeout of the released shell"
    monkeypatch.setattr(handlers, "COUNT_SECONDS_MAX", 0.01)
    engine.step = "count"
    (record,) = engine.vaylix_data_engines()
    async with serve(replication_ack_timeout_ms=5000) as server:
        client = await server.login()
        reply = await client.ask(vtp.DbSize())
        assert (reply.code, record.how_to_count in reply.message) == ("SRV-003", True)
        engine.go.set()
        monkeypatch.setattr(handlers, "COUNT_SECONDS_MAX", 60)
        assert await client.ask(vtp.DbSize()) == vtp.CountReply(0)
