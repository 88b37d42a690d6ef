"""A release that knows neither audit digests nor interim snapshots takes turns with this code."""

import subprocess
import sys
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from compat.test_rolling_upgrade import release, run_tool, wait_until, wrapper_of  # noqa: F401
from vaylix_server.testing import ServerProcess

EARLIER = "66e35406176b6a485d0729cafb63efd58b9389ce"
# Appends more than a MiB, so that the present code writes a digest.
APPEND = """
import sys
from pathlib import Path
from vaylix_audit import AuditEvent, AuditLog, HmacSigner

with AuditLog.open(Path(sys.argv[1]), signer=HmacSigner(bytes(32))) as log:
    assert log.report.messages() == ()
    if sys.argv[2] == "rotate":
        log.rotate()
    log.append([AuditEvent(event_type="x" * 120_000, timestamp_ms=1)] * 10)
"""
# A wrapper that runs the server with an interim snapshot after 64 batches.
FEW_BATCHES = """
import runpy, sys
from vaylix_server.snapshots import snapshotter

snapshotter._REPLAY_BYTES = 65536
del sys.argv[:3]
runpy.run_module("vaylix_server", run_name="__main__")
"""


@pytest.mark.long
@pytest.mark.parametrize("commit", [EARLIER], ids=lambda commit: commit[:7])
def test_an_audit_log_continues_after_rollbacks(release: Path, tmp_path: Path) -> None:  # noqa: F811
    (tmp_path / "audit.key").write_text(bytes(32).hex())
    old, new, digests = wrapper_of(release), (), []
    for wrapper, step in [(old, ""), (new, ""), (old, ""), (new, ""), (old, "rotate"), (new, "")]:
        command = [*wrapper, sys.executable, "-c", APPEND, tmp_path / "audit.log", step]
        subprocess.run(command, check=True, timeout=60)
        digests += [path.read_bytes() for path in tmp_path.glob("audit.log.digest")]
    assert [digests.index(digest) for digest in digests] == [0, 0, 2, 2, 4]
    assert run_tool(release, "audit", "verify", "--data-dir", tmp_path)["records"] == "60"


@pytest.mark.long
@pytest.mark.parametrize("commit", [EARLIER], ids=lambda commit: commit[:7])
def test_an_interim_snapshot_opens_after_a_rollback(release: Path, tmp_path: Path) -> None:  # noqa: F811
    data, old, count = tmp_path / "data", wrapper_of(release), 0
    flags = "--snapshot-wal-bytes=65536", "--state-machine-version-max=9"
    for wrapper in (old, (sys.executable, "-c", FEW_BATCHES)) * 2:
        server = ServerProcess(data, *flags, wrapper=wrapper)
        with server, server.admin() as client:
            for _ in range(70):
                count += 1
                assert client.ask(vtp.Incr(b"n")) == vtp.Integer(count)
            if wrapper != old:
                wait_until((data / "snapshot.bin").exists)
            server.kill()
    assert (data / "interim.json").exists()
    assert run_tool(release, "storage", "verify", "--data-dir", data)["state"] != "corrupt"
