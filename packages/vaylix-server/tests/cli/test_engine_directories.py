"""The offline tools say that the directory of an engine's server lacks the present keys."""

import pytest
from click.testing import CliRunner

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
async def test_a_new_directory_warns_in_tools_and_at_its_first_start(tmp_path, tool):
    first, second, third = (tmp_path / name / "data" for name in "abc")
    await start(first.parent, ON_ENGINE)
    for source, target in ((first, second), (second, third)):
        target.parent.mkdir()
        assert WARNING in run(tool, source, target).stderr
    assert "no file of Vaylix" not in run("storage verify --data-dir {}", third).stderr
    assert WARNING in await start(third.parent, STANDALONE)
    assert WARNING not in await start(third.parent, STANDALONE)
    assert WARNING not in await start(second.parent, ON_ENGINE)
