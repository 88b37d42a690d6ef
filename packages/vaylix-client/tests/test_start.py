"""What the shell loads at its start, and the state in which it then runs."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from importlib.metadata import version

import pytest

from vaylix_client._base.version import VERSION
from vaylix_client.testing import ToyServer, toy_server_thread

# The shell asks for its input after the start, so that is where the collector is tried.
PROGRAM = """
import io, sys, weakref

class Input(io.RawIOBase):
    lines = io.BytesIO(b"ping\\n")
    def readable(self):
        return True
    def readinto(self, buffer):
        garbage = Input()
        garbage.cycle = garbage
        reference = weakref.ref(garbage)
        del garbage
        kept = [[] for _ in range(100_000)]
        print("collected" if reference() is None else "leaked")
        return self.lines.readinto(buffer)

sys.stdin = io.TextIOWrapper(io.BufferedReader(Input()))
# msgspec 0.19 loads json itself.
import msgspec
sys.modules.pop("json", None)
before = set(sys.modules)
from vaylix_client._entry import main
try:
    main()
finally:
    print(*set(sys.modules) - before)
"""
NEEDLESS = {
    *("asyncio", "importlib.metadata", "logging", "prompt_toolkit", "sqlite3"),
    *("difflib", "hashlib", "json", "shutil", "ssl", "tempfile", "tokenize"),
    "vaylix_client._commands",
    "vaylix_client._connection.feeds",
    "vaylix_client._locks.lock_base",
    "vaylix_client.blocking._client",
    "vaylix_client.contexts",
    "vaylix_client.reports",
}


def test_the_version_in_the_hello_is_that_of_the_distribution():
    assert version("vaylix-client") == VERSION


@pytest.mark.medium
async def test_the_shell_loads_no_needless_modules_and_collects_garbage():
    async with ToyServer() as server:
        command = [sys.executable, "-c", PROGRAM, "--quiet", "--url", f"localhost:{server.port}"]
        output = await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=60)
    words = set(output.split())
    assert words >= {"PONG", "collected", "vaylix_client.shell"}
    assert "leaked" not in words
    assert not words & NEEDLESS


@pytest.mark.medium
@pytest.mark.parametrize(
    ("words", "shown", "needed"),
    [(["get", "k"], "v", set()), (["--output=jsonl", "ping"], '{"type":"value",', {"json"})],
)
def test_a_single_command_loads_only_the_modules_that_it_uses(words, shown, needed):
    with toy_server_thread() as server:
        server.store.values = {b"k": b"v"}
        command = [sys.executable, "-c", PROGRAM, "--url", server.url, *words]
        output = subprocess.check_output(command, text=True, timeout=60)
    assert output.startswith(shown)
    assert set(output.split()) & NEEDLESS == needed
