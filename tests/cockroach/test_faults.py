"""Two servers lose nothing while one node of CockroachDB is killed, and then another is frozen."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from support.cockroach import until
from vaylix_client.blocking import connect
from vaylix_client.errors import ClientError, OutcomeUnknownError
from vaylix_server.testing import ServerProcess

STEPS_PER_PHASE = 5


class Workload:
    """Each loop runs at both servers, and notes what it was told."""

    def __init__(self):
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
        with client.lock("lock", ttl=10, wait=30) as lock:
            value = int(client.get("fenced") or 0) + 1
            with client.transaction() as tx:
                tx.check(lock)
                tx.set("fenced", str(value))
            self.fenced.append((value, lock.token))
        # So that the other holder gets its turn.
        self.stopping.wait(0.5)

    def watch(self, url):
        seen = self.seen[url] = []
        with connect(url) as client:
            for item in client.watch("count"):
                if item.value == b"end":
                    return
                seen.append((int(item.value or 0), item.revision))


def is_rising(numbers):
    return all(earlier < later for earlier, later in itertools.pairwise(numbers))


@pytest.mark.timeout(900)
def test_nothing_is_lost_or_counted_twice_and_tokens_grow(cockroach, tmp_path):
    database, work = cockroach.new_database(), Workload()
    with ExitStack() as stack:
        urls = []
        # Each node that fails is the first of one server.
        for nodes in ((0, 1, 2), (1, 2, 0)):
            flags = (f"--data-engine-url={cockroach.url(database, *nodes)}", "--disable-auth")
            server = ServerProcess(tmp_path / str(nodes[0]), "--data-engine=postgres", *flags)
            urls.append("vaylix://{}:{}".format(*stack.enter_context(server).address))
        client = stack.enter_context(connect(urls[0]))
        until(lambda: client.health()["ready"] == "true")
        cockroach.spread(database, 0)
        threads = stack.enter_context(ThreadPoolExecutor(8))
        watchers = [threads.submit(work.watch, url) for url in urls]
        steps = (work.count, work.add_once, work.hold_lock)
        work.steps = dict.fromkeys(itertools.product(steps, urls), 0)
        loops = [threads.submit(work.repeat, *each) for each in list(work.steps)]
        try:
            work.wait_for_progress()
            cockroach.kill(0)
            work.wait_for_progress()
            cockroach.start(0)
            until(lambda: cockroach.sql("SELECT count(*) FROM vaylix_entries", database, 0))
            cockroach.spread(database, 1)
            cockroach.freeze(1)
            try:
                work.wait_for_progress()
            finally:
                cockroach.thaw(1)
            work.wait_for_progress()
        finally:
            work.stopping.set()
            for loop in loops:
                loop.result()
            count, total, fenced = (int(client.get(key)) for key in ("count", "sum", "fenced"))
            try:
                until(lambda: all(seen[-1][0] == count for seen in work.seen.values()))
            finally:
                client.set("count", "end")
        for watcher in watchers:
            watcher.result()

    assert len(set(work.counted)) == len(work.counted)
    assert max(work.counted) <= count <= len(work.counted) + len(work.unknown)
    assert sorted(work.sums) == list(range(1, total + 1))
    values, tokens = zip(*sorted(work.fenced), strict=True)
    assert is_rising(values)
    assert is_rising(tokens)
    assert values[-1] <= fenced
    for seen in work.seen.values():
        assert all(map(is_rising, zip(*seen, strict=True)))
