"""`report audit` says who changed a key, and what it could not search."""

import asyncio
import json
import re
import threading
import time
from contextlib import asynccontextmanager, closing
from functools import partial

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.balancer import Balancer
from support.http_port import PASSWORD, HttpClient
from support.local_cluster import LocalCluster, LocalNode, until
from support.resp import RespClient
from vaylix_audit import finished_logs
from vaylix_client import connect
from vaylix_client.internal.audit_search import AuditSearch
from vaylix_client.shell import main
from vaylix_server import Settings
from vaylix_server.audit import trail
from vaylix_server.cli.tools.cluster import cluster as cluster_tool
from vaylix_server.testing import free_ports

KEY = "config/mode"


async def report(node, *words, login=None, output="table", port=None):
    login = login or f"{node.settings.user}:{node.settings.password}"
    url = f"vaylix://{login}@127.0.0.1:{port or node.settings.port}"
    flags = ["--url", url, "--output", output]
    return await asyncio.to_thread(CliRunner().invoke, main, [*flags, "report", "audit", *words])


async def document(node, *words, port=None):
    result = await report(node, *words, output="json", port=port)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


async def written(*nodes):
    """Return when the earlier events of these nodes are in their files."""
    for node in nodes:
        await node.ask(vtp.UnlockUser(mark := f"m{time.monotonic_ns() % 10**9}"))
        await until(partial(has_record, node, mark))


async def has_record(node, text):
    return any(map(str.isdecimal, await node.fields(vtp.SearchAudit(text))))


async def has_rotated(node):
    return finished_logs(node.settings.data_dir / "audit.log")


async def add_users(node, *names):
    commands = [vtp.CreateRole("app"), vtp.GrantPermission("write", "*", "app")]
    commands.append(vtp.GrantPermission("read", "*", "app"))
    for name in names:
        commands += [vtp.CreateUser(name, PASSWORD), vtp.GrantRole("app", name)]
    assert set(await node.client.ask_all(commands)) == {vtp.Ok()}


async def set_key(node, port, user):
    value = f"secret of {user} on {port}"
    if port == "vtp2":
        url = f"vaylix://{user}:{PASSWORD}@127.0.0.1:{node.settings.port}"
        async with await connect(url) as client:
            await client.set(KEY, value)
        return
    reader, writer = await asyncio.open_connection(
        *node.server.listener_of(port).address.split(":")
    )
    with closing(writer):
        if port == "resp":
            commands = (["AUTH", user, PASSWORD], ["SET", KEY, value])
            assert await RespClient(reader, writer).ask_all(*commands) == ["OK", "OK"]
        else:
            assert await HttpClient(reader, writer, f"{user}:{PASSWORD}").put(
                f"kv/{KEY}", value.encode()
            )


@pytest.mark.medium
async def test_each_change_is_listed_once_across_ports_a_handover_and_a_rotation(tmp_path):
    settings = {"listen": "resp=127.0.0.1:0,consul=127.0.0.1:0", "audit_rotate_bytes": 4096}
    settings |= {"disable_auth": False, "password": PASSWORD, "audit_keys": "config/*"}
    settings["follower_mode"] = "serve"
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, successor, third = await cluster.roles()
        await add_users(leader, "ann", "bob")
        expected = []

        async def change(user, ports):
            for node, port in zip(cluster.nodes, ports, strict=True):
                await set_key(node, port, user)
                await written(node)
                expected.insert(0, (node.name, user, port, "applied"))

        await change("ann", ("vtp2", "resp", "consul"))
        for node in cluster.nodes:
            await node.client.ask_all([vtp.Auth("vaylix", PASSWORD)] * 20)
            await until(partial(has_rotated, node))
        assert await successor.ask(vtp.PromoteFollower()) == vtp.Ok()
        assert (await cluster.roles())[0] is successor
        await change("bob", ("consul", "vtp2", "resp"))

        found = await document(third, KEY, "--key", "--since", "2d ago")
        assert [
            (row["node"], row["username"], row["details"]["port"], row["details"]["result"])
            for row in found["audit"]
        ] == expected
        assert found["summary"].startswith("6 records. Searched n1, n2 and n3 since 20")
        assert all("the log begins at" in note for note in found["notes"])
        assert "secret" not in str(found)
        assert len((await document(third, KEY, "--key", "--of-user", "bob"))["audit"]) == 3

        ports = {node.name: node.settings.port for node in cluster.nodes}
        with closing(Balancer(ports)) as balancer:
            balanced = await document(third, KEY, "--key", port=balancer.address[1])
        assert balanced["audit"] == found["audit"]

        await leader.stop()
        found = await document(third, KEY, "--key")
        assert len(found["audit"]) == 4
        assert found["notes"][0].startswith(f"{leader.name}: not searched: ")


@asynccontextmanager
async def serve(tmp_path, **settings):
    node = LocalNode(Settings(port=free_ports(1)[0], data_dir=tmp_path / "data", **settings), ())
    await node.start()
    try:
        yield node
    finally:
        await node.stop()


@pytest.mark.medium
async def test_any_key_is_found_and_stays_one_line_of_text(tmp_path):
    async with serve(tmp_path, audit_keys="c/*", max_key_bytes=2000) as node:
        keys = ["c/\n\x1b[2J", "c/\x9b\u2028\u202e", "c/[red] result=applied", "c/" + "é" * 999]
        await node.client.ask_all([vtp.Set(key.encode(), b"v") for key in keys])
        await written(node)
        for key in keys:
            assert len((await document(node, key))["audit"]) == 1
        titles, *rows = (await report(node, "c/")).stdout.split("\n\n")[0].split("\n")
        assert titles.split() == ["TIME", "NODE", "USER", "FROM", "EVENT", "RESULT", "DETAILS"]
        assert [row.isprintable() for row in rows] == [True] * 4
        assert rows[0].split()[3:7] == ["vaylix", "127.0.0.1", "SET", "applied"]
        assert rows[1].endswith('key="c/[red] result=applied" port=vtp2')
        assert rows[3].endswith(r'key="c/\n\u001b[2J" port=vtp2')


@pytest.mark.medium
async def test_a_key_that_no_pattern_covers_gets_a_note_and_shows_clear(tmp_path):
    async with serve(tmp_path, audit_keys="c/*") as node:
        await node.client.ask_all([vtp.Set(b"other", b"v"), vtp.Clear()])
        await written(node)
        found = await document(node, "other")
        assert [row["opcode"] for row in found["audit"]] == ["CLEAR"]
        assert "no pattern of --audit-keys covers it" in found["notes"][-1]
        assert "--audit-keys" not in str(await document(node, "c/a"))
        assert "AUTH" in (await report(node)).stdout
        assert "AUTH" not in (await report(node, "--no-logins")).stdout


@pytest.mark.medium
async def test_a_log_that_another_program_has_moved_away_gets_a_note(tmp_path):
    async with serve(tmp_path) as node:
        await written(node)
        path = node.settings.data_dir / "audit.log"
        moved = path.rename(path.with_name("audit.log.1"))
        path.touch()

        async def has_failed():
            return "since the log cannot be written" in (await report(node)).stdout

        await until(has_failed)
        assert "not searched: records 1 to " in (await report(node)).stdout
        moved.replace(path)


@pytest.mark.medium
async def test_a_server_without_an_audit_log_gets_a_note(tmp_path):
    async with serve(tmp_path, storage_backend="memory") as node:
        assert "not searched: this server keeps no audit log" in (await document(node))["notes"][0]


@pytest.mark.medium
async def test_bad_times_and_missing_permissions_are_errors(tmp_path):
    async with serve(tmp_path) as node:
        await add_users(node, "ann")
        assert (await report(node, login=f"ann:{PASSWORD}")).exit_code == 4
        for since in ("yesterday", "2 ago", " ago", "1w ago", "2027-13-01", "9999-01-01"):
            result = await report(node, "--since", since)
            assert (result.exit_code, repr(since) in result.stderr) == (2, True)
        found = await document(node, "--since", "2020-01-02 03:04")
        assert found["summary"].endswith("since 2020-01-02 03:04:00.")
        found = await document(node, "--since", "1d 12h ago")
        assert (
            time.strftime("%Y-%m-%d", time.localtime(time.time() - 36 * 3600)) in found["summary"]
        )


@pytest.mark.medium
async def test_ctrl_c_shows_the_records_so_far(tmp_path, monkeypatch):
    async with serve(tmp_path) as node:
        run = AuditSearch.run

        async def interrupted(*arguments):
            await run(*arguments)
            raise KeyboardInterrupt

        await written(node)
        monkeypatch.setattr(AuditSearch, "run", interrupted)
        result = await report(node)
        assert (result.exit_code, "UNLOCK_USER" in result.stdout) == (130, True)


@pytest.mark.medium
async def test_a_count_of_omitted_records_is_shown_as_its_user_host_and_event(tmp_path):
    async with serve(tmp_path) as node:
        audit = node.server.services.audit
        for _ in range(63):
            audit.sample("ann", "::1", "SET", "SRV-017")
            audit.sample("ann", "10.0.0.7", "AUTH", None, is_access=True)
        audit._note_suppressed()
        await written(node)

        async def rows(*words):
            lines = (await report(node, "--of-user", "ann", *words)).stdout.splitlines()
            return [" ".join(line.split()[3:]) for line in lines if "count=" in line]

        refusals = "ann ::1 SET error SRV-017 count=3"
        assert await rows() == ["ann 10.0.0.7 AUTH ok count=3", refusals]
        assert await rows("--no-logins") == [refusals]


def removal_of(node):
    return f"the log of {node.name} before its removal from the cluster"


async def notes(node, *words):
    return " ".join((await document(node, KEY, "--key", *words))["notes"])


async def removals(node):
    await written(node)
    page = await node.fields(vtp.SearchAudit("member_removed"))
    return sorted(json.loads(page[key])["details"]["node_id"] for key in page if key.isdecimal())


@pytest.mark.medium
@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
async def test_a_removed_member_gets_a_note_and_one_record_on_each_node(tmp_path, position):
    async with LocalCluster(tmp_path, disable_auth=False, password=PASSWORD) as cluster:
        leader, *_ = nodes = await cluster.roles()
        removed = nodes.pop(position)
        assert await leader.ask(vtp.ClusterRemove(removed.name)) == vtp.Ok()
        await removed.stop()
        for node in nodes:
            await until(partial(removals, node))
        assert removal_of(removed) in await notes(nodes[0])

        await nodes[0].stop()
        await nodes[0].start()
        leader, _ = await cluster.roles()
        new = await cluster.add("n4")
        address = new.settings.replication_advertise_addr
        assert await leader.ask(vtp.ClusterJoin(new.name, address)) == vtp.Ok()
        await cluster.roles()
        assert [await removals(node) for node in (*nodes, new)] == [[removed.name]] * 2 + [[]]


@pytest.mark.medium
async def test_the_members_that_a_recovery_has_dropped_get_a_note(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False, password=PASSWORD) as cluster:
        survivor, *lost = await cluster.roles()
    words = ["recover", f"--data-dir={survivor.settings.data_dir}", "--yes"]
    assert CliRunner().invoke(cluster_tool, words).exit_code == 0
    await survivor.start()
    try:
        assert await until(partial(removals, survivor)) == sorted(node.name for node in lost)
        said = await notes(survivor)
        assert [removal_of(node) in said for node in lost] == [True, True]
    finally:
        await survivor.stop()


@pytest.mark.medium
async def test_events_that_wait_or_were_dropped_get_a_note(tmp_path, monkeypatch):
    async with serve(tmp_path) as node:
        audit, may_write = node.server.services.audit, threading.Event()
        await written(node)
        append = audit._log.append_occurrences

        def stalled(*arguments, **options):
            may_write.wait(30)
            return append(*arguments, **options)

        with monkeypatch.context() as patch:
            patch.setattr(type(audit._log), "append_occurrences", staticmethod(stalled))
            patch.setattr(trail, "STALLED_SECONDS", -1.0)
            try:
                assert "not searched: the newest events" in await notes(node)
                patch.setattr(trail, "WAITING_EVENTS_MAX", 0)
                audit.runtime("tls_reload", {})
            finally:
                patch.undo()
                may_write.set()
        await until(partial(has_record, node, "audit_events_lost"))
        assert re.search(
            r"not searched: 1 of the events before record \d+, dropped", await notes(node)
        )


@pytest.mark.medium
@pytest.mark.parametrize("audit_commands", [False, True])
async def test_a_flush_is_listed_only_for_the_keys_of_its_database(tmp_path, audit_commands):
    async with serve(tmp_path, listen="resp=127.0.0.1:0", audit_commands=audit_commands) as node:
        address = node.server.listener_of("resp").address.split(":")
        reader, writer = await asyncio.open_connection(*address)
        with closing(writer):
            commands = ("AUTH vaylix", "FLUSHDB", "SELECT 3", "SET k v", "FLUSHDB")
            assert await RespClient(reader, writer).ask_all(*commands) == ["OK"] * 5
        await written(node)

        async def databases(*words):
            return {row["details"]["database"] for row in (await document(node, *words))["audit"]}

        assert await databases(KEY) == await databases(KEY, "--key") == {"0"}
        assert await databases("@db3/k", "--key") == await databases("key=@db3/k") == {"3"}
        assert await databases("@db4/k") == set()


def record_slow(node, name):
    session = next(iter(node.server.services.clients.values()))
    session._dispatcher.audit.slow(name, 1.0, 1)


async def table(node, *words):
    """Return the cells of each row from the column USER on."""
    lines = (await report(node, *words)).stdout.split("\n\n")[0].splitlines()[1:]
    return [re.split("  +", line)[2:] for line in lines]


@pytest.mark.medium
async def test_each_cell_and_each_row_from_the_user_on_finds_its_record(tmp_path):
    async with serve(tmp_path, audit_keys="c/*") as node:
        audit = node.server.services.audit
        record_slow(node, "SET")
        keys = ["c/a", "c/a=b c", 'c/\n\r\x1b"\\', "c/\x9b\u202e", "c/\u2028"]
        await node.client.ask_all([vtp.Set(key.encode(), b"v") for key in keys])
        for _ in range(61):
            audit.sample("ann", "::1", "SET", "SRV-017")
        audit._note_suppressed()
        await written(node)
        rows = await table(node, "--no-logins")
        assert {"slow SET", "SET", "UNLOCK_USER"} <= {row[2] for row in rows}
        for row in rows:
            cells = [cell for cell in row if cell != "-"]
            for text in (" ".join(row), *cells[2:]):
                page = await node.fields(vtp.SearchAudit(text, count=1000))
                assert any(map(str.isdecimal, page)), text
            assert row in await table(node, " ".join(cells))
        assert "--audit-keys" not in str(await document(node, "key=c/a"))
        assert 'a key "d/a" are not' in (await document(node, "key=d/a"))["notes"][-1]


@pytest.mark.medium
async def test_no_record_of_a_failure_is_shown_as_ok(tmp_path):
    # The hash of a password takes longer than this threshold.
    async with serve(tmp_path, slow_command_threshold_ms=1) as node:
        refusal = await (await node.connect()).ask(vtp.Auth("vaylix", f"wrong {tmp_path}"))
        record_slow(node, "DROP_USER")
        node.server.services.audit.runtime("node_fenced", {})
        await written(node)
        results = {(row[2], row[3]) for row in await table(node)}
        assert ("AUTH", f"error {refusal.code}") in results
        assert {result for event, result in results if event == "slow AUTH"} == {"-"}
        assert {("slow DROP_USER", "-"), ("node_fenced", "-")} <= results
        assert ("slow AUTH", "ok") not in results
