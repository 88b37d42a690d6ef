"""The transport `unix` of the example plugins, and logins through Unix sockets."""

import asyncio
import socket
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from support.client_kinds import call, kinds, opened
from vaylix_client import connect
from vaylix_client.contexts import Contexts
from vaylix_client.errors import AuthenticationError
from vaylix_client.shell import main
from vaylix_example import unix
from vaylix_protocol import ErrorCode
from vaylix_server import Settings, StartupError, compose
from vaylix_tui.settings import resolve
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SECRET = "Meadow-House-42"


def serve(directory, **settings):
    path, data = directory / "clients.sock", directory / "data"
    settings |= {"transport": "unix", "bind": str(path), "data_dir": data, "password": SECRET}
    return compose(Settings(**settings), extra_plugins=[unix])


async def test_a_start_replaces_an_abandoned_socket_but_not_that_of_a_running_server(tmp_path):
    with socket.socket(socket.AF_UNIX) as abandoned:
        abandoned.bind(str(tmp_path / "clients.sock"))
    async with serve(tmp_path) as server:
        with pytest.raises(StartupError, match="in use"):
            await serve(tmp_path).start()
        async with await connect(f"vaylix+unix://vaylix:{SECRET}@{server.address}") as client:
            await client.ping()


sockets = pytest.mark.parametrize("name", ["clients.sock", "data/server.sock"])


async def shell(*arguments, **variables):
    run = CliRunner(env=variables).invoke
    return await asyncio.to_thread(run, main, list(map(str, arguments)))


@kinds
@sockets
async def test_the_library_sends_a_password_without_a_user(tmp_path, kind, name):
    async def user(password):
        async with opened(kind, f"vaylix+unix://{tmp_path / name}", password=password) as client:
            return (await call(client.whoami))["username"]

    async with serve(tmp_path):
        assert await user(SECRET) == "vaylix"
        with pytest.raises(AuthenticationError):
            await user("an earlier one")


@sockets
@pytest.mark.parametrize("is_variable", [False, True])
async def test_shell_and_console_send_a_password_without_a_user(tmp_path, name, is_variable):
    url, file = f"vaylix+unix://{tmp_path / name}", tmp_path / "password"
    variables = {"VAYLIX_PASSWORD_FILE": str(file)} if is_variable else {}
    flags = ["--url", url] + ([] if is_variable else ["--password-file", file])
    async with serve(tmp_path):
        file.write_text(SECRET)
        assert "username=vaylix" in (await shell(*flags, "whoami", **variables)).output
        settings = resolve(
            [url], variables, Contexts, password_file=None if is_variable else str(file)
        )
        async with open_console(settings) as driver:
            await driver.see("One node, ready")
            assert driver.console.fleet.access.login.is_accepted
        file.write_text("an earlier one")
        for command in ("ping", "export"):
            refused = await shell(*flags, command, **variables)
            assert (refused.exit_code, ErrorCode.AUTH_FAILED.code in refused.output) == (4, True)


async def test_a_data_directory_reads_the_variables_only_for_a_named_user(tmp_path):
    data, outdated = tmp_path / "data", {"VAYLIX_USER": "vaylix", "VAYLIX_PASSWORD": "earlier"}
    assert resolve([], outdated, Contexts, data_dir=str(data)).user is None
    async with serve(tmp_path):
        assert "username=local:" in (await shell("--data-dir", data, "whoami", **outdated)).output
        named = await shell("--data-dir", data, "--user=vaylix", "whoami", VAYLIX_PASSWORD=SECRET)
        assert "username=vaylix" in named.output


@sockets
async def test_a_busy_server_has_room_for_a_burst_of_connections(tmp_path, name):
    async with serve(tmp_path):
        # The server shares this loop, so it accepts nothing meanwhile.
        with ExitStack() as stack:
            for _ in range(300):
                client = stack.enter_context(socket.socket(socket.AF_UNIX))
                client.settimeout(0)
                assert client.connect_ex(str(tmp_path / name)) == 0


async def test_further_connections_of_a_script_keep_the_user_of_its_auth(tmp_path):
    url = f"vaylix+unix://{tmp_path / 'data/server.sock'}"
    script = f"""
        create user other password {SECRET}
        grant role admin to other
        revoke role admin from vaylix
        set job:1 kept
        auth vaylix {SECRET}
        del --prefix job: --yes
    """
    async with serve(tmp_path), await connect(url) as client:
        arguments = ["--url", url]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, script)
        assert await client.get("job:1") == b"kept"
    assert ErrorCode.PERMISSION_DENIED.code in result.output
