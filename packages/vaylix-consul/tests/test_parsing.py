"""The contract of a codec, and random input to all that the plugin parses."""

import json
from contextlib import suppress
from urllib.parse import quote

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

import vaylix_protocol as vtp
from support.http_port import (
    request,
)
from vaylix_consul._codec import HttpCodec
from vaylix_consul._core.access import login_of, refuse_browser, token_of
from vaylix_consul._core.entries import entry_of, names_of
from vaylix_consul._core.fields import duration_ms, number_of
from vaylix_consul._core.operations import Verb, operations_of
from vaylix_consul._core.parser import BODY_BYTES_MAX, RequestParser
from vaylix_consul._core.responses import HttpError
from vaylix_consul._core.sessions import new_session
from vaylix_consul._routes import route_of
from vaylix_consul._service import ConsulService
from vaylix_server import Settings
from vaylix_server.testing import CODEC_CHECKS, CodecUnderTest
from vaylix_server.wire_protocols import ServiceContext

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=5)
    | st.sampled_from([verb.value for verb in Verb])
    | st.sampled_from(["15s", "MQ==", "\ud800", 10**400, 1e308, -1e308, [], {}])
)
BODIES = st.lists(
    st.sampled_from([b"\r\n", b"0", b"\r\n\r\n", b"x" * 8185, b"\r", b"\xff"]), max_size=6
)


def objects(names):
    return st.dictionaries(st.sampled_from(names.split()), SCALARS, max_size=2)


def chunked(chunks, *headers):
    body = b"".join(b"%x\r\n%b\r\n" % (len(each), each) for each in [*chunks, b""])
    return request("PUT kv/k?a=%20", b"", "Transfer-Encoding: chunked", *headers, token=None) + body


def parsed(data, step):
    parser, head = RequestParser(), None
    for start in range(0, len(data), step):
        parser.feed(data[start : start + step])
        while not parser.needs_input:
            head = head or parser.next_head()
            if head and (body := parser.next_body(head, BODY_BYTES_MAX)) is not None:
                yield head, body
                head = None


@pytest.mark.parametrize("check", CODEC_CHECKS)
async def test_the_codec_keeps_the_contract(check):
    def encode(command):
        method, value = ("PUT", command.value) if isinstance(command, vtp.Set) else ("GET", b"")
        return request(f"{method} kv/{quote(command.key)}", value, token=None)

    defects = []
    context = ServiceContext(settings=Settings(disable_auth=True), options={}, warn=defects.append)
    service = ConsulService(context, retry_seconds=0)
    await check(
        CodecUnderTest(
            new_codec=lambda client: HttpCodec(client, service),
            encode=encode,
            ignored=(b"\r\n",),
            answers_in_pauses=True,
        )
    )
    assert defects == []


@pytest.mark.medium
@given(
    st.lists(st.tuples(BODIES, st.booleans()), max_size=3), st.integers(7, 30_000), st.booleans()
)
def test_bodies_arrive_intact_however_they_are_framed_and_split(messages, step, offers_upgrade):
    headers = ["Connection: Upgrade", "Upgrade: h2c"] * offers_upgrade
    data = b"".join(
        chunked(parts, *headers) if is_chunked else request("PUT kv/k", b"".join(parts), *headers)
        for parts, is_chunked in messages
    )
    assert [body for _, body in parsed(data, step)] == [b"".join(parts) for parts, _ in messages]


@pytest.mark.medium
@given(
    st.lists(st.tuples(st.integers(0, 200), st.binary(max_size=3)), max_size=3), st.integers(1, 300)
)
def test_a_damaged_request_is_parsed_or_refused(damage, step):
    data = bytearray(
        chunked([b"abc"], "Authorization: Basic YTpi", "Host: a") + request("PUT txn", b"[]")
    )
    for position, replacement in damage:
        data[position : position + 1] = replacement
    with suppress(HttpError):
        for head, body in parsed(bytes(data), step):
            assert head.body_bytes in {None, len(body)}
            refuse_browser(head, needs_login=False)
            login_of(token_of(head))
            route_of(head)


@pytest.mark.medium
@given(objects("Verb key Value FLAGS Index Session"), objects("TTL LockDelay name Behavior Checks"))
@example({}, {"LockDelay": 10**400})
def test_any_json_is_accepted_within_bounds_or_refused(operands, fields):
    with suppress(HttpError):
        (found,) = operations_of(json.dumps([{"KV": {"Verb": "set"} | operands}]).encode())
        assert 0 <= found.flags < 2**64
    with suppress(HttpError):
        assert 0 <= new_session(json.dumps(fields).encode(), "n").delay_ms <= 60_000


@pytest.mark.medium
@given(st.text("019.-+_ nuµmsh²"), st.integers(0, 999), st.integers(0, 999))
def test_durations_and_numbers_are_read_exactly_or_refused(text, minutes, ms):
    assert duration_ms(f"{minutes}m0.{ms:03}s") == 60_000 * minutes + ms
    assert duration_ms(text) is None or text[-1] in "0smh"
    with suppress(HttpError):
        assert str(number_of(text, "n")).zfill(len(text)) == text


@pytest.mark.medium
@given(
    st.lists(
        st.binary() | st.lists(SCALARS, max_size=3).map(lambda each: json.dumps(each).encode()),
        min_size=3,
        max_size=3,
    )
)
def test_no_companion_makes_a_value_unreadable(values):
    items = {
        name: vtp.Item(name, value, 5, 0)
        for name, value in zip(names_of(b"k"), values, strict=True)
    }
    assert entry_of(b"k", items, 0).value == values[0]


@given(
    st.sampled_from(["GET", "PUT", "HEAD"]),
    st.text(st.characters(min_codepoint=33, max_codepoint=126)),
)
def test_a_request_means_the_same_behind_one_with_equal_headers(method, target):
    data = request(f"{method} {target}", b"v")
    ((alone, _),), (_, (second, _)) = parsed(data, 999), parsed(request("PUT k", b"v") + data, 999)
    assert replace(second, repeats_headers=False) == alone
