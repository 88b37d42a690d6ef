"""Each offline tool works where the server runs: on a volume whose parent is read-only."""

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest

import vaylix_protocol as vtp
from support.backup_site import Site
from support.local_cluster import LocalCluster
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

FORMAT_3 = Path(__file__).parents[2] / "packages/vaylix-storage/tests/data/format3"
# What the volume holds at first, and the arguments with which the tool works on it.
TOOLS = {
    "audit tail": ("data", "--data-dir={volume}"),
    "audit verify": ("data", "--data-dir={volume}"),
    "backup restore": ("empty", "--target-dir={volume} --backup-url={url} --backup-key-file={key}"),
    "cluster recover": ("member", "--data-dir={volume} --yes --standalone"),
    "keys rewrap": ("data", "--data-dir={volume}"),
    "keys rotate": ("data", "--data-dir={volume} --no-wal-archive"),
    "keys status": ("data", "--data-dir={volume}"),
    "pitr inspect": ("data", "--data-dir={volume}"),
    "pitr restore": ("empty", "--source-dir={source} --target-dir={volume} --to-sequence={last}"),
    "storage copy": ("empty", "--data-dir={source} --target-dir={volume}"),
    "storage dump": ("data", "--data-dir={volume}"),
    "storage migrate": ("format 3", "--data-dir={volume}"),
    "storage repair": ("damaged", "--data-dir={volume} --yes"),
    "storage verify": ("data", "--data-dir={volume}"),
}
# One process runs all command lines, since each start of Python takes half a second.
RUN_ALL = """
import json, sys
from click.testing import CliRunner
from vaylix_server.cli.command import root_command
results = [CliRunner().invoke(root_command(), line) for line in json.load(sys.stdin)]
json.dump([(result.exit_code, result.output) for result in results], sys.stdout)
"""


def test_the_table_has_each_tool_that_takes_a_data_directory() -> None:
    groups = [group for group in root_command().commands.values() if isinstance(group, click.Group)]
    tools = {
        f"{group.name} {name}"
        for group in groups
        for name, command in group.commands.items()
        for parameter in command.params
        if {"--data-dir", "--source-dir", "--target-dir"}.intersection(parameter.opts)
    }
    assert tools == TOOLS.keys()


async def prepare(path: Path, site: Site) -> dict[str, Path]:
    """Return a directory for each kind of content in `TOOLS`."""
    async with site.server("source") as client:
        await site.write(client, b"kept")
        assert await client.ask(vtp.Save()) == vtp.Ok()
    async with LocalCluster(path / "cluster", count=1) as cluster:
        (node,) = await cluster.roles()
        assert await node.ask(vtp.Set(b"k", b"kept")) == vtp.Ok()
    source, damaged, empty = path / "source/data", path / "damaged", path / "empty"
    shutil.copytree(source, damaged)
    for snapshot in (damaged / "snapshots").iterdir():
        snapshot.write_bytes(snapshot.read_bytes()[:-1])
    (empty / "lost+found").mkdir(parents=True)
    (empty / ".gitkeep").touch()
    return {
        "data": source,
        "damaged": damaged,
        "empty": empty,
        "member": path / "cluster/n1",
        "format 3": FORMAT_3 / "b_snapshot_and_wal",
    }


def run_in_container(parent: Path, volumes: list[Path], lines: list[list[str]]) -> list:
    """Return exit code and output of each line. Only this one process sees the mounts.

    Each volume is bound to itself, so that its files can be read afterwards.
    """
    if shutil.which("unshare") is None:
        pytest.skip("unshare is missing: apt-get install -y util-linux")
    steps = [("mount", "--bind", path, path) for path in (parent, *volumes)]
    steps += [("mount", "-o", "remount,bind,ro", parent), ("echo", "mounted")]
    steps += [("exec", sys.executable, "-c", RUN_ALL)]
    script = " && ".join(shlex.join(map(str, step)) for step in steps)
    done = subprocess.run(
        ["unshare", "--map-root-user", "--mount", "sh", "-c", script],
        input=json.dumps(lines),
        capture_output=True,
        text=True,
        check=False,
    )
    if not done.stdout.startswith("mounted\n"):
        pytest.skip(f"no file system can be mounted here: {done.stderr}")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.removeprefix("mounted\n"))


@pytest.mark.long
async def test_each_tool_works_on_a_volume_in_a_read_only_parent(tmp_path: Path) -> None:
    """Each tool gets two volumes, of which one has another volume at `wal/`."""
    site, parent = Site(tmp_path), tmp_path / "lib"
    contents = await prepare(tmp_path, site)
    (closed,) = (contents["data"] / "wal").glob("closed-*.wal")
    fields = {"source": contents["data"], "url": site.store, "key": site.key}
    fields["last"] = closed.stem.rpartition("-")[2]
    volumes, log_volumes, lines = {}, [], []
    for tool, (content, arguments) in TOOLS.items():
        for name in ("one", "two"):
            volume = parent / f"{tool.replace(' ', '-')}-{name}"
            shutil.copytree(contents[content], volume)
            volumes[volume] = content
            words = [word.format(volume=volume, **fields) for word in arguments.split()]
            lines.append([*tool.split(), *words])
            lines.append(["storage", "verify", f"--data-dir={volume}"])
        (volume / "wal/lost+found").mkdir(parents=True)
        log_volumes.append(volume / "wal")

    results = run_in_container(parent, [*volumes, *log_volumes], lines)

    for line, (exit_code, output) in zip(lines, results, strict=True):
        assert exit_code == 0, (line, output)
    assert set(parent.iterdir()) == volumes.keys()
    for volume, content in volumes.items():
        if content in {"empty", "damaged"}:
            (tmp_path / volume.name).mkdir()
            volume.rename(tmp_path / volume.name / "data")
            async with serve_in_memory(tmp_path / volume.name, Settings(disable_auth=True)) as new:
                assert await (await new.handshake()).ask(vtp.Get(b"k")) == vtp.Value(b"kept")
