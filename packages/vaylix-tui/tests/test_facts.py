"""Confirmations, permissions, history and formatting."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from vaylix_client.contexts import reads_only
from vaylix_protocol.grammar import COMMANDS, command_phrase, parse_command
from vaylix_server.access import Permission
from vaylix_tui.facts.danger import consent_for
from vaylix_tui.facts.effects import effects
from vaylix_tui.facts.history import SAMPLES_MAX, History
from vaylix_tui.facts.journal import LINES_MAX, Journal
from vaylix_tui.facts.listings import compare, shown_value
from vaylix_tui.facts.rights import Rights
from vaylix_tui.facts.text import Grade, bars, duration, fit, in_ascii, join_names, number, size
from vaylix_tui.testing import cluster, node

OPERANDS = {"seconds": "1", "delta": "1", "cursor": "0", "id": "1", "logical-dump-json": "{}"}


def consent(line, *, is_critical=False):
    """Return what has to be typed: nothing, `y`, or a word."""
    command = parse_command(line)
    found = consent_for(
        command,
        reads_only=reads_only(command),
        node="node-2",
        context="prod",
        is_critical=is_critical,
    )
    return (found.word or "y") if found.is_needed else ""


@pytest.mark.parametrize(
    ("line", "typed"),
    [
        ("get k", ""),
        ("show audit", ""),
        ("backup verify from a.json", ""),
        ("maintenance off", "y"),
        ("backup to a.json", "y"),
        ("grant role support to tim", "y"),
        ("set k v nx", "y"),
        ("set k v", "k"),
        ("del k", "k"),
        ("del k l", "prod"),
        ('del " k"', "prod"),
        ("drop user tim", "tim"),
        ("maintenance on", "node-2"),
        ("maintenance on disks", "node-2"),
        ("promote follower", "node-2"),
        ("cluster remove node-3", "node-3"),
        ("close client 12", "12"),
        ("clear", "prod"),
        ("restore from a.json", "prod"),
    ],
)
def test_each_command_has_its_level_of_confirmation(line, typed):
    assert consent(line) == typed
    proof = {"": "", "y": "y", "prod": "prod"}.get(typed, f"prod/{typed}")
    assert consent(line, is_critical=True) == proof


LINES = [
    re.sub(
        r"<([^>]*)>",
        lambda found: OPERANDS.get(found[1], found[1]),
        re.sub(r" \[[^]]*\]", "", spec.usage),
    )
    for spec in COMMANDS
    if spec.opcode is not None and spec.name not in {"auth", "multi", "exec", "discard"}
]


@pytest.mark.parametrize("line", LINES)
def test_every_command_that_changes_something_needs_confirmation(line):
    assert bool(consent(line)) is not reads_only(parse_command(line))


def test_commands_are_offered_to_those_whom_the_server_lets_run_them():
    names = {spec.name: spec.alias_of or spec.name for spec in COMMANDS}
    for line in LINES:
        command, name = parse_command(line), names[command_phrase(line)]
        assert Rights(is_read_only=True).allow_command(name) is reads_only(command), name
        for held in Permission:
            is_allowed = held == "admin" or command.spec.permission in {None, held}
            assert Rights(frozenset([held])).allow_command(name) is is_allowed, name


def test_rights_offer_what_the_user_may_do():
    rights = Rights.of({"permissions": "read,metrics"}, is_read_only=False)
    assert rights.allow("read")
    assert not rights.allow("admin")
    assert Rights.of({"permissions": "admin"}, is_read_only=False).allow("backup")
    assert Rights.of(None, is_read_only=False).allow("admin", changes=True)
    assert not Rights.of(None, is_read_only=True).allow("admin", changes=True)


def test_history_and_journal_are_bounded():
    history, journal = History(), Journal()
    for moment in range(SAMPLES_MAX + 1):
        history.add(cluster(node("node-1"), node("node-2")))
        journal.note(moment, Grade.NOTE, "news")
    assert len(history.requests) == len(history.behind) == SAMPLES_MAX
    assert history.requests[0] == 4812 + 212
    assert len(journal.lines) == LINES_MAX


def test_numbers_and_names_are_formatted_for_display():
    assert [number(1284913), number(None), size(999), size(1 << 20)] == [
        "1 284 913",
        "–",
        "999 bytes",
        "1.0 MiB",
    ]
    assert [duration(each) for each in (1.9, 41, 150, 7300, 200_000)] == [
        *("1.9 s", "41 s", "2 min", "2 h", "2 days"),
    ]
    assert join_names(["a", "b", "c"]) == "a, b and c"
    assert join_names(list("abcde")) == "a and 4 others"
    assert fit("abcdef", 4) == "abc…"
    assert bars([0, 4, None, 8], height=2) == ["   █", " █ █"]
    assert in_ascii("▲ ↓ 東 é") == "! v ?? ?"


@given(text=st.text())
def test_ascii_is_as_wide_as_the_original(text):
    assert in_ascii(text).isascii()
    assert len(in_ascii(text)) >= len(text)


def test_values_are_shown_by_their_kind():
    assert shown_value(b'{"a":1}') == ("JSON", ["{", '  "a": 1', "}"])
    assert shown_value(b"17") == ("text", ["17"])
    assert shown_value(b"\xff\x00")[0] == "binary"
    assert shown_value(b"ab", as_hex=True)[1][0].endswith("61 62" + " " * 44 + "ab")


def test_json_is_indented_and_otherwise_shown_as_it_is_stored():
    # Decoded, the lone surrogate could not be written to a terminal.
    value = rb'{"a":1.10, "a":[1e400,"\ud800,:\"",{ }]}'
    assert shown_value(value)[1] == [
        "{",
        '  "a": 1.10,',
        '  "a": [',
        "    1e400,",
        r'    "\ud800,:\"",',
        "    { }",
        "  ]",
        "}",
    ]


def test_a_text_that_is_cut_within_a_character_is_not_binary():
    assert shown_value("xéé".encode(), bytes_max=4) == ("text", ["xé"])
    assert shown_value("xéé".encode()[:4])[0] == "binary"


def test_only_what_should_be_equal_counts_as_different():
    infos = [
        {"persistence.wal_sync_policy": "sync", "metrics.a": "1", "server.version": "0.10.0"},
        {"persistence.wal_sync_policy": "flush", "metrics.a": "2", "server.version": "0.10.0"},
    ]
    found = compare(infos)
    assert found[0] == ("persistence.wal_sync_policy", ("sync", "flush"), True)
    assert [differs for *_, differs in found] == [True, False, False]


@pytest.mark.parametrize(
    ("values", "differs"),
    [
        (["a", "a", None], False),
        (["a", "b", None], True),
        (["#0000000a/00000001", "#0000000b/00000001"], True),
        (["#0000000a/00000001", "#0000000b/00000002", "hidden"], False),
        (["#0000000a/00000001", "none"], True),
        (["hidden", "none"], True),
    ],
)
def test_an_older_node_and_a_new_cluster_secret_are_no_difference(values, differs):
    infos = [{"server.version": "1"} | ({"runtime.x": value} if value else {}) for value in values]
    assert any(marked for *_, marked in compare(infos)) is differs


@pytest.mark.parametrize("line", LINES)
def test_every_destructive_command_says_what_it_does(line):
    command = parse_command(line)
    said = effects(command, cluster(node("node-1")), name="prod", node="node-1")
    assert bool(said) is not reads_only(command)
    assert consent(line) == "y" or said != ["This changes prod."]
