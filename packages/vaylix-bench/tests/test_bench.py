"""The load generator against a real server, a stand-in for Redis, and its own arithmetic."""

from __future__ import annotations

import asyncio
import json
import random
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from vaylix_bench.cli import main
from vaylix_bench.latencies import Latencies
from vaylix_bench.load import run
from vaylix_bench.plan import Plan, Target, Workload
from vaylix_bench.report import WITHOUT_RESTORE
from vaylix_bench.wires import Operation, RespWire, Vtp2Wire
from vaylix_client import Client, blocking
from vaylix_client._commands.admin_commands import AdminCommands
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long

FIELDS = [
    "profile",
    "addr",
    "connections",
    "pipeline_depth",
    "duration_seconds",
    "keyspace",
    "value_size",
    "seed_keys",
    "completed_operations",
    "failed_operations",
    "operations_per_second",
    "latency_us",
]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("bench") / "data") as process:
        process.wait_until_listening()
        yield process


def target_of(server, **changes):
    host, port = server.address
    login = {"username": "vaylix", "password": "vaylix"} | changes
    return Target(address=f"{host}:{port}", host=host, port=port, **login)


def plan_for(workload, **changes):
    sizes = {"connections": 3, "duration_seconds": 1, "keyspace": 50, "value_size": 16}
    return Plan(
        profile="custom", workload=Workload(workload), **(sizes | {"seed_keys": 10} | changes)
    )


@pytest.mark.parametrize("workload", list(Workload))
def test_each_workload_runs_without_a_failure(server, workload):
    # With the keys of earlier tests a dump can be too large for a request.
    with blocking.connect(f"vaylix://127.0.0.1:{server.address[1]}") as client:
        client.clear()
    depth = 4 if workload.is_plain else 1
    report = asyncio.run(run(plan_for(workload, pipeline_depth=depth), target_of(server)))
    assert report.completed > 0
    assert report.failed == 0, report.errors
    assert 0 < report.latencies.min <= report.latencies.p50 <= report.latencies.max


def test_keys_and_values_are_those_of_the_published_workload(server):
    asyncio.run(run(plan_for("set", keyspace=1, seed_keys=2), target_of(server)))
    with blocking.connect(f"vaylix://127.0.0.1:{server.address[1]}") as client:
        assert client.get("bench-000000") == b"v" * 16
        assert client.get("seed-000001") == b"x" * 16


def test_refusals_are_counted_with_their_messages(server):
    report = asyncio.run(run(plan_for("set", value_size=300_000, seed_keys=0), target_of(server)))
    assert report.completed == 0
    assert report.failed > 0
    assert report.errors == ("[SRV-013] Quota Exceeded: request exceeds configured quotas",)


def test_a_refused_login_fails_the_run(server):
    with pytest.raises(ConnectionError, match="SRV-008"):
        asyncio.run(run(plan_for("get"), target_of(server, password="wrong")))


def test_a_full_server_ends_the_run_with_its_reason(tmp_path):
    with ServerProcess(tmp_path / "data", "--max-connections=2") as full:
        full.wait_until_listening()
        with pytest.raises(ConnectionError, match="SRV-003"):
            asyncio.run(run(plan_for("get", connections=5), target_of(full)))
        words = ["transaction-flow", f"--addr={target_of(full).address}", "--duration-seconds=1"]
        result = CliRunner().invoke(main, [*words, "--username=vaylix", "--password=vaylix"])
        assert result.output.startswith("cannot run: ")


def test_a_fixed_rate_is_kept(server):
    report = asyncio.run(run(plan_for("ping", rate=200, connections=2), target_of(server)))
    assert 180 <= report.completed <= 201


def test_a_rate_beyond_the_server_shows_in_the_rate_and_in_the_waiting(server):
    report = asyncio.run(run(plan_for("get", rate=50_000_000, connections=2), target_of(server)))
    assert 0 < report.rate < 10_000_000
    assert report.latencies.p99 > 500_000


def test_the_report_has_the_published_fields_in_order(server):
    host, port = server.address
    words = ["run", f"--addr={host}:{port}", "--username=vaylix", "--password=vaylix"]
    result = CliRunner().invoke(main, [*words, "--duration-seconds=1", "--connections=2"])
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert list(report) == FIELDS
    assert list(report["latency_us"]) == ["min", "p50", "p95", "p99", "max", "mean"]
    assert report["pipeline_depth"] == 4
    assert report["operations_per_second"] == report["completed_operations"]


def test_a_profile_takes_other_sizes_than_its_own(server):
    words = ["transaction-flow", f"--addr={target_of(server).address}", "--duration-seconds=1"]
    login = ["--username=vaylix", "--password=vaylix"]
    result = CliRunner().invoke(main, [*words, *login, "--connections=2"])
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert (report["connections"], report["value_size"]) == (2, 256)


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["run", "--addr=127.0.0.1:0", "--duration-seconds=1"], 1, "cannot run: "),
        (["run", "--addr=nowhere"], 2, "is not HOST:PORT"),
        (["run", "--addr=127.0.0.1:0", "--tls"], 2, "--tls needs --tls-ca-cert"),
        (["run", "--addr=127.0.0.1:0", "--tls-ca-cert=x"], 2, "certificates need --tls"),
        (["run", "--addr=127.0.0.1:0", "--connections=0"], 2, "connections"),
        (["run", "--addr=127.0.0.1:0", "--workload=backup-restore", "--rate=5"], 2, "--rate needs"),
        (["run", "--addr=127.0.0.1:0", "--compare=http://x"], 2, "--compare takes redis://"),
        (["run", "--addr=127.0.0.1:0", "--compare=redis://x:y"], 2, "--compare takes redis://"),
        (["managed-single-node", "--mtls"], 2, "--mtls needs --tls"),
        (["managed-single-node", "--server-bin=/missing"], 1, "cannot run: "),
    ],
)
def test_what_cannot_be_run_says_why(monkeypatch, tmp_path, words, code, message):
    monkeypatch.setattr("vaylix_bench.load._CONNECT_SECONDS", 0.0)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    result = CliRunner().invoke(main, words)
    assert result.exit_code == code
    assert message in result.output


def test_a_server_that_hangs_is_reported(monkeypatch):
    monkeypatch.setattr("vaylix_bench.load._CONNECT_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        result = CliRunner().invoke(main, ["run", f"--addr=127.0.0.1:{mute.getsockname()[1]}"])
    assert result.output == "cannot run: the server timed out\n"


def test_a_managed_server_uses_mutual_tls_and_ends_with_the_run(tmp_path):
    command = Path(sys.executable).with_name("vaylix")
    words = ["managed-single-node", f"--server-bin={command}", f"--workdir={tmp_path}"]
    sizes = ["--duration-seconds=1", "--connections=2", "--seed-keys=0", "--keyspace=10"]
    finished = subprocess.run(
        [Path(sys.executable).with_name("vaylix-bench"), *words, *sizes, "--tls", "--mtls"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert finished.returncode == 0, finished.stderr
    assert json.loads(finished.stdout)["failed_operations"] == 0
    (log,) = tmp_path.glob("*/node-1.logs/stdout.log")
    assert "everything acknowledged is on disk" in log.read_text()


def test_example_certificates_fit_together(tmp_path):
    result = CliRunner().invoke(main, ["example-certs", f"--out-dir={tmp_path}"])
    assert json.loads(result.stdout)["addr"] == str(tmp_path)
    for name in ("server", "client"):
        context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
        context.load_cert_chain(tmp_path / f"{name}.crt", tmp_path / f"{name}.key")


@pytest.mark.parametrize("name", ["ca.crt", "server.crt", "server.key", "client.crt", "client.key"])
def test_example_certificates_replace_no_file(tmp_path, name):
    (tmp_path / name).write_text("in use")
    result = CliRunner().invoke(main, ["example-certs", f"--out-dir={tmp_path}"])
    assert (result.exit_code, f"{name} exists" in result.stderr) == (1, True)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: "in use"}


async def answer_like_redis(reader, writer):
    """Know PING, SET and GET."""
    stored = {}
    while line := await reader.readline():
        words = []
        for _ in range(int(line[1:])):
            size = int((await reader.readline())[1:])
            words.append((await reader.readexactly(size + 2))[:-2])
        if words[0] == b"SET":
            stored[words[1]] = words[2]
            writer.write(b"+OK\r\n")
        elif words[0] == b"GET":
            value = stored.get(words[1])
            writer.write(b"$-1\r\n" if value is None else b"$%d\r\n%s\r\n" % (len(value), value))
        else:
            writer.write(b"+PONG\r\n")
    writer.close()
    await writer.wait_closed()


@contextmanager
def listening(answer):
    """Serve sessions in another thread; yield the port."""
    ready = threading.Event()
    end = asyncio.Event()

    async def serve(reader, writer):
        with closing(writer), suppress(asyncio.CancelledError):
            await answer(reader, writer)

    async def listen():
        nonlocal port
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
            port = listener.sockets[0].getsockname()[1]
            ready.set()
            await end.wait()

    def run_loop():
        # The runner ends the sessions that are left, whose sockets would warn in a later test.
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(listen())

    port = None
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=run_loop)
    thread.start()
    ready.wait()
    try:
        yield port
    finally:
        loop.call_soon_threadsafe(end.set)
        thread.join()


def test_a_redis_gets_the_same_load(server):
    host, port = server.address
    words = ["run", f"--addr={host}:{port}", "--username=vaylix", "--password=vaylix"]
    with listening(answer_like_redis) as rival:
        words += ["--duration-seconds=1", "--connections=2", "--seed-keys=10"]
        words.append(f"--compare=redis://127.0.0.1:{rival}")
        result = CliRunner().invoke(main, words)
        shown = CliRunner().invoke(main, [*words, "--output=text"])
    report = json.loads(result.stdout)
    assert list(report) == [*FIELDS, "compared"]
    other = report["compared"]["report"]
    assert other["failed_operations"] == 0
    ratio = report["completed_operations"] / other["completed_operations"]
    assert report["compared"]["rate_ratio"] == pytest.approx(ratio, abs=0.001)
    assert "times its rate" in shown.stdout


@pytest.mark.parametrize("rate", [None, 1000])
def test_operations_of_a_lost_connection_fail(rate):
    async def hang_up(reader, writer):
        writer.write(b"+PONG\r\n")
        await reader.readuntil(b"GET")
        writer.close()

    with listening(hang_up) as port:
        redis = Target(address="redis", host="127.0.0.1", port=port, protocol="resp")
        report = asyncio.run(run(plan_for("get", seed_keys=0, rate=rate), redis))
    assert report.completed == 0
    assert report.failed >= 1


def test_replies_are_counted_wherever_the_input_is_cut():
    replies = b"+OK\r\n$-1\r\n$5\r\na\r\nbc\r\n-ERR no\r\n:7\r\n"
    for cut in range(len(replies)):
        wire, data, count, failed = RespWire(), bytearray(replies[:cut]), 0, 0
        for more in (b"", replies[cut:]):
            data += more
            answered = wire.count(data)
            del data[: answered.end]
            count, failed = count + answered.replies, failed + answered.failed
        assert (count, failed, data) == (5, 1, b"")
    assert RespWire().explain(replies) == "ERR no"


def test_requests_are_whole_frames():
    data = Vtp2Wire().encode([Operation(b"k"), Operation(b"k", b"v"), Operation()])
    assert data.count(b"VTP2") == 3


def test_latencies_keep_three_digits():
    draw, latencies = random.Random(5), Latencies()
    values = sorted(draw.uniform(0, 2) for _ in range(5000))
    for value in values:
        latencies.add(value)
    summary = latencies.summary()
    for share, found in ((0.5, summary.p50), (0.95, summary.p95), (0.99, summary.p99)):
        exact = values[int(share * len(values)) - 1] * 1_000_000
        assert found == pytest.approx(exact, rel=0.011)
    assert summary.mean == pytest.approx(sum(values) / len(values) * 1_000_000, rel=0.01)
    assert Latencies().summary().max == 0


@pytest.fixture
def own_server(tmp_path):
    with ServerProcess(tmp_path / "data") as process:
        yield process


def connect_to(server):
    return blocking.connect(f"vaylix://127.0.0.1:{server.address[1]}")


def backup_restore(server):
    words = ["backup-restore", f"--addr={target_of(server).address}"]
    words += ["--username=vaylix", "--password=vaylix", "--duration-seconds=1"]
    return CliRunner().invoke(main, words, catch_exceptions=False)


def test_backup_restore_refuses_a_server_with_a_foreign_key_and_writes_nothing(own_server):
    with connect_to(own_server) as client:
        client.set("orders/1\n", "paid")
    result = backup_restore(own_server)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "the server has the foreign key 'orders/1\\n'" in result.stderr
    with connect_to(own_server) as client:
        assert client.list_all() == {"orders/1\n": b"paid"}


@pytest.mark.parametrize("output", ["json", "text"])
def test_backup_restore_undoes_no_write_at_a_given_server_and_says_what_it_times(
    own_server, monkeypatch, output
):
    monkeypatch.setenv("VAYLIX_BENCH_OUTPUT", output)
    with connect_to(own_server) as application:
        writes = []
        # This runs after each dump.
        monkeypatch.setattr(
            "vaylix_bench.flows.refuse_foreign_keys",
            lambda _: writes.append(application.incr("orders")),
        )
        result = backup_restore(own_server)
        assert (result.exit_code, application.get("orders")) == (0, b"%d" % len(writes))
    assert WITHOUT_RESTORE in result.stdout
    assert "RESTORE CHECK" in CliRunner().invoke(main, ["backup-restore", "--help"]).stdout


def test_backup_restore_stops_at_a_foreign_key_in_a_dump(own_server, monkeypatch):
    async def backup(client):
        await client.set("orders/1", "paid")
        dump = await client.execute(AdminCommands.backup())
        await client.delete("orders/1")
        return dump

    monkeypatch.setattr(Client, "backup", backup)
    assert "the server has the foreign key 'orders/1'" in backup_restore(own_server).stderr


def test_other_workloads_spare_an_application_and_do_not_hinder_backup_restore(own_server):
    with connect_to(own_server) as client:
        client.set("tx:000000", "paid")
    for workload in ("transaction-flow", "set"):
        asyncio.run(run(plan_for(workload, keyspace=1), target_of(own_server)))
    with connect_to(own_server) as client:
        assert client.getdel("tx:000000") == b"paid"
    assert backup_restore(own_server).exit_code == 0


def test_the_managed_server_of_backup_restore_gets_the_restores(tmp_path, monkeypatch):
    restored = []

    async def restore(client, dump):
        restored.append(await client.execute(AdminCommands.restore(dump)))

    monkeypatch.setattr(Client, "restore", restore)
    binary = Path(sys.executable).with_name("vaylix")
    words = ["managed-backup-restore", f"--server-bin={binary}", f"--workdir={tmp_path}"]
    result = CliRunner().invoke(main, [*words, "--duration-seconds=1"])
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert (report["completed_operations"], list(report)) == (len(restored), FIELDS)
