"""Commands that the plugin answers itself are logged, timed and counted like all others."""

import json
import re

import pytest

from support.resp import serve_resp
from vaylix_server.telemetry.histograms import NAMES_MAX, Histograms

SCRIPT = ["EVAL", "return redis.call('incr', KEYS[1])", 1, "n"]
COMMANDS = ("GET k", "APPEND k v", SCRIPT, "MULTI", "SET k 1", "STRLEN k", "STRLEN k", "EXEC")


@pytest.mark.medium
async def test_the_request_log_names_each_command(tmp_path):
    async with serve_resp(tmp_path, log_requests=True) as server:
        await (await server.login()).ask_all(*COMMANDS)
        names = re.findall(r"opcode=(\w+)", server.memory.output.getvalue())
    assert names == ["AUTH", "GET", "APPEND", "EVAL", "MULTI", "SET", "STRLEN", "STRLEN", "EXEC"]


@pytest.mark.medium
async def test_each_command_is_in_the_histogram_of_its_name_once(tmp_path):
    async with serve_resp(tmp_path, http_bind="127.0.0.1:0") as server:
        await (await server.login()).ask_all(*COMMANDS)
        histograms = server.memory.server.services.metrics.histograms.requests
        counts = {name: sum(histogram.counts) for name, histogram in histograms.items()}
    once = dict.fromkeys(("auth", "get", "append", "eval", "multi", "set", "exec"), 1)
    assert counts == {**once, "strlen": 2}


def test_a_plugin_cannot_make_histograms_without_bound():
    histograms = Histograms()
    for number in range(NAMES_MAX + 5):
        histograms.of_command(f"name{number}").observe(0)
    assert len(histograms.requests) == NAMES_MAX + 1
    assert sum(histograms.requests["other"].counts) == 5


@pytest.mark.medium
async def test_a_slow_script_or_transaction_is_one_slow_command(tmp_path):
    slow = ["EVAL", "for i = 1, 3e6 do end", 0]
    async with serve_resp(tmp_path, slow_command_threshold_ms=1) as server:
        client = await server.login()
        await client.ask(slow)
        await client.ask_all("MULTI", slow, "APPEND k v", "EXEC")
    events = map(json.loads, (tmp_path / "data" / "audit.log").read_text().splitlines())
    found = [event["details"] for event in events if event.get("event_type") == "slow_command"]
    assert [
        (each["opcode"], each.get("commands")) for each in found if each["opcode"][0] == "E"
    ] == [
        ("EVAL", None),
        ("EXEC", "3"),
    ]


@pytest.mark.medium
async def test_each_error_reply_is_counted_once(tmp_path):
    failing = [
        *("INCR text", "INCRBYFLOAT text 1", "GET", "NOSUCH", "EXEC", "SELECT 99", "AUTH wrong"),
        ["EVAL", "return redis.call('incr', KEYS[1])", 1, "text"],
    ]
    async with serve_resp(tmp_path) as server:
        client, metrics = await server.login(), server.memory.server.services.metrics
        await client.ask_all("SET text a", *COMMANDS)
        counts = [metrics.error_replies]
        for command in failing:
            await client.ask(command)
            counts.append(metrics.error_replies)
    assert counts == list(range(len(failing) + 1))


async def test_a_probe_for_an_optional_feature_is_refused_but_counts_as_no_error(tmp_path):
    probes = ("client maint_notifications on", "CLIENT CAPA redirect", "CLUSTER SLOTS")
    async with serve_resp(tmp_path) as server:
        client, metrics = await server.login(), server.memory.server.services.metrics
        before = metrics.requests
        for reply in await client.ask_all(*probes, "CLIENT TRACKING on"):
            assert "ERR unknown" in str(reply)
    assert (metrics.requests - before, metrics.error_replies) == (4, 1)
