"""The input of a Redis client, whatever it is and however it is split."""

import subprocess
import sys
import tracemalloc

import pytest

import vaylix_protocol as vtp
from support.resp import encoded, serve_resp
from support.resp_comparison import PROTOCOL, Conversation, new_service, split
from vaylix_resp._connection.codec import MESSAGES_PER_CALL_MAX, STEPS_PER_CALL_MAX
from vaylix_resp._wire.parser import ARGUMENTS_MAX, LINE_BYTES_MAX, Parser, split_inline
from vaylix_server.settings import Settings
from vaylix_server.testing import CODEC_CHECKS, CodecUnderTest

IGNORED = (b"\n", b" \r\n", b"*0\r\n", b"*-1\r\n")


@pytest.mark.parametrize("check", CODEC_CHECKS)
async def test_the_codec_keeps_the_rules_of_the_server(check):
    def encode(command):
        is_get = isinstance(command, vtp.Get)
        return encoded(["GET", command.key] if is_get else ["SET", command.key, command.value])

    service = new_service()
    tested = CodecUnderTest(
        new_codec=lambda client: PROTOCOL.new_codec(client, service), encode=encode, ignored=IGNORED
    )
    await check(tested)


@pytest.mark.parametrize("ignored", IGNORED)
async def test_a_command_behind_ignored_input_is_answered(tmp_path, ignored):
    async with serve_resp(tmp_path) as server:
        client = server.connect()
        for command, reply in (("AUTH vaylix", "OK"), ("PING", "PONG")):
            client.writer.write(ignored * 2 * MESSAGES_PER_CALL_MAX + encoded(command))
            assert await client.receive() == reply


@pytest.mark.medium
def test_the_plugin_loads_nothing_until_it_is_asked_to_listen():
    script = (
        "import sys, vaylix_resp; vaylix_resp.vaylix_wire_protocols(); "
        "assert not [name for name in sys.modules if name.startswith('vaylix_resp.')]; "
        "import vaylix_resp._connection.codec; assert 'lupa' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_commands_are_the_same_wherever_the_input_is_split():
    stream = b"*0\r\n*-1\r\n\r\nSET k 'a b'\r\n" + encoded(["ECHO", "\r\n"]) + b"GET k\nHELLO 4\n"
    expected = b"+OK\r\n$2\r\n\r\n\r\n$3\r\na b\r\n-NOPROTO unsupported protocol version\r\n"
    for cuts in (*([cut] for cut in range(len(stream))), range(len(stream))):
        conversation = Conversation().feed(*split(stream, cuts))
        assert (conversation.output, conversation.codec.buffered_bytes) == (expected, 0)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"  a \t b\r", [b"a", b"b"]),
        (rb'"a\x41\n\"\q" ""', [b'aA\n"q', b""]),
        (rb"'it\'s \n' k'v w'", [rb"it's \n", b"kv w"]),
    ],
)
def test_inline_commands_have_the_quotes_of_redis(line, words):
    assert split_inline(line) == words


@pytest.mark.parametrize(
    ("stream", "why"),
    [
        (b"*x\r\n", b"invalid multibulk length"),
        (b"*01\r\n", b"invalid multibulk length"),
        (b"*%d\r\n" % (ARGUMENTS_MAX + 1), b"invalid multibulk length"),
        (b"*1\r\n:1\r\n", b"expected '$', got ':'"),
        (b"*1\r\n$-1\r\n", b"invalid bulk length"),
        (b"*1\r\n$%d\r\n" % vtp.FRAME_BYTES_MAX, b"invalid bulk length"),
        (b"*1\r\n$" + b"9" * 5000 + b"\r\n", b"invalid bulk length"),
        (b"*1\r\n$1\r\nabc", b"invalid CRLF in request"),
        (b'GET "a\r\n', b"unbalanced quotes in request"),
        (b"GET 'a'b\r\n", b"unbalanced quotes in request"),
        (b"a" * (LINE_BYTES_MAX + 1), b"too big inline request"),
        (b"*" * (LINE_BYTES_MAX + 1), b"too big mbulk count string"),
        (b"*1\r\n" + b"$" * (LINE_BYTES_MAX + 1), b"too big bulk count string"),
    ],
    ids=lambda value: repr(value[:12]),
)
def test_malformed_input_gets_the_protocol_error_behind_earlier_replies(stream, why):
    conversation = Conversation().feed(b"PING\r\n" + stream, b"\r\nPING\r\n")
    first, error = conversation.output.splitlines()
    assert first == b"+PONG"
    assert error.startswith(b"-ERR Protocol error: " + why)
    assert conversation.last_event is vtp.ConnectionBroken
    assert conversation.codec.buffered_bytes == 0


@pytest.mark.parametrize(
    ("stream", "why"),
    [(b"*11\r\n", b"multibulk length"), (b"*2\r\n$4\r\nAUTH\r\n$1024\r\n", b"bulk length")],
)
def test_a_client_that_has_not_logged_in_may_send_little(stream, why):
    conversation = Conversation()
    conversation.codec.one_at_a_time = True
    conversation.codec.limit_input(1024)
    assert conversation.feed(stream).output == b"-ERR Protocol error: unauthenticated %b\r\n" % why


@pytest.mark.parametrize("head", [b"POST / HTTP/1.1\r\n", b"host: localhost\r\n"])
def test_an_http_request_is_closed_before_its_body(head):
    conversation = Conversation().feed(head + b"\r\nSET k v\r\n")
    assert (conversation.output, conversation.logged) == (b"", b"")
    assert conversation.last_event is vtp.ConnectionBroken


def test_nothing_is_allocated_for_a_length_that_is_only_announced():
    conversation = Conversation()
    tracemalloc.start()
    try:
        conversation.feed(b"*%d\r\n$8000000\r\nab" % ARGUMENTS_MAX)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (conversation.last_event, conversation.output) == (None, b"")
    assert peak < 100_000


@pytest.mark.parametrize(
    "stream",
    [b"ECHO " + b"a" * 20_000 + b"\n", encoded(["ECHO", "\n" * 20_000]), encoded(["k"] * 3000)],
    ids=["line", "bulk", "arguments"],
)
def test_input_that_trickles_in_is_not_copied_again_and_again(stream):
    parser, copied_bytes, commands = Parser(len(stream)), 0, []
    for byte in split(stream, range(1, len(stream))):
        before = parser.data
        parser.feed(byte)
        commands.append(parser.next_command())
        copied_bytes += 0 if parser.data is before else len(parser.data)
        parser.release()
    assert sum(map(bool, commands)) == 1
    assert copied_bytes <= 2 * len(stream)


def test_one_call_decodes_a_bounded_number_of_commands():
    codec = Conversation().codec
    events = codec.receive_data(b"GET k\n" * (MESSAGES_PER_CALL_MAX + 1))
    assert len(events) == MESSAGES_PER_CALL_MAX
    assert (codec.has_more, codec.receive_eof()) == (True, [])
    assert codec.receive_data(b"")[1:] == [vtp.ConnectionClosed()]


@pytest.mark.parametrize(
    "command", [b"PING\n", b"MGET" + b" k" * STEPS_PER_CALL_MAX + b"\n"], ids=["answered", "long"]
)
def test_a_call_ends_after_a_command_that_may_be_expensive(command):
    codec = Conversation().codec
    assert (len(codec.receive_data(command * 2)), codec.has_more) == (1, True)


def test_a_command_with_many_arguments_is_parsed_in_several_calls():
    codec, count = Conversation().codec, 3 * STEPS_PER_CALL_MAX
    stream = encoded(["MGET", *["k"] * count])
    assert [codec.receive_data(data) for data in (stream, b"", b"")] == [[], [], []]
    assert codec.has_more
    assert codec.buffered_bytes > len(stream) + 32 * (count - 10)
    (request,) = codec.receive_data(b"")
    assert (request.command, codec.has_more) == (vtp.MGet((b"k",) * count), False)


@pytest.mark.parametrize(("keys_max", "count_max"), [(10_000, 65_536), (33_000, 66_001)])
def test_a_command_with_too_many_arguments_is_refused(keys_max, count_max):
    conversation = Conversation(settings=Settings(max_keys_per_batch=keys_max))
    for count in (count_max, count_max + 1):
        conversation.feed(b"*%d\r\n$3\r\nGET\r\n" % count + b"$0\r\n\r\n" * (count - 1))
    arity, refusal, pong = conversation.feed(b"PING\n").output.splitlines()
    assert (arity[:20], pong) == (b"-ERR wrong number of", b"+PONG")
    assert refusal.startswith(b"-ERR a command may have %d arguments; send less" % count_max)


def test_arguments_beyond_the_limit_are_not_kept():
    parser = Parser(1000)
    parser.arguments_max = 2
    parser.feed(encoded("a b c d e") + encoded("f"))
    assert [parser.next_command(), parser.next_command()] == [[b"a", b"b", b"c"], [b"f"]]


@pytest.mark.parametrize("code", ["ENG-002", "SRV-005", "SRV-035", "SRV-036"])
def test_an_unknown_outcome_is_an_error_that_says_so_and_that_no_client_repeats(code):
    conversation = Conversation()
    (request,) = conversation.codec.receive_data(encoded("INCR k"))
    reply = conversation.codec.send_reply(request.request_id, vtp.ErrorReply(code, "", "why"))
    assert reply == f"-ERR outcome unknown: why [{code}]\r\n".encode()
    assert conversation.feed(b"PING\n").output == b"+PONG\r\n"
