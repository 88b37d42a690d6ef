"""The client that docs/reference/protocol.md shows works."""

import asyncio
import io
import re
from pathlib import Path

from vaylix_server import Settings, compose
from vaylix_server.telemetry.event_log import EventLog

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/protocol.md"


async def test_the_example_client_adds_to_a_counter(capsys) -> None:
    (source,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    settings = Settings(port=0, storage_backend="memory")
    async with compose(settings, log=EventLog(io.StringIO())) as server:
        names: dict = {}
        port = server.address.rpartition(":")[2]
        await asyncio.to_thread(exec, source.replace("9173", port), names)
        names["replies"].close()
        names["connection"].close()
    assert capsys.readouterr().out == "5\n"
