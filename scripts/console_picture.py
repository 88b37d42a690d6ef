"""Make the picture of the console that the README shows, from the real program.

Run it after a change of the first screen: .venv/bin/python scripts/console_picture.py
"""

from __future__ import annotations

import asyncio
import math
import re
from pathlib import Path

from vaylix_tui.facts.text import Grade
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, open_console

PICTURE = Path(__file__).parents[1] / "packages" / "vaylix-tui" / "console.svg"
# Fonts of other machines: without them a browser takes its own.
_FONTS = re.compile(r"@font-face \{.*?\}\s*", re.DOTALL)


async def draw() -> str:
    """Return the first screen, shortly after a node was lost."""
    async with ToyCluster() as toys:
        settings = ConsoleSettings(
            name="prod-eu",
            addresses=tuple(toys.addresses.values()),
            user="ada",
            password="ada",  # noqa: S106
        )
        async with open_console(settings) as driver:
            await driver.see("All 3 nodes are healthy")
            fleet = driver.console.fleet
            for moment in range(60):
                fleet.history.requests.append(5000 + 900 * math.sin(moment / 9))
                fleet.history.behind.append(4 * (moment % 17 == 0))
                fleet.history.slow.append(moment % 29 == 0)
            now = fleet.journal.lines[0].time
            fleet.journal.note(now, Grade.GOOD, "backup nightly.json at node-3 is valid")
            # Since the last answers, which were counted from 0.
            toys.say("node-1", requests=1_500, silences={"node-3": 45_000})
            toys.say("node-2", requests=70)
            await toys.nodes["node-3"].stop()
            fleet.wake()
            await driver.see("node-3 does not answer: ")
            await driver.see("No further node may fail")
            await driver.see("no reply 2 s")
            await toys.nodes["node-3"].start()
            picture = driver.console.export_screenshot(title="vaylix-tui prod-eu")
            return _FONTS.sub("", picture).replace("Fira Code", "DejaVu Sans Mono")


if __name__ == "__main__":
    PICTURE.write_text(asyncio.run(draw()), encoding="utf-8")
    print(PICTURE)
