"""The store of the last release that selects before it writes, and has no upgrades."""

import asyncio
import importlib
import itertools
import subprocess
import sys
from contextlib import aclosing, asynccontextmanager
from unittest.mock import patch

import pytest

import vaylix_postgres._store  # Its dependencies must outlast the patch below.
from compat.record import export, git
from vaylix_client import connect
from vaylix_client.errors import ClientError
from vaylix_server import Settings, compose
from vaylix_server.interfaces import EngineKeys
from vaylix_server.write.engine import lifecycle
from vaylix_storage import make_entry

COMMIT = "69f1eafa38d35c53d7a61d29d5dd1b2a3869a882"
KEYS_MAX = 1000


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


@asynccontextmanager
async def opened(store):
    """Close a store at the end."""
    try:
        yield store
    finally:
        await store.close()


async def upgrade_beside_a_release(url, released_store, directory):
    """Upgrade the tables that a release writes to, and watch its keys without a restart."""
    written = set()

    async def write(number):
        key = b"p/%06d" % number
        keys = EngineKeys(
            [key], without_value=(), value_bytes_max=9, with_revisions=True, revision_count=1
        )
        await old.transact(keys, lambda view: {key: make_entry(b"v", 1, 0, view.revisions[0])})
        written.add(key.decode())

    settings = Settings(
        port=0,
        data_dir=directory,
        storage_backend="memory",
        disable_auth=True,
        data_engine="postgres",
        data_engine_url=url,
        replication_ack_timeout_ms=20_000,
    )
    old, tool = released_store(url), vaylix_postgres.PostgresStore(url)
    await write(0)
    with patch.object(lifecycle, "MAINTAIN_SECONDS", 0.1):
        async with (
            compose(settings) as server,
            await connect(f"vaylix://{server.address}") as client,
        ):
            with pytest.raises(ClientError, match="vaylix engine upgrade"):
                await anext(client.watch_prefix("p/"))
            upgrading = asyncio.create_task(tool.upgrade(lambda _: None))
            # An upgrade can take minutes, and the keys must still fit into one answer.
            numbers = itertools.cycle(range(1, KEYS_MAX))
            while not upgrading.done():
                await write(next(numbers))
                await client.incr("count")
            await upgrading
            while "read_prefix" not in (await client.health())["extensions"]:
                await asyncio.sleep(0.02)
            async with aclosing(client.watch_prefix("p/")) as states:
                for number in (KEYS_MAX, KEYS_MAX + 1):
                    assert [item.key for item in await anext(states)] == sorted(written)
                    await write(number)
    await old.close()
    await tool.close()
