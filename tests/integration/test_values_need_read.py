"""A user with `write` alone changes keys, and learns no stored value on any port."""

import pytest

import vaylix_protocol as vtp
from support.client_kinds import call, commit, kinds, opened
from support.http_port import PASSWORD, serve_http
from support.local_cluster import LocalCluster
from support.resp import Failure, RespClient, login_with, serve_resp
from vaylix_client.errors import PermissionDeniedError

KEY, SECRET = b"reports/7", b"4711"
PX = vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 60_000)
REVEALING = [
    vtp.GetDel(KEY),
    vtp.GetEx(KEY),
    vtp.GetEx(KEY, PX),
    vtp.Set(KEY, b"x", return_previous=True),
    vtp.Incr(KEY),
    vtp.Decr(KEY),
    vtp.Add(KEY, 0),
    vtp.Rename(KEY, b"own/a"),
    vtp.RenameNx(KEY, b"own/a"),
]
BLIND = [
    vtp.Set(KEY, b"x"),
    vtp.Expire(KEY, 60),
    vtp.Persist(KEY),
    vtp.Del((KEY,)),
    vtp.Set(b"own/a", b"x"),
    vtp.Rename(b"own/a", KEY),
]
# Prefixes alone, and patterns that native code cannot match by itself.
PATTERNS = [("own/* reports/*", "own/*"), ("*", "own/*"), ("own/a reports/7", "*/a")]


@pytest.mark.parametrize(("write", "read"), PATTERNS)
async def test_the_own_port_refuses_each_write_that_reveals_a_value(tmp_path, write, read):
    async with serve_http(tmp_path) as server:
        await server.user(write=write, read=read)
        assert await server.admin.ask(vtp.Set(KEY, SECRET)) == vtp.Ok()
        client = await server.memory.handshake()
        assert await client.ask(vtp.Auth("ann", PASSWORD)) == vtp.Ok()
        for command in REVEALING:
            queued = await client.ask_all([vtp.Multi(), command, vtp.Discard()])
            atomic = await client.ask(vtp.Atomic((), (command,)))
            for reply in (await client.ask(command), queued[1], atomic):
                assert (reply.code, "needs read" in reply.message) == ("SRV-017", True), command
        assert await server.admin.ask(vtp.Get(KEY)) == vtp.Value(SECRET)
        for reply in await client.ask_all(BLIND):
            assert not isinstance(reply, vtp.ErrorReply)


async def test_a_transaction_reveals_no_value_after_read_was_revoked(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.user(write="*", read="*")
        client = await server.memory.handshake()
        await client.ask_all([vtp.Auth("ann", PASSWORD), vtp.Multi(), vtp.GetDel(KEY)])
        assert await server.admin.ask(vtp.RevokePermission("read", "*", "app")) == vtp.Ok()
        assert (await client.ask(vtp.Exec())).code == "SRV-017"


async def test_the_redis_port_refuses_each_write_that_reveals_a_value(tmp_path):
    revealing = [
        *(f"{name} k" for name in ("GETDEL", "GETEX", "INCR", "DECR")),
        *(f"{name} k 1" for name in ("GETSET", "INCRBY", "DECRBY", "INCRBYFLOAT", "MOVE")),
        *("GETEX k PERSIST", "GETEX k PXAT 1", "SET k x GET", "SET k x EXAT 1 GET"),
        *("RENAME k own", "RENAMENX k own", "HINCRBY h f 0", "HINCRBYFLOAT h f 0"),
        # The running time or an error of a script could tell what it has read.
        ["EVAL", "return 1", 1, "k"],
    ]
    async with serve_resp(tmp_path) as server:
        admin, client = await server.login(), await login_with(server, write="*", read="own")
        assert await admin.ask_all("SET k 4711", "HSET h f 4711") == ["OK", 1]
        for command in revealing:
            alone = await client.ask(command)
            _, queued, executed = await client.ask_all("MULTI", command, "EXEC")
            assert [each.word for each in (alone, queued, executed)] == [
                *("NOPERM", "NOPERM", "EXECABORT")
            ], command
        assert await admin.ask_all("GET k", "HGET h f") == [SECRET, SECRET]
        blind = "SET k x", "APPEND k y", "PEXPIRE k 9000", "HSET h g 1", "HDEL h f", "DEL k h"
        assert not any(isinstance(reply, Failure) for reply in await client.ask_all(*blind))


@pytest.mark.medium
@kinds
async def test_a_lifetime_with_a_fraction_needs_only_write(tmp_path, kind):
    async with LocalCluster(tmp_path, 1, disable_auth=False) as cluster:
        (node,) = await cluster.roles()
        setup = vtp.CreateUser("ann", PASSWORD), vtp.CreateRole("app"), vtp.GrantRole("app", "ann")
        for command in (*setup, vtp.GrantPermission("write", "*", "app"), vtp.Set(KEY, SECRET)):
            assert await node.ask(command) == vtp.Ok()
        url = f"vaylix://127.0.0.1:{node.settings.port}"
        async with opened(kind, url, user="ann", password=PASSWORD) as client:
            assert await call(client.expire, KEY, 99.5) is True
            assert await node.ask(vtp.Ttl(KEY)) in (vtp.Integer(100), vtp.Integer(99))
            for batch in (client.pipeline(), client.transaction()):
                batch.expire(KEY, 50.5)
                batch.expire("absent", 50.5)
                assert await commit(batch) == [True, False]
            with pytest.raises(PermissionDeniedError):
                await call(client.getex, KEY, px=1500)


async def test_the_grant_for_sessions_changes_them_only_on_the_http_port(tmp_path):
    async with serve_http(tmp_path, listen="consul=127.0.0.1:0,resp=127.0.0.1:0") as server:
        session = await server.client.session()
        assert await server.client.put(f"kv/service/leader?acquire={session}")
        http = await server.user(read="tofu/* @consul/*", write="tofu/* @consul/*")
        own, key = await server.memory.handshake(), f"@consul/sessions/{session}".encode()
        assert await own.ask(vtp.Auth("ann", PASSWORD)) == vtp.Ok()
        for command in (vtp.Del((key,)), vtp.Set(key, b"{}"), vtp.Expire(key, 0)):
            assert (await own.ask(command)).code == "SRV-017"
        assert await own.ask(vtp.Set(b"tofu/state", b"1")) == vtp.Ok()
        redis = RespClient(*server.memory.open_stream("resp"))
        server.clients.append(redis)
        assert await redis.ask(["AUTH", "ann", PASSWORD]) == "OK"
        assert (await redis.ask(["DEL", key])).word == "NOPERM"
        assert await server.client.put(f"session/renew/{session}")
        assert await http.put(f"session/destroy/{await http.session()}")
