"""How long a reload that changes the memory quotas holds up other requests."""

from __future__ import annotations

import argparse
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _load import build_load_generator, put_load, start_server

from vaylix_protocol import Entries, Ping, ReloadSettings
from vaylix_server.testing import SocketClient

OTHER_PREFIXES = "".join(f"bench:unused{number}/*=1GiB," for number in range(63))
CHANGES = {
    "nothing": "",
    "a first quota": "bench:*=99GiB",
    "its size": "bench:*=98GiB",
    "it becomes a cache": "bench:*=98GiB:evict",
    "64 prefixes": OTHER_PREFIXES + "bench:*=99GiB",
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=10_000_000)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        (config := Path(name, "vaylix.toml")).touch()
        # A snapshot would add pauses of its own.
        server, target = start_server(Path(name), f"--config={config}", "--storage-backend=memory")
        try:
            put_load(
                build_load_generator(Path(name)), target, (50, 64), "fill", keys=keys, seconds=0
            )
            print("| change | the reload took s | longest PING ms |\n| --- | --- | --- |")
            for what, quotas in CHANGES.items():
                config.write_text(f'memory-quotas = "{quotas}"')
                seconds, longest = measure((target.host, int(target.port)))
                print(f"| {what} | {seconds:.2f} | {1000 * longest:.1f} |")
        finally:
            server.kill()
            server.wait()


def measure(address: tuple[str, int]) -> tuple[float, float]:
    """Return the seconds of a reload, and those of the longest PING beside it."""
    with (
        SocketClient(address) as admin,
        SocketClient(address) as other,
        ThreadPoolExecutor() as pool,
    ):
        admin.login()
        other.login()
        started, longest = time.monotonic(), 0.0
        reply = pool.submit(admin.ask, ReloadSettings())
        while not reply.done():
            sent = time.monotonic()
            other.ask(Ping())
            longest = max(longest, time.monotonic() - sent)
        assert isinstance(reply.result(), Entries)
        return time.monotonic() - started, longest


if __name__ == "__main__":
    main()
