"""docs/reference/redis-commands.md says what the code does."""

import re
from pathlib import Path

from vaylix_resp._commands._table import COMMANDS
from vaylix_resp._keyless._table import KEYLESS_COMMANDS
from vaylix_resp._scripts import cache, messages

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/redis-commands.md"
MANUAL = PAGE.read_text(encoding="utf-8")


def test_the_table_of_commands_has_each_command_once():
    section = MANUAL.partition("## Commands")[2].partition("\n## ")[0]
    listed = re.findall(rb"`([A-Z_]+)`", section.encode())
    assert sorted(listed) == sorted([*COMMANDS, *KEYLESS_COMMANDS])


def test_the_limits_of_scripts_are_those_of_the_code():
    for text in (
        f"{messages.SECONDS_MAX:g} s, {messages.MEMORY_BYTES_MAX >> 20} MiB of memory",
        f"reply of {messages.REPLY_BYTES_MAX >> 20} MiB, {messages.TOKENS_MAX:_} elements",
        f"{cache.SCRIPTS_MAX:_} scripts or {cache.BYTES_MAX >> 20} MiB",
    ):
        assert text.replace("_", " ") in MANUAL
