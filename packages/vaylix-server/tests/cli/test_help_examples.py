"""The examples in `--help` of the recovery tools run as they are printed."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster
from vaylix_server.cli.command import root_command
from vaylix_server.cli.tools import _common

pytestmark = pytest.mark.medium

FORMAT_3 = Path(__file__).parents[3] / "vaylix-storage/tests/data/format3/c_users_roles"
CONFIG = 'data-dir = "data"\nbackup-url = "backup"\nbackup-key-file = "backup.key"\n'
# What an example prints, by the first of these entries whose words it has.
OUTPUTS = {
    "backup list": "n1",
    "backup verify": "files are intact",
    "backup restore --to-time": "keys=2",
    "backup restore": "keys=1",
    "backup export": '{"key":"app/mode","value":"fast"}',
    "backup history --values": 'value="fast"',
    "backup history": " deleted; ",
    "pitr inspect": "window: 0 to 10",
    "pitr restore --dry-run": "would restore up to entry 1000 ",
    "pitr restore": "restored up to entry 10",
    "storage verify json": '"state":"clean"',
    "storage verify": "state=clean",
    "storage repair": "state=clean",
    "storage copy": "state=clean",
    "storage migrate": "migrated: 1 keys",
    "storage dump": "app/mode",
    "cluster recover --standalone": "is a standalone server now",
    "cluster recover --yes": "is a single-node cluster now",
    "cluster recover": "nothing was changed",
}


async def prepare_files(site, tmp_path, monkeypatch) -> None:
    """Enter a directory with the files of a stopped node that had `app/mode` an hour ago."""
    site.store = tmp_path / "backup"
    site.store.mkdir()
    paths = {"backup_url": str(site.store), "wal_archive_dir": tmp_path / "archive"}
    async with LocalCluster(tmp_path, 1, **site.settings | paths) as cluster:
        site.running, *_ = await cluster.roles()
        client = site.running.client
        await site.uploaded(0)
        await client.ask_all([vtp.Set(b"other", b"v")] * 1000)
        written_ms = await site.write(client, b"fast", key=b"app/mode")
        await client.ask(vtp.Del((b"app/mode",)))
        await site.write(client, b"v", key=b"other")
    monkeypatch.setattr(_common, "now_ms", lambda: written_ms + 3_600_000)
    monkeypatch.chdir(tmp_path)
    shutil.move("n1", "data")
    shutil.copytree(FORMAT_3, "data-0.9")
    (tmp_path / "vaylix.toml").write_text(CONFIG, encoding="utf-8")


def run(*words: str) -> str:
    result = CliRunner().invoke(root_command(), words, catch_exceptions=False)
    assert result.exit_code == 0, (words, result.output)
    return result.output


def commands():
    for tool in ("backup", "pitr", "storage", "cluster"):
        yield [tool]
        yield from ([tool, action] for action in root_command().commands[tool].commands)


async def test_each_help_has_examples_that_work(site, tmp_path, monkeypatch) -> None:
    await prepare_files(site, tmp_path, monkeypatch)
    for command in commands():
        lines = run(*command, "--help").partition("Examples:\n")[2].splitlines()
        assert lines, command
        for line in lines:
            program, *words = shlex.split(line, comments=True)
            assert [program, *words[: len(command)]] == ["vaylix", *command]
            expected = next(text for key, text in OUTPUTS.items() if {*key.split()} <= {*words})
            assert expected in run(*words), line
            if "--target-dir" in words and "--dry-run" not in words:
                shutil.rmtree(words[words.index("--target-dir") + 1])
