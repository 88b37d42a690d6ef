"""Users' text in lines of output."""

import io
import json
import sys
import unicodedata
from itertools import product

import pytest

from vaylix_protocol import Del, Entries, ErrorReply, ExecResults, ScanPage
from vaylix_protocol.grammar import escape_controls, format_reply, parse_typed_line
from vaylix_protocol.internal import filter_stderr, listed_name, progress_stream, quote, say

BIDI = {"LRE", "RLE", "PDF", "LRO", "RLO", "LRI", "RLI", "FSI", "PDI"}
CHARACTERS = list(map(chr, range(0x10000)))
CONTROLS = [
    each
    for each in CHARACTERS
    if unicodedata.category(each) in {"Cc", "Zl", "Zp", "Cs"}
    or unicodedata.bidirectional(each) in BIDI
    or each in "\u061c\u200e\u200f"
]
PARTS = ("", '"', "\\", "n", "\n", "\r", "u000d", " ")
NAMES = {"".join(parts) for parts in product(PARTS, repeat=4)}


def test_controls_separators_and_surrogates_are_escaped_as_in_json_and_nothing_else_is():
    assert [each for each in CHARACTERS if escape_controls(each) != each] == CONTROLS
    for each in CONTROLS:
        assert escape_controls(each).isprintable()
        assert json.loads(f'"{escape_controls(each)}"') == each


def test_a_quoted_text_is_read_back_exactly_as_an_operand_and_as_json():
    texts = [*NAMES, *(each for each in CONTROLS if unicodedata.category(each) != "Cs"), "é#'"]
    line = "del " + " ".join(map(quote, texts))
    assert line.isprintable()
    assert parse_typed_line(line) == Del(tuple(text.encode() for text in texts))
    assert [json.loads(quote(text)) for text in texts] == texts


def test_no_two_names_are_listed_alike():
    names = NAMES | set(map(quote, NAMES))
    assert len(set(map(listed_name, names))) == len(names)


@pytest.mark.parametrize("name", ["", "a b", r"CORP\nancy", '"a"', "é\u00a0👩\u200d💻"])
def test_an_ordinary_name_is_listed_as_it_is(name):
    assert listed_name(name) == name


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (ScanPage(0, (b"a\nb", rb"a\nb")), r'cursor=0, keys=["a\nb", a\nb]'),
        (Entries(((b"a\nb", b"\x1b"),)), r'"a\nb"=\u001b'),
        (ExecResults((Entries(((b"a", b"1\n2"),)),)), r"a=1\n2"),
        (ErrorReply("ENG-015", "Name", "key 'a\nOK'"), r"ERROR [ENG-015] Name: key 'a\nOK'"),
    ],
)
def test_a_listing_or_an_error_is_one_line(reply, text):
    assert format_reply(reply) == text


def test_only_a_progress_bar_gets_control_characters_to_standard_error(monkeypatch):
    monkeypatch.setattr(sys, "stderr", stream := io.StringIO())
    filter_stderr()
    say("a\nb", "c")
    sys.stderr.write("Traceback\n\x1b\r\u202e\n")
    progress_stream().write("\r")
    assert stream.getvalue() == "a\\nb\nc\nTraceback\n\\u001b\\r\\u202e\n\r"
