"""After a refusal, no command of a pipelined transaction is executed, and EXEC ends it."""

import asyncio
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from vaylix_server import Settings
from vaylix_server.commands import dispatcher
from vaylix_server.testing import serve_in_memory

# Stands for a MULTI with a sequence.
MULTI = object()
INCR, GET = vtp.Incr(b"n"), vtp.Get(b"n")
OK, QUEUED, ABSENT = vtp.Ok(), vtp.Queued(), vtp.NotFound()
ABORTED, IN_MAINTENANCE = "SRV-015", "SRV-033"
OPEN = Settings(disable_auth=True)


async def connect(server):
    capabilities = vtp.Capabilities.ALL | vtp.Capabilities.PIPELINED_MULTI
    return await server.handshake(vtp.ConnectionSettings(capabilities=capabilities))


async def answers(client, *commands):
    for command in commands:
        client.send(*((vtp.Multi(), vtp.Metadata(sequence=0)) if command is MULTI else (command,)))
    replies = [await client.receive() for _ in commands]
    return [reply.code if isinstance(reply, vtp.ErrorReply) else reply for reply in replies]


async def test_a_refused_command_discards_only_a_pipelined_transaction(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await connect(server)
        rest = (vtp.Health(), INCR, vtp.Exec(), GET)
        assert await answers(client, MULTI, *rest) == [OK, "SRV-016", QUEUED, ABORTED, ABSENT]
        assert (await answers(client, vtp.Multi(), *rest))[-1] == vtp.Value(b"1")
        without_capability = await server.handshake()
        assert (await answers(without_capability, MULTI, *rest))[-1] == vtp.Value(b"2")


@pytest.mark.parametrize("end", [vtp.Exec(), vtp.Discard()])
async def test_the_commands_behind_a_refused_multi_are_not_executed(tmp_path, end):
    async with serve_in_memory(tmp_path, OPEN) as server:
        client, admin = await connect(server), await server.handshake()
        await admin.ask(vtp.MaintenanceOn())
        assert await answers(client, MULTI) == [IN_MAINTENANCE]
        await admin.ask(vtp.MaintenanceOff())
        assert await answers(client, INCR, end, GET) == [ABORTED, ABORTED, ABSENT]


@pytest.mark.parametrize("failing", [vtp.Multi, vtp.Decr, vtp.Exec])
async def test_a_request_that_raises_counts_as_refused(tmp_path, monkeypatch, failing):
    def record_of(kind, real=dispatcher.record_of):
        if kind is failing:
            raise MemoryError
        return real(kind)

    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await connect(server)
        with monkeypatch.context() as patches:
            patches.setattr(dispatcher, "record_of", record_of)
            # DBSIZE keeps the transaction off the native path.
            await answers(client, MULTI, vtp.Decr(b"m"), vtp.DbSize(), INCR, vtp.Exec())
        assert await answers(client, GET) == [ABSENT]


async def test_a_pipelined_multi_within_a_transaction_discards_both(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await connect(server)
        await answers(client, vtp.Multi(), INCR)
        assert await answers(client, MULTI, INCR, vtp.Exec()) == ["TRN-018", ABORTED, ABORTED]
        assert await answers(client, vtp.Exec(), GET) == [ABORTED, ABSENT]


async def test_a_refused_exec_ends_a_pipelined_transaction(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        client, admin = await connect(server), await server.handshake()
        await answers(client, vtp.Set(b"n", b"QUEUED"), MULTI, INCR)
        await admin.ask(vtp.MaintenanceOn())
        assert await answers(client, vtp.Exec(), GET) == [IN_MAINTENANCE, vtp.Value(b"QUEUED")]


async def test_the_commands_behind_an_expiry_are_not_executed(tmp_path):
    async with serve_in_memory(tmp_path, replace(OPEN, transaction_max_seconds=1)) as server:
        client = await connect(server)
        await answers(client, MULTI)
        await asyncio.sleep(1.05)
        replies = await answers(client, INCR, INCR, vtp.Exec(), GET)
        assert replies == ["SRV-034", ABORTED, ABORTED, ABSENT]


async def test_only_a_client_with_the_capability_gets_a_stop_notice(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        client, without_capability = await connect(server), await server.handshake()
    assert await client.receive() == OK
    with pytest.raises(ConnectionError):
        await without_capability.receive()
