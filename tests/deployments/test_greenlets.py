"""The blocking client under gevent and eventlet, which patch the standard library."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trustme

from vaylix_server.testing import ServerProcess

PROGRAM = Path(__file__).with_name("green_program.py")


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
    ended = subprocess.run(
        [sys.executable, PROGRAM, library, patch, *arguments],
        # The resolver of eventlet would ask a name server.
        env={**os.environ, "EVENTLET_NO_GREENDNS": "yes"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (ended.returncode, ended.stdout.split()) == (0, ["10", "closed"]), ended.stderr
    assert "Traceback" not in ended.stderr
