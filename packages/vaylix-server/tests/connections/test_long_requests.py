"""Small requests that stand for much work neither hold the loop nor end their connection."""

from __future__ import annotations

import vaylix_protocol as vtp
from vaylix_server.connections.codec import vtp2_codec
from vaylix_server.testing import serve_in_memory


async def test_one_call_of_the_codec_decodes_few_of_many_compressed_requests(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        codec = vtp2_codec(server.server.services)
    client = vtp.Connection(vtp.Role.CLIENT, vtp.ConnectionSettings())
    (hello,) = codec.receive_data(client.hello())
    client.receive_data(codec.accept(hello, bytes(16)))
    # Each has 42 kB, and Python decodes it also where there is native code.
    wait = vtp.Wait(1, (vtp.Selector(b"ab", vtp.Tag(0, 0)),) * 2000)
    data = b"".join(client.send_request(number.to_bytes(16), wait) for number in range(10))
    counts = [len(codec.receive_data(data))]
    while codec.has_more:
        counts.append(len(codec.receive_data(b"")))
    assert counts == [2] * 5


async def test_a_transaction_of_lists_that_exceed_a_reply_is_refused(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask(vtp.Set(b"k", bytes(250_000)))
        *_, reply = await client.ask_all([vtp.Multi(), *[vtp.List()] * 40, vtp.Exec()])
        assert reply.code == "SRV-013"
        assert await client.ask(vtp.Exists(b"k")) == vtp.Bool(True)
