"""The contract tests for codecs pass for VTP2 and for the manual's example, and find defects."""

from __future__ import annotations

import pytest

import vaylix_protocol as vtp
from support.line_protocol import EXAMPLE, LineCodec
from vaylix_server.testing import CODEC_CHECKS, CodecUnderTest
from vaylix_server.vtp2 import new_codec


def line_of(command) -> bytes:
    if isinstance(command, vtp.Get):
        return b"GET %b\n" % command.key
    return b"SET %b %b\n" % (command.key, command.value)


def connected(wrap=lambda connection: connection):
    client = vtp.Connection(vtp.Role.CLIENT, vtp.ConnectionSettings())
    server = wrap(vtp.Connection(vtp.Role.SERVER, vtp.ConnectionSettings()))
    (hello,) = server.receive_data(client.hello())
    client.receive_data(server.accept(hello, bytes(16)))
    return client, server


def vtp2(wrap) -> CodecUnderTest:
    ids = {}

    def encode(command) -> bytes:
        return connected()[0].send_request(ids.setdefault(command, len(ids)).to_bytes(16), command)

    return CodecUnderTest(new_codec=lambda _: connected(wrap)[1], encode=encode)


@pytest.mark.parametrize("check", CODEC_CHECKS)
async def test_the_example_of_the_manual_passes(check) -> None:
    (protocol,) = EXAMPLE["vaylix_wire_protocols"]()
    tested = CodecUnderTest(
        new_codec=lambda client: protocol.new_codec(client, None), encode=line_of
    )
    await check(tested)


@pytest.mark.medium
@pytest.mark.parametrize("check", CODEC_CHECKS)
async def test_vtp2_passes(check) -> None:
    await check(vtp2(lambda connection: connection))
    await check(vtp2(lambda connection: new_codec(connection, vtp.FRAME_BYTES_MAX, 256)))


class ForgetsInput(LineCodec):
    def receive_data(self, data):
        self.buffer.clear()
        return super().receive_data(data)


class DecodesAll(LineCodec):
    def receive_data(self, data):
        self.one_at_a_time = False
        return super().receive_data(data)


class HasNoLimit(LineCodec):
    def limit_input(self, frame_bytes_max):
        pass


class NeverEnds(LineCodec):
    def receive_eof(self):
        return []


class NumbersReplies(LineCodec):
    def send_reply(self, *_):
        self.count += 1
        return b"%d" % self.count


class DropsErrors(LineCodec):
    def reject(self, _refusal):
        return b""


class TrustsInput(LineCodec):
    def decode(self, words):
        b" ".join(words).decode()
        return super().decode(words)


class StopsAtEmptyLines(LineCodec):
    has_more = False

    def receive_data(self, data):
        self.buffer += data
        if not self.buffer.startswith(b"\n"):
            return super().receive_data(b"")
        del self.buffer[0]
        return []


class SkipsAllAtOnce(LineCodec):
    def receive_data(self, data):
        return super().receive_data(data)[:0]


DEFECTS = (
    *(ForgetsInput, DecodesAll, HasNoLimit, NeverEnds, NumbersReplies, DropsErrors, TrustsInput),
    *(StopsAtEmptyLines, SkipsAllAtOnce),
)


@pytest.mark.medium
@pytest.mark.parametrize(("check", "codec"), list(zip(CODEC_CHECKS, DEFECTS, strict=True)))
async def test_each_check_finds_its_defect(check, codec) -> None:
    with pytest.raises(AssertionError):
        await check(CodecUnderTest(new_codec=codec, encode=line_of, ignored=(b"\n",)))
