"""The programs accept each command line of the manual, and print what its sessions show.

test_operations_recipes.py runs the recipes for operators, and test_readme.py those at the prompt.
"""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from support.manual import PAGES, blocks_of
from support.resp_process import program
from vaylix_bench.cli import main as bench
from vaylix_client.shell import main as shell
from vaylix_client.shell._operands import with_empty_value
from vaylix_client.shell._own_commands import parse_line, parse_lock, parse_transfer
from vaylix_client.shell._words import quoted
from vaylix_protocol.grammar import ROOT_WORDS, parse_typed_line
from vaylix_server.cli.command import _text_of, root_command
from vaylix_server.cli.protocol_flags import declared_choices
from vaylix_server.settings import read_configuration
from vaylix_server.testing import ServerProcess
from vaylix_tui.cli import main as console

PROGRAMS = {
    "vaylix": root_command,
    "vaylix-bench": lambda: bench,
    "vaylix-client": lambda: shell,
    "vaylix-tui": lambda: console,
}
# Valid values for what only the reader knows.
PLACEHOLDERS = {"HOST:PORT": "127.0.0.1:9173", "$cursor": "reset"}
HERE_DOCUMENT = re.compile(r"(?ms)<<END\n(.*?)^END$")


def script_of(block):
    """Return the commands of a block for a system's shell, without prompts and output."""
    return (
        block.text if block.language == "sh" else "".join(re.findall(r"(?m)^\$ (.*\n)", block.text))
    )


def commands_in(script):
    """Yield the words of each call of our programs, also in `sh -c` and behind `--`."""
    script = re.sub(r"(?m)(^| )# .*|\\\n", "", HERE_DOCUMENT.sub("", script))
    lexer = shlex.shlex(f"{script}\n", posix=True, punctuation_chars="();<>|&\n")
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = " ", True, ""
    words = []
    for word in lexer:
        if word.strip("();<>|&\n"):
            words.append(PLACEHOLDERS.get(word, word))
            continue
        for before, part in zip(["--", *words], range(len(words)), strict=False):
            if before == "--" and Path(words[part]).name in PROGRAMS:
                yield [Path(words[part]).name, *words[part + 1 :]]
            elif before == "-c" and words[part - 2] == "sh":
                yield from commands_in(words[part])
        # The next word names a file.
        words = [">"] if word in "<>" else []


def lines_at_the_prompt(block):
    """Return the lines of a block that are typed or piped into `vaylix-client`."""
    if block.language == "text" and block.text.split()[0].lower() in ROOT_WORDS:
        return block.text.splitlines()
    return "".join(HERE_DOCUMENT.findall(block.text)).splitlines()


def parse_at_the_prompt(line):
    return parse_line(line, may_watch=True) or parse_typed_line(line)


def parse_words(words, value_file):
    """Parse the command behind the flags of `vaylix-client`."""
    if words[0] == "lock":
        return parse_lock(words[1:])
    if words == ("restore",):
        words = (*words, "{}")
    line = quoted(with_empty_value(words) if value_file else words)
    return parse_transfer(words) or parse_at_the_prompt(line)


def parse(command, words, parent=None):
    """Parse the arguments of a program and of its subcommands, and run nothing."""
    context = command.make_context(command.name, list(words), parent)
    given = context.params
    if command is shell and given["words"]:
        parse_words(given["words"], given["value_file"])
    elif command.name == "vaylix":
        texts = {name: _text_of(value) for name, value in given.items() if value}
        # The files of the page do not exist here.
        for secret in ("password", "replication_password"):
            if texts.pop(f"{secret}_file", None):
                texts[secret] = "from the file"
        if not texts.keys() & {"config", "data_engine_url_file"}:
            read_configuration(texts, {}, declared=declared_choices)
    if isinstance(command, click.Group) and (rest := [*context._protected_args, *context.args]):
        _, subcommand, rest = command.resolve_command(context, rest)
        parse(subcommand, rest, context)


@pytest.mark.medium
def test_each_command_line_is_accepted_by_its_program():
    blocks = [block for page in PAGES for block in blocks_of(page, "sh", "console", "text")]
    lines = [(block, words) for block in blocks for words in commands_in(script_of(block))]
    assert {name for _, (name, *_) in lines} == PROGRAMS.keys()
    assert len(lines) > 100
    refused = []
    for block, (name, *words) in lines:
        try:
            parse(PROGRAMS[name](), words)
        except Exception as error:  # noqa: BLE001 - to name all pages at once
            refused.append(f"{block}: {name} {shlex.join(words)}: {error!r}")
    assert not refused, "\n".join(refused)


def test_each_line_at_the_prompt_is_accepted_by_the_shell():
    blocks = [block for page in PAGES for block in blocks_of(page, "sh", "text")]
    lines = [line for block in blocks for line in lines_at_the_prompt(block)]
    assert len(lines) > 20
    assert all(map(parse_at_the_prompt, lines))


def steps_of(page, name):
    """Return the arguments that a page gives to a program, each with the output behind them."""
    text = "".join(block.text for block in blocks_of(page, "console", "text"))
    steps = re.findall(rf"(?m)^\$ {name} (.*)\n(.*\n)", text)
    assert steps
    return [(shlex.split(arguments), output) for arguments, output in steps]


def output_of(*command):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(command, text=True, check=False, **pipes).stdout


@pytest.mark.medium
def test_the_shell_prints_what_the_sessions_show(tmp_path):
    # The second page fails to count the value that the first has set.
    pages = ("packages/vaylix-server/README.md", "docs/reference/errors.md")
    with ServerProcess(tmp_path / "data") as server:
        client = (Path(sys.executable).with_name("vaylix-client"), f"--port={server.address[1]}")
        for words, shown in (step for page in pages for step in steps_of(page, "vaylix-client")):
            assert output_of(*client, *words) == shown


@pytest.mark.medium
def test_redis_cli_prints_what_the_guide_shows(tmp_path):
    # As on a terminal, but without the warning about a password among the arguments.
    cli = (program("valkey-cli", "redis-cli"), "--no-raw", "--no-auth-warning")
    with ServerProcess(tmp_path / "data", "--listen=resp=127.0.0.1:0") as server:
        port = str(server.address_of("resp")[1])
        for words, shown in steps_of("docs/guide/redis.md", "redis-cli"):
            assert output_of(*cli, *(word.replace("6379", port) for word in words)) == shown
