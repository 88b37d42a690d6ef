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
