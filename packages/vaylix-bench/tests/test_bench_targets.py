"""Where the load goes, which keys it touches, and how a run ends: against toy servers."""

import asyncio
import json
import re
import signal
import ssl
import threading
from contextlib import ExitStack
from itertools import islice

import pytest
import trustme
from click.testing import CliRunner

from vaylix_bench.batches import batches
from vaylix_bench.cli import main
from vaylix_bench.load import run
from vaylix_bench.plan import Plan, Target, Workload
from vaylix_bench.wires import RespWire
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import Entries, ErrorCode, ErrorReply, Health, Set, error_reply


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("vaylix_bench.batches._ENCODED_OPERATIONS_MIN", 64)
    monkeypatch.setattr("vaylix_bench.load._SILENCE_SECONDS", 0.1)


@pytest.fixture
def nodes():
    with ExitStack() as stack:
        yield [stack.enter_context(toy_server_thread()) for _ in range(2)]


def address(server):
    return f"127.0.0.1:{server.port}"


def elect(leader, among):
    for server in among:
        role = b"leader" if server is leader else b"follower"
        pairs = ((b"role", role), (b"leader_advertise_addr", address(leader).encode()))
        refusal = ErrorReply("SRV-037", "Follower Write Rejected", "refused")
        server.replies = {Health: Entries(pairs)} | ({} if server is leader else {Set: refusal})


def bench(*words):
    sizes = ["--duration-seconds=1", "--connections=2", "--seed-keys=0", "--keyspace=5"]
    return CliRunner().invoke(main, ["run", *sizes, *words], catch_exceptions=False)


@pytest.mark.medium
def test_failed_operations_are_reported_and_the_exit_code_is_1(nodes):
    nodes[0].replies[Set] = error_reply(ErrorCode.MAINTENANCE_MODE)
    result = bench(f"--url={nodes[0].url}", "--workload=set")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["failed_operations"] > 0


@pytest.mark.parametrize("workload", ["set", "transaction-flow"])
def test_the_load_goes_from_a_follower_to_the_leader_and_keeps_to_the_keyspace(nodes, workload):
    follower, leader = nodes
    elect(leader, nodes)
    result = bench(f"--url={follower.url}", f"--workload={workload}")
    report = json.loads(result.stdout)
    assert result.exit_code == 0
    assert (report["addr"], report["leader"]) == (address(follower), address(leader))
    assert 0 < len(leader.store.values) <= 5


def test_reads_alone_stay_at_the_follower_that_was_named(nodes):
    elect(nodes[1], nodes)
    assert bench(f"--url={nodes[0].url}", "--workload=get").exit_code == 0
    assert nodes[1].connection_count == 0


@pytest.mark.medium
@pytest.mark.parametrize("rate", [None, 200])
@pytest.mark.parametrize("fault", [None, Fault.DROP, Fault.HOLD])
def test_the_load_follows_a_leader_that_steps_down_dies_or_hangs(nodes, fault, rate):
    old, new = nodes
    elect(old, nodes)
    plan = Plan(profile="", workload=Workload.SET, connections=2, seed_keys=0, rate=rate)
    login = {"username": "vaylix", "password": "vaylix"}
    others = (("127.0.0.1", new.port),)
    target = Target(address="", host="127.0.0.1", port=old.port, other_hosts=others, **login)

    async def change_leader():
        stop = asyncio.Event()
        running = asyncio.create_task(run(plan, target, stop=stop))
        for server in nodes:
            while not server.store.values and not running.done():
                await asyncio.sleep(0.01)
            if fault is not None:
                old.faults[Set] = fault
            elect(new, nodes)
        stop.set()
        return await running

    assert asyncio.run(change_leader()).leader == address(new)
    assert new.store.values


def test_ctrl_c_reports_what_was_measured():
    class Interrupting(ToyServer):
        def note(self, command):
            super().note(command)
            if len(self.received) == 50:
                signal.pthread_kill(main_thread, signal.SIGINT)

    main_thread = threading.get_ident()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with toy_server_thread(Interrupting()) as server:
            result = bench(f"--url={server.url}", "--duration-seconds=100")
    finally:
        signal.signal(signal.SIGINT, before)
    report = json.loads(result.stdout)
    assert (result.exit_code, report["failed_operations"]) == (130, 0)
    rate = report["completed_operations"] / report["interrupted_after_seconds"]
    assert report["operations_per_second"] == rate > 0


@pytest.mark.medium
def test_a_run_may_last_longer_than_the_wait_for_a_reply(nodes, monkeypatch):
    monkeypatch.setattr("vaylix_bench.load._REPLY_TIMEOUT_SECONDS", 0.9)
    assert json.loads(bench(f"--url={nodes[0].url}").stdout)["completed_operations"] > 0


@pytest.mark.parametrize("keyspace", [1, 100, 101])
def test_the_load_covers_the_whole_keyspace(monkeypatch, keyspace):
    monkeypatch.setattr("vaylix_bench.batches._ENCODED_OPERATIONS_MAX", 100)
    plan = Plan(profile="", workload=Workload.GET, keyspace=keyspace, pipeline_depth=7)
    sent = b"".join(islice(batches(plan, RespWire()), 300))
    assert set(map(int, re.findall(rb"bench-(\d+)", sent))) == set(range(keyspace))


def test_a_url_without_a_password_says_that_the_default_one_was_tried():
    with toy_server_thread(ToyServer(password="Meadow-42!")) as server:
        result = bench(f"--url=vaylix://{address(server)}")
        assert "the default one was tried" in result.stderr
        assert (result.exit_code, len(server.received)) == (1, 1)


@pytest.mark.medium
def test_tls_is_asked_for_and_comes_from_the_url(tmp_path):
    # An intermediate CA, which is trusted without its root.
    authority, context = trustme.CA().create_child_ca(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with toy_server_thread(ToyServer(tls=context)) as server:
        assert "expects TLS: use --tls" in bench(f"--addr={address(server)}").stderr
        assert bench(f"--url={server.url}?ssl=true&ca_cert={tmp_path}/ca.pem").exit_code == 0


@pytest.mark.parametrize("words", [[], ["--url=http://x"], ["--url=vaylix://x", "--addr=x:1"]])
def test_the_server_is_named_once(words):
    assert bench(*words).exit_code == 2


def test_a_token_file_is_refused_instead_of_trying_the_default_password(nodes):
    result = bench(f"--url=vaylix://{address(nodes[0])}?token_file=token")
    assert (result.exit_code, "token_file" in result.stderr) == (2, True)


def test_a_url_that_asks_for_tls_sends_no_password_in_clear():
    with toy_server_thread() as server:
        result = bench(f"--url={server.url}?tls=true")
        assert result.exit_code != 0
        assert "unknown parameter 'tls'" in result.stderr
        assert server.received == []
