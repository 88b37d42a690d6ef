"""The bound on `slow_command` records, and the summary of the omitted ones."""

from __future__ import annotations

import asyncio
import json

import pytest

import vaylix_protocol as vtp
from vaylix_server.audit import trail
from vaylix_server.settings import Settings
from vaylix_server.telemetry.sampling import SLOW_RECORDS_MAX, SlowSampler
from vaylix_server.testing import serve_in_memory


def details(path, event_type):
    # The last line may be under way.
    lines = (path / "data" / "audit.log").read_text().split("\n")[:-1]
    return [each["details"] for each in map(json.loads, lines) if each["event_type"] == event_type]


@pytest.mark.parametrize(
    ("excess", "audit_commands", "omitted"), [(0, False, 0), (3, False, 3), (3, True, 0)]
)
async def test_a_stop_summarizes_the_records_beyond_the_bound(
    tmp_path, monkeypatch, excess, audit_commands, omitted
):
    monkeypatch.setattr(trail, "SLOW_SAMPLING_SECONDS", 3600.0)
    settings = Settings(slow_command_threshold_ms=0, audit_commands=audit_commands)
    total = SLOW_RECORDS_MAX + excess
    async with serve_in_memory(tmp_path, settings) as server:
        services, clients = server.server.services, [await server.login() for _ in "12"]
        # Everything takes longer than this.
        services.slow_log.threshold_seconds = 1e-12
        for number in range(total - 1):
            await clients[number % 2].ask(vtp.Get(b"k"))
        await clients[0].ask(vtp.Ping())
        assert services.metrics.slow_commands == total
        assert services.slow_log.recent[0][1].command == "PING"
    assert len(details(tmp_path, "slow_command")) == total - omitted
    counts = [int(each["count"]) for each in details(tmp_path, "slow_commands_suppressed")]
    assert counts == ([omitted] if omitted else [])


async def test_each_overload_is_summarized_without_a_further_request(tmp_path, monkeypatch):
    monkeypatch.setattr(trail, "SLOW_SAMPLING_SECONDS", 0.0)
    async with serve_in_memory(tmp_path) as server, asyncio.timeout(30):
        audit = server.server.services.audit
        for number in (1, 2):
            admitted = [audit.sample_slow(0.2, 1) for _ in range(SLOW_RECORDS_MAX + number)]
            assert sum(admitted) == SLOW_RECORDS_MAX
            while len(details(tmp_path, "slow_commands_suppressed")) < number:
                await asyncio.sleep(0.01)
    assert [each["count"] for each in details(tmp_path, "slow_commands_suppressed")] == ["1", "2"]


def test_a_summary_describes_only_the_omitted_records():
    sampler = SlowSampler()
    assert all(sampler.admit(9.0, 5) for _ in range(SLOW_RECORDS_MAX))
    assert not sampler.admit(0.7, 16)
    assert not sampler.admit(0.2, 1)
    assert sampler.summary() == {"count": "2", "commands": "17", "latency_max_ms": "700"}
