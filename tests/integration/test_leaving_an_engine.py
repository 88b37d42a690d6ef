"""The refusal of a start without the engine has steps that keep the present keys."""

import asyncio
import re
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from vaylix_client.shell import main
from vaylix_server import Settings, StartupError
from vaylix_server.app.server import compose
from vaylix_server.testing import MemoryEngine, free_ports


@pytest.mark.medium
async def test_the_steps_of_the_refusal_replace_the_older_keys(tmp_path, monkeypatch):
    async def serve(settings, *lines):
        async with compose(settings, extra_plugins=[engine]):
            for line in lines:
                words = ["--port", str(settings.port), *line.split()]
                done = await asyncio.to_thread(CliRunner().invoke, main, words)
                assert done.exit_code == 0, done.output
        return done.stdout

    monkeypatch.chdir(tmp_path)
    engine, alone = MemoryEngine(), Settings(data_dir=tmp_path / "data", port=free_ports(1)[0])
    on_engine = replace(alone, data_engine="in-memory", data_engine_url="-")
    await serve(alone, "mset price old deleted old")
    await serve(on_engine, "set price new")
    with pytest.raises(StartupError) as refusal:
        await serve(alone)
    export, *replacing = re.findall(r"`vaylix-client (.*?)`", str(refusal.value))
    await serve(on_engine, export)
    marker = Path(re.search(r"delete (\S+),", str(refusal.value))[1])
    await asyncio.to_thread(marker.unlink)
    assert (await serve(alone, *replacing, "list")).strip() == "price=new"
