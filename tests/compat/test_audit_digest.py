"""The newest release without a digest takes turns with the present code on one audit log."""

import subprocess
import sys
from pathlib import Path

import pytest

from compat.test_rolling_upgrade import release, run_tool, wrapper_of  # noqa: F401

WITHOUT_DIGEST = "66e35406176b6a485d0729cafb63efd58b9389ce"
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


@pytest.mark.long
@pytest.mark.parametrize("commit", [WITHOUT_DIGEST], ids=lambda commit: commit[:7])
def test_an_audit_log_continues_after_rollbacks(release: Path, tmp_path: Path) -> None:  # noqa: F811
    (tmp_path / "audit.key").write_text(bytes(32).hex())
    old, new, digests = wrapper_of(release), (), []
    for wrapper, step in [(old, ""), (new, ""), (old, ""), (new, ""), (old, "rotate"), (new, "")]:
        command = [*wrapper, sys.executable, "-c", APPEND, tmp_path / "audit.log", step]
        subprocess.run(command, check=True, timeout=60)
        digests += [path.read_bytes() for path in tmp_path.glob("audit.log.digest")]
    assert [digests.index(digest) for digest in digests] == [0, 0, 2, 2, 4]
    assert run_tool(release, "audit", "verify", "--data-dir", tmp_path)["records"] == "60"
