"""The directory of an engine's server lacks the present keys, and so do its copies."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_server import StartupError
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory

WARNING = "are in the database of --data-engine in-memory"
ON_ENGINE = Settings(disable_auth=True, data_engine="in-memory", data_engine_url="-")
STANDALONE = Settings(disable_auth=True)
COPY = "storage copy --data-dir {} --target-dir {}"
RESTORE = "pitr restore --source-dir {} --target-dir {} --to-sequence 1"


def run(line, *paths):
    result = CliRunner().invoke(root_command(), line.format(*paths).split())
    assert result.exit_code == 0, result.output
    return result


async def start(directory, settings):
    """Run a server once, and return its log."""
    async with serve_in_memory(directory, settings, extra_plugins=[MemoryEngine()]) as server:
        return server.output.getvalue()


async def test_each_tool_warns_and_keeps_its_results(tmp_path):
    await start(tmp_path, ON_ENGINE)
    data = tmp_path / "data"
    lines = [
        *(f"storage {tool} --data-dir {{}}" for tool in ("verify", "repair", "migrate", "dump")),
        "pitr inspect --data-dir {} --output json",
        f"{RESTORE} --dry-run",
    ]
    warned = [run(line, data, tmp_path / "target") for line in lines]
    (data / "data-engine").unlink()
    for line, result in zip(lines, warned, strict=True):
        plain = run(line, data, tmp_path / "target")
        assert (WARNING in result.stderr, WARNING in plain.stderr) == (True, False), line
        assert result.stdout == plain.stdout


@pytest.mark.medium
@pytest.mark.parametrize("tool", [COPY, RESTORE])
async def test_a_copy_starts_without_the_engine_only_once_its_marker_is_deleted(tmp_path, tool):
    first, second, third = (tmp_path / name / "data" for name in "abc")
    await start(first.parent, ON_ENGINE)
    for source, target in ((first, second), (second, third)):
        target.parent.mkdir()
        assert WARNING in run(tool, source, target).stderr
    assert "no file of Vaylix" not in run("storage verify --data-dir {}", third).stderr
    await start(second.parent, ON_ENGINE)
    await refused_until_deleted(third / "data-engine")


async def refused_until_deleted(marker):
    for _ in range(2):
        with pytest.raises(StartupError, match=f"delete {marker}"):
            await start(marker.parents[1], STANDALONE)
    marker.unlink()
    await start(marker.parents[1], STANDALONE)


@pytest.mark.medium
async def test_a_directory_with_keys_of_its_own_refuses_a_start_without_its_engine(tmp_path):
    async with serve_in_memory(tmp_path, STANDALONE) as server:
        assert await (await server.handshake()).ask(vtp.Set(b"own", b"1")) == vtp.Ok()
    await start(tmp_path, ON_ENGINE)
    await refused_until_deleted(tmp_path / "data/data-engine")


@pytest.mark.medium
async def test_the_marker_in_a_copy_of_an_earlier_release_refuses_the_start_too(tmp_path):
    await start(tmp_path, STANDALONE)
    (tmp_path / "data/data-engine-origin").write_text("in-memory\n")
    assert WARNING in run("storage verify --data-dir {}", tmp_path / "data").stderr
    await refused_until_deleted(tmp_path / "data/data-engine-origin")


@pytest.mark.medium
async def test_a_copy_does_not_serve_the_users_from_before_they_were_shared(tmp_path):
    await start(tmp_path / "a", replace(ON_ENGINE, disable_auth=False, share_users=True))
    (tmp_path / "b").mkdir()
    run(COPY, tmp_path / "a/data", tmp_path / "b/data")
    (tmp_path / "b/data/data-engine").unlink()
    await refused_until_deleted(tmp_path / "b/data/shared-users")
