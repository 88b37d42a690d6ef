"""A program that only opens a store does not import the tools."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, vaylix_storage
with vaylix_storage.Store.open(sys.argv[1]) as store:
    store.snapshot()
assert not {"vaylix_storage.offline", "vaylix_storage.logical_backup"} & set(sys.modules)
"""


@pytest.mark.medium
def test_a_store_does_not_import_the_tools(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], check=True)
