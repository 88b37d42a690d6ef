"""How INFO, METRICS and HEALTH follow the server. Their fields are in tests/conformance."""

from __future__ import annotations

import re
from pathlib import Path

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.telemetry.metrics import METRICS, Metrics
from vaylix_server.testing import WireClient, serve_in_memory


async def entries(client: WireClient, command: vtp.Command) -> dict[str, str]:
    reply = await client.ask(command)
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


async def test_info_tells_the_truth(tmp_path: Path) -> None:
    settings = Settings(requests_per_second=1000)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        before = await entries(client, vtp.Info())
        await client.ask(vtp.MSet(((b"a", b"1"), (b"b", b"2"))))
        await client.ask(
            vtp.Set(b"dying", b"", expiration=vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1))
        )
        while await client.ask(vtp.Exists(b"dying")) == vtp.Bool(True):
            pass
        after = await entries(client, vtp.Info())
        assert (before["storage.key_count"], after["storage.key_count"]) == ("0", "2")
        sequences = [int(info["storage.last_applied_sequence"]) for info in (before, after)]
        assert sequences[1] == sequences[0] + 2
        assert after["runtime.requests_per_second"] == "1000"
        assert after["runtime.request_burst"] == "2000"
        assert after["runtime.idle_timeout_seconds"] == "disabled"
        assert after["persistence.wal_sync_policy"] == "sync"
        assert after["security.storage_encryption"] == "enabled"
        assert after["persistence.last_snapshot_at_ms"] == "none"
        assert re.fullmatch(r"\d+\.\d+\.\d+", after["server.version"])


async def test_metrics_come_in_their_order_and_count(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask(vtp.Get(b"k"))
        await client.ask(vtp.Set(b"k", b"v"))
        await client.ask_all([vtp.Multi(), vtp.Exec(), vtp.Multi(), vtp.Discard()])
        await client.ask(vtp.Auth("vaylix", "wrong"))
        metrics = await entries(client, vtp.Metrics())
        assert list(metrics) == [spec.name for spec in METRICS]
        assert {name.removeprefix("vaylix."): value for name, value in metrics.items()} | {
            "server.connection.accepted.count": "1",
            "server.connection.active": "1",
            "server.connection.completed.count": "0",
            "server.request.count": "9",
            "server.auth.success.count": "1",
            "server.auth.failure.count": "1",
            "server.transaction.begin.count": "2",
            "server.transaction.commit.count": "1",
            "server.transaction.discard.count": "1",
            "server.ha.write.batch.count": "1",
            "server.ha.write.coordinated.count": "1",
            "server.ha.write.batch.max.size": "1",
        } == {name.removeprefix("vaylix."): value for name, value in metrics.items()}


async def test_a_problem_degrades_health_until_it_is_over(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        problems = server.server.services.problems
        for attempt in range(1, 3):
            problems.report("archive_failed", f"no space left, attempt {attempt}")
        health = await entries(client, vtp.Health())
        assert (health["status"], health["ready"]) == ("degraded", "true"), "clients are served"
        assert health["reason"] == "archive_failed: no space left, attempt 2"
        problems.report("log_failed", "disk gone", stops_service=True)
        health = await entries(client, vtp.Health())
        assert health["ready"] == "false"
        assert health["reason"].startswith("log_failed: disk gone; archive_failed: ")
        metrics = await entries(client, vtp.Metrics())
        assert metrics["vaylix.server.problem.count"] == "3"
        assert metrics["vaylix.server.problem.active"] == "2"
        problems.resolve("archive_failed")
        problems.resolve("log_failed")
        assert (await entries(client, vtp.Health()))["reason"] == "none"
        lines = [line for line in server.output.getvalue().splitlines() if "archive_failed" in line]
        assert lines == [
            "[WARN] [server.health] archive_failed: no space left, attempt 1",
            "[INFO] [server.health] archive_failed: resolved",
        ]


async def test_slow_commands_are_counted(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, Settings(slow_command_threshold_ms=1)) as server:
        client = await server.login()
        pairs = tuple((b"k%d" % number, b"v" * 4000) for number in range(256))
        for _ in range(20):
            await client.ask(vtp.MSet(pairs))
            await client.ask(vtp.List())
        metrics = await entries(client, vtp.Metrics())
        assert int(metrics["vaylix.server.command.slow.count"]) > 0


async def test_each_slow_command_is_counted_once_however_it_is_served(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        # Everything takes longer than this.
        server.server.services.slow_log.threshold_seconds = 1e-12
        metrics = server.server.services.metrics
        reads: list[vtp.Command] = [vtp.Get(b"k%d" % number) for number in range(65)]
        write, ping = vtp.Set(b"k", b"v"), vtp.Ping()
        for pipeline in (
            reads[:1],
            reads[:64],
            reads,
            [write],
            [write] * 1500,
            # Few enough to be served at once, and too heavy for it.
            [vtp.Set(b"k", bytes(100_000))] * 20,
            [ping],
            [write, *reads[:1], ping, write],
            [vtp.Multi(), write, *reads[:1], vtp.Exec()],
        ):
            before = metrics.slow_commands, metrics.requests
            client.send_bytes(
                b"".join(
                    client.connection.send_request(number.to_bytes(16, "big"), command)
                    for number, command in enumerate(pipeline)
                )
            )
            for _ in pipeline:
                await client.receive()
            counted = metrics.slow_commands - before[0], metrics.requests - before[1]
            assert counted == (len(pipeline), len(pipeline))


def test_every_metric_has_its_number() -> None:
    assert [value for _, value in Metrics().values()] == [0] * 23
