"""Logins by client certificate and by token, on all three ports."""

import asyncio
import hashlib
import json
import secrets
import shutil
import subprocess
import threading
import time
from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.backup_site import health
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster, until
from support.logins import NEW_USERS, PASSWORD, PORTS, SPIFFE
from support.logins import issuer as issuer  # noqa: PLC0414 - a fixture
from support.manual import plugin_example
from vaylix_client import blocking, connect
from vaylix_client.errors import AuthenticationError, ClientError, ConnectError
from vaylix_server import Settings, compose
from vaylix_server.access import authenticator, tokens
from vaylix_server.access.passwords import hash_password, verify_password
from vaylix_server.errors import PluginError, SettingsError
from vaylix_server.interfaces import Identity
from vaylix_server.testing import AUTHENTICATOR_CHECKS, AuthenticatorUnderTest

OK, SET = vtp.Ok(), vtp.Set(b"shop/a", b"1")
FAILED, REQUIRED = vtp.ErrorCode.AUTH_FAILED.code, vtp.ErrorCode.AUTH_REQUIRED.code


@pytest.mark.medium
async def test_a_certificate_gives_the_rights_of_its_user(issuer):
    web = issuer.context("web")
    async with issuer.serve() as server:
        assert await server.writable(web) == PORTS
        assert await server.writable(web, ("web", "anything")) == PORTS
        assert await server.writable(web, key="other") == []
        assert await server.writable(web, ("vaylix", PASSWORD), key="other") == PORTS
        client = await server.connect("resp", web)
        assert await client.ask(["SET", "shop/large", bytes(100_000)]) == "OK"
        users = dict((await server.admin.ask(vtp.ShowUsers())).pairs)
        assert users[b"web"] == b"login=certificate roles=shop disabled=false"
    assert server.audited_logins()[1] == {
        "result": "ok",
        "username": "web",
        "method": "certificate",
    }


@pytest.mark.medium
async def test_a_proof_reaches_only_a_user_of_its_method(issuer):
    async with issuer.serve(auth_failure_limit=1) as server:
        for names in (["vaylix"], ["ann"], ["pod"], ["WEB"], ["web", SPIFFE], []):
            assert await server.writable(issuer.context(*names)) == [], names
        assert await server.writable(issuer.context("vaylix"), ("vaylix", "")) == []
        assert await server.writable(issuer.context(SPIFFE), ("web", "certificate")) == []
        assert await server.writable(login=("ann", issuer.token("ann"))) == []
        assert issuer.seen == []
        for name in ("vaylix", "ann", "web", "nobody"):
            http = await server.connect("consul")
            assert await http.status("PUT", "shop/a", issuer.token(name)) in (403, 429)
        await server.change(vtp.CreateUser("job", "token"))
        for token in ("token", issuer.token("job"), issuer.token(seconds=-1)):
            assert await server.writable(login=("pod", token)) == []


@pytest.mark.medium
async def test_a_certificate_can_name_its_user_by_one_uri(issuer):
    async with issuer.serve(tls_client_user="uri") as server:
        assert await server.writable(issuer.context(uris=[SPIFFE])) == PORTS
        assert await server.writable(issuer.context("web")) == []
        assert await server.writable(issuer.context(uris=[SPIFFE, SPIFFE + "2"])) == []


@pytest.mark.medium
async def test_without_the_flags_no_proof_logs_in(issuer):
    async with issuer.serve(tls_client_user=None, authenticator=None) as server:
        assert await server.writable(issuer.context("web")) == []
        assert (await server.admin.ask(vtp.Auth("pod", issuer.token()))).code == FAILED
    assert server.audited_logins()[-1]["reason"] == "this server has no --authenticator"


@pytest.mark.medium
async def test_each_user_but_the_administrator_can_change_its_method(issuer):
    async with issuer.serve() as server:
        refusal = await server.admin.ask(vtp.AlterUserPassword("vaylix", "certificate"))
        assert "the administrator needs a password" in refusal.message
        ann = await server.login("ann", PASSWORD)
        await server.change(vtp.AlterUserPassword("ann", "token"))
        assert (await ann.ask(vtp.Auth("ann", PASSWORD))).code == FAILED
        assert await server.writable(login=("ann", issuer.token("ann"))) == PORTS
        await server.change(vtp.AlterUserPassword("web", PASSWORD))
        assert await server.writable(issuer.context("web")) == []


@pytest.mark.medium
async def test_only_another_method_ends_the_logins_of_a_user(issuer):
    async with issuer.serve() as server:
        pod = await server.login("pod", issuer.token())
        await server.change(vtp.AlterUserPassword("pod", "token"))
        assert await pod.ask(SET) == OK
        await server.change(vtp.AlterUserPassword("pod", "certificate"))
        assert (await pod.ask(SET)).code == REQUIRED


@pytest.mark.medium
async def test_a_request_without_a_token_and_reset_return_to_the_certificate(issuer):
    web, admin = issuer.context("web"), f"vaylix:{PASSWORD}"
    async with issuer.serve() as server:
        for tls, status in ((web, 200), (None, 403)):
            http = await server.connect("consul", tls)
            assert await http.status("PUT", "other", admin) == 200
            assert await http.status("PUT", "shop/a") == status
        http = await server.connect("consul", web)
        statuses = [await http.status("GET", "other", token) for token in (admin, "") * 2]
        assert statuses == [200, 403] * 2
        redis = await server.connect("resp", web)
        replies = await redis.ask_all(f"AUTH {PASSWORD}", "RESET", "SET shop/a 1", "GET other")
        assert (replies[:3], replies[3].word) == (["OK", "RESET", "OK"], "NOPERM")


@pytest.mark.medium
async def test_a_connection_gets_a_user_that_arrives_later_until_it_is_dropped(issuer):
    async with issuer.serve(creates_users=False) as server:
        own, redis, http = [await server.connect(name, issuer.context("web")) for name in PORTS]
        assert (await own.ask(SET)).code == REQUIRED
        assert (await redis.ask("GET shop/a")).word == "NOAUTH"
        await server.change(*NEW_USERS)
        assert await own.ask(SET) == OK
        assert await redis.ask_all("MULTI", "GET shop/a", "EXEC") == ["OK", "QUEUED", [b"1"]]
        assert await redis.ask(["SET", "shop/large", bytes(100_000)]) == "OK"
        assert await http.status("PUT", "shop/a") == 200
        await server.change(vtp.DropUser("web"), vtp.CreateUser("web", "certificate"))
        assert (await own.ask(SET)).code == REQUIRED


@pytest.mark.medium
async def test_failed_proofs_count_but_lock_no_valid_one_out(issuer):
    async with issuer.serve(auth_failure_limit=1) as server:
        for user in ("web", "pod"):
            replies = await server.admin.ask_all([vtp.Auth(user, "wrong")] * 2)
            assert [reply.code for reply in replies] == [FAILED, vtp.ErrorCode.LOCKED_OUT.code]
        assert await server.writable(issuer.context("web"), ("web", "")) == PORTS
        assert await server.writable(login=("pod", issuer.token())) == PORTS


@pytest.mark.medium
async def test_a_token_without_a_user_serves_http_and_does_not_lock_the_administrator_out(issuer):
    async with issuer.serve(auth_failure_limit=1) as server:
        redis, http = await server.connect("resp"), await server.connect("consul")
        assert (await redis.ask(["AUTH", issuer.token()])).word == "WRONGPASS"
        assert await redis.ask(["AUTH", PASSWORD]) == "OK"
        assert await http.status("PUT", "shop/a", issuer.token()) == 200
    assert server.audited_logins()[-1] == {"result": "ok", "username": "pod", "method": "token"}


@pytest.mark.medium
async def test_a_connection_ends_with_its_proof_unless_it_is_renewed(issuer):
    async with issuer.serve() as server:
        await server.login("ann", PASSWORD)
        brief, tls = issuer.token(seconds=2), issuer.context("web", seconds=3)
        own, redis, http = [await server.connect(name, tls) for name in PORTS]
        renewed, switched, refused = [await server.login("pod", brief) for _ in range(3)]
        assert await renewed.ask(vtp.Auth("pod", issuer.token(seconds=float("inf")))) == OK
        assert await switched.ask(vtp.Auth("ann", PASSWORD)) == OK
        assert (await refused.ask(vtp.Auth("pod", "wrong"))).code == FAILED
        own.send(vtp.Wait(50_000, (vtp.Selector(b"shop/none", vtp.Tag(0, 0)),)))
        assert await redis.reader.read() == await http.reader.read() == b""
        await own.receive()
        await asyncio.gather(own.closed.wait(), refused.closed.wait())
        assert await renewed.ask(SET) == await switched.ask(SET) == OK


@pytest.mark.medium
async def test_not_even_the_password_of_the_dummy_hash_replaces_a_proof(issuer, monkeypatch):
    monkeypatch.setattr("vaylix_server.access.authenticator.DUMMY_HASH", hash_password("dummy"))
    async with issuer.serve() as server:
        for user in ("web", "pod"):
            assert await server.writable(login=(user, "dummy")) == []


@pytest.mark.medium
async def test_the_clients_of_a_dropped_user_do_not_lock_the_administrator_out(issuer):
    async with issuer.serve(auth_failure_limit=1) as server:
        await server.change(vtp.DropUser("web"))
        with pytest.raises(AuthenticationError):
            await connect(f"127.0.0.1:{server.port('vtp2')}", ssl=issuer.context("web"))
        admin = await server.login("vaylix", PASSWORD)
        replies = await admin.ask_all([vtp.Auth("vaylix", "guess")] * 2)
        assert replies[1].code == vtp.ErrorCode.LOCKED_OUT.code
    assert "'web'" in server.audited_logins()[1]["reason"]


def expire_newest_login(server):
    *_, session = server.server.services.clients.values()
    session._caller.expire_at(time.time())
    return session


@pytest.mark.medium
async def test_unread_replies_do_not_keep_requests_alive_beyond_the_expiry(issuer, monkeypatch):
    monkeypatch.setattr("vaylix_server.commands.caller.EXPIRY_GRACE_SECONDS", 0, raising=False)
    async with issuer.serve() as server, asyncio.timeout(15):
        await server.change(vtp.Set(b"shop/large", bytes(200_000)))
        client = await server.connect("resp", issuer.context("web"))
        client.writer.write(b"GET shop/large\r\n" * 500 + b"SET shop/late 1\r\n")
        await client.reader.readline()
        session = expire_newest_login(server)

        async def is_closed():
            return session.number not in server.server.services.clients

        await until(is_closed)
        assert await server.admin.ask(vtp.Get(b"shop/late")) == vtp.NotFound()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("requests_before", "needs_multi"),
    [(0, False), (1, False), (1, True), (2, True), (5, True)],
    ids=["health", "atomic", "multi", "command", "exec"],
)
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_transaction_outlasts_an_expiry_during_a_renewal(
    issuer, monkeypatch, is_blocking, requests_before, needs_multi
):
    old, new = issuer.token(), issuer.token()
    reads = iter([old] * (1 + requests_before))
    monkeypatch.setattr("vaylix_client._connection.renewal.CHECK_SECONDS", 0)
    monkeypatch.setattr("vaylix_client._base.secret_files.secret_in", lambda *_: next(reads, new))
    options = {"ssl": issuer.context("db1"), "token_file": "token"}
    loop, verify = asyncio.get_running_loop(), issuer.verify

    async def expire():
        expire_newest_login(server)
        await server.admin.ask(vtp.Ping())

    def verify_late(token):
        if token == new and new not in issuer.seen:
            asyncio.run_coroutine_threadsafe(expire(), loop).result()
        return verify(token)

    def fill(transaction):
        transaction.incr("shop/n")
        transaction.incr("shop/n")
        if needs_multi:
            transaction.ping()

    def add_blocking():
        with blocking.connect(address, **options) as client, client.transaction() as both:
            fill(both)

    async def add():
        async with await connect(address, **options) as client, client.transaction() as both:
            fill(both)

    issuer.verify = verify_late
    async with issuer.serve() as server:
        address = f"127.0.0.1:{server.port('vtp2')}"
        await (asyncio.to_thread(add_blocking) if is_blocking else add())
        assert await server.admin.ask(vtp.Incr(b"shop/n")) == vtp.Integer(3)
    assert issuer.seen == [old, new, new]


async def check_renewals(server, issuer):
    client, login = await server.login("pod", issuer.token()), vtp.Auth("pod", issuer.token())
    await client.ask(vtp.Del((b"shop/n",)))
    add = vtp.Incr(b"shop/n")
    replies = await client.ask_all([add, login, add, vtp.Auth("pod", "wrong"), add])
    assert replies[::2] == [vtp.Integer(count) for count in (1, 2, 3)]
    assert (replies[1], replies[3].code) == (OK, FAILED)
    wait = vtp.Wait(50_000, (vtp.Selector(b"shop/none", vtp.Tag(0, 0)),))
    replies = await client.ask_all([wait, login, vtp.Multi(), add, login, vtp.Exec()])
    assert not [reply for reply in replies if isinstance(reply, vtp.ErrorReply)]
    redis, auth = await server.connect("resp"), f"AUTH pod {issuer.token()}"
    replies = await redis.ask_all(
        auth, "INCR shop/n", auth, "INCR shop/n", "AUTH pod x", "INCR shop/n"
    )
    assert replies[1::2] == [5, 6, 7]


@pytest.mark.medium
async def test_a_renewal_disturbs_no_pipeline_wait_or_transaction(issuer):
    async with issuer.serve() as server:
        await check_renewals(server, issuer)


@pytest.mark.medium
async def test_both_logins_and_renewals_work_at_each_node_of_a_cluster(issuer, tmp_path):
    async with AsyncExitStack() as stack:
        servers, web = [], issuer.context("web")
        for node in LocalCluster(tmp_path).nodes:
            own = {
                name: getattr(node.settings, name) for name in ("node_id", "port", "cluster_peers")
            }
            # `early` logs in with its first request, which comes late on a busy machine.
            own["handshake_timeout_seconds"] = 200
            serving = issuer.serve(node.name, creates_users=False, follower_mode="serve", **own)
            servers.append(await stack.enter_async_context(serving))
        early = await servers[0].connect("resp", web)

        async def is_ready():
            return {(await health(each.admin))["ready"] for each in servers} == {"true"}

        await until(is_ready)
        await servers[0].change(*NEW_USERS)
        for server in servers:
            assert await server.writable(login=("pod", issuer.token())) == PORTS
            assert await server.writable(web) == PORTS
            assert await server.writable(web, key="other") == []
            redis, http = await server.connect("resp", web), await server.connect("consul", web)
            assert (await redis.ask_all("MULTI", "SET shop/b 1", "EXEC"))[-1] == ["OK"]
            assert await http.status("GET", "shop/b") == 200
            await check_renewals(server, issuer)
        assert await early.ask("SET shop/a 1") == "OK"


@pytest.mark.medium
async def test_the_users_survive_a_dump_a_restart_and_a_restored_backup(issuer, site):
    async with issuer.serve(**site.settings) as server:
        dump = await server.admin.ask(vtp.Backup())
        assert not isinstance(
            await server.admin.ask(vtp.Restore(dump.data.decode())), vtp.ErrorReply
        )
        await server.change(SET)
        await site.uploaded(server.server.services.write_path.read_time_ms())
    assert site.restore().exit_code == 0
    for name in ("a", "restored"):
        async with issuer.serve(name, creates_users=False) as server:
            assert await server.writable(issuer.context("web")) == PORTS
            assert await server.writable(login=("pod", issuer.token())) == PORTS


@pytest.mark.medium
async def test_a_failing_verifier_is_reported_and_no_log_has_the_token(issuer):
    token = issuer.token()
    signature = token.rpartition(".")[2]
    faults = [
        OSError(f"no key for {signature} \ud800"),
        SystemExit(token),
        None,
        Identity("pod", "x"),
    ]
    async with issuer.serve(auth_failure_limit=1, audit_commands=True, log_requests=True) as server:
        client = await server.login("pod", token)
        for fault in faults:
            issuer.tokens[token] = fault
            assert (await client.ask(vtp.Auth("pod", token))).code == "SRV-003"
            state = await health(client)
            assert (state["ready"], "authenticator_failed" in state["reason"]) == ("true", True)
            assert signature not in state["reason"]
        assert await (await server.connect("consul")).status("GET", "shop/a", token) >= 429
        assert (await (await server.connect("resp")).ask(f"AUTH pod {token}")).word != "WRONGPASS"
        del issuer.tokens[token]
        assert (await client.ask(vtp.Auth("pod", token))).code == FAILED
        assert await client.ask_all([SET, vtp.Auth("pod", issuer.token())]) == [OK, OK]
        assert "authenticator_failed" not in (await health(client))["reason"]
    assert server.audited_logins()[-2]["reason"] == "unknown: <token>"
    assert signature not in server.audit_text() + server.output.getvalue()


@pytest.mark.medium
async def test_the_queue_of_a_slow_verifier_is_bounded_and_delays_no_password(issuer, monkeypatch):
    monkeypatch.setattr(tokens, "QUEUED_MAX", 2)
    monkeypatch.setattr(tokens, "DEADLINE_SECONDS", 60)
    issuer.is_open.clear()
    async with issuer.serve() as server:
        clients = [await server.connect("vtp2") for _ in range(tokens.THREADS_MAX + 3)]
        logins = asyncio.as_completed(
            [each.ask(vtp.Auth("pod", issuer.token())) for each in clients]
        )
        assert (await next(logins)).code == "SRV-003"
        await server.login("ann", PASSWORD)
        issuer.is_open.set()
        assert [await login for login in logins] == [OK] * (tokens.THREADS_MAX + 2)


@pytest.mark.medium
async def test_tokens_that_may_wait_have_a_bounded_pool_of_their_own(issuer, monkeypatch):
    monkeypatch.setattr(tokens, "QUEUED_MAX", 3)
    monkeypatch.setattr(tokens, "DEADLINE_SECONDS", 60)
    slow, verify, is_fetched = issuer.token(), issuer.verify, threading.Event()
    classified = asyncio.Queue()
    loop = asyncio.get_running_loop()

    def may_wait(token):
        loop.call_soon_threadsafe(classified.put_nowait, token)
        return token == slow

    def verify_after_the_fetch(token):
        if token == slow:
            is_fetched.wait()
        return verify(token)

    issuer.vaylix_may_wait, issuer.verify = may_wait, verify_after_the_fetch
    async with issuer.serve() as server:
        started = []
        for _ in range(tokens.THREADS_MAX + 4):
            client = await server.connect("vtp2")
            started.append(asyncio.create_task(client.ask(vtp.Auth("pod", slow))))
            await classified.get()
        logins = asyncio.as_completed(started)
        assert (await next(logins)).code == "SRV-003"
        await server.login("pod", issuer.token())
        is_fetched.set()
        assert [await login for login in logins] == [OK] * (tokens.THREADS_MAX + 3)


@pytest.mark.medium
async def test_a_verifier_that_hangs_times_out_and_delays_no_stop(issuer, monkeypatch):
    monkeypatch.setattr(tokens, "DEADLINE_SECONDS", 0.01)
    issuer.is_open.clear()
    async with issuer.serve() as server:
        logins = [vtp.Auth("pod", issuer.token())] * (tokens.THREADS_MAX + 2)
        assert {reply.code for reply in await server.admin.ask_all(logins)} == {"SRV-003"}
        assert "no answer within" in (await health(server.admin))["reason"]
    assert len(issuer.seen) == tokens.THREADS_MAX


async def reason_becomes(server, text):
    async def has_it():
        return text in (await health(server.admin))["reason"]

    await until(has_it)


@pytest.mark.medium
async def test_failing_refreshes_are_reported_once_and_tokens_still_work(issuer, monkeypatch):
    monkeypatch.setattr(tokens, "REFRESH_SECONDS", 0)
    monkeypatch.setattr(tokens, "_REPORT_SECONDS", 0)
    outcomes, is_repaired = [], threading.Event()

    def refresh():
        outcomes.append(is_repaired.is_set())
        if not outcomes[-1]:
            raise OSError("status 403")
        return "a weak key"

    async def is_repeated():
        return outcomes.count(is_repaired.is_set()) > 2

    issuer.vaylix_refresh = refresh
    async with issuer.serve() as server:
        await until(is_repeated)
        assert await server.writable(login=("pod", issuer.token())) == PORTS
        await reason_becomes(server, "authenticator_outdated: OSError: status 403")
        assert (await health(server.admin))["ready"] == "true"
        assert server.output.getvalue().count("authenticator_outdated") == 1
        is_repaired.set()
        await until(is_repeated)
        await reason_becomes(server, "none")
        issuer.tokens["fault"] = OSError()
        assert (await server.admin.ask(vtp.Auth("pod", "fault"))).code == "SRV-003"
        await reason_becomes(server, "none")
    assert server.output.getvalue().count("--authenticator: a weak key") == 1


@pytest.mark.medium
async def test_a_refresh_that_hangs_is_reported_and_delays_no_start_login_or_stop(
    issuer, monkeypatch
):
    monkeypatch.setattr(tokens, "REFRESH_SECONDS", 0)
    calls, end = [], threading.Event()
    issuer.vaylix_refresh = lambda: (calls.append(1), end.wait())
    try:
        async with issuer.serve() as server:
            await reason_becomes(server, "authenticator_outdated: the refresh does not end")
            await server.login("pod", issuer.token())
    finally:
        end.set()
    assert calls == [1]


@pytest.mark.medium
async def test_only_a_running_server_refreshes_and_only_through_the_hook(issuer, tmp_path):
    calls = []
    issuer.refresh = lambda: calls.append("another method")
    issuer.vaylix_refresh = lambda: calls.append("hook")
    settings = Settings(port=0, data_dir=tmp_path / "checked", authenticator="test://")
    await compose(settings, extra_plugins=[issuer]).check()
    assert calls == []
    async with issuer.serve():
        assert set(calls) == {"hook"}


@pytest.fixture
def verifications(monkeypatch):
    """The passwords that Argon2 gets, and the pauses in its place."""
    passwords, pauses = [], []

    def verify(password, phc):
        passwords.append(password)
        return verify_password(password, phc)

    monkeypatch.setattr(authenticator, "verify_password", verify)
    # A verification ends at the cap of the recorded times, and nothing else takes time.
    clock = SimpleNamespace(time=time.time, sleep=pauses.append, monotonic=lambda: len(passwords))
    monkeypatch.setattr(authenticator, "time", clock)
    return SimpleNamespace(passwords=passwords, pauses=pauses, clock=clock)


@pytest.mark.medium
async def test_a_refused_token_costs_no_verification_and_reveals_no_user(issuer, verifications):
    expired = issuer.token(seconds=-1)
    async with issuer.serve(auth_failure_limit=2) as server:
        for user, secret in (("pod", expired), ("nobody", expired), ("ann", expired)):
            replies = await server.admin.ask_all([vtp.Auth(user, secret)] * 3)
            assert replies[:2] == [vtp.error_reply(vtp.ErrorCode.AUTH_FAILED)] * 2
            assert replies[2].code == vtp.ErrorCode.LOCKED_OUT.code
            assert verifications.passwords.count(expired) == (2 if user == "ann" else 0)
        assert verifications.pauses == [0.25] * 4 + [0] * 2
        await server.change(vtp.CreateUser("job", "token"))
        assert (await server.admin.ask(vtp.Auth("job", "opaque"))).code == FAILED
        assert "opaque" not in verifications.passwords


@pytest.mark.medium
async def test_no_password_waits_behind_refused_tokens(issuer, verifications):
    waiting, end = threading.Semaphore(0), threading.Event()
    verifications.clock.sleep = lambda _: (waiting.release(), end.wait())
    async with issuer.serve() as server:
        try:
            pods = [await server.connect("vtp2") for _ in range(4)]
            for pod in pods:
                pod.send(vtp.Auth("pod", issuer.token(seconds=-1)))
            for _ in range(authenticator.CONCURRENT_VERIFICATIONS_MAX):
                assert await asyncio.to_thread(waiting.acquire, timeout=30)
            await server.login("ann", PASSWORD)
            await server.login("pod", issuer.token())
        finally:
            end.set()
        assert [(await pod.receive()).code for pod in pods] == [FAILED] * 4


@pytest.mark.medium
async def test_a_password_that_looks_like_a_token_logs_in(issuer):
    password = issuer.token("ann")
    async with issuer.serve() as server:
        await server.change(vtp.AlterUserPassword("ann", password))
        assert await server.writable(login=("ann", password)) == PORTS
    assert issuer.seen == []


@pytest.mark.medium
async def test_the_http_port_names_the_kind_of_login_that_was_refused(issuer):
    expired = issuer.token(seconds=-1)
    async with issuer.serve() as server:
        for token in (expired, f"pod:{expired}", "ann:wrong", PASSWORD):
            http = await server.connect("consul")
            http.writer.write(f"GET /v1/kv/a HTTP/1.1\r\nX-Consul-Token: {token}\r\n\r\n".encode())
            answer = (await http.reader.read()).decode()
            assert "ACL not found" in answer
            is_jwt = expired in token
            assert ("JWT was refused" in answer, "USER:PASSWORD" in answer) == (is_jwt, not is_jwt)


@pytest.mark.medium
async def test_a_token_that_is_too_large_gets_its_size_and_a_remedy(issuer):
    largest, large, huge = ("t" * size for size in (17 * 1024, 22_000, 70_000))
    issuer.tokens |= dict.fromkeys((largest, large), Identity("pod", float("inf")))
    async with issuer.serve() as server:
        options = {"ssl": issuer.context("db1"), "user": "pod"}
        address = f"127.0.0.1:{server.port('vtp2')}"
        with pytest.raises(ClientError, match=r"TRN-006.*not 22000; let the issuer"):
            await connect(address, password=large, **options)
        redis = await server.connect("resp")
        assert "not 22000; let the issuer" in str(await redis.ask(["AUTH", "pod", large]))
        with pytest.raises(ConnectError) as in_loop:
            await connect(address, password=huge, **options)
        with pytest.raises(ConnectError) as in_thread:
            await asyncio.to_thread(blocking.connect, address, password=huge, **options)
        assert "has 70000 bytes" in in_loop.value.hint == in_thread.value.hint
        renewed = await server.login("pod", largest)
        assert await renewed.ask(vtp.Auth("pod", large)) == OK


@pytest.mark.medium
async def test_wrong_settings_and_an_incomplete_plugin_stop_the_start(issuer):
    with pytest.raises(SettingsError, match="requires --ssl and --tls-client-ca"):
        await issuer.serve(tls_client_ca=None).__aenter__()
    with pytest.raises(SettingsError, match="'ldap' for --authenticator: expected one of"):
        await issuer.serve(authenticator="ldap://secret").__aenter__()
    for verify in (None, asyncio.sleep):
        issuer.verify = verify
        with pytest.raises(PluginError, match="verify"):
            await issuer.serve().__aenter__()


@pytest.mark.parametrize("check", AUTHENTICATOR_CHECKS)
def test_the_example_passes_a_check_that_a_careless_verifier_fails(check, tmp_path):
    path, digests = tmp_path / "digests.json", {}

    def issue(name, expires_at):
        token = secrets.token_hex()
        digests[hashlib.sha256(token.encode()).hexdigest()] = {
            "user": name,
            "expires_at": expires_at,
        }
        path.write_text(json.dumps(digests))
        return token

    (scheme,) = plugin_example("DigestFile").vaylix_authenticators()
    tested = AuthenticatorUnderTest(scheme.open(f"digests://{path}"), issue)
    check(tested)
    tested.verifier.verify = lambda _: Identity("pod", float("inf"))
    with pytest.raises(AssertionError):
        check(tested)


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "accepted"),
    [
        ("valkey-cli --tls {files} -h 127.0.0.1 -p {resp} set shop/a 1", "OK"),
        (
            "curl -q -s --noproxy * {files} -X PUT -d 1 https://127.0.0.1:{consul}/v1/kv/shop/a",
            "true",
        ),
    ],
    ids=["valkey-cli", "curl"],
)
async def test_other_programs_log_in_by_certificate(issuer, line, accepted):
    if shutil.which(program := line.split()[0]) is None:
        pytest.skip(f"{program} is not installed")
    async with issuer.serve() as server:
        for user, expected in (("web", accepted), ("ann", REQUIRED)):
            file = issuer.certificate(user)
            files = f"--cacert {issuer.ca} --cert {file} --key {file}"
            words = line.format(files=files, **{name: server.port(name) for name in PORTS}).split()
            assert expected in await asyncio.to_thread(subprocess.check_output, words, text=True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("port", "message"),
    [
        ("resp", b"SET shop/a 1\r\nMULTI\r\nAPPEND shop/a 1\r\nEXEC\r\n"),
        ("consul", b"PUT /v1/kv/shop/a HTTP/1.1\r\nHost: db\r\n\r\n"),
    ],
    ids=["resp", "consul"],
)
async def test_a_pipeline_that_never_pauses_ends_with_its_certificate(issuer, port, message):
    async with issuer.serve() as server, asyncio.timeout(60):
        client, read_count = await server.connect(port, issuer.context("web", seconds=3)), 0
        client.writer.write(message * 20)
        with suppress(OSError):
            while await client.reader.read(65536):
                read_count += 1
                client.writer.write(message * 3)
        assert read_count > 1
