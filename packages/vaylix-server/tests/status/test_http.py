"""The HTTP listener for monitoring."""

from __future__ import annotations

import asyncio
import errno

import pytest
from prometheus_client.parser import text_string_to_metric_families

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, stop_all, until
from vaylix_node.internal.system.system_time import wall_ms
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.settings import Settings
from vaylix_server.status import info
from vaylix_server.testing import serve_in_memory
from vaylix_storage import DiskSpace
from vaylix_storage.errors import LogPoisonedError

HTTP = Settings(http_bind="127.0.0.1:0")


async def fetch(server, path, method="GET", accept="*/*"):
    """Return status and body."""
    host, _, port = server.server.http.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(f"{method} {path} HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\n\r\n".encode())
    answer = await reader.read()
    writer.close()
    head, _, body = answer.decode().partition("\r\n\r\n")
    return int(head.split()[1]), body


async def test_prometheus_reads_every_metric_and_the_distributions(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(b"k", b"v")] * 3)
        for _ in range(5):
            await client.ask(vtp.Get(b"k"))
        await client.ask_all([vtp.Get(b"k"), vtp.Set(b"k", b"v")] * 10)
        await client.ask_all([vtp.Incr(b"n"), vtp.Get(b"k")])
        status, body = await fetch(server, "/metrics")
        families = {family.name: family for family in text_string_to_metric_families(body)}
        reply = await client.ask(vtp.Metrics())
    assert status == 200
    assert isinstance(reply, vtp.Entries)
    names = {key.decode().replace(".", "_") for key, _ in reply.pairs}
    assert names <= {name.removesuffix("_total") for name in families}
    requests = families["vaylix_server_request_duration_seconds"]
    counts = [
        (sample.labels["command"], sample.value)
        for sample in requests.samples
        if sample.name.endswith("_count")
    ]
    assert sorted(counts) == [("auth", 1), ("get", 16), ("incr", 1), ("set", 13)]
    for name in (
        "vaylix_persistence_sync_duration_seconds",
        "vaylix_persistence_batch_commands",
        "vaylix_server_loop_delay_seconds",
    ):
        assert any(sample.name.endswith("_bucket") for sample in families[name].samples)


async def test_metrics_show_maintenance_version_memory_limit_and_log_size(tmp_path):
    settings = Settings(http_bind="127.0.0.1:0", max_memory_bytes=2**36)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        for command, expected in (
            (vtp.MaintenanceOn(), (1, 0)),
            (vtp.ClusterMaintenanceOn(), (1, 1)),
            (vtp.MaintenanceOff(), (0, 1)),
            (vtp.ClusterMaintenanceOff(), (0, 0)),
        ):
            assert await client.ask(command) == vtp.Ok()
            _, body = await fetch(server, "/metrics")
            for scope, value in zip(("node", "cluster"), expected, strict=True):
                assert f'vaylix_server_maintenance{{scope="{scope}"}} {value}' in body
        log_bytes = int(dict((await client.ask(vtp.Info())).pairs)[b"persistence.wal_size_bytes"])
    found = {family.name: family.samples for family in text_string_to_metric_families(body)}
    assert found["vaylix_server_build_info"][0].labels == {"version": info.SERVER_VERSION}
    assert found["vaylix_server_memory_limit_bytes"][0].value == 2**36
    assert found["vaylix_persistence_wal_size_bytes"][0].value == log_bytes > 0


async def test_probes_tell_life_and_readiness(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        assert await fetch(server, "/livez") == (200, "ok\n")
        assert await fetch(server, "/readyz?verbose") == (200, "ready: none\n")
        server.server.services.write_path.failed(OSError("disk gone"))
        status, body = await fetch(server, "/readyz")
        assert status == 503
        assert "disk gone" in body
        assert (await fetch(server, "/livez"))[0] == 200
        assert (await fetch(server, "/"))[0] == 404
        assert (await fetch(server, "/metrics", "POST"))[0] == 405


def log_failure(number):
    """Return what the log raises when the system refuses a write."""
    error = LogPoisonedError("a write to the log failed")
    error.__cause__ = OSError(number, errno.errorcode[number])
    return error


@pytest.mark.parametrize("cause", [MemoryError(), log_failure(errno.ENOMEM)])
async def test_liveness_fails_when_memory_ran_out_in_a_write(tmp_path, cause):
    async with serve_in_memory(tmp_path, HTTP) as server:
        client = await server.login()
        server.server.services.write_path.failed(cause)
        status, body = await fetch(server, "/livez")
        assert (status, body.partition(":")[0]) == (503, "out_of_memory")
        reason = dict((await client.ask(vtp.Health())).pairs)[b"reason"].decode()
        refusal = await client.ask(vtp.Set(b"k", b"v"))
        logged = server.output.getvalue().splitlines()[-1]
        for text in (body, reason, refusal.message, logged):
            assert ("out of memory" in text, "disk" in text) == (True, False)


async def test_liveness_fails_once_a_disk_that_was_full_has_space_again(tmp_path, monkeypatch):
    free_bytes, polls = [0], []

    def disk_space(_storage):
        polls.append(free_bytes[0])
        return DiskSpace(total=1 << 40, free=free_bytes[0])

    async def status_after_a_poll():
        # The second poll begins when the first has been judged.
        wanted = len(polls) + 2
        while len(polls) < wanted:
            await asyncio.sleep(0.01)
        return (await fetch(server, "/livez"))[0]

    monkeypatch.setattr("vaylix_server.snapshots.disk_watch.INTERVAL_SECONDS", 0)
    async with serve_in_memory(tmp_path, HTTP) as server, asyncio.timeout(60):
        disk = server.server.services.diagnostics.storage.disk
        monkeypatch.setattr(type(disk), "space", disk_space)
        server.server.services.write_path.failed(log_failure(errno.ENOSPC))
        assert await status_after_a_poll() == 200
        free_bytes[0] = 1 << 39
        assert await status_after_a_poll() == 503


async def test_what_is_no_request_is_dropped(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        host, _, port = server.server.http.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"x" * 20_000)
        assert await reader.read() == b""
        writer.close()
        assert (await fetch(server, "/livez"))[0] == 200


async def test_head_has_the_status_of_get_and_no_body(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        for path, status in (("/livez", 200), ("/readyz", 200), ("/metrics", 200), ("/", 404)):
            assert await fetch(server, path, "HEAD") == (status, "")


async def test_the_oldest_idle_connection_makes_room_for_a_probe(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        host, _, port = server.server.http.address.rpartition(":")
        idle = [await asyncio.open_connection(host, int(port)) for _ in range(16)]
        assert await fetch(server, "/livez") == (200, "ok\n")
        for _, writer in idle[1:]:
            writer.write(b"GET /livez HTTP/1.1\r\n\r\n")
        answers = [await reader.read() for reader, _ in idle]
        for _, writer in idle:
            writer.close()
    assert answers[0] == b""
    assert all(answer.endswith(b"ok\n") for answer in answers[1:])


async def test_any_accept_header_gets_the_metrics(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        for kind in ("text/plain", "application/openmetrics-text"):
            for version in ('"0.0.4"', "x", "1.x", "", "\xe9", "1;escaping=x", "="):
                status, body = await fetch(server, "/metrics", accept=f"{kind}; version={version}")
                assert (status, "vaylix_server_ready 1" in body) == (200, True), version
        quoted = 'application/openmetrics-text; version="1.0.0"'
        assert (await fetch(server, "/metrics", accept=quoted))[1].endswith("# EOF\n")


async def test_a_defect_in_one_request_is_logged_and_reaches_no_other_part(tmp_path, monkeypatch):
    def fail(_accept):
        raise RuntimeError("a defect")

    unhandled = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    monkeypatch.setattr("vaylix_server.status.http.choose_encoder", fail)
    async with serve_in_memory(tmp_path, HTTP) as server:
        assert (await fetch(server, "/metrics"))[0] == 500
        assert await fetch(server, "/livez") == (200, "ok\n")
        assert "[server.http] a request failed" in server.output.getvalue()
    assert not unhandled


@pytest.mark.parametrize("address", ["localhost", "127.0.0.1:http", "127.0.0.1:99999"])
def test_an_impossible_address_is_refused_with_the_settings(address):
    with pytest.raises(SettingsError, match=r"--http-bind.*HOST:PORT"):
        Settings(http_bind=address)


async def test_a_port_in_use_is_refused(tmp_path):
    async with serve_in_memory(tmp_path / "first", HTTP) as first:
        taken = Settings(http_bind=first.server.http.address)
        with pytest.raises(StartupError, match="--http-bind"):
            async with serve_in_memory(tmp_path / "second", taken):
                pass


async def scrape(node):
    """Return the values of `/metrics` by name and labels, without the prefix `vaylix_`."""
    _, body = await fetch(node, "/metrics")
    lines = (line.rsplit(" ", 1) for line in body.splitlines() if line.startswith("vaylix_"))
    return {name.removeprefix("vaylix_"): float(value) for name, value in lines}


async def test_keys_and_error_replies_are_counted(tmp_path):
    async with serve_in_memory(tmp_path, HTTP) as server:
        client = await server.login()
        before = await scrape(server)
        await client.ask_all([vtp.Set(b"a", b"text"), vtp.Set(b"b", b"text")])
        replies = await client.ask_all([vtp.Incr(b"a"), vtp.Incr(b"b"), vtp.Exec(), vtp.Get(b"c")])
        server.server.services.metrics.count_error("a code of a plugin")
        after = await scrape(server)
    assert (before["storage_keys"], after["storage_keys"]) == (0, 2)
    assert before.keys() >= {name for name in after if "error" in name}
    assert {name: count for name, count in after.items() if "error" in name and count} == {
        f'server_error_replies_total{{code="{replies[0].code}"}}': 2,
        f'server_error_replies_total{{code="{replies[2].code}"}}': 1,
        'server_error_replies_total{code="other"}': 1,
    }
    assert not any(name.startswith("replication_") for name in after)


async def test_the_ages_of_snapshot_and_backup_outlast_a_restart(tmp_path, monkeypatch):
    ages = {"persistence_snapshot_age_seconds", "persistence_backup_age_seconds"}
    async with serve_in_memory(tmp_path, HTTP) as server:
        assert not ages & (await scrape(server)).keys()
        client = await server.login()
        await client.ask_all([vtp.Set(b"k", b"v"), vtp.Save(), vtp.BackupTo("nightly/a.json")])
        in_an_hour = wall_ms() + 3_600_000
        monkeypatch.setattr("vaylix_server.status.http.wall_ms", lambda: in_an_hour)
        before = await scrape(server)
    assert all(3600 <= before[name] < 4000 for name in ages)
    async with serve_in_memory(tmp_path, HTTP) as server:
        after = await scrape(server)
    assert all(after[name] == before[name] for name in ages)
    # A dump that is cut short is no backup.
    (server.server.settings.backup_directory / "nightly/a.json").write_text("{")
    async with serve_in_memory(tmp_path, HTTP) as server:
        assert "persistence_backup_age_seconds" not in await scrape(server)


@pytest.mark.medium
async def test_nodes_show_who_leads_and_count_a_lost_quorum_as_a_problem(tmp_path):
    async def shown(node):
        found = await scrape(node)
        own = (f'replication_{name}{{node="{node.name}"}}' for name in ("is_leader", "has_leader"))
        return [found[name] for name in (*own, "server_problem_active")]

    async with LocalCluster(tmp_path, http_bind="127.0.0.1:0") as cluster:
        leader, *followers = await cluster.roles()
        for follower in followers:
            await follower.wait_for(ready="true")
            assert await shown(follower) == [0, 1, 0]
        assert await shown(leader) == [1, 1, 0]
        term = (await scrape(leader))[f'replication_term{{node="{leader.name}"}}']
        assert term == int((await leader.health())["current_term"]) > 0
        for follower in followers:
            await follower.stop()
        await leader.wait_for(ready="false")
        assert await shown(leader) == [0, 0, 1]


@pytest.mark.medium
async def test_a_balancer_sees_the_maintenance_of_a_node_but_not_an_election(tmp_path, monkeypatch):
    async def statuses(path):
        return [(await fetch(node, path))[0] for node in nodes]

    async with LocalCluster(tmp_path, http_bind="127.0.0.1:0") as cluster:
        nodes = leader, follower, other = await cluster.roles()
        assert await follower.ask(vtp.MaintenanceOn()) == vtp.Ok()
        assert await statuses("/trafficz") == [200, 503, 200]
        assert await statuses("/readyz") == await statuses("/livez") == [200] * 3
        assert await follower.ask(vtp.MaintenanceOff()) == vtp.Ok()
        assert await leader.ask(vtp.ClusterMaintenanceOn()) == vtp.Ok()
        assert await statuses("/trafficz") == [200] * 3

        # Readiness is recorded at each tick.
        async def was_seen_ready():
            return leader.server.services.diagnostics._ready_at > 0

        await until(was_seen_ready)
        monkeypatch.setattr(info, "_ELECTION_GRACE_SECONDS", 600.0)
        await stop_all([follower, other])
        await leader.wait_for(ready="false")
        assert (await fetch(leader, "/trafficz"))[0] == 200
        monkeypatch.setattr(info, "_ELECTION_GRACE_SECONDS", 0.0)

        async def fails():
            return (await fetch(leader, "/trafficz"))[0] == 503

        await until(fails)
