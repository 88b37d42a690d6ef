"""The audit log of a running server: its events, what it survives, and what it refuses."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import shutil
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import vaylix_protocol as vtp
from vaylix_audit import AuditEvent, AuditLog, EventTemplate, chain_occurrences, verify_file
from vaylix_protocol import ErrorReply, Ok
from vaylix_server.audit.encoding import chain
from vaylix_server.cli.command import root_command
from vaylix_server.errors import StartupError
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

LOG_OF_0_9 = Path(__file__).parents[3] / "vaylix-audit" / "tests" / "data" / "audit" / "audit.log"
PASSWORD = "correct horse 1"
# A login takes its time on a busy machine.
QUIET = Settings(slow_command_threshold_ms=0)


def events(path):
    text = (path / "data" / "audit.log").read_text()
    return [json.loads(line) for line in text.splitlines()]


def shown(event):
    return (event["event_type"], event["opcode"], event["status"], event["error_code"])


async def test_logins_and_permission_changes_are_recorded_without_secrets(tmp_path):
    async with serve_in_memory(tmp_path, QUIET) as server:
        admin = await server.login()
        assert isinstance(await admin.ask(vtp.Auth("zoë", "wrong secret")), ErrorReply)
        for command in (
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("app"),
            vtp.GrantPermission("read", "app:*", "app"),
            vtp.GrantRole("app", "ann"),
        ):
            assert await admin.ask(command) == Ok()
        assert await admin.ask(vtp.UnlockUser("ann")) == vtp.CountReply(0)
        assert await admin.ask(vtp.CloseClient(99)) == vtp.Bool(False)
        refusal = await admin.ask(vtp.CreateUser("ann", PASSWORD))
        assert isinstance(refusal, ErrorReply)
        assert await admin.ask(vtp.Set(b"k", b"v")) == Ok()
    found = events(tmp_path)
    assert [shown(event) for event in found] == [
        ("auth", "AUTH", "ok", None),
        ("auth", "AUTH", "error", "SRV-008"),
        ("rbac_create_user", "CREATE_USER", "ok", None),
        ("rbac_create_role", "CREATE_ROLE", "ok", None),
        ("rbac_grant_permission", "GRANT_PERMISSION", "ok", None),
        ("rbac_grant_role", "GRANT_ROLE", "ok", None),
        ("auth_unlock", "UNLOCK_USER", "ok", None),
        ("client_close", "CLOSE_CLIENT", "ok", None),
        ("rbac_create_user", "CREATE_USER", "error", "SRV-019"),
    ]
    assert found[1]["details"] == {"result": "error", "username": "zoë"}
    assert found[1]["username"] == "vaylix", "the user of the session"
    assert found[4]["details"] == {
        "pattern": "app:*",
        "permission": "read",
        "result": "ok",
        "role": "app",
    }
    assert found[2]["connection_id"] > 0
    text = (tmp_path / "data" / "audit.log").read_text()
    assert PASSWORD not in text
    assert "wrong secret" not in text


async def test_every_command_is_recorded_on_demand_and_in_order(tmp_path):
    settings = replace(QUIET, audit_commands=True, requests_per_second=1, request_burst=8)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(b"k", b"v"), vtp.Get(b"k"), vtp.Incr(b"k"), vtp.Get(b"none")])
        await client.ask(vtp.Info())
        await client.ask(vtp.Set(b"k" * 2000, b"v"))
        await client.ask(vtp.Ping())
        await client.ask(vtp.Ping())
    commands = [shown(event)[1:] for event in events(tmp_path) if event["event_type"] == "command"]
    assert commands == [
        ("AUTH", "ok", None),
        ("SET", "ok", None),
        ("GET", "ok", None),
        ("INCR", "error", "ENG-015"),
        ("GET", "not_found", None),
        ("INFO", "ok", None),
        ("SET", "error", "SRV-013"),
        ("PING", "ok", None),
        ("RATE_LIMIT", "error", "SRV-012"),
    ]


async def test_gets_and_sets_in_runs_are_recorded_like_single_requests(tmp_path):
    sets = [vtp.Set(b"k", b"v"), vtp.Set(b"empty", b""), vtp.Set(b"large", bytes(100_000))]
    gets = [vtp.Get(key) for key in (b"k", b"none", b"empty", b"large")]
    recorded = []
    # With a rate limit the dispatcher sees each request.
    for rate in (None, 100_000):
        home = tmp_path / str(rate)
        settings = replace(QUIET, audit_commands=True, requests_per_second=rate)
        async with serve_in_memory(home, settings) as server:
            client = await server.login()
            singles = [[command] for command in sets + gets]
            for commands in (
                gets,
                sets,
                gets,
                sets + gets,
                [*sets, vtp.Incr(b"k"), *gets],
                *singles,
            ):
                await client.ask_all(commands)
        recorded.append([(*shown(e), e["request_id"], e["username"]) for e in events(home)])
    assert recorded[0] == recorded[1]
    assert len(recorded[0]) == 2 + 33


TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=30)
NUMBERS = st.integers(0, 2**64 - 1) | st.sampled_from([9, 10, 10**19 - 1, 10**19])
TEMPLATES = st.builds(
    AuditEvent,
    event_type=TEXTS,
    timestamp_ms=st.just(0),
    username=st.none() | TEXTS,
    details=st.dictionaries(TEXTS, TEXTS, max_size=2),
).map(EventTemplate)


@pytest.mark.medium
@given(
    st.lists(st.tuples(TEMPLATES, NUMBERS, st.binary(min_size=16, max_size=16), NUMBERS)),
    st.sampled_from([0, 8, 99, 2**63]),
    st.sampled_from([0.0, 1.0]),
)
def test_the_pauses_of_the_server_change_no_line(occurrences, sequence, yield_seconds):
    head = (sequence, "0123456789abcdef" * 4)
    assert chain(occurrences, *head, yield_seconds=yield_seconds) == chain_occurrences(
        occurrences, *head
    )


@pytest.mark.medium
async def test_replies_do_not_wait_for_a_disk_that_hangs(tmp_path, monkeypatch):
    hangs, goes_on, sync = threading.Event(), threading.Event(), os.fdatasync

    def hang_for_the_audit(descriptor):
        if Path(f"/proc/self/fd/{descriptor}").resolve().name == "audit.log":
            hangs.set()
            assert goes_on.wait(60)
        sync(descriptor)

    async with serve_in_memory(tmp_path, replace(QUIET, audit_commands=True)) as server:
        monkeypatch.setattr("os.fdatasync", hang_for_the_audit)
        client = await server.login()
        await asyncio.to_thread(hangs.wait)
        work = [vtp.Set(b"k", b"v"), vtp.Get(b"k")] * 5000
        assert await client.ask_all(work) == [Ok(), vtp.Value(b"v")] * 5000
        assert len(events(tmp_path)) < len(work)
        goes_on.set()
    assert len(events(tmp_path)) == 2 + len(work)


async def test_writes_are_recorded_for_the_user_who_sent_them(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.commands.audited.TEMPLATES_MAX", 1)
    async with serve_in_memory(tmp_path, replace(QUIET, audit_commands=True)) as server:
        client, watcher, disk = await server.login(), await server.login(), threading.Event()
        await client.ask(vtp.CreateUser("ann", PASSWORD))
        monkeypatch.setattr("os.fdatasync", lambda _: disk.wait(60))
        work = [vtp.Set(b"k", b"1"), vtp.Incr(b"k"), vtp.Auth("ann", PASSWORD), vtp.Ping()]
        replies = asyncio.create_task(client.ask_all(work))
        while "ann" not in str(await watcher.ask(vtp.ShowClients())):
            pass
        disk.set()
        await replies
    users = {event["opcode"]: event["username"] for event in events(tmp_path)}
    assert (users["SET"], users["INCR"], users["PING"]) == ("vaylix", "vaylix", "ann")


async def test_events_beyond_the_bound_are_counted_in_the_log(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.audit.trail.WAITING_EVENTS_MAX", 3)
    settings = replace(QUIET, audit_commands=True, disable_auth=True)
    monkeypatch.setattr("vaylix_server.audit.trail.GATHER_SECONDS", 1000)
    async with serve_in_memory(tmp_path, settings) as server:
        await (await server.handshake()).ask_all([vtp.Ping()] * 10)
    *kept, last = events(tmp_path)
    assert len(kept) == 3
    assert (last["event_type"], last["details"]) == ("audit_events_lost", {"count": "7"})


async def test_the_policy_block_records_every_write_that_it_admits(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.audit.trail.WAITING_EVENTS_MAX", 3)
    settings = replace(QUIET, audit_commands=True, disable_auth=True, audit_fail_policy="block")
    async with serve_in_memory(tmp_path, settings) as server:
        replies = await (await server.handshake()).ask_all([vtp.Set(b"k", b"v")] * 10)
    assert len(events(tmp_path)) == replies.count(Ok()) == 10


async def test_a_read_behind_a_failed_write_is_recorded_as_it_was_answered(tmp_path, monkeypatch):
    def fail_for_the_log(descriptor):
        if Path(f"/proc/self/fd/{descriptor}").resolve().suffix == ".wal":
            raise OSError("broken")

    async with serve_in_memory(tmp_path, replace(QUIET, audit_commands=True)) as server:
        client = await server.login()
        await client.ask(vtp.Set(b"k", b"v"))
        monkeypatch.setattr("os.fdatasync", fail_for_the_log)
        assert (await client.ask_all([vtp.Set(b"x", b"1"), vtp.Get(b"k")]))[1] == vtp.Value(b"v")
    last = [shown(event)[1:] for event in events(tmp_path)[-2:]]
    assert last == [("SET", "error", "ENG-002"), ("GET", "ok", None)]


async def test_the_policy_block_refuses_gets_and_sets_that_it_cannot_record(tmp_path):
    settings = replace(QUIET, audit_commands=True, audit_fail_policy="block")
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        (tmp_path / "data" / "audit.log").unlink()
        while await client.ask(vtp.Get(b"k")) == vtp.NotFound():
            pass
        replies = await client.ask_all([vtp.Set(b"k", b"v"), vtp.Get(b"k")])
        assert [reply.code for reply in replies] == ["SRV-004"] * 2
        assert await client.ask(vtp.Ping()) == vtp.Value(b"PONG")
        while (health := dict((await client.ask(vtp.Health())).pairs))[b"ready"] == b"true":
            pass
        assert health[b"reason"].startswith(b"audit_failed")


async def test_slow_commands_are_recorded(tmp_path):
    async with serve_in_memory(tmp_path, Settings(slow_command_threshold_ms=1)) as server:
        client = await server.login()
        # Its hash takes time only if no earlier test has cached it.
        assert await client.ask(vtp.CreateUser("ann", f"{PASSWORD} {tmp_path}")) == Ok()
    slow = [event for event in events(tmp_path) if event["event_type"] == "slow_command"]
    assert slow[-1]["opcode"] == "CREATE_USER"
    assert int(slow[-1]["details"]["latency_ms"]) == slow[-1]["latency_ms"] >= 1
    assert slow[-1]["details"].keys() == {"latency_ms", "opcode", "threshold_ms"}
    assert slow[-1]["details"]["threshold_ms"] == "1"


async def test_the_chain_continues_after_a_restart_and_a_torn_line_is_repaired(tmp_path):
    async with serve_in_memory(tmp_path, QUIET) as server:
        await server.login()
    with (tmp_path / "data" / "audit.log").open("ab") as file:
        file.write(b'{"audit_version":1,"seq')
    async with serve_in_memory(tmp_path, QUIET) as server:
        await server.login()
        assert "was torn" in server.output.getvalue()
    assert [event["sequence"] for event in events(tmp_path)] == [1, 2]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_the_key_may_be_saved_by_an_editor(tmp_path, encoding):
    async with serve_in_memory(tmp_path, QUIET) as server:
        await server.login()
    key = tmp_path / "data" / "audit.key"
    key.write_text(key.read_text() + "\r\n", encoding=encoding)
    async with serve_in_memory(tmp_path, QUIET) as server:
        await server.login()
    assert len(events(tmp_path)) == 2


async def test_another_directory_continues_a_log_once_it_has_the_key(tmp_path):
    settings = replace(QUIET, audit_log_path=tmp_path / "audit.log")
    async with serve_in_memory(tmp_path / "old", settings) as server:
        await server.login()
    key = tmp_path / "new/data/audit.key"
    with pytest.raises(StartupError, match=f"SRV-028.*{key} is missing.*copy it"):
        async with serve_in_memory(tmp_path / "new", settings):
            pass
    assert not key.exists()
    (tmp_path / "old/data/audit.key").rename(key)
    async with serve_in_memory(tmp_path / "new", settings) as server:
        await server.login()
    assert (tmp_path / "audit.log").read_bytes().count(b"\n") == 2


async def test_a_changed_line_is_refused_with_its_number(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        await server.login()
    path = tmp_path / "data" / "audit.log"
    path.write_text(path.read_text().replace('"status":"ok"', '"status":"error"'))
    with pytest.raises(StartupError, match=r"SRV-028.*line 1: event hash mismatch"):
        async with serve_in_memory(tmp_path):
            pass


@pytest.mark.parametrize("name", ["a file/audit.log", "a directory"])
async def test_an_unwritable_path_is_refused_with_its_flag(tmp_path, name):
    (tmp_path / "a file").touch()
    (tmp_path / "a directory").mkdir()
    path = tmp_path / name
    with pytest.raises(StartupError, match=rf"{path}.*--audit-log-path"):
        async with serve_in_memory(tmp_path, replace(QUIET, audit_log_path=path)):
            pass


async def test_a_log_of_0_9_is_verified_and_continued(tmp_path):
    path = tmp_path / "audit.log"
    path.write_bytes(LOG_OF_0_9.read_bytes())
    count = path.read_bytes().count(b"\n")
    async with serve_in_memory(tmp_path, replace(QUIET, audit_log_path=path)) as server:
        await server.login()
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [line["sequence"] for line in lines] == list(range(1, count + 2))
    assert lines[-1]["previous_hash"] == lines[-2]["event_hash"]
    verify = ["audit", "verify", f"--data-dir={tmp_path / 'data'}", f"--audit-log-path={path}"]
    result = CliRunner().invoke(root_command(), verify)
    assert (result.exit_code, result.output.splitlines()[0]) == (0, f"records={count + 1}")


@pytest.mark.parametrize("policy", ["warn", "block"])
async def test_a_log_that_cannot_be_written_degrades_health_and_recovers(
    tmp_path, monkeypatch, policy
):
    monkeypatch.setattr("vaylix_server.audit.trail.REOPEN_SECONDS", 0.01)
    async with serve_in_memory(tmp_path, replace(QUIET, audit_fail_policy=policy)) as server:
        client = await server.login()
        problems = server.server.services.problems
        while not events(tmp_path):
            await asyncio.sleep(0.01)
        path = tmp_path / "data" / "audit.log"
        # Another program cuts the file off: the log is not usable until that is undone.
        content = path.read_bytes()
        path.write_bytes(b"")
        await client.ask(vtp.Auth("vaylix", "vaylix"))
        while problems.reason is None:
            await asyncio.sleep(0.01)
        assert "audit_failed" in problems.reason
        reply = await client.ask(vtp.Auth("vaylix", "vaylix"))
        assert (reply == Ok()) is (policy == "warn")
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok(), "what is not audited goes on"
        path.write_bytes(content)
        while problems.reason is not None:
            await asyncio.sleep(0.01)
        assert await client.ask(vtp.Auth("vaylix", "vaylix")) == Ok()
    sequences = [event["sequence"] for event in events(tmp_path)]
    assert sequences == list(range(1, len(sequences) + 1))
    assert len(sequences) == (4 if policy == "warn" else 3)


async def test_verify_passes_a_log_that_is_rotated_while_it_reads(tmp_path, monkeypatch):
    def rotate_first(file, **options):
        monkeypatch.undo()
        shutil.rmtree(tmp_path / "data")
        (tmp_path / "later").rename(tmp_path / "data")
        return verify_file(file, **options)

    settings = Settings(audit_commands=True, audit_rotate_bytes=4096)
    for name, count in (("earlier", 1), ("later", 20)):
        async with serve_in_memory(tmp_path, settings) as server:
            await (await server.login()).ask_all([vtp.Ping()] * count)
            while count > 1 and not any(tmp_path.glob("data/audit-*.log")):
                await asyncio.sleep(0.01)
            await server.login()
        shutil.copytree(tmp_path / "data", tmp_path / name)
    expected = audit_tool("verify", tmp_path).output
    shutil.rmtree(tmp_path / "data")
    (tmp_path / "earlier").rename(tmp_path / "data")
    monkeypatch.setattr(sys.modules["vaylix_server.cli.tools.audit"], "verify_file", rotate_first)
    verified = audit_tool("verify", tmp_path)
    assert (verified.exit_code, verified.output) == (0, expected)


async def test_files_are_rotated_and_old_ones_removed(tmp_path):
    settings = Settings(audit_commands=True, audit_rotate_bytes=4096, audit_retain_files=2)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        for _ in range(6):
            before = set(tmp_path.glob("data/audit-*.log"))
            await client.ask_all([vtp.Ping()] * 20)
            while set(tmp_path.glob("data/audit-*.log")) <= before:
                await asyncio.sleep(0.01)
    async with serve_in_memory(tmp_path, settings) as server:
        await server.login()
    finished = sorted((tmp_path / "data").glob("audit-*.log"))
    assert len(finished) == 2
    verified = audit_tool("verify", tmp_path)
    assert (verified.exit_code, "files=3" in verified.output) == (0, True), verified.output
    shown = audit_tool("tail", tmp_path, "--count=2")
    assert [json.loads(line) for line in shown.output.splitlines()] == events(tmp_path)[-2:]
    content = finished[1].read_bytes()
    finished[1].write_bytes(content.replace(b'"opcode":"PING"', b'"opcode":"INFO"', 1))
    assert audit_tool("verify", tmp_path).exit_code == 8
    # Somebody keeps the finished files elsewhere.
    for file in finished:
        file.unlink()
    verified = audit_tool("verify", tmp_path)
    assert (verified.exit_code, "files=1" in verified.output) == (0, True), verified.output
    log = tmp_path / "data" / "audit.log"
    log.write_bytes(log.read_bytes().partition(b"\n")[2])
    assert audit_tool("verify", tmp_path).exit_code == 8, "the first line is missing"


def audit_tool(name, directory, *flags):
    return CliRunner().invoke(
        root_command(), ["audit", name, f"--data-dir={directory / 'data'}", *flags]
    )


async def test_a_server_in_memory_leaves_no_audit_log(tmp_path):
    async with serve_in_memory(tmp_path, Settings(storage_backend="memory")) as server:
        await server.login()
    assert not (tmp_path / "data" / "audit.log").exists()


async def test_administrators_read_the_log_over_the_wire(tmp_path):
    settings = replace(QUIET, audit_commands=True)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        await client.ask_all([vtp.Ping()] * 5)
        while len(events(tmp_path)) < 7:
            await asyncio.sleep(0.01)
        reply = await client.ask(vtp.ShowAudit(after=2, count=2))
        assert isinstance(reply, vtp.Entries)
        assert [key for key, _ in reply.pairs] == [b"3", b"4"]
        assert json.loads(reply.pairs[0][1]) == events(tmp_path)[2]
        reply = await client.ask(vtp.ShowAudit())
        assert isinstance(reply, vtp.Entries)
        assert len(reply.pairs) >= 7


async def test_backups_on_the_server_are_listed(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.ShowBackups()) == vtp.Entries(())
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        for path in ("monday.json", "old/sunday.json", "cut.json"):
            assert await client.ask(vtp.BackupTo(path)) == Ok()
        directory = tmp_path / "data" / "backups"
        (directory / "cut.json").write_bytes(b"{}")
        (directory / "old" / "sunday.json.manifest.json").unlink()
        reply = await client.ask(vtp.ShowBackups())
        assert isinstance(reply, vtp.Entries)
        shown = {key.decode(): value.decode() for key, value in reply.pairs}
        assert list(shown) == ["cut.json", "monday.json", "old/sunday.json"]
        assert shown["cut.json"].startswith("bytes=2 ")
        assert shown["cut.json"].endswith("manifest=differs")
        assert "entries=1 manifest=fits" in shown["monday.json"]
        assert shown["old/sunday.json"].endswith("manifest=missing")


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_removed_log_degrades_health_and_loses_no_event(tmp_path, is_replaced):
    path = tmp_path / "data" / "audit.log"
    async with serve_in_memory(tmp_path, QUIET) as server:
        await server.login()
        while not events(tmp_path):
            await asyncio.sleep(0.01)
        moved = path.rename(tmp_path / "moved")
        if is_replaced:
            path.touch()
        await server.login()
        while "audit_failed" not in str(server.server.services.problems.reason):
            assert moved.read_text().count("\n") == 1
            await asyncio.sleep(0.01)
        moved.rename(path)
    assert len(events(tmp_path)) == 2


async def test_checkpoints_are_written_while_events_never_pause(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.audit.trail.SYNC_SECONDS", 0.0)
    monkeypatch.setattr("vaylix_server.audit.trail.EVENTS_PER_WRITE", 1)
    append, unprotected = AuditLog.append_occurrences, []

    def watched(log, batch, **options):
        unprotected.append(log.head.sequence - log.last_checkpoint.head.sequence)
        return append(log, batch, **options)

    monkeypatch.setattr(AuditLog, "append_occurrences", watched)
    async with serve_in_memory(tmp_path, replace(QUIET, audit_commands=True)) as server:
        await (await server.login()).ask_all([vtp.Ping()] * 5)
    assert set(unprotected) == {0}


async def test_a_byte_that_is_no_text_counts_as_a_change(tmp_path):
    async with serve_in_memory(tmp_path, QUIET) as server:
        await server.login()
    path = tmp_path / "data" / "audit.log"
    path.write_bytes(path.read_bytes().replace(b"AUTH", b"\xc1UTH"))
    assert audit_tool("verify", tmp_path).exit_code == 8


def rotate_like_logrotate(path, how):
    """Return what the rotated copy holds."""
    content, copy = path.read_bytes(), path.with_name(f"{path.name}.1")
    if how == "copytruncate":
        copy.write_bytes(content)
    else:
        path.rename(copy)
    if how != "rename":
        path.write_bytes(b"")
    if how == "compress":
        path.with_name(f"{copy.name}.gz").write_bytes(gzip.compress(content))
        copy.unlink()
    return content


ROTATIONS = ["rename", "create", "copytruncate", "compress"]


@pytest.mark.parametrize("how", ROTATIONS)
@pytest.mark.parametrize("is_put_back", [False, True])
async def test_a_running_server_names_logrotate_and_resumes_after_either_remedy(
    tmp_path, monkeypatch, how, is_put_back
):
    def open_with_lock(*arguments, **options):
        with lock:
            return open_log(*arguments, **options)

    # At this rate of retries, one could meet a half-applied remedy.
    lock, open_log = threading.Lock(), AuditLog.open
    monkeypatch.setattr(AuditLog, "open", open_with_lock)
    monkeypatch.setattr("vaylix_server.audit.trail.REOPEN_SECONDS", 0.01)
    path = tmp_path / "data" / "audit.log"
    async with serve_in_memory(tmp_path, QUIET) as server:
        problems = server.server.services.problems
        await server.login()
        while not path.read_bytes().endswith(b"\n"):
            await asyncio.sleep(0.01)
        content = rotate_like_logrotate(path, how)
        await server.login()
        while problems.reason is None:
            await asyncio.sleep(0.01)
        assert "logrotate, has moved or emptied audit.log (found audit.log.1" in problems.reason
        with lock:
            if is_put_back:
                path.write_bytes(content)
            else:
                path.unlink(missing_ok=True)
                path.with_suffix(".checkpoints").unlink()
        while problems.reason is not None:
            await asyncio.sleep(0.01)
    assert f"records={1 + is_put_back}" in audit_tool("verify", tmp_path).output


@pytest.mark.medium
@pytest.mark.parametrize("how", ROTATIONS)
async def test_a_start_names_logrotate_and_accepts_only_the_unchanged_copy(tmp_path, how):
    async def log_in():
        async with serve_in_memory(tmp_path, QUIET) as server:
            await server.login()

    path = tmp_path / "data" / "audit.log"
    await log_in()
    content = rotate_like_logrotate(path, how)
    with pytest.raises(StartupError, match=r"SRV-028.*logrotate.*audit\.log\.1.*back as audit"):
        await log_in()
    verified = audit_tool("verify", tmp_path)
    assert verified.exit_code
    assert "such as logrotate" in verified.output
    path.write_bytes(content.replace(b'"AUTH"', b'"PING"'))
    with pytest.raises(StartupError, match="hash mismatch") as refused:
        await log_in()
    assert "such as logrotate" not in str(refused.value)
    path.write_bytes(content)
    await log_in()
    assert "records=2" in audit_tool("verify", tmp_path).output


async def test_no_event_goes_into_an_empty_log_that_was_rotated_away(tmp_path):
    async with serve_in_memory(tmp_path, QUIET) as server:
        rotate_like_logrotate(tmp_path / "data" / "audit.log", "compress")
        await server.login()
    assert len(events(tmp_path)) == 1
