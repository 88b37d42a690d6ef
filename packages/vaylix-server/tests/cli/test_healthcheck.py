"""`vaylix healthcheck` against a server in this process, over each kind of connection."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trustme
from click.testing import CliRunner, Result

import vaylix_protocol as vtp
from vaylix_server.app.server import Server, compose
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import SocketClient

UNSET = dict.fromkeys(
    ("VAYLIX_DATA_DIR", "VAYLIX_LOCAL_SOCKET", "VAYLIX_PORT", "VAYLIX_USER", "VAYLIX_PASSWORD")
)


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


@asynccontextmanager
async def serve(**settings: object) -> AsyncIterator[Server]:
    given = Settings(port=0, data_dir=Path("data"), **settings)  # type: ignore[arg-type]
    async with compose(given, log=EventLog(io.StringIO())) as server:
        yield server


async def check(*flags: str, **variables: str) -> Result:
    environment: Mapping[str, str | None] = {**UNSET, **variables}
    runner = CliRunner()
    return await asyncio.to_thread(
        runner.invoke, root_command(), ["healthcheck", *flags], env=environment
    )


def port_of(server: Server) -> str:
    return server.address.rpartition(":")[2]


KINDS = pytest.mark.parametrize("kind", ["liveness", "readiness"])


@KINDS
async def test_the_local_socket_needs_no_password_even_where_clients_need_certificates(
    kind: str, directory: Path
) -> None:
    files = certificates(directory)
    async with serve(
        ssl=True, tls_cert=files["cert"], tls_key=files["key"], tls_client_ca=files["ca"]
    ):
        result = await check(f"--kind={kind}", VAYLIX_DATA_DIR="data", VAYLIX_PASSWORD="outdated")
        assert (result.exit_code, result.output) == (0, "")


@KINDS
async def test_a_data_directory_names_its_server_and_no_other(kind: str) -> None:
    async with serve() as server:
        others = {"VAYLIX_DATA_DIR": "other", "VAYLIX_HEALTHCHECK_PORT": "0"}
        assert (await check(f"--kind={kind}", "--data-dir=data", **others)).exit_code == 0
        stopped = await check("--data-dir=other", VAYLIX_PORT=port_of(server))
        assert (stopped.exit_code, "other/server.sock" in stopped.output) == (1, True)
        assert (await check("--data-dir=data", f"--port={port_of(server)}")).exit_code == 2


@pytest.mark.parametrize("flag", ["--host=[127.0.0.1]", f"--timeout-ms={2**64 - 1}"])
async def test_an_address_in_brackets_and_the_longest_timeout_are_accepted(flag: str) -> None:
    async with serve() as server:
        result = await check(f"--port={port_of(server)}", flag)
        assert (result.exit_code, result.output) == (0, "")


def certificates(directory: Path) -> dict[str, Path]:
    """Write an authority, and a certificate that serves both ends."""
    authority, files = trustme.CA(), {name: directory / name for name in ("ca", "cert", "key")}
    issued = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(files["ca"])
    issued.cert_chain_pems[0].write_to_path(files["cert"])
    issued.private_key_pem.write_to_path(files["key"])
    return files


@pytest.mark.medium
async def test_over_tls_with_and_without_a_certificate(directory: Path) -> None:
    files = certificates(directory)
    tls = ["--ssl", "--tls-ca-cert=ca"]
    identity = ["--tls-client-cert=cert", "--tls-client-key=key"]
    async with serve(ssl=True, tls_cert=files["cert"], tls_key=files["key"]) as server:
        port = f"--port={port_of(server)}"
        assert (await check(port, *tls)).exit_code == 0
        assert (
            await check(port, "--ssl", "--tls-ca-cert=~/ca", HOME=str(directory))
        ).exit_code == 0
        untrusted = await check(port, "--ssl")
        assert "certificate verify failed" in untrusted.output
        in_clear = await check(port)
        assert (untrusted.exit_code, in_clear.exit_code) == (1, 1)
    mutual = {"tls_client_ca": files["ca"]}
    async with serve(ssl=True, tls_cert=files["cert"], tls_key=files["key"], **mutual) as server:
        port = f"--port={port_of(server)}"
        assert (await check(port, *tls, *identity)).exit_code == 0
        assert (await check(port, *tls)).exit_code == 1


async def test_the_readiness_probe_passes_the_lowest_rate_limit() -> None:
    async with serve(requests_per_second=1, request_burst=1) as server:
        login = ("--user=vaylix", "--password=vaylix", "--timeout-ms=60000")
        result = await check("--kind=readiness", f"--port={port_of(server)}", *login)
        assert (result.exit_code, result.output) == (0, "")


async def test_the_name_of_the_probe_gains_one_health_check_only() -> None:
    async with serve(requests_per_second=1, request_burst=1, disable_auth=True) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server))
        settings = vtp.ConnectionSettings(client_name="vaylix-healthcheck")
        connection, replies = vtp.Connection(vtp.Role.CLIENT, settings), []
        writer.write(connection.hello())
        while not list(connection.receive_data(await reader.read(4096))):
            pass
        commands = [vtp.Ping(), vtp.Ping(), vtp.Health(), vtp.Health()]
        writer.write(
            b"".join(connection.send_request(bytes([n]) * 16, c) for n, c in enumerate(commands))
        )
        while len(replies) < len(commands):
            replies += [event.reply for event in connection.receive_data(await reader.read(4096))]
        writer.close()
    assert [getattr(reply, "code", None) for reply in replies] == [None, "SRV-012", None, "SRV-012"]


async def test_an_http_reply_and_a_full_server_are_named() -> None:
    def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writers.append(writer)

    writers: list[asyncio.StreamWriter] = []
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as http:
        result = await check(f"--port={http.sockets[0].getsockname()[1]}", "--timeout-ms=60000")
        writers.pop().close()
    assert result.output.startswith("[SRV-039] Healthcheck Failed: the reply is not VTP2: [TRN-")
    async with serve(max_connections=1, disable_auth=True) as server:
        with await asyncio.to_thread(SocketClient, ("127.0.0.1", int(port_of(server)))):
            result = await check(f"--port={port_of(server)}", "--timeout-ms=60000")
    assert result.exit_code == 1
    assert "Healthcheck Failed: the server rejected the handshake: [SRV-003] " in result.output


async def test_a_server_that_is_not_ready_is_alive() -> None:
    async with serve() as server:
        server.services.problems.report("sick", "very", stops_service=True)
        assert (await check(VAYLIX_DATA_DIR="data")).exit_code == 0
        result = await check("--kind=readiness", VAYLIX_DATA_DIR="data")
        assert result.exit_code == 1
        assert result.output.startswith(
            "[SRV-039] Healthcheck Failed: readiness probe returned ready=false: sick: very"
        )


@pytest.mark.parametrize(
    "flags", [["--kind=well"], ["--tls-ca-cert=ca"], ["--ssl", "--tls-client-key=key"]]
)
async def test_a_usage_error_exits_with_2(flags: list[str]) -> None:
    assert (await check("--port=0", *flags)).exit_code == 2


async def test_it_finds_the_server_and_its_password_by_the_files_of_the_server(directory):
    (directory / "password").write_text("secret\n")
    async with serve(password="secret") as server:
        for line in ('data-dir = "data"\nport = 0', f"port = {port_of(server)}"):
            (directory / "vaylix.toml").write_text(line)
            files = {"VAYLIX_CONFIG": "vaylix.toml", "VAYLIX_PASSWORD_FILE": "password"}
            result = await check("--kind=readiness", **files)
            assert (result.exit_code, result.output) == (0, "")
        assert "requires both" in (await check("--kind=readiness", "--user=ann", **files)).output
        result = await check(f"--port={port_of(server)}", VAYLIX_CONFIG="missing.toml")
        assert result.exit_code == 0
        assert "missing.toml" in result.output
