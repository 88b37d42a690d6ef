"""A program that only opens a store does not import the tools."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, vaylix_storage
with vaylix_storage.Store.open(sys.argv[1]) as store:
    store.snapshot()
assert not {"vaylix_storage.offline", "vaylix_storage.logical_backup"} & set(sys.modules)
assert vaylix_storage.offline.verify_directory and vaylix_storage.logical_backup.parse_document
assert not hasattr(vaylix_storage, "missing")
"""


@pytest.mark.medium
def test_the_tools_are_imported_at_their_first_use(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], check=True)
