"""Servers of a data engine, their workloads, and a seeded test that replaces those servers."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import vaylix_protocol as vtp
from support.balancer import Balancer
from support.cockroach import until
from vaylix_client.blocking import connect
from vaylix_client.errors import ClientError, OutcomeUnknownError
from vaylix_server.testing import ServerProcess

PASSWORD = "correct-horse-1"
STEPS_PER_PHASE = 5


class Workload:
    """Each loop runs at each URL, and notes what it was told."""

    def __init__(self, lock_seconds=10):
        self.lock_seconds = lock_seconds
        self.stopping = threading.Event()
        self.steps = {}
        # The results of INCR, and how many more may have been applied.
        self.counted, self.unknown = [], []
        self.sums = []
        self.fenced = []
        self.seen = {}

    def repeat(self, step, url):
        with connect(url) as client:
            while not self.stopping.is_set():
                try:
                    step(client)
                except ClientError:
                    self.stopping.wait(0.2)
                else:
                    self.steps[step, url] += 1
                    # Leaves CPU time for the start of a server.
                    self.stopping.wait(0.02)

    def wait_for_progress(self):
        goals = {each: count + STEPS_PER_PHASE for each, count in self.steps.items()}
        until(lambda: all(self.steps[each] >= goal for each, goal in goals.items()))

    def count(self, client):
        try:
            self.counted.append(client.incr("count"))
        except OutcomeUnknownError:
            self.unknown.append(1)
            raise

    def add_once(self, client):
        once = f"once/{threading.get_ident()}/{time.monotonic_ns()}"
        while True:
            with suppress(ClientError):
                self.sums.append(client.add("sum", 1, once=once).value)
                return
            time.sleep(0.2)

    def hold_lock(self, client):
        with client.lock("lock", ttl=self.lock_seconds, wait=30) as lock:
            value = int(client.get("fenced") or 0) + 1
            with client.transaction() as tx:
                tx.check(lock)
                tx.set("fenced", str(value))
            self.fenced.append((value, lock.token))
        # So that the other holder can run.
        self.stopping.wait(self.lock_seconds / 20)

    def watch(self, url):
        seen = self.seen[url] = []
        with connect(url) as client:
            for item in client.watch("count"):
                if item.value == b"end":
                    return
                seen.append((int(item.value or 0), item.revision))

    def check(self, count, total, fenced):
        """Compare the notes with the final values."""
        assert len(set(self.counted)) == len(self.counted)
        assert max(self.counted) <= count <= len(self.counted) + len(self.unknown)
        assert sorted(self.sums) == list(range(1, total + 1))
        values, tokens = zip(*sorted(self.fenced), strict=True)
        assert is_rising(values)
        assert is_rising(tokens)
        assert values[-1] <= fenced


def is_rising(numbers):
    return all(earlier < later for earlier, later in itertools.pairwise(numbers))


class Servers:
    """Three servers with shared users behind a balancer, which is at `url`; a context manager."""

    def __init__(self, urls, directory, *flags):
        self._urls, self._directory, self._flags = urls, directory, flags
        self._stack, self._numbers = ExitStack(), itertools.count()
        self._running, self._ports = {}, {}

    def __enter__(self):
        with self._stack:
            self._start(0, f"--password={PASSWORD}")
            with _session(self._running[0], "vaylix") as admin:
                for name in ("app", "guest"):
                    _change(admin, vtp.CreateUser(name, PASSWORD))
                _change(admin, vtp.GrantRole("admin", "app"))
            for slot in (1, 2):
                self._start(slot)
            balancer = self._stack.enter_context(closing(Balancer(self._ports)))
            self.url = "vaylix://app:{}@{}:{}".format(PASSWORD, *balancer.address)
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *error):
        self._stack.__exit__(*error)

    def replace(self, slot):
        """Kill a server, and start one with an empty directory."""
        self._running[slot].kill()
        self._start(slot)

    def check_revocation(self, rng):
        """Require that no server accepts a request that is sent after the OK of a revocation."""
        servers = list(self._running.values())
        with ExitStack() as stack:
            admin = stack.enter_context(_session(rng.choice(servers), "vaylix"))
            _change(admin, vtp.GrantRole("admin", "guest"))
            guests = [stack.enter_context(_session(server, "guest")) for server in servers]
            for guest in guests:
                _change(guest, vtp.Set(b"allowed", b"1"))
            _change(admin, vtp.RevokeRole("admin", "guest"))
            for guest in guests:
                reply = guest.ask(rng.choice([vtp.Set(b"forbidden", b"1"), vtp.Get(b"allowed")]))
                # The latter while a node of the database is lost.
                refusals = (vtp.ErrorCode.PERMISSION_DENIED, vtp.ErrorCode.CONNECTION_SLOTS_CLOSED)
                assert reply.code in {each.code for each in refusals}

    def _start(self, slot, *flags):
        server = ServerProcess(
            self._directory / str(next(self._numbers)),
            *("--data-engine=postgres", f"--data-engine-url={self._urls[slot]}", "--share-users"),
            *self._flags,
            *flags,
        )
        self._running[slot] = self._stack.enter_context(server)
        self._ports[str(slot)] = server.address[1]


@contextmanager
def checked_load(url, lock_seconds, *further_steps):
    """Yield a running workload with a prefix watch. At the end, check all replies."""
    work, pairs = Workload(lock_seconds), []
    steps = 2 * [work.count, work.add_once, work.hold_lock, _raise_pair] + [*further_steps]
    work.steps = dict.fromkeys(itertools.product(steps, [url]), 0)
    with ThreadPoolExecutor(len(steps) + 1) as threads:
        watcher = threads.submit(_watch_pairs, url, pairs)
        loops = [threads.submit(work.repeat, step, url) for step in steps]
        try:
            work.wait_for_progress()
            yield work
        finally:
            work.stopping.set()
            for loop in loops:
                loop.exception()
            with connect(url) as client:
                try:
                    keys = ("count", "sum", "fenced", "pair/a")
                    *totals, last = (int(client.get(key)) for key in keys)
                    assert client.get("forbidden") is None
                    until(lambda: watcher.done() or pairs[-1] == (last, last))
                finally:
                    client.set("pair/end", "0")
    for thread in (*loops, watcher):
        thread.result()
    work.check(*totals)
    assert all(first == second for first, second in pairs)
    assert pairs == sorted(pairs), "a watch has shown writes that were lost"


def replace_servers(urls, directory, *, seed, database_faults=(), lock_seconds=2):
    """Kill each of three servers behind a balancer, and replace it by one that has only a URL.

    One of `database_faults` precedes each kill. The seed chooses order, moments and revocations.
    """
    rng = random.Random(seed)
    with Servers(urls, directory) as servers, checked_load(servers.url, lock_seconds) as work:
        for slot, fault in itertools.zip_longest(rng.sample(range(3), 3), database_faults):
            if fault is not None:
                fault()
            time.sleep(rng.uniform(0, 0.1))
            servers.replace(slot)
            work.wait_for_progress()
            servers.check_revocation(rng)


def _raise_pair(client):
    with client.transaction() as tx:
        tx.incr("pair/a")
        tx.incr("pair/b")


def _watch_pairs(url, pairs):
    with connect(url) as client:
        for items in client.watch_prefix("pair/"):
            if len(items) > 2:
                return
            pairs.append(tuple(int(item.value) for item in items) or (0, 0))


def _session(server, user):
    client = server.client()
    _change(client, vtp.Auth(user, PASSWORD))
    return client


def _change(client, command):
    """Repeat a command while the database is unavailable."""
    until(lambda: client.ask(command) == vtp.Ok())
