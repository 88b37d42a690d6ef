"""The table of limits has the defaults and the flags of the server and its ports."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import pytest

import vaylix_consul
import vaylix_resp
from vaylix_server.settings import Settings, flag_of
from vaylix_server.settings.limits import Limits

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/limits.md"
PROTOCOLS = [*vaylix_resp.vaylix_wire_protocols(), *vaylix_consul.vaylix_wire_protocols()]
NAMES = {flag_of(setting.name): setting.name for setting in dataclasses.fields(Settings)}
UNITS = {"KiB": 1024, "MiB": 1024**2, "s": 1, None: 1}


def rows() -> dict[str, tuple[list[str], list[str]]]:
    """Return the defaults and the flags of each row, by the setting of its first flag."""
    table = re.findall(r"^\| (.*) \|$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    found = {}
    for line in table[2:]:
        _, *defaults, flags, _ = line.split(" | ")
        named = re.findall(r"`(--[a-z-]+)`", flags)
        found[NAMES[named[0]]] = (defaults, named)
    return found


def number(cell: str) -> float | None:
    if cell.startswith("none"):
        return None
    found = re.match(r"([\d.]+(?: \d{3})?)(?: (KiB|MiB|s))?(,|$)", cell)
    assert found, cell
    return float(found[1].replace(" ", "")) * UNITS[found[2]]


def test_the_table_has_the_flag_of_every_limit() -> None:
    listed = {flag for _, flags in rows().values() for flag in flags}
    limits = {flag_of(setting.name) for setting in dataclasses.fields(Limits)}
    assert limits | {flag for flag in NAMES if flag.startswith("--max-")} <= listed


@pytest.mark.parametrize("name", rows())
def test_a_row_has_the_default_and_the_flag_of_each_port(name: str) -> None:
    (own, *others), flags = rows()[name]
    default = getattr(Settings(), name)
    assert number(own) == (default / 1000 if name.endswith("_ms") else default)
    for protocol, cell in zip(PROTOCOLS, others, strict=True):
        if name == "replication_ack_timeout_ms":
            assert number(cell) == protocol.reply_timeout_seconds
        elif cell not in ("the same", "does not apply"):
            assert number(cell) == protocol.default_limits.get(name, default)
    with_own_flag = [protocol.name for protocol in PROTOCOLS if name in protocol.default_limits]
    assert [flag for flag in flags if flag not in NAMES] == [
        f"--{protocol}{flag_of(name)[1:]}" for protocol in with_own_flag
    ]
