"""Client and node must not import each other, so each has a copy of some modules."""

from pathlib import Path

import pytest

PACKAGES = Path(__file__).resolve().parents[2] / "packages"
CLIENT = PACKAGES / "vaylix-client/src/vaylix_client"
NODE = PACKAGES / "vaylix-node/src/vaylix_node/internal/system"


@pytest.mark.parametrize("module", ["_base/tls_files.py", "_aio/timeouts.py"])
def test_the_copies_of_a_module_are_equal(module):
    assert (CLIENT / module).read_bytes() == (NODE / Path(module).name).read_bytes()
