"""The audit sink against a real rsyslog, which is frozen and killed."""

import json
import shutil
import signal
import socket
import subprocess
import time
from contextlib import contextmanager

import pytest
import trustme

import vaylix_protocol as vtp
from support.processes import eventually, vaylix
from vaylix_audit import finished_logs, read_records
from vaylix_server.audit.follower import CONFIRM_SECONDS
from vaylix_server.testing import ServerProcess, free_ports

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not shutil.which("rsyslogd"), reason="needs rsyslogd"),
]
FORMATS = ("FileFormat", "TraditionalFileFormat", "SyslogProtocol23Format")


def configure(home, scheme, port):
    """Write the configuration of rsyslog, and return the URL of the sink."""
    files = driver = query = ""
    if scheme == "tls":
        authority, ca, own = trustme.CA(), home / "ca.pem", home / "own.pem"
        authority.cert_pem.write_to_path(ca)
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
        paths = {"CA": ca, "Cert": own, "Key": own}
        files = " ".join(f'DefaultNetstreamDriver{kind}File="{paths[kind]}"' for kind in paths)
        driver = 'StreamDriver.Name="ossl" StreamDriver.Mode="1" '
        driver += 'StreamDriver.AuthMode="x509/certvalid"'
        query = f"?ca={ca}&cert={own}&key={own}"
    actions = [f'action(type="omfile" file="{home / f}" template="RSYSLOG_{f}")' for f in FORMATS]
    (home / "rsyslog.conf").write_text(f"""
        global(workDirectory="{home}" net.enableDNS="off" processInternalMessages="on" {files})
        module(load="imtcp" {driver})
        input(type="imtcp" address="127.0.0.1" port="{port}")
        {" ".join(actions)}
    """)
    return f"syslog+{scheme}://127.0.0.1:{port}{query}"


@contextmanager
def rsyslog(home, port):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["rsyslogd", "-n", "-iNONE", "-f", home / "rsyslog.conf"]) as process:
        try:
            eventually(listens)
            yield process
        finally:
            process.kill()


def work(server):
    with server.admin() as client:
        assert client.ask(vtp.Auth('ë "\t\\\x7f%', "wrong")).code == "SRV-008"
        assert set(client.ask_all([vtp.Get(b"k")] * 150)) == {vtp.NotFound()}


@pytest.mark.parametrize("scheme", ["tcp", "tls"])
def test_rsyslog_gets_every_record_although_both_sides_are_killed(tmp_path, scheme):
    data, (port,) = tmp_path / "data", free_ports(1)
    url, cursor = configure(tmp_path, scheme, port), data / "audit.log.cursor"
    flags = f"--audit-sink={url}", "--audit-commands", "--audit-rotate-bytes=40000"
    with ServerProcess(data, *flags) as server:
        with rsyslog(tmp_path, port) as receiver:
            work(server)
            eventually(lambda: cursor.exists() and json.loads(cursor.read_text())["sequence"] > 150)
            receiver.send_signal(signal.SIGSTOP)
            work(server)
            # The kill must meet a confirmation that is under way.
            time.sleep(CONFIRM_SECONDS + 2)
        work(server)
        server.kill()
    with ServerProcess(data, *flags) as server:
        work(server)
        with rsyslog(tmp_path, port):
            work(server)
            assert server.stop() == 0
    assert "may lack" not in str(server.lines)
    assert len(finished_logs(data / "audit.log")) >= 3
    (last,) = read_records(data / "audit.log", count=1)
    for name in FORMATS:
        result = vaylix("audit", "verify", tmp_path / name)
        assert result.code == 0, result.err
        assert result.out.split() == [
            f"log={json.loads(cursor.read_text())['log_id']}",
            f"records={last.sequence}",
            "first_sequence=1",
            f"last_sequence={last.sequence}",
            f"last_hash={last.event_hash}",
        ]
