"""The documented steps from a cluster or a server to a data engine keep keys, hashes and users."""

import asyncio
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode
from support.whole_engine import WholeEngine
from vaylix_client import connect
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.cli.command import root_command
from vaylix_server.errors import SettingsError
from vaylix_server.testing import free_ports

pytestmark = pytest.mark.long

SHELL = Path(sys.executable).with_name("vaylix-client")
ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/guide/scaling.md"
ENGINE = {"data_engine": "in-memory", "data_engine_url": "-"}
PASSWORD, ANN = "the-administrator-1", {"user": "ann", "password": "correct-horse-1"}
FIELDS = hashes.encode_hash({b"field": b"value"})


class Operator:
    """Runs the commands that a text shows, on the data directory of one server."""

    def __init__(self, node, engine):
        self.node, self._engine = node, engine

    async def follow(self, text):
        for program, rest in re.findall(r"`(vaylix|vaylix-client) (.*?)`", text):
            if program == "vaylix-client":
                await self._shell(rest.removeprefix("--port 9174"))
                continue
            await self.node.stop()
            if rest.startswith("--data-engine"):
                await self._start(ENGINE | {"share_users": "--share-users" in rest})
            elif rest.startswith("--data-dir"):
                await self._start({})
            else:
                words = rest.replace("DIR", str(self.node.settings.data_dir)).split()
                result = await asyncio.to_thread(CliRunner().invoke, root_command(), words)
                assert result.exit_code == 0, result.output

    async def _shell(self, rest):
        url = f"vaylix://vaylix:{PASSWORD}@{self.node.server.address}"
        line = f"{shlex.quote(str(SHELL))} --url {url} {rest}"
        await asyncio.to_thread(subprocess.run, ["sh", "-c", line], check=True)

    async def _start(self, engine):
        (port,), directory = free_ports(1), self.node.settings.data_dir
        settings = Settings(port=port, data_dir=directory, password=PASSWORD)
        self.node = LocalNode(replace(settings, **engine), [self._engine])
        await self.node.start()


def section_of(page, title):
    return page.read_text(encoding="utf-8").partition(f"# {title}")[2].partition("\n#")[0]


def numbered_steps(section):
    return re.search(r"(?ms)^1\. .*?\n\n", section)[0]


async def fill(node):
    """Store a user with a grant, a string and a hash; return the highest revision."""
    url = f"vaylix://{node.server.address}"
    async with await connect(url, user="vaylix", password=PASSWORD, kinds=True) as client:
        await client.create_user(*ANN.values())
        await client.create_role("reader")
        await client.grant_permission("read", "reader")
        await client.grant_role("reader", "ann")
        await client.set_typed("hash", FIELDS, hashes.KIND)
    assert await node.ask(vtp.Set(b"text", b"1")) == vtp.Ok()
    await node.ask(vtp.Expire(b"text", 100_000))
    return (await node.ask(vtp.Read((b"text",)))).items[0].revision


async def check_further_server(directory, engine, revision):
    """A server with an empty directory finds everything in the database, and accepts writes."""
    (port,) = free_ports(1)
    settings = Settings(port=port, data_dir=directory, password=PASSWORD, **ENGINE)
    await (node := LocalNode(settings, [engine])).start()
    try:
        async with await connect(f"vaylix://{node.server.address}", kinds=True, **ANN) as ann:
            text, fields = await ann.read("text"), await ann.read("hash")
        assert (text.value, fields.value, fields.kind) == (b"1", FIELDS, hashes.KIND)
        assert (0 < text.ttl <= 100_000, text.revision > revision) == (True, True)
        assert await node.ask(vtp.Set(b"new", b"1")) == vtp.Ok()
    finally:
        await node.stop()


@pytest.mark.parametrize("has_restore", [True, False])
async def test_the_refusal_of_a_member_names_the_steps_to_an_engine(
    tmp_path, monkeypatch, has_restore
):
    monkeypatch.chdir(tmp_path)
    engine = WholeEngine()
    engine.can_replace_all = has_restore
    async with LocalCluster(tmp_path, disable_auth=False, password=PASSWORD) as cluster:
        leader, *others = await cluster.roles()
        revision = await fill(leader)
        with pytest.raises(SettingsError) as refusal:
            await LocalNode(replace(leader.settings, **ENGINE), [engine]).start()
        title, page = re.search(r'"(.+)" in (docs/\S+\.md)', str(refusal.value)).groups()
        section = section_of(ROOT / page, title)
        assert "(cluster.md#back-to-standalone)" in section
        first = section_of(PAGE.with_name("cluster.md"), "Back to standalone")
        remove = re.search(r"(?m)^(cluster remove) ", first)[1]
        lines = [f"vaylix-client {remove} {node.name}" for node in others]
        lines += re.findall(r"(?m)^vaylix .*", first.replace("/var/lib/vaylix", "DIR"))
        steps = " ".join(f"`{line}`" for line in lines) + numbered_steps(section)
        if not has_restore:
            # An import gets its revisions from the engine, and this one does not use its clock.
            revision = 0
            variant = re.search(r"use `(.*?)` in step 2, and `(.*?)` in step 4", section)
            steps = steps.replace("backup > dump.json", variant[1])
            steps = steps.replace("restore < dump.json", variant[2])
        operator = Operator(leader, engine)
        try:
            await operator.follow(steps)
        finally:
            await operator.node.stop()
    await check_further_server(tmp_path / "further", engine, revision)


async def test_the_guide_has_the_steps_from_a_server_to_an_engine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    section = section_of(PAGE, "From one server")
    engine, (port,) = WholeEngine(), free_ports(1)
    node = LocalNode(Settings(port=port, data_dir=tmp_path / "data", password=PASSWORD), ())
    operator = Operator(node, engine)
    try:
        await node.start()
        revision = await fill(node)
        await operator.follow(numbered_steps(section))
    finally:
        await operator.node.stop()
    await check_further_server(tmp_path / "further", engine, revision)
