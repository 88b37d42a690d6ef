"""The transport `unix` of the example plugins, and logins through Unix sockets."""

import asyncio
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from vaylix_client import blocking, connect
from vaylix_client.contexts import Contexts
from vaylix_client.shell import main
from vaylix_example import unix
from vaylix_protocol import ErrorCode
from vaylix_server import Settings, StartupError, compose
from vaylix_tui.settings import resolve
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SECRET = "Meadow-House-42"
SHELL = Path(sys.executable).with_name("vaylix-client")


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


@pytest.mark.parametrize(
    ("name", "password", "user"),
    [("clients.sock", SECRET, "vaylix"), ("data/server.sock", "not needed", "local:")],
)
async def test_a_password_without_a_user_logs_in_unless_the_socket_does(
    tmp_path, name, password, user
):
    url = f"vaylix+unix://{tmp_path / name}"
    (file := tmp_path / "password").write_text(password)
    async with serve(tmp_path):
        arguments = ["--url", url, "--password-file", str(file), "whoami"]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert f"username={user}" in result.output
        async with open_console(resolve([url], {}, Contexts, password_file=str(file))) as driver:
            await driver.see("One node, ready")
            await driver.see(user)


async def test_a_program_with_an_outdated_password_and_no_user_logs_in_by_itself(tmp_path):
    def blocking_user():
        with blocking.connect(url, password="an earlier one") as client:
            client.auth("vaylix", SECRET)
            return client.whoami()["username"]

    url = f"vaylix+unix://{tmp_path / 'clients.sock'}"
    async with serve(tmp_path):
        # More than the failures that lock a user out.
        for _ in range(6):
            async with await connect(url, password="an earlier one") as client:
                await client.auth("vaylix", SECRET)
                assert (await client.whoami())["username"] == "vaylix"
            assert await asyncio.to_thread(blocking_user) == "vaylix"


@pytest.mark.parametrize("password", [SECRET, "an earlier one"])
async def test_a_script_that_logs_in_by_itself_gets_only_its_own_replies(tmp_path, password):
    (file := tmp_path / "password").write_text(password)
    arguments = ["--url", f"vaylix+unix://{tmp_path / 'clients.sock'}", "--fail"]
    script = f"ping\nauth vaylix {SECRET}\nset a 1\nget a\n"
    async with serve(tmp_path):
        without, given = [
            await asyncio.to_thread(CliRunner().invoke, main, arguments + more, input=script)
            for more in ([], ["--password-file", str(file)])
        ]
    assert (without.exit_code, given.exit_code) == (0, 0)
    assert given.output == without.output


async def test_the_shell_sends_a_password_without_a_user_only_for_a_command_that_needs_it(tmp_path):
    url = f"vaylix+unix://{tmp_path / 'clients.sock'}"

    async def run(password, *command, script="", url=url):
        (file := tmp_path / "password").write_text(password)
        arguments = [SHELL, "--url", url, "--password-file", file, *command]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return await asyncio.to_thread(subprocess.run, arguments, input=script, **options)

    async with serve(tmp_path):
        # More than the failures that lock a user out.
        for _ in range(6):
            assert (await run("an earlier one", "ping")).returncode == 0
        extensions = ("show clients", "unlock user vaylix", "report audit")
        for command in map(str.split, ("set a 1", "export", "lock job -- true", *extensions)):
            refused = await run("an earlier one", *command)
            assert (refused.returncode, ErrorCode.AUTH_FAILED.code in refused.stdout) == (4, True)
            assert (await run(SECRET, *command)).returncode == 0
        own_socket = f"vaylix+unix://{tmp_path / 'data/server.sock'}"
        assert (await run("an earlier one", "show", "clients", url=own_socket)).returncode == 0
        result = await run(SECRET, script="auth nobody wrong\nget a\n")
        assert ErrorCode.AUTH_REQUIRED.code in result.stdout


@pytest.mark.parametrize(
    ("name", "first"),
    [
        ("data/server.sock", ""),
        ("clients.sock", ""),
        ("clients.sock", f"auth vaylix {SECRET}\n"),
        ("clients.sock", "multi\ndiscard\n"),
    ],
)
async def test_an_extension_command_of_a_script_costs_one_request(tmp_path, name, first):
    (file := tmp_path / "password").write_text(SECRET)
    arguments = ["--url", f"vaylix+unix://{tmp_path / name}", "--password-file", file, "--fail"]
    script = first + "show clients\n" * 3
    async with serve(tmp_path):
        result = await asyncio.to_thread(CliRunner().invoke, main, map(str, arguments), script)
    assert result.exit_code == 0, result.output
    counts = [int(each) for each in re.findall(r"requests=(\d+)", result.output)]
    assert counts == [counts[0], counts[0] + 1, counts[0] + 2]


async def test_further_connections_of_a_script_keep_the_user_of_its_auth(tmp_path):
    (file := tmp_path / "password").write_text(SECRET)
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
        arguments = ["--url", url, "--password-file", str(file)]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, script)
        assert await client.get("job:1") == b"kept"
    assert ErrorCode.PERMISSION_DENIED.code in result.output


@pytest.mark.parametrize(("burst", "command"), [(2, "export"), (3, "lock job -- true")])
async def test_an_unused_password_takes_nothing_from_the_rate_limit(tmp_path, burst, command):
    (file := tmp_path / "password").write_text("an earlier one")
    url = f"vaylix+unix://{tmp_path / 'data/server.sock'}"
    arguments = [SHELL, "--url", url, "--password-file", file, *command.split()]
    async with serve(tmp_path, requests_per_second=1, request_burst=burst):
        result = await asyncio.to_thread(subprocess.run, arguments, capture_output=True)
    assert result.returncode == 0, result.stderr
