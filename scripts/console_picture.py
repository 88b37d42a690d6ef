"""Make the picture of the console that the README shows, from the real program.

Run it after a change of the first screen: .venv/bin/python scripts/console_picture.py
"""

from __future__ import annotations

import asyncio
import math
import re
from pathlib import Path
from typing import Any

import vaylix_protocol as vtp
from vaylix_tui.facts.text import Grade
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, open_console

PICTURE = Path(__file__).parents[1] / "packages" / "vaylix-tui" / "console.svg"
# Fonts of other machines: without them a browser takes its own.
_FONTS = re.compile(r"@font-face \{.*?\}\s*", re.DOTALL)


def report(toys: ToyCluster, name: str, requests: int, **others: Any) -> None:  # noqa: ANN401
    """Let a node report so many requests since its start, with their latencies and clients."""
    toys.say(name, requests=requests, **others)
    replies = toys.nodes[name].replies
    info = replies[vtp.Info]
    assert isinstance(info, vtp.Entries)
    scale = 10 if name == "node-1" else 1
    latency = f"{100 * scale}:{requests * 9 // 10},{500 * scale}:{requests // 10},inf:0"
    replies[vtp.Info] = vtp.Entries((*info.pairs, (b"usage.latency_us", latency.encode())))
    metrics = replies[vtp.Metrics]
    assert isinstance(metrics, vtp.Entries)
    clients = (b"vaylix.server.connection.active", b"%d" % (7 * scale + 2))
    replies[vtp.Metrics] = vtp.Entries((*metrics.pairs, clients))


async def draw() -> str:
    """Return the first screen, shortly after a node was lost."""
    async with ToyCluster() as toys:
        settings = ConsoleSettings(
            name="prod-eu",
            addresses=tuple(toys.addresses.values()),
            user="ada",
            password="ada",  # noqa: S106
        )
        async with open_console(settings, size=(114, 33)) as driver:
            await driver.see("All 3 nodes are healthy")
            fleet = driver.console.fleet
            now = fleet.journal.lines[0].time
            fleet.journal.note(now, Grade.GOOD, "backup nightly.json at node-3 is valid")
            # Since the last answers, which were counted from 0.
            report(toys, "node-1", 9_600, silences={"node-3": 45_000})
            report(toys, "node-2", 430)
            await toys.nodes["node-3"].stop()
            await driver.see("No further node may fail")
            await driver.see("4.6 ms")
            history = fleet.history
            rate = sum(node.requests_per_second or 0 for node in fleet.look().answering)
            for moment in range(-60, 1):
                history.requests.append(rate + 1500 * math.sin(moment / 7))
                history.errors.append(3 * (moment in {-21, -20}))
                history.p99_ms.append(4.6 + 4 * (moment % 23 == 5) + math.sin(moment / 2))
                history.behind.append(240 * (moment % 17 == 3) + moment % 3)
                history.outages.append(False)
            driver.console.tabs["1"].refresh_all()
            await driver.see("max 242 entries")
            picture = driver.console.export_screenshot(title="vaylix-tui prod-eu")
            # Some viewers would drop the spaces that align the columns.
            picture = picture.replace("<svg ", '<svg xml:space="preserve" ', 1)
            return _FONTS.sub("", picture).replace("Fira Code", "DejaVu Sans Mono")


if __name__ == "__main__":
    PICTURE.write_text(asyncio.run(draw()), encoding="utf-8")
    print(PICTURE)
