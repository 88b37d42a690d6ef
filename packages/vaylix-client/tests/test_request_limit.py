"""A request that the server would close the connection on is refused before it is sent."""

import asyncio

import pytest

from vaylix_client import InvalidCallError, NotSentError, blocking, connect
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import (
    Entries,
    ErrorCode,
    Health,
    Info,
    MaintenanceOn,
    Ok,
    Set,
    ShowClients,
    error_reply,
)

LIMIT = 2_000_000
TELLS = Entries(((b"runtime.max_request_payload_bytes", b"%d" % LIMIT),))
KEY_AND_FRAMING = 12


async def test_it_is_the_error_of_one_call_and_names_size_and_limit():
    async with ToyServer() as server, await connect(server.url) as client:
        server.replies |= {Info: TELLS}
        too_large = "x" * (LIMIT - KEY_AND_FRAMING + 1)
        *others, refused = await asyncio.gather(
            *(client.incr("n") for _ in range(9)),
            client.set("k", too_large),
            return_exceptions=True,
        )
        assert sorted(others) == list(range(1, 10))
        assert isinstance(refused, InvalidCallError)
        assert "2000001 bytes exceeds maximum 2000000 bytes (not sent)" in str(refused)
        await client.set("k", too_large[1:])
        tx = client.transaction()
        tx.incr("n")
        tx.set("k", too_large)
        with pytest.raises(InvalidCallError):
            await tx.__aexit__(None, None, None)
        assert await client.get("n") == b"9"
        assert server.connection_count == 1
        assert server.received.count(Info()) == 1, "asked once"


@pytest.mark.parametrize(
    ("answer", "is_sent"),
    [
        (TELLS, True),
        (error_reply(ErrorCode.PERMISSION_DENIED), False),
        (error_reply(ErrorCode.UNSUPPORTED_COMMAND), True),
        (Entries(()), True),
    ],
    ids=["more than the default", "no permission to see it", "no INFO", "no limit"],
)
def test_where_the_limit_is_not_reported_the_default_counts(answer, is_sent):
    with toy_server_thread() as server, blocking.connect(server.url) as client:
        server.replies[Info] = answer
        pipe = client.pipeline()
        pipe.set("k", "x" * 1_048_576)
        small = pipe.set("a", "1")
        if is_sent:
            pipe.__exit__(None, None, None)
        else:
            with pytest.raises(InvalidCallError, match="exceeds maximum 1048576 bytes"):
                pipe.__exit__(None, None, None)
        small.result()
        assert [type(command) for command in server.received].count(Set) == 1 + is_sent


EXTENSIONS = Entries(((b"status", b"ready"), (b"extensions", b"show_clients,of_the_future")))


async def test_a_command_that_the_server_may_not_know_is_sent_only_if_it_says_so():
    async with ToyServer() as server, await connect(server.url) as client:
        server.replies |= {Health: EXTENSIONS, ShowClients: Entries(((b"1", b"user=ann"),))}
        assert await client.show_clients() == {"1": "user=ann"}
        with pytest.raises(InvalidCallError, match="close_client"):
            await client.close_client(1)
        assert await client.ping() == "PONG"
        assert [type(command) for command in server.received].count(Health) == 1


def test_an_older_server_is_not_tried_out():
    with toy_server_thread() as server, blocking.connect(server.url) as client:
        server.replies |= {Health: Entries(((b"status", b"ready"),)), MaintenanceOn: Ok()}
        client.maintenance_on()
        with pytest.raises(InvalidCallError):
            client.maintenance_on("a new disk")
        assert client.ping() == "PONG"


@pytest.mark.parametrize("in_pipeline", [False, True])
async def test_no_call_overtakes_one_that_waits_for_the_limit(in_pipeline):
    async def write(value):
        if in_pipeline:
            async with client.pipeline() as pipe:
                pipe.set("k", value)
        else:
            await client.set("k", value)

    async with ToyServer() as server, await connect(server.url) as client:
        server.replies |= {Info: TELLS, Health: Entries(())}
        sizes = [LIMIT // 2]
        calls = [asyncio.create_task(write("x" * sizes[0]))]
        while not calls[0].done():
            sizes.append(len(sizes))
            calls.append(asyncio.create_task(write("x" * sizes[-1])))
            await asyncio.sleep(0)
        await asyncio.gather(*calls)
        assert [len(each.value) for each in server.received if type(each) is Set] == sizes


async def test_the_wait_behind_such_a_call_counts_towards_the_timeout():
    async with (
        ToyServer() as server,
        await connect(server.url, call_timeout_seconds=0.05) as client,
    ):
        server.faults[Info] = Fault.HOLD
        _, later = await asyncio.gather(
            client.set("k", "x" * (LIMIT // 2)), client.get("n"), return_exceptions=True
        )
        assert isinstance(later, NotSentError)
        assert "no reply within 0.05 s" in str(later)
