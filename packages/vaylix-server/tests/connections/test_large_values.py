"""GETs of large values, which are sent from the table's memory, get the replies of any other."""

import random

import pytest

import vaylix_protocol as vtp
from vaylix_server.connections.large_values import LARGE_BYTES
from vaylix_server.testing import WireClient, serve_in_memory

FRAME_BYTES = 100_000
# What a frame holds beside the value: request id, status and length.
LARGEST = FRAME_BYTES - 21
SIZES = (0, LARGE_BYTES - 1, LARGE_BYTES, 65_536, LARGEST, LARGEST + 1)


@pytest.mark.parametrize("compression", vtp.Compression)
async def test_pipelines_of_large_and_other_values_are_answered_in_order(tmp_path, compression):
    chance = random.Random(1)
    values = {b"%d" % size: chance.randbytes(size) for size in SIZES}
    async with serve_in_memory(tmp_path) as server:
        writer = await server.login()
        await writer.ask_all([vtp.Set(key, value) for key, value in values.items()])
        settings = vtp.ConnectionSettings(compression=compression, max_frame_bytes=FRAME_BYTES)
        reader = WireClient(settings)
        server.server.listener.connect(lambda: reader)
        await reader.say_hello()
        assert await reader.ask(vtp.Auth("vaylix", "vaylix")) == vtp.Ok()
        for _ in range(30):
            keys = chance.choices([*values, b"missing", *[b"65536"] * 6], k=chance.choice((1, 12)))
            reader.send_bytes(
                b"".join(
                    reader.connection.send_request(number.to_bytes(16, "big"), vtp.Get(key))
                    for number, key in enumerate(keys)
                )
            )
            for key in keys:
                reply = await reader.receive()
                if key not in values:
                    assert reply == vtp.NotFound()
                elif len(values[key]) > LARGEST:
                    assert reply.code == vtp.ErrorCode.QUOTA_EXCEEDED.code
                else:
                    assert reply == vtp.Value(values[key])
            values[b"65536"] = chance.randbytes(65_536)
            assert await writer.ask(vtp.Set(b"65536", values[b"65536"])) == vtp.Ok()
