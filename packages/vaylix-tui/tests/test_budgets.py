"""Resource budgets of the real program: memory, and bytes written to the terminal."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from pathlib import Path

import pytest

from vaylix_tui.testing import ToyCluster

pytestmark = pytest.mark.long


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("keys", [b"", b"m"], ids=["no dialog", "behind a dialog"])
async def test_watching_a_busy_cluster_takes_60_mib_and_5_kb_a_second_at_most(keys):
    ours, theirs = os.openpty()
    drawn, is_healthy = bytearray(), asyncio.Event()

    def read():
        drawn.extend(os.read(ours, 65536))
        if b"nodes are healthy" in drawn:
            is_healthy.set()

    async with ToyCluster() as toys:
        process = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("vaylix-tui"),
            f"vaylix://ada:ada@{toys.addresses['node-1']}",
            env={"LANG": "C.UTF-8", "TERM": "xterm", "COLUMNS": "80", "LINES": "24"},
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
        )
        asyncio.get_running_loop().add_reader(ours, read)
        try:
            await is_healthy.wait()
            os.write(ours, keys)
            # The budget is for watching, not for the first drawing.
            await asyncio.sleep(2)
            drawn.clear()
            started = time.monotonic()
            for second in range(8):
                for name in toys.nodes:
                    toys.say(name, applied=1000 * second, requests=1000 * second**2)
                await asyncio.sleep(1)
            assert len(drawn) / (time.monotonic() - started) < 5000
            assert peak_kib(process.pid) < 60 * 1024
        finally:
            asyncio.get_running_loop().remove_reader(ours)
            process.kill()
            await process.wait()
            os.close(ours)
            os.close(theirs)


async def test_the_console_ends_when_its_terminal_is_gone_without_sighup():
    ours, theirs = os.openpty()
    async with ToyCluster() as toys:
        process = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("vaylix-tui"),
            f"vaylix://ada:ada@{toys.addresses['node-1']}",
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        try:
            await asyncio.to_thread(os.read, ours, 1)
            os.close(ours)
            assert await asyncio.wait_for(process.wait(), 60) == 129
        finally:
            if process.returncode is None:
                process.kill()


def peak_kib(pid):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text("ascii"))[1])
