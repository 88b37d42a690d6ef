"""Failures to connect name their likely cause."""

import ssl

import pytest
import trustme

from vaylix_client import ClientError, blocking, connect
from vaylix_client.testing import ToyServer, toy_server_thread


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
