"""`--follower-mode serve` as clients see it, on whole servers in one process."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from uuid import uuid4

import msgspec
import pytest

import vaylix_client
import vaylix_protocol as vtp
from support.lag import Lag
from support.local_cluster import LocalCluster, stop_all, until
from vaylix_node.internal.member import Member
from vaylix_protocol import Entries, ErrorReply, Get, Incr, Integer, NotFound, Ok, Set, Value
from vaylix_server.cluster.forwarding import codec, forwarder
from vaylix_server.cluster.messages import Forward, ForwardReply
from vaylix_server.connections.flow_control import SESSION_WEIGHT_MAX
from vaylix_server.testing import WireClient
from vaylix_storage.encoded import IS_NATIVE

PASSWORD = "a long password 1"
OTHER_PASSWORD = "another password 2"
WITH_USERS = {"disable_auth": False, "password": PASSWORD}


def serving(directory, count: int = 3, **settings) -> LocalCluster:
    return LocalCluster(directory, count, follower_mode="serve", **settings)


async def connect(node, *login: str, settings=None) -> WireClient:
    _, client = await asyncio.get_running_loop().create_connection(
        lambda: WireClient(settings), "127.0.0.1", node.settings.port
    )
    node._running.callback(client.close)
    await client.say_hello()
    if login:
        assert await client.ask(vtp.Auth(*login)) == Ok()
    return client


async def add_user(node, name: str, *permissions: str) -> None:
    commands = [vtp.CreateUser(name, PASSWORD), vtp.CreateRole(name), vtp.GrantRole(name, name)]
    commands += [vtp.GrantPermission(permission, "*", name) for permission in permissions]
    assert await node.client.ask_all(commands) == [Ok()] * len(commands)


def send_at_once(client: WireClient, commands) -> None:
    frames = [client.connection.send_request(uuid4().bytes, command) for command in commands]
    client.send_bytes(b"".join(frames))


def code(reply) -> str | None:
    return reply.code if isinstance(reply, ErrorReply) else None


def metrics(node):
    return node.server.services.metrics


@pytest.mark.medium
async def test_a_follower_and_a_read_replica_answer_like_the_leader(tmp_path) -> None:
    script = [
        vtp.Clear(),
        Set(b"k", b"1"),
        Get(b"k"),
        Incr(b"k"),
        Get(b"k"),
        vtp.Multi(),
        Incr(b"k"),
        vtp.MGet((b"k", b"none")),
        vtp.Exec(),
        Set(b"text", b"x"),
        Incr(b"text"),
        vtp.Add(b"sum", 5),
        vtp.List(),
        vtp.Scan(0),
        vtp.GetDel(b"k"),
        vtp.Exists(b"k"),
        Get(b"k"),
        vtp.DbSize(),
    ]
    async with serving(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        upstream = f"127.0.0.1:{leader.settings.port}"
        replica = await cluster.add("replica", replication_upstream=upstream)
        await cluster.roles()
        expected = await leader.client.ask_all(script)
        assert expected[:5] == [Ok(), Ok(), Value(b"1"), Integer(2), Value(b"2")]
        for node in (follower, replica):
            assert await node.client.ask_all(script) == expected
            assert [await node.ask(command) for command in script] == expected
            # The reply leaves when the write is applied here.
            assert await node.ask(Set(b"own", node.name.encode())) == Ok()
            assert node.server.services.keyspace.get(b"own", 0) == node.name.encode()
            assert (await node.ask(vtp.Read((b"own",)))).items[0].value == node.name.encode()
        # No other node builds an index for a prefix that is read behind a write.
        *_, page, _ = await replica.client.ask_all(
            [Set(b"p/a", b"1"), vtp.ReadPrefix(b"p/"), Set(b"p/b", b"2")]
        )
        assert [item.key for item in page.items] == [b"p/a"]
        assert not leader.server.services.index.is_ready
        shown = await follower.fields(vtp.Metrics())
        assert shown["vaylix.server.forward.sent.count"] == "17"
        assert "vaylix.server.forward.waiting" not in shown
        assert (await leader.fields(vtp.Metrics()))["vaylix.server.forward.received.count"] == "36"

        # What is about a node or the cluster stays so.
        assert (await follower.health())["role"] == "follower"
        assert await follower.ask(vtp.Save()) == Ok()
        dump = (await follower.ask(vtp.Backup())).data.decode()
        for command in (
            vtp.Restore(dump),
            vtp.ClusterRemove("replica"),
            vtp.ClusterMaintenanceOn("why"),
        ):
            assert code(await follower.ask(command)) == "SRV-037"
        assert await follower.ask(vtp.MaintenanceOn()) == Ok()
        assert code(await follower.ask(Set(b"k", b"1"))) == vtp.ErrorCode.MAINTENANCE_MODE.code
        assert await replica.ask(Set(b"k", b"1")) == Ok()

        # A paused node can neither apply nor be current.
        assert await replica.ask(vtp.PauseReplication()) == Ok()
        for command in (Set(b"k", b"2"), Get(b"k")):
            assert "replication is paused" in (await replica.ask(command)).message
        assert await replica.ask(vtp.ResumeReplication()) == Ok()
        assert await replica.ask(Get(b"k")) == Value(b"1")


async def test_forwarded_writes_stay_encoded_and_get_the_replies_of_the_leader(
    tmp_path, monkeypatch
) -> None:
    sets = [Set(b"k%d" % number, b"1") for number in range(20)]
    others = [Incr(b"k0"), vtp.GetDel(b"k1"), vtp.GetDel(b"none"), vtp.Add(b"k2", 5)]
    transaction = [vtp.Multi(), Incr(b"k3"), Set(b"text", b"x"), vtp.Exec()]
    pipelines = [sets[:1], sets, others, transaction, [Set(b"k", b"1"), Incr(b"text")]]
    decoded, decode = [], codec._DECODE_COMMANDS
    monkeypatch.setattr(codec, "_DECODE_COMMANDS", lambda raw: decoded.append(1) or decode(raw))
    async with serving(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        expected = [await leader.client.ask_all(each) for each in pipelines]
        assert [await follower.client.ask_all(each) for each in pipelines] == expected
        assert bool(decoded) != IS_NATIVE
        assert await follower.ask(Get(b"k3")) == Value(b"2")


def change_messages(monkeypatch, node, kind, change) -> None:
    cluster = node.server.services.cluster
    handle = cluster.on_message

    def changed(sender, message) -> None:
        handle(sender, change(message) if isinstance(message, kind) else message)

    monkeypatch.setattr(cluster, "on_message", changed)


@pytest.mark.medium
@pytest.mark.parametrize("is_announced", [True, False])
async def test_results_stay_native_for_a_follower_that_announces_it(
    tmp_path, monkeypatch, is_announced
) -> None:
    parts = []

    def collect(reply):
        parts.extend(reply.results)
        return reply

    def as_released(batch):
        *released, _ = msgspec.msgpack.decode(msgspec.msgpack.encode(batch))
        return msgspec.convert(released, Forward)

    async with serving(tmp_path, 2) as cluster:
        leader, follower = await cluster.roles()
        change_messages(monkeypatch, follower, ForwardReply, collect)
        if not is_announced:
            change_messages(monkeypatch, leader, Forward, as_released)
        send_at_once(follower.client, [Incr(b"k"), Incr(b"k"), vtp.GetDel(b"k")])
        replies = [await follower.client.receive() for _ in range(3)]
        assert replies == [Integer(1), Integer(2), Value(b"2")]
        # The follower holds a transaction as objects if its commands arrive one by one.
        for command in (vtp.Multi(), Incr(b"k")):
            await follower.ask(command)
        assert await follower.ask(vtp.Exec()) == vtp.ExecResults((Integer(1),))
        assert {part.native is not None for part in parts} == {is_announced and IS_NATIVE}

        guarded = vtp.Atomic((vtp.RevisionGuard(b"k", 0),), (Incr(b"k"),))
        assert not (await follower.ask(guarded)).succeeded
        assert metrics(follower).atomic_conflicts == 1

        # More than one reply of the leader takes.
        keys, large = [b"large%d" % number for number in range(6)], bytes(200_000)
        await leader.client.ask_all([Set(key, large) for key in keys])
        send_at_once(follower.client, [vtp.GetDel(key) for key in keys])
        assert [await follower.client.receive() for _ in keys] == [Value(large)] * 6


@pytest.mark.medium
async def test_the_mode_belongs_to_the_connection_and_both_kinds_of_client_work(tmp_path) -> None:
    async with serving(tmp_path) as cluster:
        for node in cluster.nodes[1:]:
            await node.stop()
        cluster.nodes[2].settings = replace(cluster.nodes[2].settings, follower_mode="redirect")
        for node in cluster.nodes[1:]:
            await node.start()
        first, follower, redirecting = cluster.nodes
        await cluster.roles()
        await first.ask(vtp.PromoteFollower())
        await first.wait_for(role="leader")
        await cluster.roles()
        assert code(await redirecting.ask(Set(b"k", b"1"))) == "SRV-037"
        session = min(redirecting.server.registry._admitted, key=lambda each: each.number)
        session._caller.routing.path = redirecting.server.services.serve_path
        assert await redirecting.ask(Set(b"k", b"1")) == Ok()

        capabilities = vtp.ConnectionSettings().capabilities | vtp.Capabilities.LEADER_READS
        strict = await connect(follower, settings=vtp.ConnectionSettings(capabilities=capabilities))
        replies = await strict.ask_all([Get(b"k"), Set(b"k", b"2"), Get(b"k")])
        assert [code(reply) for reply in replies] == ["SRV-037"] * 3

        addresses = [f"127.0.0.1:{node.settings.port}" for node in (follower, first)]
        for hosts in (addresses[0], ",".join(addresses)):
            async with await vaylix_client.connect(f"vaylix://{hosts}") as client:
                await client.set("counter", "0")
                counts = await asyncio.gather(*(client.incr("counter") for _ in range(50)))
                assert counts == list(range(1, 51))
        assert metrics(follower).forwards_sent == 51


@pytest.mark.medium
async def test_reads_logins_and_rights_on_a_lagging_follower_are_current(
    tmp_path, monkeypatch
) -> None:
    async with serving(tmp_path, **WITH_USERS) as cluster:
        leader, follower, _ = await cluster.roles()
        await add_user(follower, "ann", "read", "write")
        ann = await connect(follower, "ann", PASSWORD)
        lag = Lag(monkeypatch, follower)

        async def change(*commands) -> None:
            lag.is_on = True
            assert await leader.client.ask_all(commands) == [Ok()] * len(commands)

        await change(Set(b"k", b"1"))
        assert await lag.ask(ann, Get(b"k")) == Value(b"1")
        denied = vtp.ErrorCode.PERMISSION_DENIED.code
        for permission, command, reply in (
            ("write", Set(b"k", b"1"), Ok()),
            ("read", Get(b"k"), Value(b"1")),
        ):
            await change(vtp.RevokePermission(permission, "*", "ann"))
            assert code(await lag.ask(ann, command)) == denied
            await change(vtp.GrantPermission(permission, "*", "ann"))
            assert await lag.ask(ann, command) == reply

        await change(vtp.ClusterMaintenanceOn("work"))
        refusal = await lag.ask(ann, Set(b"k", b"2"))
        assert code(refusal) == vtp.ErrorCode.MAINTENANCE_MODE.code
        assert code(await ann.ask(Set(b"k", b"2"))) == refusal.code
        await change(vtp.ClusterMaintenanceOff())
        assert await lag.ask(ann, Set(b"k", b"2")) == Ok()

        monkeypatch.setattr(forwarder, "BRIEF_SECONDS", 60)
        await change(vtp.CreateUser("bob", PASSWORD))
        assert b"bob" in dict((await lag.ask(follower.client, vtp.ShowUsers())).pairs)
        await change(vtp.AlterUserPassword("bob", OTHER_PASSWORD))
        refusal = await lag.ask(await connect(follower), vtp.Auth("bob", PASSWORD))
        assert code(refusal) == vtp.ErrorCode.AUTH_FAILED.code

        await change(vtp.GrantPermission("admin", "*", "ann"))
        assert isinstance(await lag.ask(ann, vtp.ShowCluster()), Entries)
        await change(vtp.RevokePermission("admin", "*", "ann"))
        assert code(await lag.ask(ann, vtp.ShowAudit())) == denied

        # A later user of the same name is another one.
        await change(
            vtp.DropUser("ann"), vtp.CreateUser("ann", OTHER_PASSWORD), vtp.GrantRole("ann", "ann")
        )
        assert code(await lag.ask(ann, Set(b"k", b"3"))) == vtp.ErrorCode.AUTH_REQUIRED.code
        assert await leader.ask(Get(b"k")) == Value(b"2")


@pytest.mark.medium
async def test_a_login_that_could_not_be_confirmed_gets_no_data_by_an_old_password(
    tmp_path,
) -> None:
    async with serving(tmp_path, **WITH_USERS) as cluster:
        leader, follower, _ = await cluster.roles()
        await add_user(follower, "ann", "read", "write")
        assert await follower.ask(vtp.PauseReplication()) == Ok()
        assert await leader.ask(vtp.AlterUserPassword("ann", OTHER_PASSWORD)) == Ok()
        ann, admin = await connect(follower, "ann", PASSWORD), await follower.connect()
        replies = await ann.ask_all([Get(b"k"), vtp.Read((b"k",)), vtp.ShowGrants()])
        assert [code(reply) for reply in replies] == ["SRV-037"] * 3
        refusal = await (await connect(follower)).ask(vtp.Auth("ann", OTHER_PASSWORD))
        assert code(refusal) == "SRV-037"
        assert await admin.ask(vtp.ResumeReplication()) == Ok()
        assert code(await ann.ask(Set(b"k", b"1"))) == vtp.ErrorCode.AUTH_REQUIRED.code
        assert await admin.ask(Get(b"k")) == NotFound()


@pytest.mark.medium
async def test_a_login_that_could_not_be_confirmed_changes_nothing_once_its_node_leads(
    tmp_path,
) -> None:
    async with serving(tmp_path, **WITH_USERS) as cluster:
        leader, follower, _ = await cluster.roles()
        await add_user(follower, "ann", "admin", "read")
        assert await follower.ask(vtp.PauseReplication()) == Ok()
        assert await leader.ask(vtp.AlterUserPassword("ann", OTHER_PASSWORD)) == Ok()
        ann = await connect(follower, "ann", PASSWORD)
        assert await follower.ask(vtp.ResumeReplication()) == Ok()
        assert await follower.ask(Get(b"k")) == NotFound()
        await follower.ask(vtp.PromoteFollower())
        await follower.wait_for(role="leader", ready="true")
        refusal = await ann.ask(vtp.ClusterMaintenanceOn("why"))
        assert code(refusal) == vtp.ErrorCode.AUTH_REQUIRED.code


@pytest.mark.medium
@pytest.mark.parametrize("password", [PASSWORD, OTHER_PASSWORD])
async def test_the_configured_password_of_a_new_node_writes_only_if_it_is_that_of_the_cluster(
    tmp_path, monkeypatch, password
) -> None:
    async with serving(tmp_path, 1, **WITH_USERS) as cluster:
        (leader,) = await cluster.roles()
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        with monkeypatch.context() as patch:
            receive = Member.receive
            leading = leader.server.services.cluster._member
            patch.setattr(Member, "receive", lambda to, *rest: to is leading and receive(to, *rest))
            replica = await cluster.add(
                "replica",
                replication_upstream=f"127.0.0.1:{leader.settings.port}",
                replication_user=leader.settings.user,
                replication_password=PASSWORD,
                password=password,
            )
            assert replica.server.services.access.is_empty
        await until(lambda: asyncio.sleep(0, replica.server.services.direct_path.read_gate.is_open))
        reply = await replica.ask(Set(b"k", b"2"))
        assert code(reply) == (None if password == PASSWORD else vtp.ErrorCode.AUTH_REQUIRED.code)


@pytest.mark.medium
async def test_a_listing_behind_a_write_names_no_key_whose_right_was_revoked(
    tmp_path, monkeypatch
) -> None:
    async with serving(tmp_path, **WITH_USERS) as cluster:
        leader, follower, _ = await cluster.roles()
        await add_user(follower, "ann", "write")
        # In a grant `?` is a plain character, so SCAN finds more than it may show.
        for pattern in ("?/*", "s/*"):
            assert await follower.ask(vtp.GrantPermission("read", pattern, "ann")) == Ok()
        ann = await connect(follower, "ann", PASSWORD)
        lag = Lag(monkeypatch, follower)
        lag.is_on = True
        changes = [vtp.RevokePermission("read", "s/*", "ann"), Set(b"s/a", b"1")]
        assert await leader.client.ask_all(changes) == [Ok(), Ok()]
        send_at_once(ann, [Set(b"?/a", b"1"), vtp.Scan(0, "?/*")])
        await until(lambda: asyncio.sleep(0, metrics(follower).forward_queue))
        lag.is_on = False
        assert await ann.receive() == Ok()
        page = await ann.receive()
        assert list(page.keys) == [b"?/a"]


async def test_no_write_of_a_long_pipeline_is_applied_behind_an_unknown_one(
    tmp_path, monkeypatch
) -> None:
    # Under this mode only the leader can acknowledge a write.
    async with serving(tmp_path, 2, write_ack_mode="all", **WITH_USERS) as cluster:
        leader, follower = await cluster.roles()
        node, lost = follower.server.services.cluster, []
        handle = node.on_message

        def lose_the_first_results(sender, request) -> None:
            if isinstance(request, ForwardReply) and request.results and not lost:
                lost.append(request)
            else:
                handle(sender, request)

        # Not in the forwarder: the methods of a compiled class cannot be replaced.
        monkeypatch.setattr(node, "on_message", lose_the_first_results)
        # More than a session submits at a time, so the rest is still its input at the error.
        first = [Set(b"first", b"1"), *[Get(b"k")] * SESSION_WEIGHT_MAX]
        rest = [Set(b"k", bytes(40))] * 500
        rest += [vtp.CreateRole("r"), Incr(b"k"), vtp.Multi(), Incr(b"k"), vtp.Exec()]
        client = follower.client
        send_at_once(client, first + rest)
        replies = [code(await client.receive()) for _ in first + rest]
        assert replies[0] == "SRV-035"
        assert replies[len(first) :] == ["SRV-037"] * 502 + [None, None, "SRV-035"]
        assert await leader.ask(Get(b"k")) == NotFound()
        assert await client.ask(Incr(b"k")) == Integer(1)


@pytest.mark.medium
async def test_a_wait_that_arrives_without_a_leader_waits_for_the_next_one(tmp_path) -> None:
    async with serving(tmp_path, 2, replication_ack_timeout_ms=60_000) as cluster:
        leader, follower = await cluster.roles()
        services = follower.server.services
        await stop_all([leader])
        await until(lambda: asyncio.sleep(0, services.cluster._driver.status.leader_id is None))
        follower.client.send(vtp.Wait(0, (vtp.Selector(b"k", vtp.Tag(0, 0)),)))
        await (await follower.connect()).ask(vtp.Ping())
        await leader.start()
        assert isinstance(await follower.client.receive(), vtp.Changed)


@pytest.mark.medium
async def test_the_leader_checks_its_own_maintenance_quotas_and_memory(
    tmp_path, monkeypatch
) -> None:
    cluster = serving(tmp_path, **WITH_USERS)
    leader, follower, _ = cluster.nodes
    leader.settings = replace(leader.settings, max_value_bytes=100, replication_role="leader")
    async with cluster:
        await leader.wait_for(role="leader")
        await cluster.roles()
        quota, large = vtp.ErrorCode.QUOTA_EXCEEDED.code, bytes(101)
        replies = await follower.client.ask_all(
            [
                Set(b"k", b"1"),
                Set(b"k", large),
                Get(b"k"),
                vtp.Multi(),
                Set(b"k", large),
                vtp.Exec(),
            ]
        )
        assert [code(reply) for reply in replies] == [None, quota, None, None, None, quota]
        assert replies[2] == Value(b"1")
        assert code(await follower.client.ask(vtp.Atomic((), (Set(b"k", large),)))) == quota

        assert await leader.ask(vtp.MaintenanceOnFor("disks")) == Ok()
        first, read, change = await follower.client.ask_all(
            [Set(b"k", b"2"), Get(b"k"), vtp.CreateRole("r")]
        )
        assert ("disks" in first.message, read, change) == (True, Value(b"1"), first)
        assert await leader.ask(vtp.MaintenanceOff()) == Ok()

        memory = leader.server.services.memory
        monkeypatch.setattr(memory, "poll", lambda: None)
        memory.is_full = True
        refusal, removed = await follower.client.ask_all([Set(b"new", b"1"), vtp.GetDel(b"k")])
        assert ("memory limit" in refusal.message, removed) == (True, Value(b"1"))
        renewal = vtp.Atomic((), (vtp.ExpireMs(b"lock", 1000),))
        acquisition = vtp.Atomic((), (Set(b"lock", b"1"),))
        renewed, refusal = await follower.client.ask_all([renewal, acquisition])
        assert (renewed.succeeded, "memory limit" in refusal.message) == (True, True)


@pytest.mark.long
async def test_a_connection_survives_failovers_and_gets_errors_without_a_majority(tmp_path) -> None:
    async with serving(tmp_path, replication_ack_timeout_ms=2500, **WITH_USERS) as cluster:
        leader, follower, third = nodes = await cluster.roles()
        is_over = False

        totals = {await node.connect(): 0 for node in nodes}

        async def count(client, key: bytes) -> None:
            total = 0
            while not is_over:
                replies = await client.ask_all([Incr(key), Get(key), Incr(key)])
                assert replies == [
                    Integer(total + 1),
                    Value(b"%d" % (total + 1)),
                    Integer(total + 2),
                ]
                total += 2
                assert await client.ask(Get(key)) == Value(b"%d" % total)
                totals[client] = total

        async def wait_for_all_clients() -> None:
            before = dict(totals)
            while any(totals[client] == total for client, total in before.items()):
                for ended in (await asyncio.wait(clients, timeout=0.01))[0]:
                    ended.result()

        # In a transfer every outcome is known, so no client of any node sees an error.
        clients = [asyncio.create_task(count(each, b"%d" % at)) for at, each in enumerate(totals)]
        for node in (follower, third, leader):
            await node.ask(vtp.PromoteFollower())
            await node.wait_for(role="leader", ready="true")
            await wait_for_all_clients()
        is_over = True
        await asyncio.gather(*clients)

        leader, follower, third = await cluster.roles()
        await leader.stop()
        assert await follower.client.ask_all([Incr(b"k"), Get(b"k")]) == [Integer(1), Value(b"1")]
        await stop_all([third])
        other = await follower.connect()
        replies = await asyncio.gather(follower.ask(Get(b"k")), other.ask(Incr(b"k")))
        assert code(replies[0]) == "SRV-037"
        assert code(replies[1]) in {"SRV-035", "SRV-037"}
        assert isinstance(await other.ask(vtp.Info()), Entries)


@pytest.mark.medium
async def test_the_node_that_was_asked_audits_a_request_once(tmp_path) -> None:
    async with serving(tmp_path, audit_commands=True, **WITH_USERS) as cluster:
        _, follower, _ = nodes = await cluster.roles()
        await add_user(follower, "ann", "write")
        ann = await connect(follower, "ann", PASSWORD)
        replies = await ann.ask_all([Set(b"k", b"1"), vtp.Persist(b"k"), Get(b"k")])
        assert [code(reply) for reply in replies[:2]] == [None, None]
        peer = "{}:{}".format(*ann.transport.get_extra_info("sockname"))
        paths = {node.name: node.server.services.audit.path for node in nodes}
    events = [
        (name, json.loads(line))
        for name, path in paths.items()
        for line in path.read_bytes().splitlines()
    ]
    of_ann = [
        (name, event["opcode"], event["peer"], event["status"])
        for name, event in events
        if event["username"] == "ann" and event["event_type"] == "command"
    ]
    statuses = {"AUTH": "ok", "GET": "error", "PERSIST": "ok", "SET": "ok"}
    assert sorted(of_ann) == [(follower.name, op, peer, status) for op, status in statuses.items()]
    assert [name for name, event in events if event["event_type"] == "rbac_create_user"] == [
        follower.name
    ]


async def test_a_full_queue_holds_clients_back_and_loses_nothing(tmp_path, monkeypatch) -> None:
    async with serving(tmp_path, 2, replication_ack_timeout_ms=60_000) as cluster:
        _, follower = await cluster.roles()
        own = follower.server.services.cluster._forwarding.forwarder
        for bound in ("WAITING_COMMANDS_MAX", "WAITING_BYTES_MAX"):
            with monkeypatch.context() as patch:
                patch.setattr(forwarder, bound, 1)
                patch.setattr(own._sender, "_send", lambda _name, _message: False)
                follower.client.send(Incr(bound.encode()))
                await until(lambda: asyncio.sleep(0, metrics(follower).forward_queue))
                for _ in range(9):
                    follower.client.send(Incr(bound.encode()))
                await (await follower.connect()).ask(vtp.Ping())
                assert metrics(follower).forward_queue == 1
            assert [await follower.client.receive() for _ in range(10)] == [
                Integer(count) for count in range(1, 11)
            ]
