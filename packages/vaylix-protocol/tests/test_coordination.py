"""READ, READ PREFIX, WAIT, ATOMIC and ADD: their bytes, their bounds and their text."""

from __future__ import annotations

import json
from struct import pack

import pytest
from hypothesis import given

import vaylix_protocol as vtp
from vaylix_protocol import Item, OutputMode, format_reply
from vaylix_protocol._reply_codec import decode_reply, encode_response, split_response
from vaylix_protocol._request_codec import decode_request, encode_request
from vaylix_protocol.grammar import suggestion
from vaylix_protocol.testing import ConnectedPair, replies

ID = bytes(16)
ITEM = Item(b"k", b"v", 7, 1500)
ABSENT = Item(b"x", None, 0, 0)
ITEM_HEX = "0001 6b 01 00000001 76 0000000000000007 00000000000005dc"
ABSENT_HEX = "0001 78 00 0000000000000000 0000000000000000"
NOW_HEX = "00000000000003e8"
GUARD = vtp.RevisionGuard(b"k", 7)

REQUESTS = [
    (vtp.Read((b"k", b"x")), "e7 0002 0001 6b 0001 78"),
    (vtp.ReadPrefix(b"p"), "e8 0001 70 00 00"),
    (vtp.ReadPrefix(b"p", b"pa", 10), "e8 0001 70 01 0002 7061 01 000a"),
    (
        vtp.Wait(1000, (vtp.Selector(b"p", vtp.Tag(7, 2), is_prefix=True),)),
        "e9 000003e8 0001 0001 70 0000000000000007 00000002 01",
    ),
    (vtp.Add(b"n", -2), "eb 0001 6e fffffffffffffffe 00"),
    (vtp.Add(b"n", 1, 1000), "eb 0001 6e 0000000000000001 01 00000000000003e8"),
    (vtp.Atomic((), ()), "ea 0000 0000 00"),
    (
        vtp.Atomic(
            (GUARD, vtp.RevisionGuard(b"k", 7, 1500), vtp.ValueGuard(b"k", b"v")),
            (vtp.Set(b"k", b"w"), vtp.ExpireMs(b"k", 1000, is_absolute=True), vtp.Add(b"n", 1)),
            vtp.Once(b"o", 1000),
        ),
        (
            "ea 0003 00 0001 6b 0000000000000007 00"
            " 00 0001 6b 0000000000000007 01 00000000000005dc 01 0001 6b 00000001 76"
            " 0003 06 0001 6b 00000001 77 0000000000 00 0001 6b 00000000000003e8 01"
            " eb 0001 6e 0000000000000001 00 01 0001 6f 00000000000003e8"
        ),
    ),
]
REPLIES = [
    (vtp.Sum(-2, None), "fffffffffffffffe 00"),
    (vtp.Sum(1, 1000), "0000000000000001 01 00000000000003e8"),
    (vtp.ExecResults((vtp.Sum(1, None),)), "00000001 09 0000000000000001 00"),
    (vtp.Items(1000, (ITEM, ABSENT)), f"{NOW_HEX} 0002 {ITEM_HEX} {ABSENT_HEX}"),
    (vtp.ItemPage(1000, (), has_more=False, tag=None), f"{NOW_HEX} 0000 00 00"),
    (
        vtp.ItemPage(1000, (ITEM,), has_more=True, tag=vtp.Tag(7, 2)),
        f"{NOW_HEX} 0001 {ITEM_HEX} 01 01 0000000000000007 00000002",
    ),
    (vtp.Changed((0, 2)), "0002 0000 0002"),
    (
        vtp.AtomicResult(1000, True, 7, (vtp.Ok(), vtp.Bool(True)), (), True),
        f"{NOW_HEX} 01 0000000000000007 0002 00 0301 0000 01",
    ),
    (
        vtp.AtomicResult(1000, False, 0, (), (ITEM,), False),
        f"{NOW_HEX} 00 0000000000000000 0000 0001 {ITEM_HEX} 00",
    ),
]


@pytest.mark.parametrize(("command", "hexadecimal"), REQUESTS)
def test_requests_have_the_documented_bytes(command, hexadecimal: str) -> None:
    body = b"\0" + ID + bytes.fromhex(hexadecimal)
    assert encode_request(ID, command, vtp.NO_METADATA) == body
    assert decode_request(body).command == command


@pytest.mark.parametrize(("reply", "hexadecimal"), REPLIES)
def test_replies_have_the_documented_bytes(reply, hexadecimal: str) -> None:
    body = ID + b"\0" + bytes.fromhex(hexadecimal)
    assert encode_response(ID, reply) == body
    assert decode_reply(*split_response(body)[1:], reply.kind) == reply


@pytest.mark.parametrize("opcode", [vtp.Opcode.ATOMIC, vtp.Opcode.CLEAR, vtp.Opcode.READ, 0xFF])
def test_atomic_holds_only_commands_on_named_keys(opcode: int) -> None:
    body = b"\0" + ID + bytes.fromhex(f"ea 0000 0001 {opcode:02x} 0000 0000 00 00")
    assert decode_request(body).command.error_code is vtp.ErrorCode.CORRUPTED_PAYLOAD


def test_the_commands_of_atomic_name_at_most_65535_keys_in_all() -> None:
    full = vtp.Atomic((), (vtp.MGet((b"",) * 65534), vtp.Get(b"k")))
    assert decode_request(encode_request(ID, full, vtp.NO_METADATA)).command == full
    with pytest.raises(vtp.LocalProtocolError):
        encode_request(ID, vtp.Atomic((), (*full.commands, vtp.Get(b"k"))), vtp.NO_METADATA)
    part = pack(">BH", vtp.Opcode.MGET, 40_000) + bytes(80_000)
    # Decoding stops at the limit: the third part, which is missing, would be TRN-007.
    body = b"\0" + ID + bytes.fromhex("ea 0000 0003") + 2 * part
    assert decode_request(body).command.error_code is vtp.ErrorCode.CORRUPTED_PAYLOAD


def exchange(pair: ConnectedPair, command, reply):
    pair.client.send_request(ID, command)
    (event,) = pair.client.receive_data(pair.server.send_reply(ID, reply))
    return event.reply if isinstance(event, vtp.Response) else event.error.error_code


ATOMIC = vtp.Atomic((GUARD,), (vtp.MGet((b"a",)),))


@pytest.mark.parametrize(
    ("command", "reply"),
    [
        (vtp.Read((b"k",)), vtp.Items(0, ())),
        (vtp.Wait(1, (vtp.Selector(b"k", ITEM.tag),)), vtp.Changed((1,))),
        (ATOMIC, vtp.AtomicResult(0, True, 1, (), (), False)),
        (ATOMIC, vtp.AtomicResult(0, True, 1, (vtp.Strings((None,) * 2),), (), False)),
        (ATOMIC, vtp.AtomicResult(0, True, 1, (vtp.Sum(1, None),), (), False)),
        (ATOMIC, vtp.AtomicResult(0, False, 0, (vtp.Ok(),), (ITEM,), False)),
        (ATOMIC, vtp.AtomicResult(0, False, 0, (), (), False)),
    ],
)
def test_a_reply_that_does_not_fit_its_request_breaks_the_connection(command, reply) -> None:
    assert exchange(ConnectedPair(), command, reply) is vtp.ErrorCode.CORRUPTED_PAYLOAD


def test_add_is_queued_and_a_refused_command_leaves_the_transaction_open() -> None:
    pair, refusal = ConnectedPair(), vtp.error_reply(vtp.ErrorCode.UNSUPPORTED_COMMAND)
    exchange(pair, vtp.Multi(), vtp.Ok())
    for command in (vtp.Read((b"k",)), ATOMIC):
        assert exchange(pair, command, refusal) == refusal
    assert exchange(pair, vtp.Add(b"n", 1), vtp.Value(b"QUEUED")) == vtp.Queued()
    results = vtp.ExecResults((vtp.Sum(1, None),))
    assert exchange(pair, vtp.Exec(), results) == results
    assert exchange(pair, vtp.Add(b"n", 1), vtp.Sum(2, 5)) == vtp.Sum(2, 5)


def test_atomic_reads_only_without_writes_and_once() -> None:
    reads = (vtp.Get(b"k"), vtp.GetEx(b"k"), vtp.Ttl(b"k"))
    assert vtp.Atomic((GUARD,), reads).reads_only
    assert not vtp.Atomic((), reads, vtp.Once(b"o", 1)).reads_only
    for write in (vtp.ExpireMs(b"k", 1), vtp.Add(b"k", 0), vtp.GetEx(b"k", persist=True)):
        assert not vtp.Atomic((), (*reads, write)).reads_only


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("read a b", vtp.Read((b"a", b"b"))),
        ("read prefix", vtp.Read((b"prefix",))),
        ('READ PREFIX "" count 5 after a', vtp.ReadPrefix(b"", b"a", 5)),
        ("add n -9223372036854775808", vtp.Add(b"n", -(2**63))),
        ("add n +5 ex 2", vtp.Add(b"n", 5, 2000)),
        ("add n 5 PX 2", vtp.Add(b"n", 5, 2)),
    ],
)
def test_lines_are_parsed(line: str, command) -> None:
    assert vtp.parse_command(line) == command


@pytest.mark.parametrize(
    "line",
    [
        *("read", "read prefix a b", "read prefix a after", "read prefix a count 1 count 2"),
        *("add n", "add n 1.5", "add n -+1", "add n 9223372036854775808", "add n 1 ex"),
        *("add n 1 keepttl 1", "add n 1 ex -1"),
    ],
)
def test_wrong_lines_are_refused(line: str) -> None:
    with pytest.raises(vtp.CommandError):
        vtp.parse_command(line)


def test_the_commands_are_completed_and_suggested() -> None:
    assert vtp.completions("read p") == ("prefix",)
    assert "add" in vtp.completions("a")
    assert "vaylix-client watch <key>" in suggestion("watch k")


def test_items_show_value_revision_and_time_to_live() -> None:
    reply = vtp.Items(1000, (ITEM, ABSENT, Item(b"a\n", b"\xff", 9, 0)))
    assert format_reply(reply).split("\n") == [
        "k=v, revision=7, ttl_ms=500",
        "x=(nil), revision=0, ttl_ms=none",
        '"a\\n"=0xff, revision=9, ttl_ms=none',
    ]
    assert format_reply(reply, OutputMode.TABLE).split("\n")[:4] == [
        "key   | value | revision | ttl_ms",
        "------+-------+----------+-------",
        "k     | v     | 7        | 500   ",
        "x     | (nil) | 0        | none  ",
    ]
    assert json.loads(format_reply(reply, OutputMode.JSON))[:2] == [
        {"key": "k", "value": "v", "revision": 7, "ttl_ms": 500},
        {"key": "x", "value": None, "revision": 0, "ttl_ms": None},
    ]
    line = json.loads(format_reply(reply, OutputMode.JSONL))
    assert (line["type"], line["now_ms"]) == ("items", 1000)
    assert line["items"][0] == {"key": "k", "value": "v", "revision": 7, "expires_at_ms": 1500}
    assert line["items"][2]["value"] == {"base64": "/w=="}


def test_a_page_says_where_the_next_one_begins() -> None:
    page = vtp.ItemPage(1000, (ITEM,), has_more=True, tag=vtp.Tag(7, 2))
    for mode in (OutputMode.PLAIN, OutputMode.TABLE):
        assert format_reply(page, mode).endswith("\n(more after k)")
    assert json.loads(format_reply(page, OutputMode.JSON))["has_more"] is True
    assert json.loads(format_reply(page, OutputMode.JSONL))["tag"] == {"revision": 7, "count": 2}
    assert format_reply(vtp.ItemPage(0, (), has_more=False, tag=None)) == "(empty)"


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (vtp.Sum(5, 60_000), "value=5, ttl_ms=60000"),
        (vtp.ExecResults((vtp.Sum(-1, None),)), "value=-1, ttl_ms=none"),
        (vtp.Changed((0, 2)), "changed=[0, 2]"),
        (vtp.AtomicResult(0, True, 7, (vtp.Ok(),), (), True), "succeeded, revision=7, repeat\nOK"),
        (
            vtp.AtomicResult(1000, False, 0, (), (ITEM,), False),
            "conflict\nk=v, revision=7, ttl_ms=500",
        ),
    ],
)
def test_other_replies_are_shown(reply, text: str) -> None:
    assert format_reply(reply) == text


@pytest.mark.medium
@given(replies())
def test_every_reply_can_be_shown_in_every_mode(reply) -> None:
    for mode in OutputMode:
        format_reply(reply, mode)
    assert json.loads(format_reply(reply, OutputMode.JSONL))["type"] == reply.kind.name.lower()


def test_the_item_of_a_hash_is_shown_neither_as_a_string_nor_as_absent():
    items = vtp.Item(b"h", None, 7, 0), vtp.TypedItem(b"h", b"\x81", 7, 0, 1)
    assert format_reply(vtp.Items(0, items)).count("h=(hash), revision=7") == 2
