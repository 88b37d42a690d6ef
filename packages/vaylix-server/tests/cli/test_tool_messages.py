"""What the tools say is true, and can be followed."""

from __future__ import annotations

import json
import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

import vaylix_protocol as vtp
from vaylix_server.cli.command import root_command
from vaylix_server.testing import serve_in_memory

ROOT = root_command()
TOOLS = [
    (f"{name} {action}", command)
    for name, group in ROOT.commands.items()
    if isinstance(group, click.Group) and name not in {"config", "plugins"}
    for action, command in group.commands.items()
]


def run(line: str) -> Result:
    return CliRunner().invoke(ROOT, line.split())


async def test_migrate_counts_no_keys_in_a_current_directory(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        await (await server.login()).ask(vtp.Set(b"k", b"v"))
    line = f"storage migrate --data-dir {tmp_path / 'data'}"
    assert run(line).output.splitlines()[-1] == "current: nothing to convert"
    migration = json.loads(run(f"{line} --output json").output)["migration"]
    assert (migration["outcome"], migration["key_count"]) == ("current", None)


@pytest.mark.medium
@pytest.mark.parametrize(("tool", "command"), TOOLS, ids=[name for name, _ in TOOLS])
async def test_a_tool_recommends_only_flags_that_it_has(
    tmp_path: Path, tool: str, command: click.Command
) -> None:
    own = {flag for param in command.params for flag in param.opts}
    data = tmp_path / "data"

    def check(directory: Path) -> None:
        values = {"--data-dir": directory, "--source-dir": directory, "--to-sequence": 1}
        values["--target-dir"] = tmp_path / "target"
        flags = " ".join(f"{flag}={value}" for flag, value in values.items() if flag in own)
        # A whole command in backticks has its own flags.
        said = re.sub(r"`vaylix [^`]*`", "", run(f"{tool} {flags}").output)
        assert set(re.findall(r"--[a-z][a-z-]+", said)) <= {*own, "--help"}, said

    async with serve_in_memory(tmp_path):
        check(data)
    check(tmp_path / "missing")
    check(tmp_path)
    (data / "storage.key").write_text("no key", encoding="utf-8")
    check(data)
