"""SHOW CLUSTER lists the servers of a data engine."""

import asyncio
import time

import pytest

import vaylix_protocol as vtp
from support.whole_engine import WholeEngine, WholeStore
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.settings import Settings
from vaylix_server.status.info import SERVER_VERSION
from vaylix_server.testing import serve_in_memory
from vaylix_server.write.engine import lifecycle, roster


@pytest.fixture
def engine():
    return WholeEngine()


@pytest.fixture
def serve(tmp_path, engine, monkeypatch):
    monkeypatch.setattr(roster, "REPORT_SECONDS", 0.005)
    settings = Settings(
        data_engine="in-memory", data_engine_url="-", disable_auth=True, node_id="a"
    )
    return lambda: serve_in_memory(tmp_path, settings, extra_plugins=[engine])


def report(engine, name, age_seconds=0, host="other", is_ready="true"):
    content = f'{{"host":"{host}","address":"{host}:1","is_ready":{is_ready},"later":1}}'
    engine.reports[name] = content.encode(), time.monotonic() - age_seconds


async def fields_with(server, name):
    client = await server.handshake()
    while True:
        pairs = (await client.ask(vtp.ShowCluster())).pairs
        if name in (fields := {key.decode(): value.decode() for key, value in pairs}):
            return fields
        await asyncio.sleep(0.005)


def states(fields):
    return {key.split(".")[1]: value for key, value in fields.items() if key.endswith(".state")}


async def test_each_server_has_a_state_and_leaves_the_list_at_its_stop(serve, engine):
    report(engine, "dead", 16, "x")
    report(engine, "troubled", 1, "y", "false")
    engine.reports["damaged"] = b"\xff", time.monotonic()
    async with serve() as server:
        fields = await fields_with(server, "server_count")
    wanted = {"a": "ready", "dead": "silent", "troubled": "not_ready", "damaged": "not_ready"}
    assert (states(fields), fields["server_count"], fields["role"]) == (wanted, "4", "standalone")
    assert (fields["server.a.version"], fields["server.dead.address"]) == (SERVER_VERSION, "x:1")
    assert int(fields["server.dead.last_seen_ms"]) >= 16_000
    assert "a" not in engine.reports


async def test_a_server_that_has_restarted_under_a_new_name_replaces_its_old_row(serve, engine):
    report(engine, "before", 60)
    report(engine, "after")
    async with serve() as server:
        assert states(await fields_with(server, "server_count")).keys() == {"a", "after"}


async def test_the_list_is_bounded(serve, engine):
    for number in range(roster.SERVERS_MAX + 1):
        report(engine, f"{number}{'n' * 9000}", 1, f"{number}{'h' * 9000}")
    async with serve() as server:
        assert len(states(await fields_with(server, "server_count"))) == roster.SERVERS_MAX


async def test_show_cluster_says_why_it_has_no_list(serve, monkeypatch):
    async def fail(*_):
        raise EngineUnavailableError("no route")

    async with serve() as server:
        await fields_with(server, "server_count")
        monkeypatch.setattr(WholeStore, "servers", fail)
        fields = await fields_with(server, "servers_unknown")
    assert (fields["servers_unknown"], states(fields)) == ("no route", {})


async def test_the_list_needs_no_connection_beside_that_of_maintenance(serve, monkeypatch):
    running, counts, is_done = [], [], asyncio.Event()

    def counted(call):
        async def run(*arguments):
            running.append(call)
            counts.append((call.__name__, len(running)))
            await asyncio.sleep(0.005)
            running.remove(call)
            if sum(name == "servers" for name, _ in counts) == 5:
                is_done.set()
            return await call(*arguments)

        return run

    monkeypatch.setattr(lifecycle, "MAINTAIN_SECONDS", 0)
    for name in ("tend", "servers"):
        monkeypatch.setattr(WholeStore, name, counted(getattr(WholeStore, name)))
    async with serve():
        await is_done.wait()
        assert set(counts) == {("tend", 1), ("servers", 1)}
