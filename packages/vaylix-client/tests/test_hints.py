"""Errors name their likely cause, and a remedy."""

import socket
import ssl
from datetime import UTC, datetime

import pytest
import trustme
from click.testing import CliRunner

from vaylix_client import ClientError, Pool, blocking, connect
from vaylix_client.errors import server_error
from vaylix_client.shell import main
from vaylix_client.testing import ToyServer, toy_server_thread
from vaylix_protocol import Entries, ErrorCode, Get, Health, error_reply


async def failures(url, **options):
    """Return the errors of both kinds of client."""
    with pytest.raises(ClientError) as first:
        await connect(url, **options)
    with pytest.raises(ClientError) as second:
        blocking.connect(url, **options)
    return first.value, second.value


async def test_a_client_without_a_password_says_that_it_tried_the_default_one():
    with toy_server_thread(ToyServer(password="Meadow-42!")) as server:
        url = f"vaylix://127.0.0.1:{server.port}"
        given = await failures(url, password="vaylix")
        for guessed, wrong in zip(await failures(url), given, strict=True):
            assert "the default one was tried" in str(guessed)
            assert (wrong.hint, wrong.message) == ("", guessed.message)


async def test_a_client_without_tls_is_told_that_the_server_expects_it():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    with toy_server_thread(ToyServer(tls=context)) as server:
        for error in await failures(server.url):
            assert "expects TLS: use --ssl" in str(error)


async def failures_of_pools(url, **options):
    """Return what the first call raises in both pools."""
    with pytest.raises(ClientError) as first:
        async with Pool(url, **options) as pool:
            await pool.get("k")
    with pytest.raises(ClientError) as second, blocking.Pool(url, **options) as pool:
        pool.get("k")
    return first.value, second.value


async def failures_at_timeout(fail, url, *expected, retryable=None):
    """Return the errors of `fail`. A busy machine needs a longer timeout to try each node."""
    for seconds in (0.3, 1, 3, 10):
        errors = await fail(url, connect_timeout_seconds=seconds)
        are_told = all(text in str(error) for error in errors for text in expected)
        if are_told and all(retryable in (None, error.retryable) for error in errors):
            break
    return errors


@pytest.fixture
def down():
    """An address that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.mark.medium
@pytest.mark.parametrize("is_down_first", [True, False])
@pytest.mark.parametrize(
    ("fault", "told"),
    [
        ("authority", "is not trusted; name its CA with --tls-ca-cert"),
        ("name", "is for another host; connect by a name"),
        ("no client certificate", "--tls-client-cert"),
        ("no TLS", "expects TLS: use --ssl"),
        ("password", "Authentication Failed"),
    ],
)
async def test_a_node_that_is_down_does_not_hide_why_the_living_one_refuses(
    tmp_path, down, fault, told, is_down_first
):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("other" if fault == "name" else "127.0.0.1").configure_cert(context)
    (trustme.CA() if fault == "authority" else authority).cert_pem.write_to_path(tmp_path / "ca")
    if fault == "no client certificate":
        context.verify_mode = ssl.CERT_REQUIRED
    with toy_server_thread(ToyServer(tls=context, password="Meadow-42!")) as server:
        hosts = sorted(
            [down, f"127.0.0.1:{server.port}"], key=lambda h: (h == down) != is_down_first
        )
        query = "" if fault == "no TLS" else f"?ssl=true&ca_cert={tmp_path / 'ca'}"
        url = f"vaylix://vaylix:wrong@{','.join(hosts)}{query}"
        shell = CliRunner().invoke(main, ["--url", url, "get", "k"])
        retryable = fault != "password"
        errors = await failures_at_timeout(failures, url, told, retryable=retryable)
        errors += await failures_at_timeout(failures_of_pools, url, told, retryable=retryable)
    for text in (shell.stderr, *map(str, errors)):
        assert told in text
    # The other node may come back.
    assert [error.retryable for error in errors] == [retryable] * 4


@pytest.mark.parametrize("order", [1, -1])
async def test_a_follower_and_a_node_that_is_down_are_both_reported(down, order):
    with toy_server_thread() as server:
        server.replies[Health] = Entries(((b"role", b"follower"), (b"ready", b"false")))
        url = "vaylix://" + ",".join([down, f"127.0.0.1:{server.port}"][::order])
        for error in await failures_at_timeout(failures, url, "leads the cluster", down):
            assert "leads the cluster" in error.message
            assert f"cannot connect to {down}" in str(error)


@pytest.mark.parametrize(
    ("issued", "cause", "remedy"),
    [
        ({"not_after": datetime(2001, 1, 1, tzinfo=UTC)}, "certificate has expired", "renew it"),
        ({"not_before": datetime(2200, 1, 1, tzinfo=UTC)}, "certificate is not yet valid", "renew"),
    ],
)
async def test_the_remedy_for_a_certificate_is_in_the_text_and_not_in_the_message(
    tmp_path, issued, cause, remedy
):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1", **issued).configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca")
    with toy_server_thread(ToyServer(tls=context)) as server:
        url = f"vaylix://127.0.0.1:{server.port}?ssl=true&ca_cert={tmp_path / 'ca'}"
        for error in await failures(url):
            start, _, reason = error.message.partition("CERTIFICATE_VERIFY_FAILED: ")
            assert start == "transport failure: i/o error: "
            # Newer versions of OpenSSL say more.
            assert reason in (cause, f"{cause} or the system clock is incorrect")
            assert remedy in str(error)
            assert str(error).endswith(reason)


async def test_the_remedy_for_a_silent_server_is_in_the_text_and_not_in_the_message():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"vaylix://127.0.0.1:{silent.getsockname()[1]}"
        for error in await failures(url, connect_timeout_seconds=0.05):
            assert error.message.endswith("i/o error: not connected within 0.05 s")
            assert str(error).endswith("its load and the network: not connected within 0.05 s")


def test_every_message_of_a_server_that_is_always_the_same_gets_a_remedy():
    # These are reserved, end the start of a server, or are sent with their rule.
    others = {"SRV-006", "SRV-009", "ENG-001", "SRV-010", "SRV-032"}
    for code in ErrorCode:
        if code.code[:3] in ("SRV", "ENG") and "{" not in code.template and code.code not in others:
            reply = error_reply(code)
            error = server_error(reply)
            assert error.message.startswith(reply.message)
            assert len(str(error).partition("; ")[2].split()) >= 4, code


def test_a_message_with_a_remedy_of_its_own_gets_no_second_one():
    for message in ("permission denied; ask for less", "the request needs read on a"):
        assert str(server_error(ErrorCode.PERMISSION_DENIED.reply(message))).endswith(message)


def test_a_single_command_names_the_remedy_and_a_pipe_prints_only_the_reply():
    with toy_server_thread() as server:
        server.replies[Get] = error_reply(ErrorCode.PERMISSION_DENIED)
        single = CliRunner().invoke(main, ["--url", server.url, "get", "k"])
        piped = CliRunner().invoke(main, ["--url", server.url], input="get k\n")
    assert "permission denied; SHOW GRANTS lists" in single.stderr
    assert ("permission denied\n" in piped.stdout, piped.stderr) == (True, "")
