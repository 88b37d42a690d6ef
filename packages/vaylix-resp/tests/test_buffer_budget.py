"""The server's memory budget covers the buffers of Redis connections."""

from __future__ import annotations

import asyncio

import pytest

from support.resp import RespClient, encoded, serve_resp
from vaylix_server import Settings, compose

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


@pytest.mark.long
@pytest.mark.parametrize(
    ("commands", "reply"),
    [
        pytest.param(["MULTI", *[["SET", "k", VALUE]] * 30, "EXEC"], ["OK"] * 30, id="requests"),
        pytest.param([["MGET", *["k"] * 90]], [VALUE] * 90, id="replies"),
        pytest.param(["INCR n", ["MGET", *["k"] * 90]], [VALUE] * 90, id="replies behind writes"),
        pytest.param(["MULTI", "DEL x", *["GET k"] * 80, "EXEC"], [0, *[VALUE] * 80], id="EXEC"),
        pytest.param(
            ["MULTI", "TYPE x", "DEL x", *["GET k"] * 80, "EXEC"],
            ["none", 0, *[VALUE] * 80],
            id="EXEC that is not native",
        ),
    ],
)
async def test_clients_that_make_progress_are_slowed_and_not_closed(
    tmp_path, monkeypatch, commands, reply
):
    async def succeeds(port):
        client = RespClient(*await asyncio.open_connection("127.0.0.1", port))
        try:
            await client.ask(["SET", "k", VALUE])
            await together.wait()
            return (await client.ask_all(*commands))[-1] == reply
        finally:
            client.writer.close()

    monkeypatch.setattr("vaylix_server.app.composition.budget_bytes", lambda _: 56 * 1024**2)
    # On a loaded machine these clients can pause for any time.
    for name in ("STALL_SECONDS", "PERMIT_IDLE_SECONDS", "PERMIT_SECONDS"):
        monkeypatch.setattr(f"vaylix_server.limits.throttle.{name}", 20)
    settings = Settings(
        port=0, listen="resp=127.0.0.1:0", data_dir=tmp_path / "data", disable_auth=True
    )
    async with compose(settings) as server:
        port = int(server.listener_of("resp").address.rpartition(":")[2])
        together = asyncio.Barrier(20)
        assert all(await asyncio.gather(*(succeeds(port) for _ in range(20))))


@pytest.mark.parametrize("key", [b"k", b"\xff"], ids=["native", "python"])
async def test_an_mget_may_return_a_quarter_of_the_budget(tmp_path, monkeypatch, key):
    monkeypatch.setattr("vaylix_server.app.composition.budget_bytes", lambda _: 40_000_000)
    async with serve_resp(tmp_path) as server:
        client, mget = await server.login(), ["MGET", *[key] * 99]
        assert await client.ask_all(["SET", key, VALUE], mget) == ["OK", [VALUE] * 99]
        assert await client.ask(mget) == [VALUE] * 99
        assert "may take 10000000" in (await client.ask([*mget, key])).text
