"""Redis clients and a server in this process: logins, limits, and the commands without keys."""

import asyncio
import json
import os
import random
import re
import ssl
import sys
from dataclasses import replace

import pytest
import trustme

import vaylix_protocol as vtp
from support.resp import Failure, RespClient, RespServer, serve_resp, serve_valkey
from vaylix_resp._keyless import _keyspace
from vaylix_server import Settings, compose
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_storage import ENTRY_OVERHEAD_BYTES

PASSWORD = "a-long-password-123"
LISTENING = Settings(listen="resp=127.0.0.1:0")


async def create_user(server, name, *grants):
    admin = await server.memory.login()
    commands = [vtp.CreateUser(name, PASSWORD), vtp.CreateRole(name), vtp.GrantRole(name, name)]
    commands += [vtp.GrantPermission(*grant, name) for grant in grants]
    assert set(await admin.ask_all(commands)) == {vtp.Ok()}


def words(replies):
    return [reply.word if isinstance(reply, Failure) else reply for reply in replies]


async def test_nothing_but_a_login_works_before_one(tmp_path):
    async with serve_resp(tmp_path) as server:
        refused = ["PING", "GET k", "APPEND k v", "MULTI", "INFO", "KEYS *", "EVAL x 0", "HELLO 3"]
        replies = await server.connect().ask_all(
            *refused, "AUTH wrong", [b"AUTH", b"\xff"], "AUTH vaylix", ["MGET", *"k" * 20]
        )
        assert words(replies) == ["NOAUTH"] * 8 + ["WRONGPASS"] * 2 + ["OK", [None] * 20]
        assert replies[1].text == "NOAUTH Authentication required. [SRV-007]"


async def test_hello_changes_the_version_of_later_replies_only_if_it_succeeds(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        client.send("SET k v XX", "HELLO 3 AUTH default wrong", "GETDEL k")
        client.send("HELLO 3 AUTH default vaylix SETNAME web", "GET k", "CLIENT GETNAME")
        assert await client.reader.readline() == b"$-1\r\n"
        assert (await client.receive()).word == "WRONGPASS"
        assert await client.reader.readline() == b"$-1\r\n"
        hello = await client.receive()
        assert await client.reader.readline() == b"_\r\n"
        assert await client.receive() == b"web"
        assert (hello[b"proto"], hello[b"id"]) == (3, await client.ask("CLIENT ID"))


async def test_client_list_has_names_and_counts_and_is_for_administrators(tmp_path):
    async with serve_resp(tmp_path) as server:
        admin, other = await server.login(), await server.login()
        await other.ask_all("HELLO 2 SETNAME a=b%", "GET k", "MULTI", "INCR n", "EXEC", "COPY n m")
        listed = await admin.ask("CLIENT LIST ID 2 9")
        assert re.fullmatch(
            rb"id=2 addr=\S+ name=a=b% .* cmd=copy user=vaylix tot-cmds=7\n", listed
        )
        await other.ask("RESET")
        assert (await admin.ask("client list type normal")).count(b" name= ") == 2
        assert await admin.ask("CLIENT LIST TYPE pubsub") == b""
        wrong = ("CLIENT LIST ID", "CLIENT LIST TYPE x", "SLOWLOG GET -2", "SLOWLOG RESET")
        assert words(await admin.ask_all(*wrong)) == ["ERR"] * 4
        await create_user(server, "ann", ("read", "*"))
        asked = ("CLIENT LIST", "SLOWLOG GET")
        replies = await other.ask_all(*asked, f"AUTH ann {PASSWORD}", *asked)
        assert words(replies) == ["NOAUTH", "NOAUTH", "OK", "NOPERM", "NOPERM"]


@pytest.mark.medium
async def test_the_slow_log_names_command_key_and_client_but_no_other_argument(tmp_path):
    async with serve_resp(tmp_path, slow_command_threshold_ms=1) as server:
        client = await server.login()
        await client.ask_all("CLIENT SETNAME web", ["EVAL", "for i=1,1e6 do end", 1, "k", "secret"])
        listed = await client.ask("SLOWLOG GET -1")
        ((_, _, micros, _, _, name),) = (entry for entry in listed if entry[3] == [b"EVAL", b"k"])
        assert micros >= 1000
        assert name == b"web"
        assert await client.ask("SLOWLOG LEN") >= len(listed)
        assert await client.ask("SLOWLOG GET 0") == []


async def test_default_is_the_administrator_unless_a_user_has_that_name(tmp_path):
    async with serve_resp(tmp_path) as server:
        assert await (await server.login("default")).ask("ACL WHOAMI") == b"vaylix"
        await create_user(server, "default")
        replies = await server.connect().ask_all("AUTH vaylix", ["AUTH", PASSWORD], "ACL WHOAMI")
        assert words(replies) == ["WRONGPASS", "OK", b"default"]


async def test_reset_forgets_login_name_and_transaction_and_quit_closes(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        replies = await client.ask_all(
            *("CLIENT SETNAME web", "MULTI", "SET k v", "RESET", "GET k", "AUTH vaylix"),
            *("CLIENT GETNAME", "GET k", "QUIT"),
        )
        assert words(replies) == ["OK", "OK", "QUEUED", "RESET", "NOAUTH", "OK", None, None, "OK"]
        assert await client.reader.read() == b""


async def test_a_protocol_error_closes_only_its_own_connection(tmp_path):
    async with serve_resp(tmp_path, disable_auth=True) as server:
        client, other = server.connect(), server.connect()
        client.writer.write(b"SET k v\r\n*1\r\n$x\r\nDEL k\r\n")
        assert await client.reader.read() == b"+OK\r\n-ERR Protocol error: invalid bulk length\r\n"
        assert await other.ask("GET k") == b"v"


async def test_a_client_beyond_the_connection_limit_gets_the_error_of_redis(tmp_path):
    async with serve_resp(tmp_path, max_connections=1) as server:
        await server.login()
        assert (await server.connect().ask("PING")).text.startswith("ERR max number of clients")


@pytest.mark.parametrize("is_inline", [False, True])
async def test_a_size_limit_names_its_flag_and_keeps_the_connection(tmp_path, is_inline):
    limits = {"max_key_bytes": 8, "max_value_bytes": 16, "max_keys_per_batch": 2}
    async with serve_resp(tmp_path, max_request_payload_bytes=200, **limits) as server:
        client = await server.login()
        for command, flag in [
            ("GET " + "k" * 9, "key-bytes"),
            ("STRLEN " + "k" * 9, "key-bytes"),
            ("KEYS " + "k" * 9, "key-bytes"),
            ("SET k " + "v" * 17, "value-bytes"),
            ("APPEND k " + "v" * 17, "value-bytes"),
            ("MSET a 1 b 2 c 3", "keys-per-batch"),
            ("SET k " + "v" * 200, "request-payload-bytes"),
            # Its request names the key twice.
            ("DELIFEQ " + "k" * 150 + " v", "request-payload-bytes"),
        ]:
            if is_inline:
                client.writer.write(command.encode() + b"\r\n")
            else:
                client.send(command)
            assert (await client.receive()).text.endswith(f"raise --max-{flag} [SRV-013]")
        assert await client.ask(["SET", "k" * 8, "v" * 16]) == "OK"


async def test_what_is_missing_here_has_a_clear_error(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        for command, why in [
            (
                "LPOP l",
                "unknown command 'LPOP'; Vaylix stores strings and hashes, and has no lists",
            ),
            ("HEXPIRE h 1 FIELDS 1 f", "has no expiry of fields"),
            ("subscribe news", "has no pub/sub"),
            (["a\r\nb"], "unknown command 'a  b'"),
            ("SELECT 16", "DB index is out of range; use 0 to 15"),
            ("RANDOMKEY", "so use SCAN"),
            ("SWAPDB 0 1", "so use SELECT"),
            ("MEMORY DOCTOR", "Vaylix has MEMORY USAGE"),
            (["INFO", *["all"] * 1026], "1025 arguments at most"),
            ("CONFIG SET save 1", "Vaylix has CONFIG GET"),
            ("CLIENT MAINT_NOTIFICATIONS on", "unknown subcommand"),
        ]:
            reply = await client.ask(command)
            assert (reply.word, why in reply.text) == ("ERR", True), reply
        assert await client.ask_all("SELECT 0", "DBSIZE") == ["OK", 0]


async def test_a_user_with_patterns_reaches_only_those_keys(tmp_path):
    async with serve_resp(tmp_path) as server:
        await create_user(server, "app", ("read", "app:*"), ("write", "app:*"))
        await (await server.login()).ask("MSET app:a 1 app:b 2 other 3")
        client = await server.login("app", PASSWORD)
        replies = await client.ask_all(
            *("INCR app:a", "GET other", "MSET app:c 1 other 1", "TTL other", "PEXPIRE other 1"),
            *("KEYS *", "SCAN 0", "FLUSHALL", "KEYS app:[^a]", "SCAN 0 MATCH app:?b", "GET app:c"),
        )
        assert words(replies) == [2, *["NOPERM"] * 7, [b"app:b"], [b"0", []], None]
        for refusal in replies[1:8]:
            assert re.fullmatch(
                r"NOPERM permission denied; .*(GRANT|grant|needs).* \[SRV-017]", refusal.text
            )
        info = await client.ask("INFO")
        assert b"loading:0\r\n" in info
        assert b"used_memory" not in info


async def test_maintenance_refuses_writes_as_readonly(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await (await server.memory.login()).ask(vtp.MaintenanceOn()) == vtp.Ok()
        replies = await client.ask_all("SET k v", "APPEND k v", "FLUSHDB", "GET k", "PING")
        assert words(replies) == ["READONLY"] * 3 + [None, "PONG"]


async def test_the_memory_limit_refuses_growth_as_oom(tmp_path):
    async with serve_resp(tmp_path, max_memory_bytes=1) as server:
        server.memory.server.services.memory.poll()
        replies = await (await server.login()).ask_all("SET k v", "APPEND k v", "DEL k")
        assert words(replies) == ["OOM", "OOM", 0]


async def test_the_audit_log_has_the_names_that_the_client_sent_and_nothing_else(tmp_path):
    async with serve_resp(tmp_path, audit_commands=True) as server:
        path = server.memory.server.services.audit.path
        client = await server.login()
        await client.ask_all("incr secret", "TTL secret", "APPEND secret 1", "DBSIZE", "secret")
    records = [json.loads(line) for line in path.read_text().splitlines()]
    names = [each["opcode"] for each in records if each["event_type"] == "command"]
    assert names[-5:] == ["INCR", "TTL", "APPEND", "DBSIZE", "UNKNOWN"]
    assert "secret" not in path.read_text().lower()


async def test_tools_get_true_answers(tmp_path):
    async with serve_resp(tmp_path, wal_sync="flush") as server:
        client = await server.login()
        await client.ask_all("HELLO 3", "MSET a 1 b 2")
        assert await client.ask("CONFIG GET APPEND* databases") == {
            b"appendfsync": b"no",
            b"appendonly": b"yes",
            b"databases": b"16",
        }
        assert (await client.ask("INFO keyspace")).content == (
            b"txt:# Keyspace\r\ndb0:keys=2,expires=0,avg_ttl=0\r\n"
        )
        assert b"connected_clients:1\r\n" in (await client.ask("INFO")).content
        count, described, docs = await client.ask_all("COMMAND COUNT", "COMMAND", "COMMAND DOCS")
        assert count == len(described) == len(docs)
        mset, unknown = await client.ask("COMMAND INFO mset lpop")
        assert (mset[:6], unknown) == ([b"mset", -3, ["write", "denyoom"], 1, -1, 2], None)
        assert (await client.ask("ROLE"))[0] == b"master"
        assert all(part.isdigit() for part in await client.ask("TIME"))
        assert await client.ask_all("FLUSHDB ASYNC", "DBSIZE") == ["OK", 0]


async def info_of(client):
    lines = (await client.ask("INFO")).decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


async def test_info_has_true_figures_and_starts_no_timing_of_requests(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all("SET a 1", "SET b 2 EX 1000", "SET c 3 EX 3000", "MGET a b x")
        await client.ask_all("SET gone 1 PXAT 1", "SELECT 15", "SET a 1", "GET a")
        info = await info_of(client)
        counts, _, mean_ms = info["db0"].rpartition("=")
        assert counts == "keys=3,expires=2,avg_ttl"
        assert 1_900_000 < int(mean_ms) <= 2_000_000
        assert [name for name in info if name.startswith("db")] == ["db0", "db15"]
        assert info["db15"] == "keys=1,expires=0,avg_ttl=0"
        assert (info["keyspace_hits"], info["keyspace_misses"]) == ("3", "1")
        assert (int(info["process_id"]), int(info["arch_bits"])) == (
            os.getpid(),
            sys.maxsize.bit_length() + 1,
        )
        assert info["run_id"] == (await info_of(client))["run_id"]
        assert server.memory.server.services.metrics.histograms is None


@pytest.mark.parametrize(("wal_sync", "synced"), [("sync", 1), ("flush", 0)])
async def test_a_standalone_server_reports_no_replicas_and_only_real_syncs(
    tmp_path, wal_sync, synced
):
    async with serve_resp(tmp_path, wal_sync=wal_sync) as server:
        replies = await (await server.login()).ask_all(
            "SET k v", "WAIT 1 0", "WAITAOF 1 1 0", "WAIT 1 -1", "WAIT x 0", "WAITAOF 2 0 0"
        )
        assert words(replies) == ["OK", 0, [synced, 0], "ERR", "ERR", "ERR"]


async def test_memory_usage_counts_key_and_value_and_needs_read(tmp_path):
    async with serve_resp(tmp_path) as server:
        await create_user(server, "app", ("write", "*"))
        _, _, *sizes = await (await server.login()).ask_all(
            *("SELECT 1", ["SET", "k", "v" * 1000], "MEMORY USAGE k", "MEMORY usage k SAMPLES 0"),
            *("MEMORY USAGE none", "SELECT 0", "MEMORY USAGE k"),
        )
        assert sizes == [*[len("@db1/k") + 1000 + ENTRY_OVERHEAD_BYTES] * 2, None, "OK", None]
        assert (await (await server.login("app", PASSWORD)).ask("MEMORY USAGE k")).word == "NOPERM"


async def test_keys_reads_all_pages_up_to_a_bound_and_scan_has_none(tmp_path, monkeypatch):
    names = [b"%05d" % number for number in range(5000)]
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all(*(["SET", name, "v"] for name in names))
        monkeypatch.setattr(_keyspace, "KEYS_REPLY_BYTES_MAX", 13 * len(names))
        assert sorted(await client.ask("KEYS *")) == names
        await client.ask("SET 5 v")
        assert "use SCAN" in (await client.ask("KEYS *")).text
        found, cursor = [], b"0"
        while cursor != b"0" or not found:
            cursor, page = await client.ask(["SCAN", cursor, "MATCH", "0*", "COUNT", 10**9])
            found += page
        assert sorted(found) == names


async def test_a_pattern_of_many_stars_does_not_take_exponential_time(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        replies = await client.ask_all(["SET", "a" * 1000, "v"], ["KEYS", "*[a]" * 200 + "[b]"])
        assert replies == ["OK", []]


async def test_a_pattern_has_a_bound_whatever_the_limit_for_keys(tmp_path):
    async with serve_resp(tmp_path, max_key_bytes=8192) as server:
        replies = await (await server.login()).ask_all(["KEYS", "?" * 4096], ["KEYS", "?" * 4097])
        assert words(replies) == [[], "ERR"]


@pytest.mark.medium
async def test_patterns_and_arguments_mean_what_they_do_in_valkey(tmp_path):
    rng = random.Random(33)
    names = {"".join(rng.choices("ab-]^\\*?é", k=rng.randrange(1, 4))) for _ in range(300)}
    patterns = ["".join(rng.choices("ab-[[]^\\**?", k=rng.randrange(1, 7))) for _ in range(300)]
    others = (
        *(
            "SCAN x",
            "SCAN 0 COUNT 0",
            "SCAN 0 COUNT",
            "SCAN 0 TYPE x",
            "SCAN 0 MATCH x TYPE STRING COUNT 999",
        ),
        *(
            "PING a",
            "PING a b",
            "ECHO",
            "SELECT x",
            "HELLO x",
            "HELLO 4",
            "HELLO 2 x",
            "AUTH a b c",
        ),
        *(["CLIENT", "SETNAME", "a b"], "CLIENT SETINFO LIB-NAME x", "CLIENT SETINFO x y"),
        *("DBSIZE", "DBSIZE x", "FLUSHALL x", "ROLE", "FLUSHALL SYNC", "DBSIZE"),
    )
    async with serve_resp(tmp_path) as server, serve_valkey() as valkey:
        clients = [await server.login(), await valkey.connect()]
        for client in clients:
            await client.ask_all(*(["SET", name, "v"] for name in names))
        for pattern in [*patterns, "é*", "??", "*é", b"\xc3*", b"*\xa9"]:
            ours, theirs = [sorted(await client.ask(["KEYS", pattern])) for client in clients]
            assert ours == theirs, pattern
        for command in others:
            ours, theirs = words([await client.ask(command) for client in clients])
            assert ours == theirs, command


async def test_it_works_in_front_of_a_data_engine(tmp_path):
    engine, settings = MemoryEngine(), replace(LISTENING, data_engine="in-memory")
    settings = replace(settings, data_engine_url="unused")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as memory:
        client = await RespServer(memory).login()
        replies = await client.ask_all(
            *("SET k 1 EX 100", "INCR k", "APPEND k 0", "PERSIST k", "TTL k", "KEYS [k]", "DBSIZE")
        )
        assert words(replies) == ["OK", 2, 2, 1, -1, [b"k"], "ERR"]
        replies = await client.ask_all("SELECT 1", "SET j 1", "KEYS *", "DBSIZE", "FLUSHDB")
        assert words(replies) == ["OK", "OK", [b"j"], "ERR", "OK"]
        assert b"keyspace_hits" not in await client.ask("INFO")
        client.writer.close()
        assert {key: entry.value for key, entry in engine.entries.items()} == {b"k": b"20"}


async def test_the_port_uses_the_tls_of_the_server(tmp_path):
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(context)
    issued, cert, key = authority.issue_cert("127.0.0.1"), tmp_path / "cert", tmp_path / "key"
    issued.cert_chain_pems[0].write_to_path(cert)
    issued.private_key_pem.write_to_path(key)
    settings = replace(
        LISTENING, port=0, data_dir=tmp_path / "data", ssl=True, tls_cert=cert, tls_key=key
    )
    async with compose(settings) as server:
        port = int(server.listener_of("resp").address.rpartition(":")[2])
        client = RespClient(*await asyncio.open_connection("127.0.0.1", port, ssl=context))
        value = b"v" * 200_000
        replies = await client.ask_all("AUTH vaylix", ["SET", "k", value], "GET k")
        client.writer.close()
        await client.writer.wait_closed()
        assert replies == ["OK", "OK", value]
