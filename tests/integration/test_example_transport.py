"""The transport `unix` of the example plugins, and logins through Unix sockets."""

import asyncio
import socket

import pytest
from click.testing import CliRunner

from vaylix_client import blocking, connect
from vaylix_client.contexts import Contexts
from vaylix_client.shell import main
from vaylix_example import unix
from vaylix_server import Settings, StartupError, compose
from vaylix_tui.settings import resolve
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SECRET = "Meadow-House-42"


def serve(directory):
    path, data = directory / "clients.sock", directory / "data"
    settings = Settings(transport="unix", bind=str(path), data_dir=data, password=SECRET)
    return compose(settings, extra_plugins=[unix])


async def test_a_start_replaces_an_abandoned_socket_but_not_that_of_a_running_server(tmp_path):
    with socket.socket(socket.AF_UNIX) as abandoned:
        abandoned.bind(str(tmp_path / "clients.sock"))
    async with serve(tmp_path) as server:
        with pytest.raises(StartupError, match="in use"):
            await serve(tmp_path).start()
        async with await connect(f"vaylix+unix://vaylix:{SECRET}@{server.address}") as client:
            await client.ping()


@pytest.mark.parametrize(
    ("name", "password", "user"),
    [("clients.sock", SECRET, "vaylix"), ("data/server.sock", "not needed", "local:")],
)
async def test_a_password_without_a_user_logs_in_unless_the_socket_does(
    tmp_path, name, password, user
):
    def blocking_user():
        with blocking.connect(url, password=password) as client:
            return client.whoami()["username"]

    url = f"vaylix+unix://{tmp_path / name}"
    (file := tmp_path / "password").write_text(password)
    async with serve(tmp_path):
        async with await connect(url, password=password) as client:
            assert (await client.whoami())["username"].startswith(user)
        assert (await asyncio.to_thread(blocking_user)).startswith(user)
        arguments = ["--url", url, "--password-file", str(file), "whoami"]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert f"username={user}" in result.output
        async with open_console(resolve([url], {}, Contexts, password_file=str(file))) as driver:
            await driver.see("One node, ready")
            await driver.see(user)


@pytest.mark.parametrize("password", [SECRET, "an earlier one"])
async def test_a_script_that_logs_in_by_itself_gets_only_its_own_replies(tmp_path, password):
    (file := tmp_path / "password").write_text(password)
    arguments = ["--url", f"vaylix+unix://{tmp_path / 'clients.sock'}", "--fail"]
    script = f"auth vaylix {SECRET}\nset a 1\nget a\n"
    async with serve(tmp_path):
        without, given = [
            await asyncio.to_thread(CliRunner().invoke, main, arguments + more, input=script)
            for more in ([], ["--password-file", str(file)])
        ]
    assert (without.exit_code, given.exit_code) == (0, 0)
    assert given.stdout == without.stdout
    assert ("the login was refused" in given.stderr) == (password != SECRET)
