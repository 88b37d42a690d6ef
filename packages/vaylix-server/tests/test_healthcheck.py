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

from vaylix_server.app.server import Server, compose
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog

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


async def test_over_tls_with_and_without_a_certificate(directory: Path) -> None:
    files = certificates(directory)
    tls = ["--ssl", "--tls-ca-cert=ca"]
    identity = ["--tls-client-cert=cert", "--tls-client-key=key"]
    async with serve(ssl=True, tls_cert=files["cert"], tls_key=files["key"]) as server:
        port = f"--port={port_of(server)}"
        assert (await check(port, *tls)).exit_code == 0
        untrusted = await check(port, "--ssl")
        assert "certificate verify failed" in untrusted.output
        in_clear = await check(port)
        assert (untrusted.exit_code, in_clear.exit_code) == (1, 1)
    mutual = {"tls_client_ca": files["ca"]}
    async with serve(ssl=True, tls_cert=files["cert"], tls_key=files["key"], **mutual) as server:
        port = f"--port={port_of(server)}"
        assert (await check(port, *tls, *identity)).exit_code == 0
        assert (await check(port, *tls)).exit_code == 1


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
