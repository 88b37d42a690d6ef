"""The codec of a plugin meets every rule of the server, and its defects harm no other client."""

from __future__ import annotations

import asyncio
import itertools
import json
from contextlib import asynccontextmanager

import msgspec
import pytest

import vaylix_protocol as vtp
from support.line_protocol import AppendingCodec, LineClient, Lines, submitted
from support.local_cluster import LocalCluster, lose_messages, until
from vaylix_replication.messages import Append, ReadIndexReply
from vaylix_server import Settings
from vaylix_server.access import CreateRole, RevokeRole
from vaylix_server.interfaces import OutcomeUnknownError
from vaylix_server.ports import submission
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_server.wire_protocols import Answer, BoundedAtomic, NamedRequest, Pause, RequestRun
from vaylix_server.write import gather
from vaylix_server.write.run import FutureOwner, Run
from vaylix_storage import commands as log

LISTEN = "lines=127.0.0.1:0"
LOGIN = "LOGIN vaylix vaylix"
DENIED = vtp.ErrorCode.PERMISSION_DENIED.code
NO_LOGIN = vtp.ErrorCode.AUTH_REQUIRED.code
QUOTA = vtp.ErrorCode.QUOTA_EXCEEDED.code
RATE = vtp.ErrorCode.RATE_LIMITED.code
MAINTENANCE = vtp.ErrorCode.MAINTENANCE_MODE.code
NOT_EXECUTED = vtp.ErrorCode.NOT_LEADER.code
# A user who may write, but not read.
WRITER = (
    vtp.CreateUser("writer", "long-secret-1"),
    vtp.CreateRole("app"),
    vtp.GrantPermission("write", "app:*", "app"),
    vtp.GrantRole("app", "writer"),
)
REVOKE = vtp.RevokePermission("write", "app:*", "app")
GUARDED = vtp.Atomic((vtp.RevisionGuard(b"app:k", 0),), (vtp.Set(b"app:k", b"v"),))


class Served:
    def __init__(self, server, plugin) -> None:
        self.server, self.plugin, self.opened = server, plugin, []

    def connect(self) -> LineClient:
        self.opened.append(LineClient(*self.server.open_stream("lines")))
        return self.opened[-1]

    async def login(self, line=LOGIN) -> LineClient:
        client = self.connect()
        assert await client.ask(line) == ["OK"]
        return client

    async def writer(self):
        """Return the administrator, and the `Client` of a connection of `WRITER`."""
        admin = await self.server.login()
        assert await admin.ask_all(WRITER) == [vtp.Ok()] * len(WRITER)
        await self.login("LOGIN writer long-secret-1")
        return admin, self.plugin.clients[-1]


@asynccontextmanager
async def serve(directory, codec=AppendingCodec, plugins=(), **settings):
    plugin, settings = Lines(codec), Settings(listen=LISTEN, **settings)
    async with serve_in_memory(directory, settings, extra_plugins=[plugin, *plugins]) as server:
        served = Served(server, plugin)
        try:
            yield served
        finally:
            for client in served.opened:
                client.close()


async def test_requests_answers_and_pauses_of_a_pipeline_are_answered_in_order(tmp_path) -> None:
    async with serve(tmp_path) as served:
        replies = await served.connect().ask(LOGIN, "SET k a", "?", "APPEND k b", "GET k", "GET x")
        assert replies == ["OK", "OK", "use", "OK", "VALUE ab", "NONE"]


async def test_a_login_is_needed_and_failures_lock_it(tmp_path) -> None:
    async with serve(tmp_path, auth_failure_limit=2) as served:
        client = await served.login()
        assert await client.ask("LOGOUT", "GET k", "APPEND k v") == ["OK", NO_LOGIN, NO_LOGIN]
        assert (await submitted(served.plugin.clients[0], vtp.Read((b"k",)))).code == NO_LOGIN
        await client.ask("LOGIN vaylix wrong", "LOGIN vaylix other")
        assert await client.ask(LOGIN) == [vtp.ErrorCode.LOCKED_OUT.code]


async def test_large_input_needs_a_login(tmp_path) -> None:
    async with serve(tmp_path, max_value_bytes=100) as served:
        line = "?" * 1_000_000
        assert await served.connect().ask(line) == [""]
        client = await served.login()
        assert await client.ask(line, "LOGOUT") == ["use", "OK"]
        assert await client.ask(line) == [""]


async def test_connections_share_the_slots_of_the_server(tmp_path) -> None:
    async with serve(tmp_path, max_connections=1) as served:
        await served.server.login()
        full = vtp.ErrorCode.CONNECTION_SLOTS_CLOSED.code
        assert await served.connect().ask(LOGIN, "GET k") == [full, ""]


async def test_permissions_quotas_and_maintenance_apply_to_all_commands(tmp_path) -> None:
    async with serve(tmp_path, max_value_bytes=20) as served:
        admin, _ = await served.writer()
        client = served.opened[0]
        assert await client.ask("SET app:k 12345", "APPEND app:k 678") == ["OK", "OK"]
        assert await client.ask("GET app:k", "SET k v", "APPEND k v") == [DENIED] * 3
        assert await client.ask("SET app:k " + "v" * 21, "APPEND app:k " + "v" * 13) == [QUOTA] * 2
        assert await admin.ask(vtp.MaintenanceOn()) == vtp.Ok()
        assert await client.ask("SET app:k v", "APPEND app:k v") == [MAINTENANCE] * 2
        assert await admin.ask(vtp.Get(b"app:k")) == vtp.Value(b"12345678")


async def test_requests_and_commands_of_the_plugin_share_one_rate_limit(tmp_path) -> None:
    async with serve(tmp_path, disable_auth=True, requests_per_second=1, request_burst=2) as served:
        replies = await served.connect().ask(*["SET k v", "APPEND k v"] * 10)
        assert replies[:2] == ["OK", "OK"]
        assert RATE in replies[2::2]
        assert RATE in replies[3::2]


async def test_the_audit_log_and_show_clients_have_the_names_that_the_client_sent(tmp_path) -> None:
    class Renaming(AppendingCodec):
        def decode(self, words):
            if words[0] != b"AS":
                return super().decode(words)
            return NamedRequest(bytes(16), vtp.Get(b"k"), vtp.NO_METADATA, 0, words[1].decode())

    async with serve(tmp_path, Renaming, audit_commands=True) as served:
        admin, client = await served.server.login(), await served.login()
        for line, name in (("AS FETCH", "FETCH"), ("APPEND k v", "APPEND"), ("AS a=b", "UNKNOWN")):
            await client.ask(line)
            assert f"last={name} ".encode() in (await admin.ask(vtp.ShowClients())).pairs[1][1]
    lines = (tmp_path / "data" / "audit.log").read_text().splitlines()
    events = [each for each in map(json.loads, lines) if each["connection_id"] == 2]
    assert [
        (each["opcode"], each["username"]) for each in events if each["event_type"] == "command"
    ] == [(name, "vaylix") for name in ("LOGIN", "FETCH", "APPEND", "UNKNOWN")]


async def test_what_cannot_be_audited_is_refused(tmp_path) -> None:
    async with serve(tmp_path, audit_commands=True, audit_fail_policy="block") as served:
        client, trail = await served.login(), served.server.server.services.audit
        trail._has_failed = True
        failed = vtp.ErrorCode.SERVER_IO_FAILED.code
        assert await client.ask("SET k v", "APPEND k v") == [failed] * 2


async def test_a_client_that_does_not_read_is_not_read_from(tmp_path) -> None:
    async with serve(tmp_path) as served:
        client, other = await served.login(), await served.login()
        assert await client.ask("SET k " + "v" * 50_000) == ["OK"]
        client.writer.transport.pause_reading()
        client.send(*["GET k"] * 200, "SET last v")
        for _ in range(20):
            assert await other.ask("SET other v", "GET last") == ["OK", "NONE"]
        client.writer.transport.resume_reading()
        assert [await client.receive() for _ in range(201)][-1] == "OK"


async def test_a_submitted_command_waits_while_the_write_path_is_full(tmp_path, monkeypatch):
    async with serve(tmp_path) as served:
        _, client = await served.writer()
        services = served.server.server.services
        monkeypatch.setattr(gather, "GATHERED_COMMANDS_MAX", 1)
        before = services.metrics.write_batches
        first, second = (vtp.Atomic((), (vtp.Set(b"app:k", value),)) for value in (b"1", b"2"))
        replies = await asyncio.gather(submitted(client, first), submitted(client, second))
        assert all(reply.succeeded for reply in replies)
        assert services.metrics.write_batches == before + 2


async def test_a_data_engine_serves_requests_and_submitted_commands(tmp_path) -> None:
    engine = {"data_engine": "in-memory", "data_engine_url": "anywhere"}
    async with serve(tmp_path, plugins=[MemoryEngine()], **engine) as served:
        client = await served.login()
        assert await client.ask("SET k a", "APPEND k b", "GET k") == ["OK", "OK", "VALUE ab"]
        assert not served.plugin.clients[0].accepts_runs
        served.server.server.services.engine.path.stores_revisions = False
        assert await client.ask("APPEND k c") == [vtp.ErrorCode.UNSUPPORTED_COMMAND.code]


async def test_an_unknown_outcome_reaches_the_plugin_as_such(tmp_path) -> None:
    class Uncertain(MemoryEngine):
        stores_revisions = True

        async def meet(self, step: str) -> None:
            if step == "commit":
                raise OutcomeUnknownError("the connection was lost")

    engine = {"data_engine": "in-memory", "data_engine_url": "anywhere"}
    async with serve(tmp_path, plugins=[Uncertain()], **engine) as served:
        await served.login()
        reply = await submitted(served.plugin.clients[0], GUARDED)
        assert reply.code == vtp.ErrorCode.ENGINE_UNAVAILABLE.code
        assert "is not known" in reply.message


async def test_a_command_can_be_submitted_after_its_client_has_gone(tmp_path) -> None:
    async with serve(tmp_path) as served:
        _, client = await served.writer()
        served.opened[0].close()
        while client.is_connected:
            await asyncio.sleep(0)
        assert (await submitted(client, GUARDED)).succeeded


async def test_only_a_bounded_atomic_gets_a_conflict_without_its_items(tmp_path) -> None:
    keys = [b"app:%d" % number for number in range(33)]
    guards = tuple(vtp.RevisionGuard(key, 0) for key in keys)
    async with serve(tmp_path) as served:
        admin, client = await served.writer()
        await admin.ask_all([vtp.Set(key, bytes(vtp.FRAME_BYTES_MAX // 32)) for key in keys])
        reply = await submitted(client, BoundedAtomic(guards, GUARDED.commands, bytes_max=1000))
        assert (reply.succeeded, reply.items) == (False, ())
        assert (await submitted(client, vtp.Atomic(guards, GUARDED.commands))).code == QUOTA


def submit_change(server, change):
    """Submit a change of users, so that it is applied ahead of what is submitted in this turn."""
    run = Run(FutureOwner(), "")
    run.change = change
    server.server.services.write_path.submit(run)


async def test_guards_need_no_grant_even_if_other_users_change_meanwhile(tmp_path, monkeypatch):
    async with serve(tmp_path) as served:
        _, client = await served.writer()
        monkeypatch.setattr(submission, "ATTEMPTS_MAX", 1)
        submit_change(served.server, CreateRole("", "first"))
        assert (await submitted(client, GUARDED)).code == NOT_EXECUTED
        monkeypatch.undo()
        submit_change(served.server, CreateRole("", "second"))
        assert (await submitted(client, GUARDED)).succeeded


@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_a_user_whose_right_was_revoked_writes_nothing(tmp_path, is_in_flight) -> None:
    async with serve(tmp_path) as served:
        admin, client = await served.writer()
        assert client.refusal(vtp.Set(b"app:k", b"v")) is None
        if is_in_flight:
            submit_change(served.server, RevokeRole("", "app", "writer"))
        else:
            assert await admin.ask(REVOKE) == vtp.Ok()
        assert (await submitted(client, GUARDED)).code == DENIED
        assert (await submitted(client, vtp.Read((b"app:k",)))).code == DENIED
        assert await admin.ask(vtp.Get(b"app:k")) == vtp.NotFound()


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (vtp.Set(b"\xff", b"v"), "TRN-012"),
        (vtp.Atomic((), (vtp.MSet(((b"\xff", b"v"),)),)), "TRN-012"),
        (vtp.Get(b"k" * 70_000), "TRN-008"),
        (vtp.Add(b"k", 2**63), "TRN-008"),
        (vtp.Expire(b"k", -1), "TRN-008"),
    ],
)
async def test_a_command_that_vtp2_could_not_carry_is_refused(tmp_path, command, code) -> None:
    async with serve(tmp_path, sending(lambda: request(command)), disable_auth=True) as served:
        assert await served.connect().ask("!", "GET k") == [code, "NONE"]
        assert served.plugin.clients[0].refusal(command).code == code


def request(command, request_id=bytes(16)):
    return vtp.Request(request_id, command, vtp.NO_METADATA, 0)


def sending(make_event):
    class Sending(AppendingCodec):
        def decode(self, words):
            return make_event() if words == [b"!"] else super().decode(words)

    return Sending


@asynccontextmanager
async def in_pause(directory):
    """Yield a client in a `Pause`, what ends that, the codec's later input, and the server."""
    resumes, inputs = asyncio.Queue(), []

    class Noting(sending(lambda: Pause(resumes.put_nowait))):
        def receive_data(self, data):
            inputs.append(data)
            return super().receive_data(data)

    async with serve(directory, Noting) as served:
        client = await served.login()
        client.send("!")
        resume = await resumes.get()
        inputs.clear()
        yield client, resume, inputs, served


@pytest.mark.parametrize("line_count", [0, 1, 3])
async def test_input_during_a_pause_arrives_in_one_piece_after_its_end(tmp_path, line_count):
    async with in_pause(tmp_path) as (client, resume, inputs, served):
        for _ in range(line_count):
            client.send("APPEND k x")
        client.writer.write_eof()
        await served.server.login()
        assert inputs == []
        resume([Answer(b"first\n")])
        assert await client.reader.read() == b"first\n" + b"OK\n" * line_count
        assert max(inputs, key=len, default=b"") == b"APPEND k x\n" * line_count


@pytest.mark.parametrize(("size", "unread_bytes"), [(2**16 - 1, 0), (2**16, 1)])
async def test_a_pause_stops_the_reading_at_64_kib(tmp_path, size, unread_bytes) -> None:
    async with in_pause(tmp_path) as (client, resume, inputs, served):
        for data in (b"x" * size, b"\n"):
            client.writer.write(data)
            await served.server.login()
        assert (inputs, client.writer.transport.get_write_buffer_size()) == ([], unread_bytes)
        resume([])


async def test_input_at_the_end_of_a_pause_does_not_overtake_earlier_input(tmp_path) -> None:
    async with in_pause(tmp_path) as (client, resume, _, served):
        client.send("GET k")
        await served.server.login()
        asyncio.get_running_loop().call_soon(resume, [])
        client.send("APPEND k x")
        assert [await client.receive(), await client.receive()] == ["NONE", "OK"]


async def test_another_hold_during_a_pause_stops_the_reading(tmp_path) -> None:
    async with in_pause(tmp_path) as (client, resume, inputs, served):
        client.writer.transport.pause_reading()
        resume([Answer(bytes(2**20))])
        client.send("GET k")
        await served.server.login()
        assert (inputs, client.writer.transport.get_write_buffer_size()) == ([], len("GET k\n"))


async def test_input_that_came_earlier_in_the_pause_ends_a_wait(tmp_path) -> None:
    async with in_pause(tmp_path) as (client, resume, _, served):
        client.send("GET k")
        await served.server.login()
        wait = vtp.Wait(60_000, (vtp.Selector(b"k", vtp.Tag(0, 0)),))
        reply = await submitted(served.plugin.clients[0], wait)
        assert reply.code == vtp.ErrorCode.DEADLINE_EXCEEDED.code
        resume([])
        assert await client.receive() == "NONE"


def fail(*_):
    raise ValueError("a defect")


class Source:
    """Fails in every way to answer a run."""

    send_results = send_reply = requests = request_ids = fail


@pytest.mark.medium
@pytest.mark.parametrize(
    "make_event",
    [
        lambda: "text",
        lambda: Answer("text"),
        lambda: request(vtp.Get("text")),
        lambda: request(vtp.Set(b"k", bytearray(1))),
        lambda: request(vtp.Add(b"k", 1.5)),
        lambda: request(vtp.Get(b"k"), b"short"),
        lambda: request(vtp.OpenPeerStream()),
        lambda: vtp.ClientHello(2, "vaylix-peer", "", 0, vtp.Compression.NONE, 1, False),
        lambda: RequestRun(b"", 1, Source()),
        lambda: RequestRun(b"\xc1", 1, Source()),
        lambda: RequestRun(msgspec.msgpack.encode(log.Get(b"k")), 1, Source()),
        lambda: RequestRun(msgspec.msgpack.encode(log.Set(b"k", b"v")), 1, Source()),
        lambda: Pause(fail),
        lambda: Pause(lambda resume: resume(["text"])),
        lambda: Pause(lambda resume: resume(None)),
    ],
    ids=itertools.count(),
)
@pytest.mark.parametrize("audit_commands", [False, True])
async def test_a_defect_ends_only_its_own_connection(tmp_path, make_event, audit_commands) -> None:
    settings = {"disable_auth": True, "audit_commands": audit_commands}
    async with serve(tmp_path, sending(make_event), **settings) as served:
        broken, other = served.connect(), served.connect()
        broken.send("SET a 1", "!", "GET a")
        assert await other.ask("SET b 2", "GET b") == ["OK", "VALUE 2"]
        assert await broken.reader.read() == b"OK\n"
        assert served.server.output.getvalue().count("the plugin for lines has failed") == 1


@pytest.mark.parametrize(
    "member",
    ["__init__", "receive_data", "send_reply", "limit_input", "has_more", "buffered_bytes"],
)
async def test_an_exception_in_any_member_spares_the_rest_of_the_batch(tmp_path, member) -> None:
    is_property = member in {"has_more", "buffered_bytes"}
    failing = type("Failing", (AppendingCodec,), {member: property(fail) if is_property else fail})
    async with serve(tmp_path, failing) as served:
        broken, other = served.connect(), await served.server.login()
        broken.send(LOGIN, "SET a 1", "?")
        assert await other.ask(vtp.Set(b"b", b"2")) == vtp.Ok()
        assert b"use" not in await broken.reader.read()
        assert "ValueError: a defect" in served.server.output.getvalue()


class Skipping(AppendingCodec):
    """Skips one dot in each call, and has no event for it."""

    @property
    def has_more(self):
        return self.buffer.startswith(b".") or super().has_more

    def receive_data(self, data):
        self.buffer += data
        if not self.buffer.startswith(b"."):
            return super().receive_data(b"")
        del self.buffer[0]
        return []


async def test_decoding_goes_on_in_turns_while_a_codec_returns_no_event(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.connections.session.SLICE_SECONDS", 0.0)
    async with serve(tmp_path, Skipping, disable_auth=True) as served:
        slow, other = served.connect(), served.connect()
        assert await slow.ask("GET k") == ["NONE"]
        slow.send("." * 1000 + "SET k v")
        assert await other.ask("GET k") == ["NONE"]
        assert await slow.receive() == "OK"


async def test_a_codec_that_has_more_for_ever_ends_its_connection(tmp_path) -> None:
    endless = type("Endless", (AppendingCodec,), {"has_more": True})
    async with serve(tmp_path, endless, disable_auth=True) as served:
        assert await served.connect().ask("SET k v", "") == ["OK", "use"]
        assert await served.opened[0].reader.read() == b""
        assert "has_more stays set" in served.server.output.getvalue()


async def test_no_reply_follows_one_that_could_not_be_encoded(tmp_path) -> None:
    class Failing(AppendingCodec):
        def send_reply(self, request_id, reply):
            return fail() if request_id[-1] == 1 else super().send_reply(request_id, reply)

    async with serve(tmp_path, Failing, disable_auth=True) as served:
        broken, other = served.connect(), await served.server.handshake()
        broken.send("SET a 1", "?", "GET a")
        assert await other.ask(vtp.Set(b"b", b"2")) == vtp.Ok()
        assert await broken.reader.read() == b""


async def test_an_exception_in_the_callback_of_a_service_ends_its_connection(tmp_path) -> None:
    async with serve(tmp_path) as served:
        broken = await served.login()
        served.plugin.clients[0].submit(GUARDED, fail)
        assert await broken.reader.read() == b""
        assert await (await served.login()).ask("GET app:k") == ["VALUE v"]


@pytest.mark.medium
async def test_a_follower_serves_the_latest_data_and_rights_or_refuses(tmp_path, monkeypatch):
    settings = {"listen": LISTEN, "disable_auth": False, "replication_ack_timeout_ms": 1000}
    async with LocalCluster(
        tmp_path, plugins=[Lines()], follower_mode="redirect", **settings
    ) as cluster:
        leader, follower, _ = await cluster.roles()
        address = follower.server.listener_of("lines").address.split(":")
        admin, writer, late = [LineClient(*await asyncio.open_connection(*address)) for _ in "123"]
        login = f"LOGIN vaylix {leader.settings.password}"
        assert await admin.ask(login, "SET k a", "APPEND k b") == ["OK"] * 3
        assert await leader.client.ask_all([*WRITER, REVOKE]) == [vtp.Ok()] * 5
        assert await writer.ask("LOGIN writer long-secret-1", "APPEND app:k a") == ["OK", DENIED]

        # The follower misses a grant and a write.
        lost = lose_messages(
            monkeypatch, follower, lambda m: isinstance(m, Append | ReadIndexReply)
        )
        assert await leader.client.ask_all([WRITER[2], vtp.Set(b"k", b"new")]) == [vtp.Ok()] * 2
        assert await late.ask(login) == ["OK"]
        asked = admin.ask("GET k"), writer.ask("APPEND app:k a"), late.ask("APPEND k c")
        assert await asyncio.gather(*asked) == [[NOT_EXECUTED]] * 3
        assert lost
        monkeypatch.undo()

        await until(lambda: is_answered(admin, "GET k", "VALUE new"))
        await until(lambda: is_answered(writer, "APPEND app:k a", "OK"))
        await until(lambda: is_answered(late, "APPEND k c", "OK"))

        # What is pipelined behind a failed write is refused, and what follows the error is not.
        assert await follower.ask(vtp.PauseReplication()) == vtp.Ok()
        assert await admin.ask("SET k x", "APPEND k y", "SET k z") == [NOT_EXECUTED] * 3
        assert await follower.ask(vtp.ResumeReplication()) == vtp.Ok()
        await cluster.roles()
        assert await admin.ask("APPEND k d", "GET k") == ["OK", "VALUE newcd"]
        for client in (admin, writer, late):
            client.close()


async def is_answered(client, line, reply) -> bool:
    return await client.ask(line) == [reply]
