"""The pytest fixture `vaylix_url`: a real server for each test.

A test file or the top `conftest.py` loads it with `pytest_plugins = "vaylix_server.pytest_plugin"`.
"""

# It has no entry point `pytest11`. With one, pytest would rewrite the assertions of all modules of
# the server in each run that imports them, which takes over a second.

from __future__ import annotations

import asyncio
import io
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_server.app.server import Server

__all__ = ["vaylix_url"]


@pytest.fixture
def vaylix_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a new, empty server during the test, and yield the URL of its administrator.

    The server listens on a free port of 127.0.0.1, and keeps its data in memory. It has a thread of
    its own, so blocking and asyncio tests can use it. It reads no variables and no configuration.
    """
    # Slow imports, which a run without this fixture is spared.
    from vaylix_server.app.server import compose  # noqa: PLC0415
    from vaylix_server.settings import Settings  # noqa: PLC0415
    from vaylix_server.telemetry.event_log import EventLog  # noqa: PLC0415

    # The directory takes the dumps of BACKUP TO.
    directory = tmp_path_factory.mktemp("vaylix")
    settings = Settings(port=0, storage_backend="memory", data_dir=directory)
    # On standard output, its lines would mix with what a test captures.
    server = compose(settings, log=EventLog(io.StringIO()))
    started: Future[None] = Future()
    ended: Future[None] = Future()
    with ThreadPoolExecutor(1, "vaylix-server") as thread:
        serving = thread.submit(asyncio.run, _serve(server, started, ended))
        try:
            wait([started, serving], return_when=FIRST_COMPLETED)
            if started.done():
                yield f"vaylix://{settings.user}:{settings.password}@{server.address}"
        finally:
            ended.set_result(None)
            serving.result()


async def _serve(server: Server, started: Future[None], ended: Future[None]) -> None:
    async with server:
        started.set_result(None)
        await asyncio.wrap_future(ended)
