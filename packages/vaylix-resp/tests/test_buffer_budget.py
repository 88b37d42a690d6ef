"""The server's memory budget covers the buffers of Redis connections."""

from __future__ import annotations

import asyncio

import pytest

from support.resp import encoded, serve_resp

VALUE = b"v" * 100_000


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    """Connections may hold 750 000 bytes."""
    monkeypatch.setattr("vaylix_server.app.composition.budget_bytes", lambda _: 1_000_000)


@pytest.mark.parametrize(
    "unfinished",
    [
        pytest.param(encoded(["ECHO", VALUE * 8])[:-10], id="a large value"),
        pytest.param(b"*20001\r\n" + b"$2\r\nab\r\n" * 20_000, id="many small words"),
    ],
)
async def test_an_evicted_client_is_told_why(tmp_path, unfinished):
    async with serve_resp(tmp_path) as server, asyncio.timeout(20):
        client, other = await server.login(), await server.login()
        client.writer.write(unfinished)
        failure = await client.receive()
        assert failure.text.endswith("send less at once, or raise --max-memory-bytes [SRV-013]")
        assert await client.reader.read() == b""
        assert await other.ask(["SET", "k", VALUE]) == "OK"


async def test_the_queue_of_a_transaction_counts_until_it_ends(tmp_path):
    queued = ["MULTI", *[["SET", "k", VALUE]] * 5]
    async with serve_resp(tmp_path) as server, asyncio.timeout(20):
        first, second = await server.login(), await server.login()
        for client in (first, second):
            assert (await client.ask_all(*queued, "EXEC"))[-1] == ["OK"] * 5
        await first.ask_all(*queued)
        await second.ask_all(*queued[:4])
        assert "connection closed" in (await first.receive()).text
        assert await second.ask("EXEC") == ["OK"] * 3
