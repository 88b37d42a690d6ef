"""Less common forms of requests that Consul accepts, and values above its limit."""

import base64

import pytest

from support.http_port import operation, request, serve_http


def in_transaction(value):
    return [{"KV": {"Verb": "set", "Key": "k", "Value": value}}]


async def test_a_value_may_be_base64_with_line_breaks_or_a_list_of_bytes(tmp_path):
    forms = {"YW\nJj\r\n": b"abc", "YQ=\n=": b"a", "\n": b"", (0, 255): b"\0\xff"}
    async with serve_http(tmp_path) as server:
        for form, value in forms.items():
            assert (await server.client.put("txn", in_transaction(form)))["Errors"] is None
            assert (await server.client.ask("GET kv/k?raw")).body == value
        for form in ("YW Jj", "YQ", "ü", [256], ["a"]):
            assert (await server.client.ask("PUT txn", in_transaction(form))).status == 400


async def test_path_and_query_may_have_raw_utf_8(tmp_path):
    async with serve_http(tmp_path) as server:
        assert await server.client.put("kv/größe→m")
        assert (await server.client.ask("GET kv/gr%C3%B6?keys&separator=→")).json == ["größe→"]


async def test_the_target_may_be_a_whole_url_whose_host_counts(tmp_path):
    urls = {"http://db:8500": 200, "HTTPS://a:b@[::1]": 200, "http://rebound.example": 403}
    async with serve_http(tmp_path, disable_auth=True) as server:
        await server.client.put("kv/k")
        for url, status in urls.items():
            data = request("GET kv/k?raw", b"", "Host: db")
            server.client.writer.write(data.replace(b"/v1/", f"{url}/v1/".encode()))
            assert (await server.client.receive()).status == status


async def test_the_peers_include_the_leader_and_need_no_token(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.connect(None)
        leader = (await client.ask("GET status/leader")).json
        assert (await client.ask("GET status/peers")).json == [leader]


async def test_an_acquire_without_a_session_says_so(tmp_path):
    async with serve_http(tmp_path) as server:
        reply = await server.client.ask("PUT kv/k?acquire=")
        assert (reply.status, reply.body) == (500, b"missing session")
        reply = await server.client.ask("PUT txn", [operation("lock", "k")])
        assert reply.json["Errors"] == [{"OpIndex": 0, "What": "missing session"}]


@pytest.mark.parametrize("bytes_max", [1000, 3 * 1024**2])
async def test_the_flag_sets_the_limit_of_a_value_in_each_kind_of_request(tmp_path, bytes_max):
    options = f"consul-max-value-bytes={bytes_max}"
    async with serve_http(tmp_path, protocol_options=options) as server:
        session = await server.client.session()

        def requests(value):
            chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (len(value), value.upper())
            return (
                request("PUT kv/k", value),
                request("PUT kv/k", b"", "Transfer-Encoding: chunked") + chunks,
                request("PUT txn", in_transaction(base64.encodebytes(value).decode())),
                request(f"PUT kv/k?acquire={session}", value),
            )

        largest = b"v" * bytes_max
        for value, status in ((largest, 200), (largest + b"v", 413)):
            for data in requests(value):
                client = server.connect()
                client.writer.write(data)
                reply = await client.receive()
                assert reply.status == status, reply.body
                assert (b"raise --consul-max-value-bytes" in reply.body) == (status == 413)
        (entry,) = (await server.client.ask("GET kv/?recurse")).json
        assert base64.b64decode(entry["Value"]) == largest
        assert (await server.client.put("txn", [operation("get", "k")]))["Results"] == [
            {"KV": entry}
        ]


async def keys_after(client, line, body=b""):
    """Return the status of a request, and which of two keys it has left."""
    for key in ("app", "app/db"):
        await client.put(f"kv/{key}")
    status = (await client.ask(line, body)).status
    return status, (await client.ask("GET kv/?keys")).json


async def test_a_delete_is_recursive_only_if_the_value_of_recurse_says_so(tmp_path):
    outcomes = {
        (200, ()): ("app?recurse", "app?recurse=", "app?recurse=1", "app?recurse=True", "?recurse"),
        (200, ("app/db",)): ("app?recurse=false", "app?recurse=False", "app?recurse=0"),
        (200, ("app", "app/db")): ("app?recurse=false&cas=1",),
        (400, ("app", "app/db")): ("?recurse=false", "app?recurse=None", "app?recurse=flase"),
    }
    async with serve_http(tmp_path) as server:
        for (status, left), targets in outcomes.items():
            for target in targets:
                assert await keys_after(server.client, f"DELETE kv/{target}") == (status, [*left])


async def test_a_switch_of_a_read_is_on_unless_its_value_is_false(tmp_path):
    async with serve_http(tmp_path) as server:
        ask = server.client.ask
        # The native path leaves a large value to the other one.
        for value in (b"v", b"v" * 100_000):
            for key in ("app", "app/db"):
                await server.client.put(f"kv/{key}", value)
            off = (await ask("GET kv/app")).body
            for name in ("raw", "recurse", "keys"):
                on = (await ask(f"GET kv/app?{name}")).body
                assert on != off
                for text, body in {"false": off, "true": on, "0": off, "None": on}.items():
                    assert (await ask(f"GET kv/app?{name}={text}")).body == body
        listing = (await ask("GET kv/app?recurse")).body
        assert (await ask("GET kv/app?recurse&keys=false")).body == listing


async def test_a_missing_field_neither_widens_a_deletion_nor_passes_a_check(tmp_path):
    trees = [{}, {"Key": None}, {"Key": ""}, {"Prefix": "app/"}, {"Key": 0}]
    checks = [{}, {"Session": None}, {"SessionID": "x"}]
    refused = [{"Verb": "delete-tree"} | fields for fields in trees]
    refused += [{"Verb": "check-session", "Key": "app"} | fields for fields in checks]
    delete = operation("delete", "app")
    async with serve_http(tmp_path) as server:
        for fields in refused:
            body = [{"KV": fields}, delete]
            assert await keys_after(server.client, "PUT txn", body) == (400, ["app", "app/db"])
        body = [operation("delete-cas", "app", Index=None)]
        assert await keys_after(server.client, "PUT txn", body) == (409, ["app", "app/db"])
        body = [operation("check-session", "app", Session=""), delete]
        assert await keys_after(server.client, "PUT txn", body) == (200, ["app/db"])


async def test_an_error_quotes_no_part_of_a_long_word(tmp_path):
    async with serve_http(tmp_path) as server:
        verb = f"redis://ann:{'hunter2' * 10_000}@db"
        response = await server.client.ask("PUT txn", [{"KV": {"Verb": verb, "Key": "k"}}])
        assert (response.status, b"redis" in response.body) == (400, False)
        assert response.body.startswith(b"Request decode failed")
