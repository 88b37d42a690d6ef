"""Keep a server busy for some minutes, then a cluster, and check contents, memory and latency.

    python scripts/soak.py --minutes N [--only server|cluster]

`vaylix-bench` puts mixed load on the server and connects anew every few seconds, snapshots are
taken and keys expire. Meanwhile one client keeps a copy of what it writes. At the end the contents
are exact, also after a restart; memory and descriptors have not grown; and no request has waited
for more than 100 ms, unless for the disk or because other processes had the processor.

The cluster of `soak_cluster.py` then runs for the same time. At its end a counter is exact, the
backup verifies, each node is healthy, and its memory and descriptors have not grown.
"""

from __future__ import annotations

import argparse
import itertools
import random
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

from soak_cluster import ProductionCluster
from workspace import drop_user_settings

import vaylix_protocol as vtp
from vaylix_server.testing import ServerProcess, SocketClient

KEYS = [b"exact:%d" % number for number in range(2000)]
WAIT_SECONDS_MAX = 0.1
# After so many quick syncs the server syncs on its event loop, until one is slow; see `SyncGate`.
QUICK_SYNCS_MIN = 128
# Memory of an allocator goes up and down by so much.
MEMORY_SHARE_MAX, MEMORY_BYTES_MAX = 0.1, 16 * 1024 * 1024
# A node opens some on demand: for its script worker, and for segments that it reads.
DESCRIPTOR_NOISE_MAX = 8
LOAD = ("--workload=mixed", "--connections=8", "--rate=1000", "--duration-seconds=5")
FLAGS = ("--snapshot-interval-seconds=5", "--wal-retain-segments=2", "--http-bind=127.0.0.1:0")


class Watch:
    """What the kernel and the server report about the process."""

    def __init__(self, server: ServerProcess) -> None:
        self._home = Path(f"/proc/{server.pid}")
        (self._url,) = re.findall(r"http://127\S+", "\n".join(server.lines))

    def ask(self, client: SocketClient, command: vtp.Command) -> tuple[vtp.Reply, float]:
        """Return the reply and how long it took, without the waiting for a processor."""
        queued, started = self._queued_seconds(), time.perf_counter()
        reply = client.ask(command)
        waited = time.perf_counter() - started
        if waited > WAIT_SECONDS_MAX:
            waited -= self._queued_seconds() - queued
        return reply, waited

    def _queued_seconds(self) -> float:
        tasks = [*self._home.glob("task/*"), Path("/proc/thread-self")]
        nanoseconds = 0
        for task in tasks:
            # A thread may have ended meanwhile.
            with suppress(OSError):
                nanoseconds += int((task / "schedstat").read_text().split()[1])
        return nanoseconds / 1e9

    def slow_syncs(self) -> int:
        """Return how often the disk has taken more than 50 ms; a write waits for two at most."""
        return self.syncs()[1]

    def syncs(self) -> tuple[int, int]:
        """Return how many syncs have taken up to 50 ms, and how many longer."""
        with urllib.request.urlopen(self._url, timeout=30) as answer:  # noqa: S310  # Our server.
            text = answer.read().decode()
        name = "vaylix_persistence_sync_duration_seconds_bucket"
        counts = dict(re.findall(rf'^{name}{{le="(.*?)"}} (\S+)', text, re.MULTILINE))
        quick = int(float(counts["0.05"]))
        return quick, int(float(counts["+Inf"])) - quick

    def memory(self) -> int:
        """Return the resident bytes."""
        found = re.search(r"VmRSS:\s+(\d+)", (self._home / "status").read_text())
        assert found is not None
        return int(found[1]) * 1024

    def descriptors(self) -> int:
        """Return the number of open files and sockets."""
        return len(list((self._home / "fd").iterdir()))

    def descriptors_beyond(self, count: int) -> int:
        """Return how many more stay open; closing connections and snapshots get five seconds."""
        deadline = time.monotonic() + 5
        while (more := self.descriptors() - count) > 0 and time.monotonic() < deadline:
            time.sleep(0.05)
        return more


class Reader(threading.Thread):
    """A client that only reads, so it waits for no slow sync but the first after quick ones."""

    def __init__(self, server: ServerProcess, watch: Watch) -> None:
        super().__init__()
        self._client, self._watch = server.admin(), watch
        self._end = threading.Event()
        self.problems: list[str] = []

    def run(self) -> None:
        """Read again and again until `stop`."""
        quick_at_last_wait = slow_before = 0
        with self._client:
            for number in itertools.count():
                if self._end.wait(0.01):
                    return
                if number % 100 == 0:
                    slow_before = self._watch.slow_syncs()
                _, waited = self._watch.ask(self._client, vtp.Get(KEYS[0]))
                if waited > WAIT_SECONDS_MAX:
                    quick, slow = self._watch.syncs()
                    if slow == slow_before or quick - quick_at_last_wait < QUICK_SYNCS_MIN:
                        self.problems.append(f"a read took {waited:.3f} s")
                    quick_at_last_wait, slow_before = quick, slow

    def stop(self) -> list[str]:
        """End, and return what was wrong."""
        self._end.set()
        self.join()
        return self.problems


class Keeper:
    """A client that knows what every one of its keys must hold."""

    def __init__(self, server: ServerProcess, watch: Watch) -> None:
        self._server, self._watch = server, watch
        self._client = server.admin()
        self._random = random.Random(7)  # noqa: S311
        self._slow_syncs = watch.slow_syncs()
        self.contents: dict[bytes, bytes] = {}
        self.requests = 0
        self.problems: list[str] = []

    def work(self) -> None:
        """Change a key and read another, as any client would."""
        key, value = (
            self._random.choice(KEYS),
            self._random.randbytes(self._random.choice((9, 900))),
        )
        choice = self._random.random()
        if choice < 0.2:
            self._expect(vtp.Del((key,)), vtp.CountReply(int(key in self.contents)))
            self.contents.pop(key, None)
        elif choice < 0.4:
            soon = vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1)
            self._expect(vtp.Set(key, value, expiration=soon), vtp.Ok())
            # Until the key has expired: the next request may come within its millisecond.
            time.sleep(0.002)
            self.contents.pop(key, None)
        else:
            self._expect(vtp.Set(key, value), vtp.Ok())
            self.contents[key] = value
        key = self._random.choice(KEYS)
        if key in self.contents:
            self._expect(vtp.Get(key), vtp.Value(self.contents[key]))
        if self.requests % 500 == 0:
            self._client.close()
            self._client = self._server.admin()

    def sample(self) -> None:
        """Remember how often the disk was slow so far."""
        self._slow_syncs = self._watch.slow_syncs()

    def close(self) -> None:
        """Hang up."""
        self._client.close()

    def _expect(self, command: vtp.Command, expected: vtp.Reply) -> None:
        reply, waited = self._watch.ask(self._client, command)
        self.requests += 1
        name = type(command).__name__
        if reply != expected:
            self.problems.append(f"{name} was answered with {reply}, not {expected}")
        if waited > WAIT_SECONDS_MAX and self._watch.slow_syncs() == self._slow_syncs:
            self.problems.append(f"{name} took {waited:.3f} s, and not because of the disk")


def warm_up(server: ServerProcess) -> None:
    """Log in at once from several clients: each thread that checks passwords keeps 20 MB."""
    clients = [server.client() for _ in range(8)]
    for _ in range(2):
        for client in clients:
            client.send((vtp.Auth("vaylix", "vaylix"),))
        for client in clients:
            client.receive()
    for client in clients:
        client.close()


def differences(client: SocketClient, contents: dict[bytes, bytes]) -> list[str]:
    """Compare the keys of a server with what they must hold."""
    wrong = []
    for key in KEYS:
        expected = vtp.Value(contents[key]) if key in contents else vtp.NotFound()
        if client.ask(vtp.Get(key)) != expected:
            wrong.append(f"{key.decode()} does not hold what was written last")
    return wrong


def quarters(samples: list[int]) -> list[float]:
    """Return the median of each quarter of a run."""
    starts = [len(samples) * number // 4 for number in range(5)]
    spans = itertools.pairwise(starts)
    return [statistics.median(samples[start : max(end, start + 1)]) for start, end in spans]


def memory_growth(name: str, samples: list[int]) -> list[str]:
    """Print the memory in each quarter; return a problem if it has grown since the second."""
    _, before, _, after = medians = quarters(samples)
    print(f"memory of {name}:", ", ".join(f"{each / 2**20:.1f}" for each in medians), "MiB")
    if after - before > max(MEMORY_SHARE_MAX * before, MEMORY_BYTES_MAX):
        return [f"the memory of {name} has grown from {before:.0f} to {after:.0f} bytes"]
    return []


def soak_server(directory: Path, seconds: float) -> list[str]:
    """Run the load; return what is wrong."""
    bench = Path(sys.executable).with_name("vaylix-bench")
    with ServerProcess(directory, *FLAGS) as server:
        warm_up(server)
        watch = Watch(server)
        keeper = Keeper(server, watch)
        descriptors, memory = watch.descriptors(), list[int]()
        reader = Reader(server, watch)
        reader.start()
        address = ":".join(map(str, server.address))
        login = ("--username=vaylix", "--password=vaylix")
        load = [str(bench), "run", f"--addr={address}", *login, *LOAD]
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            with subprocess.Popen(load, stdout=subprocess.DEVNULL) as running:
                while running.poll() is None:
                    keeper.sample()
                    memory.append(watch.memory())
                    second = time.monotonic() + 1
                    while time.monotonic() < second:
                        keeper.work()
            if running.returncode:
                keeper.problems.append("vaylix-bench has failed")
        problems = keeper.problems + reader.stop()
        grown = watch.descriptors_beyond(descriptors)
        if grown > 0:
            problems.append(f"{grown} descriptors more are open than at the beginning")
        problems += memory_growth("the server", memory)
        print(f"{keeper.requests} checked requests, {descriptors} descriptors")
        keeper.close()
        with server.admin() as client:
            problems += differences(client, keeper.contents)
        if server.stop() != 0:
            problems.append("the server did not stop in order")
    with ServerProcess(directory) as server, server.admin() as client:
        problems += differences(client, keeper.contents)
    return problems


def soak_cluster(directory: Path, seconds: float) -> list[str]:
    """Run the load of the production setup; return what is wrong."""
    cluster = ProductionCluster(directory)
    with cluster.running() as nodes:
        watches = {name: Watch(node) for name, node in nodes.items()}
        memory = {name: list[int]() for name in nodes}
        descriptors = {name: list[int]() for name in nodes}
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            cluster.work()
            for name, watch in watches.items():
                memory[name].append(watch.memory())
                descriptors[name].append(watch.descriptors())
        problems = cluster.check_counter() + cluster.check_health()
    for name in watches:
        problems += memory_growth(name, memory[name])
        _, before, _, after = quarters(descriptors[name])
        if after - before > DESCRIPTOR_NOISE_MAX:
            problems.append(f"the descriptors of {name} have grown from {before} to {after}")
    print(f"{cluster.rounds} rounds on all ports")
    return problems + cluster.verify_backup()


def main() -> None:
    """Print what is wrong, and end with 1 if anything is."""
    drop_user_settings()
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--minutes", type=float, default=1.0)
    setups = {"server": soak_server, "cluster": soak_cluster}
    parser.add_argument("--only", choices=setups)
    arguments, problems = parser.parse_args(), []
    for name in [arguments.only] if arguments.only else setups:
        with tempfile.TemporaryDirectory() as directory:
            problems += setups[name](Path(directory) / name, 60 * arguments.minutes)
    for problem in problems[:20]:
        print(problem)
    sys.exit(f"{len(problems)} problems" if problems else 0)


if __name__ == "__main__":
    main()
