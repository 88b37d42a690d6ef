"""A start logs and audits it if the administrator had another password than the configured one."""

import asyncio
import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from support.local_cluster import LocalCluster
from vaylix_client.shell import main
from vaylix_protocol import AlterUserPassword, Ok, Save
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory

pytestmark = pytest.mark.medium

FIRST, ALTERED, SECOND = "first secret 123", "altered secret 123", "second secret 123"
SHARING = {"data_engine": "in-memory", "data_engine_url": "-", "share_users": True}
KEPT = "keeps the password that was set earlier"


def audited(directory):
    text = (directory / "audit.log").read_text()
    assert "secret 123" not in text
    records = map(json.loads, text.splitlines())
    return [r["details"]["result"] for r in records if r["event_type"] == "administrator_password"]


@pytest.mark.parametrize(
    ("before", "after"),
    [({}, {}), ({}, SHARING), (SHARING, SHARING)],
    ids=["standalone", "sharing begins", "shared users"],
)
async def test_a_start_keeps_an_altered_password_until_the_configured_one_changes(
    tmp_path, before, after
):
    engine = MemoryEngine()

    def serve(**settings):
        return serve_in_memory(tmp_path, Settings(**settings), extra_plugins=[engine])

    async with serve(password=FIRST, **before) as server:
        assert await (await server.login()).ask(AlterUserPassword("vaylix", ALTERED)) == Ok()
    async with serve(password=FIRST, **after) as server:
        await server.login("vaylix", ALTERED)
    assert KEPT in server.output.getvalue()
    for _ in range(2):
        async with serve(password=SECOND, **after) as server:
            await server.login("vaylix", SECOND)
    assert audited(tmp_path / "data") == ["kept", "replaced"]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_file_that_has_followed_one_change_does_not_undo_the_next(tmp_path, has_snapshot):
    for configured, valid, new in ((FIRST, FIRST, SECOND), (SECOND, SECOND, ALTERED)):
        async with serve_in_memory(tmp_path, Settings(password=configured)) as server:
            admin = await server.login("vaylix", valid)
            assert await admin.ask(AlterUserPassword("vaylix", new)) == Ok()
            assert not has_snapshot or await admin.ask(Save()) == Ok()
    async with serve_in_memory(tmp_path, Settings(password=SECOND)) as server:
        await server.login("vaylix", ALTERED)


@pytest.mark.long
async def test_a_cluster_keeps_an_altered_password_until_the_configured_one_changes(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False, password=FIRST) as cluster:
        leader, node, _ = await cluster.roles()
        arguments = ["--port", leader.settings.port, "--password", FIRST]
        line = f'alter user vaylix password "{ALTERED}"'
        result = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments), line])
        assert "warning: these nodes stay members: n1 (127.0.0.1:" in result.stderr
        for password, expected in (FIRST, KEPT), (SECOND, "has the configured password"):
            await node.stop()
            node.settings = replace(node.settings, password=password)
            await node.start(logs_in=False)
            await node.wait_for_line(expected)
    assert audited(node.settings.data_dir)[-2:] == ["kept", "replaced"]
