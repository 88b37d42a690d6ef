"""What the README and the page of commands show is what happens."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.manual import example
from support.resp_process import program
from vaylix_protocol.grammar import COMMANDS, command_phrase
from vaylix_server.interfaces import Progress
from vaylix_server.testing import ServerProcess, free_ports

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
COMMANDS_PAGE = (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
PROMPT = "vaylix> "


def steps_of(page: str) -> list[tuple[str, list[str]]]:
    """Return the commands that a page shows at the prompt, each with the lines it prints."""
    steps: list[tuple[str, list[str]]] = []
    for section in re.split(r"^## ", page, flags=re.MULTILINE):
        for block in re.findall(r"```console\n(.*?)```", section, re.DOTALL):
            for line in block.splitlines():
                if line.startswith(PROMPT):
                    steps.append((line.removeprefix(PROMPT), []))
                elif PROMPT in block and not line.startswith("$"):
                    steps[-1][1].append(line)
    return steps


def typed(steps: list[tuple[str, list[str]]], home: Path) -> list[str]:
    """Return what the shell prints when these commands are piped into it."""
    with ServerProcess(home / "data") as server:
        host, port = server.address
        finished = subprocess.run(
            [Path(sys.executable).parent / "vaylix-client", "--host", host, "--port", str(port)],
            input="".join(f"{command}\n" for command, _ in steps),
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        )
    printed = [line for line in finished.stdout.splitlines() if not line.startswith("[INFO]")]
    # The first line answers the AUTH that the client sends by itself.
    assert printed[0] == "OK"
    return printed[1:]


@pytest.mark.medium
def test_the_tour_prints_what_it_promises(tmp_path: Path) -> None:
    steps = steps_of(README)
    assert len(steps) >= 4
    assert typed(steps, tmp_path) == [line for _, lines in steps for line in lines]


@pytest.mark.medium
def test_the_examples_of_the_commands_print_what_they_promise(tmp_path: Path) -> None:
    steps = steps_of(COMMANDS_PAGE)
    promised = "\n".join(line for _, lines in steps for line in lines)
    beginning, *parts = promised.split("...")
    rest = "\n".join(typed(steps, tmp_path))
    assert rest[: len(beginning)] == beginning
    for part in parts:
        _, found, rest = rest.partition(part)
        assert found == part


def test_every_command_has_an_example() -> None:
    shown = {command_phrase(command) for command, _ in steps_of(COMMANDS_PAGE)}
    assert {spec.name for spec in COMMANDS if spec.alias_of is None} <= shown


def test_the_plugin_waits_for_its_node() -> None:
    exec(example("README.md", "AckMode").text, names := {})
    (mode,) = names["vaylix_ack_modes"]()
    assert f"`--write-ack-mode {mode.name}`" in README
    assert mode.acknowledged(Progress(own_id="n1", match={"n1": 9, "n3": 4}, commit=9)) == 4


@pytest.mark.medium
def test_redis_cli_prints_what_the_readme_promises(tmp_path: Path) -> None:
    cli = program("valkey-cli", "redis-cli")
    (port,) = free_ports(1)
    page = README.replace("6379", str(port)).replace(":8500", ":0")
    (listen,) = re.findall(r"-s serve -- (--listen .+)", page)
    steps = re.findall(r"^\$ redis-cli (.*)\n(.*\n)", page, re.MULTILINE)
    assert steps
    with ServerProcess(tmp_path / "data", *listen.split()):
        for arguments, promised in steps:
            # As on a terminal.
            command = [cli, "--no-raw", *arguments.split()]
            assert subprocess.check_output(command, text=True, timeout=60) == promised


@pytest.mark.parametrize("name", ["serve", "tests", "cluster"])
def test_the_commands_are_sessions_of_the_noxfile(name: str) -> None:
    assert f"python3 noxfile.py -s {name}" in README
    noxfile = (ROOT / "noxfile.py").read_text(encoding="utf-8")
    assert f"def {name}(session: nox.Session)" in noxfile


def test_the_pages_and_sections_that_the_source_names_exist() -> None:
    named = {
        found
        for path in ROOT.glob("packages/*/src/**/*.py")
        if "docs/" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
        for found in re.findall(r'(?:"([^"]+)" in )?(docs/[\w/-]+\.md)', node.value)
    }
    assert any(section for section, _ in named)
    for section, page in named:
        assert f"# {section}" in (ROOT / page).read_text(encoding="utf-8"), (section, page)
