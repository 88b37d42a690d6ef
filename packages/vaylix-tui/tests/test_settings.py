"""Where the settings come from, and how the console asks for a login."""

from __future__ import annotations

import ssl
from unittest.mock import Mock

import pytest
import trustme

import vaylix_protocol as vtp
from vaylix_client.contexts import Context, Contexts
from vaylix_client.errors import ConfigurationError
from vaylix_client.testing import ToyServer
from vaylix_tui import cli
from vaylix_tui.nodes.access import addresses_of
from vaylix_tui.settings import ConsoleSettings, is_ascii_terminal, resolve
from vaylix_tui.testing import ToyCluster, open_console


def contexts_with(tmp_path, **context):
    urls = ("vaylix://ada@db1,db2:7002?ssl=true", "vaylix://ada@[::1]:7003?ssl=true")
    found = Context(name="prod-eu", urls=urls, **context)
    return Contexts(file=tmp_path, by_name={"prod-eu": found}, default="prod-eu")


def test_a_context_brings_servers_password_and_warnings(tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("Meadow\n", encoding="utf-8")
    known = contexts_with(tmp_path, password_file=secret, critical=True, read_only=True)
    for servers in ((), ("prod-eu",)):
        settings = resolve(servers, {}, lambda: known)
        assert settings.name == "prod-eu"
        assert settings.addresses == ("db1:9173", "db2:7002", "[::1]:7003")
        assert (settings.user, settings.password) == ("ada", "Meadow")
        assert settings.is_critical
        assert settings.is_read_only
        assert settings.options["ssl"] is True
    assert "Meadow" not in repr(settings)
    with pytest.raises(ConfigurationError, match="has no context test"):
        resolve(("test",), {}, lambda: known)


def test_without_anything_it_is_the_server_on_this_machine(tmp_path):
    none = Contexts(file=tmp_path, by_name={})
    settings = resolve((), {}, lambda: none)
    assert settings.addresses == ("127.0.0.1:9173",)
    assert (settings.user, settings.password) == ("vaylix", "vaylix")
    named = resolve((), {"VAYLIX_URL": "vaylix://tim@db1", "VAYLIX_PASSWORD": "p"}, lambda: none)
    assert (named.addresses, named.user, named.password) == (("db1:9173",), "tim", "p")


def test_a_local_socket_needs_no_login():
    settings = resolve(("vaylix+unix:///var/lib/vaylix/server.sock",), {}, Contexts)
    assert settings.user is None
    assert settings.addresses == ("/var/lib/vaylix/server.sock",)
    assert settings.name == "vaylix"
    assert not settings.finds_members  # They would ask for a login.
    assert addresses_of([]) == []


@pytest.mark.parametrize(
    ("environment", "is_ascii"),
    [
        ({"LANG": "en_GB.UTF-8"}, False),
        ({"LANG": "C.utf8", "LC_ALL": ""}, False),
        ({"LANG": "C"}, True),
        ({"LANG": "C", "LC_CTYPE": "C.UTF-8"}, True),  # Python has set LC_CTYPE by itself.
        ({"LC_CTYPE": "C.UTF-8"}, True),
        ({"LANG": "en_GB.UTF-8", "LC_ALL": "POSIX"}, True),
        ({"LANG": "de_DE.ISO-8859-1"}, True),
    ],
)
def test_the_locale_says_whether_symbols_can_be_shown(environment, is_ascii):
    assert is_ascii_terminal(environment) is is_ascii


@pytest.mark.medium
@pytest.mark.parametrize("password", [None, "old"])
async def test_a_missing_or_refused_password_is_asked_for_once(password):
    async with ToyCluster() as toys:
        settings = ConsoleSettings(
            name="prod-eu",
            addresses=tuple(toys.addresses.values()),
            user="ada",
            password=password,
        )
        async with open_console(settings) as driver:
            await driver.see("Log in to all nodes")
            await driver.press("escape")
            await driver.see("LOGIN REFUSED as ada")
            await driver.press("r")
            tries = sum(
                isinstance(each, vtp.Auth)
                for server in toys.nodes.values()
                for each in server.received
            )
            assert tries == (0 if password is None else 1)
            await driver.press("l")
            await driver.see("Log in to all nodes")
            await driver.write("ada")
            await driver.press("enter")
            await driver.see("All 3 nodes are healthy")


async def test_the_console_says_that_it_tried_the_default_password(tmp_path):
    async with ToyCluster() as toys:
        url = f"vaylix://{toys.addresses['node-1']}"
        settings = resolve([url], {}, lambda: contexts_with(tmp_path))
        async with open_console(settings) as driver:
            await driver.see("no password was given, so the default")


def test_a_server_is_named_as_in_the_shell(tmp_path):
    known = contexts_with(tmp_path)

    def settings(*servers, **flags):
        return resolve(servers, {"VAYLIX_URL": "vaylix://other"}, lambda: known, **flags)

    assert settings("db1:7001", "[::1]:7002").addresses == ("db1:7001", "[::1]:7002")
    assert settings(host="db1").addresses == ("db1:9173",)
    assert settings(port=7001).addresses == ("127.0.0.1:7001",)
    local = settings(data_dir=str(tmp_path))
    assert (local.addresses, local.user) == ((f"{tmp_path}/server.sock",), None)
    assert settings("prod-eu").is_named
    assert not settings("db1:7001").is_named
    with pytest.raises(ConfigurationError, match="--port and --data-dir exclude each other"):
        settings(port=1, data_dir="d")
    with pytest.raises(ConfigurationError, match="port"):
        settings("db1:http")


def test_all_nodes_get_tls_if_one_url_asks_for_it(tmp_path):
    urls = ["vaylix://db1", "vaylix://db2?ssl=true"]
    settings = resolve(urls, {}, lambda: contexts_with(tmp_path))
    assert settings.options["ssl"]


def test_a_database_number_is_refused_and_recovery_can_be_turned_off():
    with pytest.raises(ConfigurationError, match="no numbered databases"):
        resolve(["vaylix://db1/1"], {}, Contexts)
    assert resolve(["vaylix://db1?recover=false"], {}, Contexts).options["recover"] is False


def settings_of(monkeypatch, *arguments):
    """Return the settings with which the command would start the console."""
    console = Mock(return_value=Mock(return_code=0))
    with monkeypatch.context() as patch:
        patch.setattr("vaylix_tui.app.Console", console)
        patch.setattr(cli, "sys", Mock())
        patch.setattr(cli, "asyncio", Mock(run=lambda coroutine: coroutine.close()))
        cli.main(arguments, standalone_mode=False)
    return console.call_args.args[0]


@pytest.mark.medium
async def test_the_tls_flags_of_the_shell_reach_a_server_with_mutual_tls(tmp_path, monkeypatch):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    ca, identity = str(tmp_path / "ca.pem"), str(tmp_path / "client.pem")
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("ada").private_key_and_cert_chain_pem.write_to_path(identity)
    files = ("--tls-client-cert", identity, "--tls-client-key", identity, "--tls-ca-cert")
    async with ToyServer(user="ada", password="ada", tls=context) as server:
        server.replies[vtp.Health] = vtp.Entries(((b"role", b"standalone"), (b"ready", b"true")))
        url = f"vaylix://ada:ada@127.0.0.1:{server.port}"
        for arguments, shown in (
            ((url, *files, ca), "requires ssl=true or --ssl"),
            (("--ssl", url, *files, "missing.pem"), "missing.pem"),
            (("--ssl", url, *files, ca), "One node, ready"),
        ):
            assert not server.received
            async with open_console(settings_of(monkeypatch, *arguments), size=(200, 24)) as driver:
                await driver.see(shown)


@pytest.mark.parametrize("url", ["vaylix://ada@db1:9173,db2:9173", "db1:9173"])
def test_the_flag_for_a_url_means_the_same_as_the_argument(monkeypatch, url):
    assert settings_of(monkeypatch, "--url", url) == settings_of(monkeypatch, url)
    assert settings_of(monkeypatch, "--url", url).addresses[0] == "db1:9173"
