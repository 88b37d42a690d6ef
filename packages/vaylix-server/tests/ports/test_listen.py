"""`--listen`: its ports, the settings of protocols, and the start and stop of their services."""

from __future__ import annotations

import asyncio
import io
import os
import re
import socket
import ssl
import sys
from functools import partial
from pathlib import Path

import pytest
import trustme
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.line_protocol import LineClient, Lines
from vaylix_server import PluginError, Settings, SettingsError, StartupError, compose
from vaylix_server.app import server as server_module
from vaylix_server.app.plugins import load_plugins
from vaylix_server.builtin import transport_memory
from vaylix_server.cli import protocol_flags
from vaylix_server.cli.command import root_command
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import ServerProcess, serve_in_memory

LOGIN = "LOGIN vaylix vaylix"
ANY_PORT = "lines=127.0.0.1:0"


def composed(plugin, output=None, **settings):
    settings = Settings(port=0, storage_backend="memory", **{"listen": ANY_PORT, **settings})
    return compose(settings, extra_plugins=[plugin], log=EventLog(output or io.StringIO()))


@pytest.fixture
def vaylix(monkeypatch):
    """The command, with the plugin installed; `loads` counts the searches for its flags."""

    def load(**arguments):
        run.loads += 1
        return load_plugins(**{**arguments, "extra": [Lines()]})

    def run(*words, **variables):
        return CliRunner().invoke(root_command(), words, env=variables)

    run.loads = 0
    monkeypatch.setattr(protocol_flags, "load_plugins", load)
    monkeypatch.setattr(server_module, "load_plugins", lambda **_: load_plugins(extra=[Lines()]))
    monkeypatch.setattr(sys.modules["vaylix_server.cli.tools.plugins"], "load_plugins", load)
    return run


async def test_each_port_is_logged_and_in_info_and_the_service_outlasts_its_clients(tmp_path):
    plugin, settings = Lines(), Settings(listen=f"{ANY_PORT}, Lines=[::1]:7")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[plugin]) as server:
        assert plugin.steps == ["start"]
        assert plugin.context.options == {"echo": "on"}
        client = LineClient(*server.open_stream("lines"))
        assert await client.ask(LOGIN) == ["OK"]
        info = dict((await (await server.login()).ask(vtp.Info())).pairs)
        assert info[b"transport.listen"] == b"lines=memory,lines=memory"
        assert server.output.getvalue().count("serving lines at memory") == 2
    assert plugin.steps == ["start", ("stop", [False])]
    client.close()


async def test_the_port_has_the_tls_of_the_server(tmp_path) -> None:
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
    server = composed(Lines(), ssl=True, tls_cert=tmp_path / "pem", tls_key=tmp_path / "pem")
    async with server:
        connect = partial(asyncio.open_connection, *server.listener_of("lines").address.split(":"))
        secure, plain = LineClient(*await connect(ssl=context)), LineClient(*await connect())
        assert await secure.ask(LOGIN, "SET k v", "GET k") == ["OK", "OK", "VALUE v"]
        plain.send(LOGIN)
        assert b"OK" not in await plain.reader.read()
        secure.close()
        plain.close()


async def test_a_port_in_use_is_named_and_nothing_is_started() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port, plugin = taken.getsockname()[1], Lines()
        with pytest.raises(StartupError, match=f"free port {port} or choose .* --listen"):
            await composed(plugin, listen=f"lines=127.0.0.1:{port}").start()
    assert plugin.steps == []


async def test_a_service_that_cannot_start_prevents_the_start() -> None:
    class Failing(Lines):
        async def start(self) -> None:
            raise ValueError("no worker")

    with pytest.raises(PluginError, match="--listen lines cannot start: ValueError: no worker"):
        await composed(Failing()).start()


async def test_a_service_that_cannot_stop_does_not_prevent_the_stop() -> None:
    class Failing(Lines):
        async def stop(self) -> None:
            raise ValueError("no worker")

    async with composed(Failing(), output := io.StringIO()):
        pass
    assert "the service for lines did not stop" in output.getvalue()
    assert "stopped;" in output.getvalue()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"listen": "line=127.0.0.1:0"}, "'line' for --listen: expected one of .*lines"),
        ({"listen": "127.0.0.1:7"}, "expected NAME=HOST:PORT"),
        ({"listen": "lines=7"}, "host or port is missing"),
        ({"listen": "lines=127.0.0.1:70000"}, "the port is not a number"),
        ({"protocol_options": "lines-echo"}, "expected PROTOCOL-NAME=VALUE"),
        ({"protocol_options": "lines-eco=on"}, "expected one of lines-echo"),
        ({"protocol_options": "lines-echo=loud"}, "--lines-echo: expected one of on, off"),
    ],
)
def test_a_wrong_value_is_refused_with_what_is_expected(settings, message) -> None:
    with pytest.raises(SettingsError, match=message):
        composed(Lines(), **settings)


def test_a_cluster_with_default_credentials_listens_on_loopback_only() -> None:
    cluster = partial(Settings, node_id="a", cluster_peers="a@127.0.0.1:9173,b@127.0.0.1:9174")
    cluster(listen=ANY_PORT)
    with pytest.raises(SettingsError, match="default credentials unless --bind, --listen"):
        cluster(listen="lines=0.0.0.0:7")


async def test_default_credentials_on_an_exposed_port_are_logged_as_an_error(
    tmp_path, monkeypatch
) -> None:
    listen = transport_memory._listen

    async def naming_its_host(host, port, factory):
        listener = await listen(host, port, factory)
        listener.address = f"{host}:{port}"
        return listener

    monkeypatch.setattr(transport_memory, "_listen", naming_its_host)
    settings = Settings(password="vaylix", listen="lines=0.0.0.0:7")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[Lines()]) as server:
        assert "every host that reaches 127.0.0.1:9173, 0.0.0.0:7" in server.output.getvalue()


def test_a_declared_setting_is_a_flag_a_variable_and_a_line_of_the_file(vaylix, tmp_path) -> None:
    (tmp_path / "file").write_text("lines-echo = false\n")
    file = f"--config={tmp_path / 'file'}"
    for result, source in (
        (vaylix("--lines-echo", "off", "config", "show", VAYLIX_LINES_ECHO="on"), "--lines-echo"),
        (vaylix("config", "show", VAYLIX_LINES_ECHO="OFF"), "VAYLIX_LINES_ECHO"),
        (vaylix(file, "config", "show"), "lines-echo in"),
    ):
        assert f'protocol-options = "lines-echo=off"  # {source}' in result.output
        assert "is not a setting" not in result.output
    assert "expected one of on, off" in vaylix("--lines-echo=x", "config", "show").output
    assert "--lines-echo [on|off]" in vaylix("--help").output
    listed = vaylix("plugins", "list").output
    assert re.search(r"--listen: .*\blines", listed)
    assert "--lines-echo: on, off" in listed


def test_flags_of_the_server_load_no_plugin_early(vaylix) -> None:
    result = vaylix("--listen", ANY_PORT, "--listen=lines=localhost:7", "config", "show")
    assert f'listen = "{ANY_PORT},lines=localhost:7"  # --listen' in result.output
    assert vaylix.loads == 0


@pytest.mark.long
def test_a_process_serves_an_installed_protocol_on_a_free_port(tmp_path) -> None:
    metadata = tmp_path / "lines-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: lines\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[vaylix.server]\nlines = lines:PLUGIN\n")
    (tmp_path / "lines.py").write_text("from support.line_protocol import Lines\nPLUGIN = Lines()")
    tests = Path(__file__).resolve().parents[4] / "tests"
    path = os.pathsep.join([str(tmp_path), str(tests), *sys.path])
    variables = {"PYTHONPATH": path, "VAYLIX_LISTEN": ANY_PORT}
    with (
        ServerProcess(tmp_path / "data", "--lines-echo=off", environment=variables) as server,
        socket.create_connection(server.address_of("lines")) as client,
    ):
        client.sendall(f"{LOGIN}\nSET k v\nAPPEND k w\nGET k\n".encode())
        client.shutdown(socket.SHUT_WR)
        with client.makefile("rb") as replies:
            assert replies.read() == b"OK\nOK\nOK\nVALUE vw\n"
