"""The blocking client under gevent and eventlet, which patch the standard library."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trustme

from vaylix_server.testing import ServerProcess


def run(program, *arguments):
    return subprocess.run(
        [sys.executable, Path(__file__).with_name(program), *arguments],
        # The resolver of eventlet would ask a name server.
        env={**os.environ, "EVENTLET_NO_GREENDNS": "yes"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.fixture
def url(tmp_path):
    with ServerProcess(tmp_path / "data") as server:
        yield f"vaylix://127.0.0.1:{server.address[1]}"


@pytest.fixture(scope="module", params=["clear", "TLS", "SSLContext"])
def arguments(request, tmp_path_factory):
    home = tmp_path_factory.mktemp("server")
    flags, query, ca_file = [], "", []
    if request.param != "clear":
        authority = trustme.CA()
        authority.cert_pem.write_to_path(home / "ca.pem")
        issued = authority.issue_cert("localhost")
        issued.cert_chain_pems[0].write_to_path(home / "cert.pem")
        issued.private_key_pem.write_to_path(home / "key.pem")
        flags = ["--ssl", f"--tls-cert={home}/cert.pem", f"--tls-key={home}/key.pem"]
        if request.param == "TLS":
            query = f"?ssl=true&ca_cert={home}/ca.pem"
        else:
            ca_file = [home / "ca.pem"]
    with ServerProcess(home / "data", *flags) as server:
        # A name, since its lookup has a thread of its own.
        yield [f"vaylix://localhost:{server.address[1]}{query}", *ca_file]


@pytest.mark.parametrize("patch", ["before", "after"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_calls_locks_and_watches_let_other_greenlets_run(arguments, library, patch):
    ended = run("green_program.py", library, patch, *arguments)
    assert (ended.returncode, ended.stdout.split()) == (0, ["10", "closed"]), ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_a_watch_from_before_the_patch_lets_other_greenlets_run(url, library):
    ended = run("green_watch_program.py", library, url)
    assert (ended.returncode, ended.stdout.split()) == (0, ["1", "2"]), ended.stderr


def test_a_fork_after_the_first_state_of_a_watch_prints_no_error(url):
    ended = run("green_fork_program.py", url)
    assert ended.returncode == 0
    assert "Traceback" not in ended.stderr
