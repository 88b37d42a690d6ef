"""No client fills the audit log or the server log by repeating itself."""

import io
import json
from collections import Counter
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.http_port import PASSWORD, serve_http
from support.logins import PORTS
from support.logins import issuer as issuer  # noqa: PLC0414 - a fixture
from support.resp import RespClient
from vaylix_server import Settings
from vaylix_server.cluster.events import Events
from vaylix_server.cluster.members.lockout import PeerLockout
from vaylix_server.telemetry import event_log, sampling
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.testing import serve_in_memory

BOUND = sampling.RECORDS_PER_KIND_MAX
MANY = BOUND + 10
WRONG, DENIED, LOCKED = (
    code.code
    for code in (
        vtp.ErrorCode.AUTH_FAILED,
        vtp.ErrorCode.PERMISSION_DENIED,
        vtp.ErrorCode.LOCKED_OUT,
    )
)


def events(path, kind):
    lines = (path / "data" / "audit.log").read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["event_type"] == kind]


def counted(path):
    counts = (event["details"] for event in events(path, "audit_events_suppressed"))
    return {
        (c["username"], c["host"], c["opcode"], c["error_code"]): int(c["count"]) for c in counts
    }


@pytest.mark.medium
@pytest.mark.parametrize(
    ("settings", "command"),
    [
        ({"memory_quotas": "c/*=1KiB"}, vtp.Set(b"c/b", b"v")),
        ({"requests_per_second": 1, "request_burst": 5}, vtp.Get(b"k")),
        ({"max_key_bytes": 64}, vtp.Get(b"k" * 65)),
    ],
)
async def test_refusals_for_limits_are_counted_on_all_ports(tmp_path, settings, command):
    async with serve_http(
        tmp_path, listen="resp=127.0.0.1:0,consul=127.0.0.1:0", **settings
    ) as server:
        await server.admin.ask(vtp.Set(b"c/a", bytes(2000)))
        redis = RespClient(*server.memory.open_stream("resp"))
        await redis.ask("AUTH vaylix vaylix")
        is_write, key = isinstance(command, vtp.Set), command.key.decode()
        await server.admin.ask_all([command] * 200)
        await redis.ask_all(*[f"SET {key} v" if is_write else f"GET {key}"] * 200)
        for _ in range(200):
            await server.client.ask(f"{'PUT' if is_write else 'GET'} kv/{key}")
        redis.writer.close()
    records = Counter((e["opcode"], e["error_code"]) for e in events(tmp_path, "command"))
    assert max(records.values()) == BOUND
    assert sum(counted(tmp_path).values()) > 200


async def test_requests_that_cannot_be_decoded_are_counted(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        await server.login()
        (session,) = server.server.services.clients.values()
        invalid = vtp.InvalidPayload(vtp.Opcode.GET, vtp.ErrorCode.TRN_001)
        for _ in range(MANY):
            session._dispatcher.handle(vtp.Request(bytes(16), invalid, vtp.NO_METADATA, 0))
    assert [event["opcode"] for event in events(tmp_path, "command")] == ["DECODE"] * BOUND
    assert list(counted(tmp_path).values()) == [10]


@pytest.mark.medium
@pytest.mark.parametrize(("audit_commands", "omitted"), [(False, 10), (True, 0)])
async def test_refused_changes_are_counted_and_those_that_succeed_are_all_recorded(
    tmp_path, audit_commands, omitted
):
    async with serve_http(tmp_path, audit_commands=audit_commands, audit_keys="k") as server:
        await server.user()
        ann, anyone = await server.memory.login("ann", PASSWORD), await server.memory.handshake()
        for client in (ann, anyone, server.admin):
            await client.ask_all([vtp.CreateRole(f"r{number}") for number in range(MANY)])
        await ann.ask_all([vtp.Set(b"k", b"v")] * MANY)
    users = Counter(event["username"] for event in events(tmp_path, "rbac_create_role"))
    assert users == {"ann": MANY - omitted, None: MANY - omitted, "vaylix": MANY + 1}
    assert len(events(tmp_path, "key_change")) == MANY - omitted
    assert counted(tmp_path).get(("ann", "memory", "CREATE_ROLE", DENIED), 0) == omitted


@pytest.mark.long
async def test_logins_with_ever_new_names_count_as_one_and_hide_no_user(tmp_path):
    # On a busy machine, the hashes of all attempts take longer than the default time for a login.
    settings = Settings(slow_command_threshold_ms=1, handshake_timeout_seconds=300)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()
        await client.ask_all([vtp.Auth("vaylix", "vaylix")] * MANY)
        client = await server.handshake()
        for number in range(MANY):
            await client.ask(vtp.Auth(f"n{number}", "wrong"))
        await client.ask_all([vtp.Auth("vaylix", "wrong")] * (5 + MANY))
    codes = Counter(event["error_code"] for event in events(tmp_path, "auth"))
    assert codes == {None: BOUND, WRONG: BOUND + 5, LOCKED: BOUND}
    counts = counted(tmp_path)
    assert counts["", "memory", "AUTH", WRONG] == 10
    assert (
        counts["vaylix", "memory", "AUTH", ""] == counts["vaylix", "memory", "AUTH", LOCKED] == 10
    )
    assert [e["username"] for e in events(tmp_path, "slow_command")].count(None) == BOUND


@pytest.mark.medium
async def test_logins_by_certificate_and_token_are_counted_on_all_ports(issuer, tmp_path):
    rounds = BOUND // len(PORTS) + 1
    async with issuer.serve() as server:
        certificate, token = issuer.context("web"), ("pod", issuer.token())
        for _ in range(rounds):
            assert await server.writable(certificate) == list(PORTS)
            assert await server.writable(login=token) == list(PORTS)
    users = Counter(details["username"] for details in server.audited_logins())
    assert users == {"vaylix": 1, "web": BOUND, "pod": BOUND}
    counts = counted(tmp_path / "a")
    assert counts["web", "127.0.0.1", "AUTH", ""] == counts["pod", "127.0.0.1", "AUTH", ""] == 3


def test_a_flood_hides_the_first_event_of_no_other_host_or_user():
    sampler = sampling.Sampler()
    for host in range(3 * sampling.KINDS_MAX):
        first, *_ = (sampler.admit(("", str(host), "AUTH", WRONG)) for _ in range(3))
        assert first or host > sampling.KINDS_MAX
    assert sampler.admit(("ann", "new", "AUTH", WRONG))
    assert sampler.admit(("ann", "new", "AUTH", ""))
    assert sampler.suppressed["", "*", "AUTH", WRONG] > sampling.KINDS_MAX


async def test_failed_logins_of_nodes_are_counted(tmp_path):
    hello = SimpleNamespace(node_id="n", directory_id="d", cluster_id="")
    async with serve_in_memory(tmp_path) as server:
        services = server.server.services
        lockout = PeerLockout(
            Settings(auth_failure_limit=1),
            store=SimpleNamespace(state=None),
            events=Events(services.log, services.audit, services.problems),
            metrics=Metrics(),
            now_ms=lambda: 1,
        )
        for host in range(2 * sampling.KINDS_MAX):
            lockout.on_proof(hello, str(host), is_correct=False)
    assert len(events(tmp_path, "peer_auth_failure")) == sampling.KINDS_MAX + 1
    assert counted(tmp_path) == {("", "*", "peer_auth_failure", WRONG): sampling.KINDS_MAX - 1}
    assert server.output.getvalue().count("no new node is admitted") == sampling.KINDS_MAX + 1


async def test_broken_connections_get_a_bounded_number_of_warnings(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        for _ in range(MANY):
            client = await server.handshake()
            client.send_bytes(bytes(64))
            await client.closed.wait()
    output = server.output.getvalue()
    assert output.count("[TRN-001]") == BOUND
    assert output.count("further such warnings about memory are omitted") == 1


def test_warnings_about_a_host_resume_in_the_next_period(monkeypatch):
    monkeypatch.setattr(event_log, "SAMPLING_SECONDS", 0.0)
    log = EventLog(output := io.StringIO())
    for _ in range(MANY):
        log.client_warning("server.connection", None, "host", "closed")
    assert output.getvalue().count("closed") == MANY
