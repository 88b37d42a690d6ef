"""A client at the wrong port is told in its own protocol which port it has reached."""

import asyncio
import io
import ssl
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest
import trustme
from click.testing import CliRunner

from vaylix_client import ConnectError, connect
from vaylix_server.app.server import compose
from vaylix_server.cli.healthcheck import healthcheck
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import free_ports

REDIS_GET = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
HTTP_GET = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"


@asynccontextmanager
async def serve(**settings):
    """Yield the ports of a server by their names, and its log."""
    log = io.StringIO()
    ports = {"port": 0, "listen": "resp=127.0.0.1:0", "http_bind": "127.0.0.1:0"}
    whole = Settings(storage_backend="memory", **ports, **settings)
    async with compose(whole, log=EventLog(log)) as server:
        listeners = {"VTP2": server, "Redis": server.listener_of("resp"), "HTTP": server.http}
        found = {name: int(each.address.rpartition(":")[2]) for name, each in listeners.items()}
        yield SimpleNamespace(ports=found, log=log)


async def answer_to(sent, port, context=None):
    """Return all that the server sends until it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    with closing(writer):
        writer.write(sent)
        return (await reader.read()).decode()


async def refusal_at(port, **options):
    with pytest.raises(ConnectError) as caught:
        await connect(f"vaylix://127.0.0.1:{port}", **options)
    return str(caught.value)


@pytest.mark.parametrize("sent", [REDIS_GET, b"PING\r\n", b"get k\n"])
async def test_a_redis_client_gets_a_redis_error_at_the_other_ports(sent):
    async with serve() as server:
        for name in ("VTP2", "HTTP"):
            assert await answer_to(sent, server.ports[name]) == (
                f"-ERR this is the {name} port of a Vaylix server; Redis clients need the port "
                "that the server opens with --listen resp=HOST:PORT [TRN-014]\r\n"
            )
        assert "VTP2 port of a Vaylix server; Redis clients" in server.log.getvalue()


@pytest.mark.parametrize("sent", [HTTP_GET, b"POST / HTTP/1.1\r\n\r\nSET k v\r\n"])
async def test_an_http_client_gets_an_http_error_at_the_other_ports(sent):
    async with serve() as server:
        for name in ("VTP2", "Redis"):
            head, _, body = (await answer_to(sent, server.ports[name])).partition("\r\n\r\n")
            assert head.startswith("HTTP/1.1 400 ")
            assert f"Content-Length: {len(body)}\r\n" in head
            assert body.startswith(f"this is the {name} port of a Vaylix server; HTTP clients")


async def test_a_client_and_the_health_check_are_rejected_with_the_name_of_the_port():
    async with serve() as server:
        for name in ("Redis", "HTTP"):
            port = server.ports[name]
            check = await asyncio.to_thread(CliRunner().invoke, healthcheck, [f"--port={port}"])
            for said in (await refusal_at(port), check.stderr):
                assert f"this is the {name} port of a Vaylix server; VTP2 clients need" in said
                assert "TLS" not in said


async def test_a_peer_logs_which_port_it_was_given(tmp_path):
    async with serve() as server:
        log, (port,) = io.StringIO(), free_ports(1)
        settings = Settings(
            port=port,
            data_dir=tmp_path,
            node_id="a",
            cluster_peers=f"a@127.0.0.1:{port},b@127.0.0.1:{server.ports['Redis']}",
        )
        async with compose(settings, log=EventLog(log)), asyncio.timeout(60):
            while "this is the Redis port" not in log.getvalue():
                await asyncio.sleep(0.02)


async def test_a_tls_client_is_told_that_the_port_has_no_tls():
    async with serve() as server:
        for port in server.ports.values():
            assert "this port has no TLS" in await refusal_at(port, ssl=True)
        flags = ["--ssl", f"--port={server.ports['VTP2']}"]
        check = await asyncio.to_thread(CliRunner().invoke, healthcheck, flags)
        assert "this port has no TLS" in check.stderr


async def test_with_tls_the_port_is_named_outside_and_inside_of_the_encryption(tmp_path):
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(context)
    issued, cert, key = authority.issue_cert("127.0.0.1"), tmp_path / "cert", tmp_path / "key"
    issued.cert_chain_pems[0].write_to_path(cert)
    issued.private_key_pem.write_to_path(key)
    async with serve(ssl=True, tls_cert=cert, tls_key=key) as server:
        vtp2, redis = server.ports["VTP2"], server.ports["Redis"]
        assert await answer_to(REDIS_GET, redis) == (
            "-ERR this is the Redis port of a Vaylix server, and it expects TLS [SRV-011]\r\n"
        )
        assert "use --ssl" in await refusal_at(vtp2)
        assert "Redis port of a Vaylix server, and it expects TLS; VTP2" in await refusal_at(redis)
        assert (await answer_to(REDIS_GET, vtp2, context)).startswith("-ERR this is the VTP2 port")


async def test_only_the_first_bytes_decide_and_a_key_may_look_like_a_path():
    async with serve() as server:
        sent = b"GET /metrics\r\nAUTH vaylix vaylix\r\nSET k HTTP/1.1\r\nGET k\r\nQUIT\r\n"
        answer = await answer_to(sent, server.ports["Redis"])
        assert answer.endswith("+OK\r\n+OK\r\n$8\r\nHTTP/1.1\r\n+OK\r\n")
