"""The release before this one reads the dumps of the present code, as a rollback needs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from compat.record import export, git
from compat.test_rolling_upgrade import RELEASES
from vaylix_protocol import hashes
from vaylix_storage import Store
from vaylix_storage.logical_backup import BackupEntry, BackupHeader, DocumentWriter

PROGRAM = """
import sys
from pathlib import Path
import vaylix_storage
from vaylix_storage.logical_backup import parse_document, verify_document

assert Path(vaylix_storage.__file__).is_relative_to(sys.argv[1])
dump = Path("dump").read_bytes()
verify_document(dump, 0, Path("dump.manifest.json").read_bytes())
print([(entry.key, entry.value) for entry in parse_document(dump).entries])
print([entry.kind for entry in parse_document(Path("typed").read_bytes()).entries])
"""


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES)
def test_a_release_reads_a_dump_with_a_checksum(commit: str, tmp_path: Path) -> None:
    if git("rev-parse", "--is-shallow-repository").strip() == b"true":
        pytest.skip("this shallow clone lacks the release")
    with Store.open(tmp_path / "store") as store:
        store.set(b"k", b"v")
        store.backup(tmp_path / "dump")
    writer = DocumentWriter(BackupHeader(created_at_ms=0, source_sequence=0))
    entry = BackupEntry(b"h", hashes.encode_hash({b"a": b"1"}), None, 1, hashes.KIND)
    (tmp_path / "typed").write_bytes(writer.begin() + writer.feed([entry]) + writer.end())
    assert b'],"content_sha256":"' in (tmp_path / "dump").read_bytes()
    export(commit, tmp_path / "release", "packages/vaylix-storage/src/*")
    sources = str(tmp_path / "release/packages/vaylix-storage/src")
    read = subprocess.check_output(
        [sys.executable, "-c", PROGRAM, sources],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": sources},
    )
    strings, kinds = read.splitlines()
    assert strings == b"[(b'k', b'v')]"
    assert kinds == b"[1]"
