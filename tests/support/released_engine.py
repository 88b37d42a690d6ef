"""The store of the last release that selects before it writes, and has no upgrades."""

import importlib
import subprocess
import sys
from unittest.mock import patch

import pytest

import vaylix_postgres._store  # noqa: F401  # Its dependencies must outlast the patch below.
from compat.test_rolling_upgrade import export, git

COMMIT = "69f1eafa38d35c53d7a61d29d5dd1b2a3869a882"


@pytest.fixture(scope="session")
def released_store(tmp_path_factory):
    """The class `PostgresStore` of that release."""
    root = tmp_path_factory.mktemp("engine") / "release"
    try:
        export(COMMIT, root, "packages/vaylix-postgres/src/*")
    except subprocess.CalledProcessError:
        if git("rev-parse", "--is-shallow-repository").strip() != b"true":
            raise
        pytest.skip("this shallow clone lacks the release")
    path = [str(root / "packages/vaylix-postgres/src"), *sys.path]
    with patch.dict(sys.modules), patch.object(sys, "path", path):
        for name in [name for name in sys.modules if name.startswith("vaylix_postgres")]:
            del sys.modules[name]
        module = importlib.import_module("vaylix_postgres._store")
    assert module.__file__.startswith(str(root))
    return module.PostgresStore
