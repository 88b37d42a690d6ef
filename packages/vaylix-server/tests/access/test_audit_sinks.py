"""Audit sinks: each record arrives at least once, and no request waits for that."""

import asyncio
import bz2
import gzip
import json
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.manual import plugin_example
from support.syslog_receiver import receive_syslog
from vaylix_audit import finished_logs, verify_copy
from vaylix_server import PluginError, Settings, SettingsError, compose, hookimpl
from vaylix_server.app.plugins import load_plugins
from vaylix_server.audit import follower, trail
from vaylix_server.builtin import audit_sinks
from vaylix_server.cli.command import root_command
from vaylix_server.interfaces import AuditScheme
from vaylix_server.testing import AUDIT_SINK_CHECKS, MemoryEngine, ServerProcess, serve_in_memory

SETTINGS = Settings(
    audit_sink="fake://a",
    audit_commands=True,
    audit_rotate_bytes=4096,
    slow_command_threshold_ms=0,
    stop_timeout_seconds=60,
)


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for name in ("POLL_SECONDS", "CONFIRM_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(follower, name, 0.01)
    monkeypatch.setattr(trail, "SYNC_SECONDS", 0.01)
    monkeypatch.setattr(audit_sinks, "SETTLE_SECONDS", 0.01)


class Sink:
    """Loses unconfirmed records, and fails to confirm more than `capacity` at once."""

    def __init__(self, capacity=10_000):
        self.capacity, self.lines, self.pending, self.log_ids = capacity, [], [], set()
        self.running = threading.Event()
        self.running.set()

    @hookimpl
    def vaylix_audit_sinks(self):
        return [AuditScheme(name="fake", open=lambda _: self)]

    def send(self, lines, log_id):
        self.running.wait(60)
        self.log_ids.add(log_id)
        self.pending += lines

    def confirm(self):
        if len(self.pending) > self.capacity:
            raise RuntimeError("overloaded")
        self.lines += self.pending
        self.close()

    def close(self):
        self.pending = []


def own_lines(home):
    log = home / "data" / "audit.log"
    return [line for file in (*finished_logs(log), log) for line in file.read_bytes().splitlines()]


async def run(home, sink, **settings):
    async with serve_in_memory(
        home, replace(SETTINGS, **settings), extra_plugins=[sink, MemoryEngine()]
    ) as server:
        await (await server.login()).ask_all([vtp.Get(b"k")] * 18)
    return server.output.getvalue()


@pytest.mark.parametrize("engine", [{}, {"data_engine": "in-memory", "data_engine_url": "unused"}])
async def test_records_outlast_failures_restarts_and_rotations(tmp_path, engine):
    sink = Sink()
    for sink.capacity in (100, 0, 100):
        output = await run(tmp_path, sink, **engine)
        assert ("may lack 20 records" in output) == (sink.capacity == 0)
    assert sink.lines == own_lines(tmp_path)
    assert (len(sink.lines), len(sink.log_ids)) == (60, 1)


async def test_a_slow_receiver_gets_through_a_backlog(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "FIRST_WINDOW", 2)
    await run(tmp_path, Sink(0))
    sink = Sink(2)

    async def has_all():
        return len(sink.lines) == 20

    async with serve_in_memory(tmp_path, SETTINGS, extra_plugins=[sink]):
        await until(has_all)
    assert sink.lines == own_lines(tmp_path)


@pytest.mark.parametrize("change", ["receiver", "cursor", "log"])
async def test_a_cursor_that_does_not_fit_starts_at_the_oldest_record(tmp_path, change):
    await run(tmp_path, first := Sink())
    cursor = tmp_path / "data" / "audit.log.cursor"
    if change == "cursor":
        cursor.write_text("[]")
    if change == "log":
        for file in set(cursor.parent.glob("audit*")) - {cursor}:
            file.unlink()
        await run(tmp_path, first, audit_sink=None)
    await run(tmp_path, sink := Sink(), audit_sink="fake:b" if change == "receiver" else "fake://a")
    assert sink.lines == own_lines(tmp_path)
    assert (sink.log_ids == first.log_ids) == (change != "log")


async def test_records_that_retention_has_removed_are_named(tmp_path):
    for _ in range(2):
        await run(tmp_path, Sink(), audit_sink=None, audit_retain_files=1)
    sink = Sink()

    async def gaps():
        return [json.loads(line)["details"] for line in sink.lines if b"audit_sink_gap" in line]

    async with serve_in_memory(tmp_path, SETTINGS, extra_plugins=[sink]):
        found = await until(gaps)
    assert found == [{"first": "1", "last": str(json.loads(sink.lines[0])["sequence"] - 1)}]


@pytest.mark.medium
async def test_a_frozen_sink_shows_in_health_and_holds_neither_requests_nor_the_stop(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(follower, "LAG_SECONDS_MAX", 1)
    monkeypatch.setattr(follower, "SAMPLES_MAX", 2)
    sink, settings = Sink(), replace(SETTINGS, stop_timeout_seconds=1, audit_fail_policy="block")
    sink.running.clear()
    async with serve_in_memory(tmp_path, settings, extra_plugins=[sink]) as server:
        client = await server.login()

        async def health_with(reason):
            health = dict((await client.ask(vtp.Health())).pairs)
            return health[b"reason"].startswith(reason) and health

        assert (await until(lambda: health_with(b"audit_sink_behind: ")))[b"ready"] == b"true"
        metrics = dict((await client.ask(vtp.Metrics())).pairs)
        assert int(metrics[b"vaylix.server.audit.sink.lag.seconds"]) >= 1
        sink.running.set()
        await until(lambda: health_with(b"none"))
        sink.running.clear()
        assert await client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    sink.running.set()
    assert "the audit sink may lack" in server.output.getvalue()


@pytest.mark.parametrize(
    "url",
    [
        "syslog://127.0.0.1",
        "syslog+tcp://",
        "syslog+tcp://127.0.0.1:x",
        "syslog+tcp://u:secret@127.0.0.1",
        "syslog+tcp://127.0.0.1?ca=secret",
        "syslog+tls://127.0.0.1?ca=",
        "syslog+tls://127.0.0.1?ca=missing.pem",
        "syslog+tls://127.0.0.1?key=secret",
        "stdout://secret",
    ],
)
def test_an_invalid_url_is_refused_and_not_repeated(url):
    with pytest.raises(SettingsError, match="--audit-sink") as refusal:
        compose(Settings(audit_sink=url))
    assert "secret" not in str(refusal.value)


def test_a_sink_needs_synchronous_methods():
    sink = Sink()
    for sink.confirm in (None, asyncio.sleep):
        with pytest.raises(PluginError, match="synchronous method confirm"):
            compose(SETTINGS, extra_plugins=[sink])


@pytest.fixture
def syslog():
    with receive_syslog() as receiver:
        yield receiver


@pytest.mark.parametrize("check", AUDIT_SINK_CHECKS)
def test_the_checks_pass_syslog_and_fail_a_sink_that_loses_records(check, syslog):
    url, messages = syslog
    check(load_plugins().audit_sink(url), lambda: [each.split(b" ", 7)[7] for each in messages])
    assert messages[0].startswith(b"<86>1 2023-11-14T22:13:20.000Z ")
    with pytest.raises(AssertionError, match="missing"):
        check(sink := Sink(), lambda: sink.lines[:-1])


@pytest.mark.parametrize("check", AUDIT_SINK_CHECKS)
def test_the_example_of_the_manual_passes_the_checks(check, tmp_path):
    sink = load_plugins(extra=[plugin_example("FileSink")]).audit_sink(f"file://{tmp_path}")
    check(sink, lambda: next(tmp_path.iterdir()).read_bytes().splitlines())


def test_stdout_waits_for_a_full_pipe_that_is_non_blocking():
    sink, lines = load_plugins().audit_sink("stdout"), [b"%500d" % n for n in range(4000)]
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with os.fdopen(reading, "rb") as reader, ThreadPoolExecutor(1) as threads:
        received = threads.submit(lambda: [line[:-1] for line in reader])
        with os.fdopen(writing, "w") as stream, redirect_stdout(stream):
            sink.send(lines, "log")
    assert received.result() == lines


@pytest.mark.medium
async def test_a_receiver_that_splits_at_line_ends_keeps_the_whole_chain(tmp_path, syslog):
    url, messages = syslog
    async with LocalCluster(tmp_path, audit_sink=url) as cluster:
        await cluster.roles()
    stream = b"".join(b"%d %b" % (len(each), each) for each in messages)
    assert len(stream.splitlines()) == len(messages) > 3
    assert verify_copy(stream.splitlines()) == verify_copy(messages)


def test_syslog_does_not_confirm_records_that_only_the_kernel_has(monkeypatch):
    monkeypatch.setattr(audit_sinks, "TIMEOUT_SECONDS", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        sink = load_plugins().audit_sink(f"syslog+tcp://127.0.0.1:{frozen.getsockname()[1]}")
        sink.send([b"{}"], "log")
        with pytest.raises(TimeoutError):
            sink.confirm()
        sink.close()


@pytest.mark.medium
async def test_each_node_of_a_cluster_sends_its_own_chain(tmp_path, syslog):
    url, messages = syslog
    async with LocalCluster(tmp_path, audit_sink=url, follower_mode="serve") as cluster:
        for node in await cluster.roles():
            assert await node.ask(vtp.Clear()) == vtp.Ok()
    assert [(chain.first, chain.problem) for chain in verify_copy(messages)] == [(1, None)] * 3


@pytest.mark.medium
def test_the_tool_verifies_a_copy_of_standard_output(tmp_path):
    flags = "--audit-sink=stdout", "--audit-commands", "--log-requests"
    with ServerProcess(tmp_path / "data", *flags) as server, server.admin() as client:
        client.ask_all([vtp.Get(b"k")] * 300)
    own, output = own_lines(tmp_path), "\n".join(server.lines).encode()

    def verify(*words, text=b""):
        result = CliRunner().invoke(
            root_command(), ["audit", "verify", *map(str, words)], input=text
        )
        return f"{result.exit_code} {result.output}"

    (copy := tmp_path / "copy.gz").write_bytes(gzip.compress(output))
    assert verify(copy, copy).startswith(f"0 log=- records={len(own)} first_sequence=1 ")
    with_gap = output.replace(own[4], b"")
    assert verify("-", text=with_gap).startswith("8 log=- records=4 ")
    assert "records 5 to 5 are missing" in verify("-", text=with_gap)
    assert verify("-").startswith("1 Error: no audit record")
    assert verify(tmp_path / "none").startswith("1 Error: cannot read")
    assert "not both" in verify(copy, "--data-dir", tmp_path)


@pytest.mark.parametrize(
    ("suffix", "pack"), [("", bytes), (".gz", gzip.compress), (".bz2", bz2.compress)]
)
def test_the_tool_reads_an_uncompressed_or_compressed_copy(tmp_path, suffix, pack):
    (copy := tmp_path / f"syslog{suffix}").write_bytes(pack(b"a line of another program\n"))
    result = CliRunner().invoke(root_command(), ["audit", "verify", str(copy)])
    assert "no audit record found" in result.output
