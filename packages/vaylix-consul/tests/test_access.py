"""Tokens, grants, browsers, and what the logs and metrics show."""

import base64
import json
import re

import pytest

import vaylix_protocol as vtp
from support.http_port import (
    ADMIN,
    PASSWORD,
    operation,
    request,
    serve_http,
    waiting,
)
from vaylix_consul._core.operations import Verb


def audit_events(directory, kind):
    events = map(json.loads, (directory / "data" / "audit.log").read_text().splitlines())
    return [event for event in events if event.get("event_type") == kind]


async def test_every_path_refuses_a_foreign_key_alike_whether_it_exists_or_not(tmp_path):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read="app/* @consul/*", write="app/* @consul/*")
        session = await ann.session()
        calls = [
            (f"GET kv/{path}", b"") for path in ("x", "x?raw", "x?index=1", "?keys", "x?recurse")
        ]
        calls += [
            (f"PUT kv/x?{query}", b"")
            for query in ("", "cas=0", f"acquire={session}", f"release={session}")
        ]
        calls += [(f"DELETE kv/x?{query}", b"") for query in ("", "cas=1", "recurse")]
        calls += [("PUT txn", [operation(verb, "x", Session=session)]) for verb in Verb]
        before = [await ann.ask(*call) for call in calls]
        assert {(each.status, "x-consul-index" in each.headers) for each in before} == {
            (403, False)
        }
        own = await ann.ask("GET kv/app/?recurse")
        await server.client.put("kv/x")
        assert [await ann.ask(*call) for call in calls] == before
        assert await ann.ask("GET kv/app/?recurse") == own
        assert await ann.put(f"kv/app/k?acquire={session}")


async def test_reading_writing_and_sessions_each_need_their_own_grant(tmp_path):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read="r* both*", write="w both*")
        session = await server.client.session()
        for line in (
            *("PUT kv/r", "DELETE kv/r", "DELETE kv/r?recurse", "GET kv/w", "PUT kv/w?cas=0"),
            *("PUT kv/w?flags=1", "DELETE kv/w?cas=1", f"PUT kv/both?acquire={session}"),
            *("PUT session/create", f"PUT session/renew/{session}", "GET session/list"),
            *(
                f"PUT session/destroy/{session}",
                f"GET session/info/{session}",
                "GET session/node/n",
            ),
        ):
            assert (await ann.ask(line)).status == 403, line
        assert (await ann.ask("PUT txn", [operation("set", "w")])).status == 403
        assert await ann.put("kv/w")
        assert (await ann.ask("DELETE kv/w")).json


@pytest.mark.parametrize(("pattern", "path"), [("k", "kv/k?"), ("k*", "kv/k?recurse")])
@pytest.mark.parametrize("is_dropped", [False, True])
async def test_a_revoked_right_ends_a_blocking_query_and_a_new_one_does_not(
    tmp_path, pattern, path, is_dropped
):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read=pattern)
        await ann.block(path)
        await waiting(server, 1)
        await server.admin.ask(vtp.GrantPermission("read", "other", "app"))
        await server.client.put("kv/k?flags=3")
        assert (await ann.receive()).json[0]["Flags"] == 3
        await ann.block(path)
        await waiting(server, 1)
        await server.admin.ask(vtp.DropUser("ann") if is_dropped else vtp.RevokeRole("app", "ann"))
        assert (await ann.receive()).status == 403


@pytest.mark.parametrize("last", [None, "vaylix:wrong"])
async def test_each_request_of_a_shared_connection_has_the_rights_of_its_own_token(tmp_path, last):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read="app/*")
        tokens = (ADMIN, ann.token, ADMIN, last, last)
        ann.writer.write(b"".join(request("GET kv/k", token=token) for token in tokens))
        assert [(await ann.receive()).status for _ in range(4)] == [404, 403, 404, 403]
        assert await ann.reader.read() == b""


@pytest.mark.medium
async def test_wrong_tokens_lock_a_user_out_and_repeats_count_once(tmp_path):
    async with serve_http(tmp_path, auth_failure_limit=3) as server:
        ann = await server.user(read="*")
        for guesses, status in (("aaaa", 404), ("bcd", 403)):
            for guess in guesses:
                assert (await server.connect(f"ann:{guess}").ask("GET kv/k")).status == 403
            reply = await server.connect(ann.token).ask("GET kv/k")
            assert reply.status == status
        assert b"SRV-031" in reply.body


@pytest.mark.medium
async def test_a_token_works_in_each_place_and_reaches_no_log(tmp_path):
    async with serve_http(tmp_path, log_requests=True, audit_commands=True) as server:
        ann = await server.user(read="*")
        for token, status in ((ann.token, 404), (PASSWORD, 403), (f"ann:{PASSWORD}2", 403)):
            for query, header in (
                (f"token={token}", "Accept: */*"),
                ("", f"X-Consul-Token: {token}"),
                ("", f"Authorization: Bearer {token}"),
                ("", f"Authorization: Basic {base64.b64encode(token.encode()).decode()}"),
            ):
                assert (
                    await server.connect(None).ask(f"GET kv/k?{query}", b"", header)
                ).status == status
        assert (await ann.ask(f"GET kv/k?token={ann.token}\0")).status == 400
    logs = server.memory.output.getvalue() + (tmp_path / "data" / "audit.log").read_text()
    assert "opcode=KV_GET" in logs
    assert PASSWORD not in logs


async def test_only_the_leader_is_named_without_a_token(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.connect(None)
        assert (await client.ask("GET status/leader")).json.startswith("127.0.0.1:")
        assert b"send USER:PASSWORD" in (await client.ask("GET agent/self")).body


@pytest.mark.parametrize("disable_auth", [False, True])
async def test_a_web_page_cannot_use_the_port(tmp_path, disable_auth):
    signs = ["Origin: null", "Sec-Fetch-Site: same-origin", "User-Agent: Mozilla/5.0 Firefox/140"]
    signs += ["Host: rebound.example:8500", "Host: 127.0.0.1.example"] * disable_auth
    async with serve_http(tmp_path, disable_auth=disable_auth) as server:
        for sign in signs:
            for method in ("GET", "PUT", "OPTIONS"):
                reply = await server.connect().ask(f"{method} kv/k", b"", sign)
                assert (reply.status, b"browsers" in reply.body) == (403, True)
                assert not re.search(r"access-control|www-auth", str(reply.headers))
        # Node's fetch sends the first.
        for header in ("Sec-Fetch-Mode: cors", "Host: [::1]:8500", "Host: db", "Host: db.prod.svc"):
            assert (await server.client.ask("GET kv/k", b"", header)).status == 404


async def test_neither_a_value_nor_an_error_is_served_as_html(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/a.html", b"<html>")
        for line in ("GET kv/a.html?raw", "GET %3Chtml%3E"):
            reply = await server.client.ask(line, b"", "Accept: text/html")
            assert b"<html>" in reply.body
            assert reply.headers["content-type"].startswith("text/plain")
            assert reply.headers["x-content-type-options"] == "nosniff"


async def test_each_request_is_in_the_metrics_and_the_audit_log_once(tmp_path):
    async with serve_http(tmp_path, http_bind="127.0.0.1:0", audit_commands=True) as server:
        for line in ("PUT kv/k", "GET kv/k", "PUT session/create", "GET catalog/nodes"):
            await server.client.ask(line)
        metrics = server.services.metrics
        counts = {name: sum(each.counts) for name, each in metrics.histograms.requests.items()}
        assert counts == {"auth": 2, "kv_put": 1, "kv_get": 1, "session_create": 1, "http": 1}
        assert metrics.error_replies == 1
    events = audit_events(tmp_path, "command")[2:]
    assert [each["opcode"] for each in events] == ["KV_PUT", "KV_GET", "SESSION_CREATE", "HTTP"]
    assert {each["username"] for each in events} == {"vaylix"}


async def test_work_makes_a_slow_command_and_waiting_does_not(tmp_path):
    async with serve_http(tmp_path, slow_command_threshold_ms=1) as server:
        await server.client.put("txn", [operation("set", f"k{n}") for n in range(128)])
        index = (await server.client.ask("GET kv/none")).index
        started = server.services.loop.time()
        await server.client.ask(f"GET kv/none?index={index}&wait=500ms")
        elapsed_ms = 1000 * (server.services.loop.time() - started)
    slow = {each["opcode"]: each["latency_ms"] for each in audit_events(tmp_path, "slow_command")}
    assert "TXN" in slow
    assert slow.get("KV_GET", 0) < elapsed_ms - 100


async def test_the_rate_limit_counts_a_request_once(tmp_path):
    async with serve_http(tmp_path, requests_per_second=1, request_burst=2) as server:
        statuses = [(await server.client.ask("PUT kv/k?cas=0")).status for _ in range(20)]
        assert statuses[:2] == [200, 200]
        assert 429 in statuses


async def test_a_refusal_names_the_missing_grant_and_no_foreign_key(tmp_path):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read="@consul/*", write="@consul/*")
        session = await server.client.session()
        await server.client.put(f"kv/secret?acquire={session}")
        assert b"needs read on" in (await ann.ask("GET kv/k")).body
        reply = await ann.ask(f"PUT session/destroy/{session}")
        assert b"needs write on KEY*" in reply.body
        assert b"secret" not in reply.body
