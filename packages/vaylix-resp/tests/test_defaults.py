"""Where the Redis port has other defaults than VTP2: limits of size, and the lockout."""

import asyncio
import json
import os
import re
from dataclasses import asdict, replace

import msgspec
import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from support.resp import RespClient, serve_resp
from vaylix_server import Settings
from vaylix_server.cli.command import root_command
from vaylix_server.settings import settings_from_text
from vaylix_server.testing import serve_in_memory
from vaylix_server.wire_protocols import WireProtocol

LARGEST = os.urandom(4 * 1024**2)
KEYS = [f"key:{number}" for number in range(10_000)]


async def test_the_port_takes_large_values_and_many_keys_and_vtp2_does_not(tmp_path):
    async with serve_resp(tmp_path) as server:
        redis, own = await server.login(), await server.memory.login()
        assert await redis.ask(["SET", "page", LARGEST]) == "OK"
        assert "--max-value-bytes" in (await redis.ask(["SET", "page", LARGEST + b"!"])).text
        assert await redis.ask(["MSET", *(word for key in KEYS for word in (key, "x"))]) == "OK"
        assert await redis.ask(["MGET", *KEYS]) == [b"x"] * len(KEYS)
        assert "--max-keys-per-batch" in (await redis.ask(["DEL", "page", *KEYS])).text
        assert await redis.ask(["DEL", *KEYS]) == len(KEYS)

        assert (await own.ask(vtp.Set(b"page", bytes(256 * 1024 + 1)))).code == "SRV-013"
        assert (await own.ask(vtp.MGet((b"page",) * 257))).code == "SRV-013"


@pytest.mark.medium
async def test_vtp2_reads_backs_up_and_restores_the_largest_value(tmp_path):
    async with serve_resp(tmp_path) as server:
        redis, own = await server.login(), await server.memory.login()
        assert await redis.ask(["SET", "page", LARGEST]) == "OK"
        assert await own.ask(vtp.Get(b"page")) == vtp.Value(LARGEST)
        assert (await own.ask(vtp.ReadPrefix(b"p"))).items[0].value == LARGEST
        assert not isinstance(await own.ask(vtp.BackupTo("dump.json")), vtp.ErrorReply)
        assert await redis.ask("DEL page") == 1
        assert await own.ask(vtp.RestoreFrom("dump.json")) == vtp.CountReply(1)
    # Also without the Redis port.
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(vtp.Get(b"page")) == vtp.Value(LARGEST)


async def test_a_flag_holds_on_the_port_even_with_the_default_of_vtp2(tmp_path):
    limit = settings_from_text({"max_value_bytes": str(Settings().max_value_bytes)}, {})
    async with serve_resp(tmp_path, max_value_bytes=limit.max_value_bytes) as server:
        redis = await server.login()
        assert "--max-value-bytes" in (await redis.ask(["SET", "k", bytes(256 * 1024 + 1)])).text
        assert await redis.ask(["DEL", *KEYS]) == 0


async def test_raising_a_limit_of_vtp2_does_not_lower_that_of_the_port(tmp_path):
    raised = {"max_request_payload_bytes": 2 * 1024**2, "max_keys_per_batch": 300}
    async with serve_resp(tmp_path, max_value_bytes=300_000, **raised) as server:
        redis, own = await server.login(), await server.memory.login()
        assert await redis.ask_all(["SET", "page", LARGEST], ["DEL", *KEYS]) == ["OK", 0]
        assert await own.ask(vtp.Set(b"page", bytes(300_000))) == vtp.Ok()
        assert (await own.ask(vtp.Set(b"page", bytes(300_001)))).code == "SRV-013"


@pytest.mark.parametrize(
    ("name", "raised", "request_of"),
    [
        ("max-value-bytes", 300_000, lambda size: [["SET", "k", bytes(size)]]),
        ("max-keys-per-batch", 300, lambda size: [["MGET", *KEYS[:size]]]),
        (
            "max-transaction-queue-len",
            200,
            lambda size: [["MULTI"], *[["GET", "k"]] * (size - 1), ["EXEC"]],
        ),
    ],
)
async def test_a_start_names_the_flag_that_limits_the_port(name, raised, request_of, tmp_path):
    async def refusals(server, size):
        replies = await (await server.login()).ask_all(*request_of(size))
        return [each.text for each in replies if "SRV-013" in getattr(each, "text", "")]

    limit = {name.replace("-", "_"): raised}
    async with serve_resp(tmp_path, **limit) as server:
        (warning,) = re.findall("WARN.* does not hold .*", server.memory.output.getvalue())
        assert re.findall("--[a-z-]+", warning) == [f"--{name}", f"--resp-{name}"]
        assert not await refusals(server, raised + 2)
    async with serve_resp(
        tmp_path, protocol_options=f"resp-{name}={raised + 1}", **limit
    ) as server:
        assert "does not hold" not in server.memory.output.getvalue()
        assert not await refusals(server, raised + 1)
        assert "--resp-max-" in (await refusals(server, raised + 2))[0]


async def test_a_limit_of_the_port_does_not_change_that_of_vtp2(tmp_path):
    async with serve_resp(tmp_path, protocol_options="resp-max-value-bytes=1KiB") as server:
        redis, own = await server.login(), await server.memory.login()
        assert "SRV-013" in (await redis.ask(["SET", "k", bytes(1025)])).text
        assert await own.ask(vtp.Set(b"k", bytes(256 * 1024))) == vtp.Ok()


async def test_a_limit_of_a_port_that_is_not_served_causes_no_warning(tmp_path):
    async with serve_in_memory(tmp_path, Settings(max_value_bytes=300_000)) as server:
        assert "does not hold" not in server.output.getvalue()


def test_a_limit_of_the_port_is_a_flag_a_variable_and_a_line_of_the_file(tmp_path):
    def show(*words, **variables):
        return CliRunner().invoke(root_command(), [*words, "config", "show"], env=variables)

    (tmp_path / "file").write_text("resp-max-request-payload-bytes = 2097152")
    for result in (
        show("--resp-max-request-payload-bytes", "2MiB"),
        show(VAYLIX_RESP_MAX_REQUEST_PAYLOAD_BYTES="2Mi"),
        show(f"--config={tmp_path / 'file'}"),
    ):
        assert 'protocol-options = "resp-max-request-payload-bytes=2097152"' in result.output
    for word in ("--resp-max-value-bytes=9MiB", "--protocol-options=resp-max-value-bytes=0"):
        result = show(word)
        assert result.exit_code == 2
        assert "--resp-max-value-bytes: expected a whole number from 1 to" in result.output


@pytest.mark.parametrize(("given", "expected"), [(255, 255), (257, 1000), (1001, 1001)])
def test_a_limit_that_is_replaced_counts_as_set(given, expected):
    settings = replace(Settings(), max_keys_per_batch=given)
    assert settings.with_defaults({"max_keys_per_batch": 1000}).max_keys_per_batch == expected


def test_limits_are_plain_integers():
    settings = asdict(Settings(max_memory_bytes=1e9))
    limits = [value for name, value in settings.items() if name.startswith("max_")]
    assert set(map(type, limits)) == {int}
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(limits)) == limits


@pytest.mark.medium
async def test_a_leader_takes_the_large_writes_of_a_followers_port(tmp_path):
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        _, follower, _ = await cluster.roles()
        port = int(follower.server.listener_of("resp").address.rpartition(":")[2])
        redis = RespClient(*await asyncio.open_connection("127.0.0.1", port))
        try:
            assert await redis.ask(["SET", "page", LARGEST]) == "OK"
            assert await redis.ask(["DEL", "page", *KEYS[1:]]) == 1
        finally:
            redis.writer.close()


@pytest.mark.parametrize("limits", [{"max_key_bytes": 2048}, {"max_value_bytes": 2**30}])
def test_a_protocol_cannot_declare_a_limit_that_no_flag_could_set(limits):
    with pytest.raises(ValueError, match=r"may name|expected"):
        WireProtocol(name="other", new_codec=object, default_limits=limits)


@pytest.mark.medium
async def test_one_outdated_password_locks_nobody_out_and_is_audited_each_time(tmp_path):
    async with serve_resp(tmp_path, auth_failure_limit=2) as server:
        # Beyond the limit for the name from any address, too.
        for _ in range(7):
            assert (await server.connect().ask("AUTH outdated")).word == "WRONGPASS"
        await server.login()
    events = map(json.loads, (tmp_path / "data" / "audit.log").read_text().splitlines())
    assert [event.get("error_code") for event in events].count("SRV-008") == 7


async def test_different_wrong_passwords_lock_the_user_out(tmp_path):
    async with serve_resp(tmp_path, auth_failure_limit=3) as server:
        for password in ("first", "second", "first", "third"):
            assert (await server.connect().ask(["AUTH", password])).word == "WRONGPASS"
        assert "SRV-031" in (await server.connect().ask("AUTH vaylix")).text
