"""Logins with a token file. The integration tests have real servers, and tokens that expire."""

import asyncio

import pytest
from click.testing import CliRunner

from vaylix_client import blocking, connect
from vaylix_client.errors import AuthenticationError, ConfigurationError
from vaylix_client.shell import main
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import Auth


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_client._connection.renewal.CHECK_SECONDS", 0)
    (tmp_path / "token").write_text("first\n")
    return tmp_path / "token"


@pytest.fixture
def server():
    with toy_server_thread(ToyServer(user="web", password="first")) as server:
        yield server


@pytest.fixture
def url(server, file):
    return f"vaylix://web@127.0.0.1:{server.port}?token_file={file}"


def rotate(server, file):
    server.credentials = ("web", "second")
    file.write_text("second")


def logins(server):
    return [each.password for each in server.received if isinstance(each, Auth)]


def test_a_new_token_is_sent_once_on_the_open_connection(server, file, url):
    with blocking.connect(url) as client:
        client.incr("n")
        rotate(server, file)
        assert [client.incr("n"), client.incr("n")] == [2, 3]
    assert (logins(server), server.connection_count) == (["first", "second"], 1)


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_write_behind_a_late_renewal_is_applied_once(server, file, url, is_blocking):
    with blocking.connect(url) as other:
        async with await connect(url) as client:
            rotate(server, file)
            server.faults[Auth] = Fault.HOLD
            write = asyncio.to_thread(other.incr, "n") if is_blocking else client.incr("n")
            task = asyncio.ensure_future(write)
            await asyncio.to_thread(server.wait_for, server.arrival(len(server.received) + 1))
            server.on_its_loop(server.faults.clear)
            server.on_its_loop(server.disconnect)
            assert await task == 1


async def test_a_write_in_the_loop_turn_that_ends_an_idle_connection_is_applied(server, file, url):
    async with await connect(url) as client:
        # This blocks the loop of the client, so the end is read before the write is flushed.
        server.on_its_loop(server.disconnect)
        server.wait_for(server.departure())
        rotate(server, file)
        await asyncio.sleep(0)
        assert await client.incr("n") == 1


def test_a_refused_renewal_fails_no_call_and_is_repeated_with_backoff(
    server, file, url, monkeypatch
):
    now = 0
    monkeypatch.setattr("vaylix_client._locks.lock_clock.now", lambda: now)
    with blocking.connect(url) as client:
        file.write_text("wrong")
        for now in range(8):
            assert client.incr("n") == now + 1
    # After 0, 1, 3 and 7 seconds.
    assert logins(server) == ["first", *["wrong"] * 4]


def test_the_last_token_serves_while_the_file_is_replaced(server, file, url):
    with blocking.connect(url) as client:
        file.write_text("")
        assert client.incr("n") == 1
        file.unlink()
        server.on_its_loop(server.disconnect)
        server.wait_for(server.departure())
        assert client.incr("n") == 2


def test_a_new_token_is_tried_at_once_after_refusals(server, file, url):
    file.write_text("outdated")
    with blocking.Pool(url) as pool:
        for _ in range(3):
            with pytest.raises(AuthenticationError, match="audit log") as raised:
                pool.incr("n")
            assert "outdated" not in str(raised.value)
        rotate(server, file)
        assert pool.incr("n") == 1


async def test_no_renewal_undoes_a_login_as_another_user(file):
    async with (
        ToyServer(user="web", password="first") as server,
        await connect(server.url, token_file=file) as client,
    ):
        server.credentials, server.faults[Auth] = ("ada", "own"), Fault.HOLD
        login = asyncio.create_task(client.auth("ada", "own"))
        await server.arrival(2)
        file.write_text("second")
        write = asyncio.ensure_future(client.incr("n"))
        await server.arrival(3)
        server.release()
        await asyncio.gather(login, write)
        await client.incr("n")
        assert logins(server) == ["first", "own"]


def test_a_token_without_a_user_is_not_sent_for_the_administrator(server, file):
    with pytest.raises(AuthenticationError):
        blocking.connect(f"127.0.0.1:{server.port}", token_file=file)
    assert server.received == [Auth("<no-user>", "first")]


def test_a_missing_file_and_a_second_secret_are_refused(file, url):
    with pytest.raises(ConfigurationError, match="exclude each other"):
        blocking.connect(url, token_file=file, password="other")
    file.unlink()
    with pytest.raises(ConfigurationError, match="the token file"):
        blocking.connect(url)


def test_the_shell_takes_the_file_from_flag_url_or_variable(server, file, url):
    bare, other = url.partition("?")[0], {"VAYLIX_PASSWORD": "other"}
    for flags, environment in [
        ([bare, f"--token-file={file}"], other),
        ([url], other),
        ([bare], {"VAYLIX_TOKEN_FILE": str(file)}),
    ]:
        assert CliRunner().invoke(main, ["--url", *flags, "ping"], env=environment).exit_code == 0
    assert logins(server) == ["first"] * 3
