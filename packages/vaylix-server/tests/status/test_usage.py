"""The `usage.` fields of INFO."""

from __future__ import annotations

import asyncio

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.status.usage import TIMING_SECONDS, Usage
from vaylix_server.telemetry.histograms import Histograms
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.testing import serve_in_memory


async def info_of(client):
    return {key.decode(): value.decode() for key, value in (await client.ask(vtp.Info())).pairs}


async def test_info_ends_with_memory_disk_errors_and_the_latency_of_data_commands(tmp_path):
    async with serve_in_memory(tmp_path, Settings(max_memory_bytes=2**40)) as server:
        client = await server.login()
        while (before := await info_of(client))["usage.disk_total_bytes"] == "none":
            await asyncio.sleep(0.01)
        assert all(name.startswith("usage.") for name in list(before)[-9:])
        assert 0 < int(before["usage.memory_bytes"]) < int(before["usage.memory_limit_bytes"])
        assert int(before["usage.disk_free_bytes"]) <= int(before["usage.disk_total_bytes"])
        assert (before["usage.error_replies"], before["usage.latency_us"]) == ("0", "none")
        for command in (vtp.Set(b"k", b"text"), vtp.Get(b"k"), vtp.Incr(b"k"), vtp.Exec()):
            await client.ask(command)
        await client.ask(vtp.Health())
        after = await info_of(client)
    assert after["usage.error_replies"] == "2"
    assert sum(int(each.partition(":")[2]) for each in after["usage.latency_us"].split(",")) == 4


async def test_info_counts_the_keys_that_reads_find_and_miss(tmp_path):
    async with serve_in_memory(tmp_path, Settings()) as server:
        client = await server.login()
        await client.ask(vtp.MSet(((b"k", b"1"), (b"large", b"v" * 100_000))))
        for command in (
            *(vtp.Get(b"large"), vtp.Get(b"none"), vtp.MGet((b"k", b"k", b"none"))),
            *(vtp.Incr(b"k"), vtp.GetEx(b"k", persist=True), vtp.GetDel(b"k"), vtp.GetDel(b"k")),
        ):
            await client.ask(command)
        info = await info_of(client)
    assert (info["usage.keyspace_hits"], info["usage.keyspace_misses"]) == ("5", "3")


def test_requests_are_timed_only_while_info_is_polled_unless_http_shows_them():
    for always in (None, Histograms()):
        metrics, now = Metrics(), [100.0]
        metrics.histograms = always
        usage = Usage(metrics, None, lambda now=now: now[0])
        assert metrics.histograms is always
        now[0] += 5
        assert usage.info()["usage.uptime_seconds"] == 5
        assert metrics.histograms is always
        usage.start_timing()
        usage.poll()
        assert metrics.histograms is not None
        now[0] += TIMING_SECONDS
        usage.poll()
        assert metrics.histograms is always
