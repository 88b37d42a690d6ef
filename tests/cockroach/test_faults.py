"""Servers lose nothing while nodes of CockroachDB are killed or frozen."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from support.cockroach import until
from support.engine_faults import Workload, is_rising, replace_servers
from vaylix_client.blocking import connect
from vaylix_server.testing import ServerProcess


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
            cockroach.wait_for_leaders()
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

    work.check(count, total, fenced)
    for seen in work.seen.values():
        assert all(map(is_rising, zip(*seen, strict=True)))


@pytest.mark.timeout(900)
def test_servers_are_replaced_by_empty_ones_while_a_node_is_killed(cockroach, tmp_path):
    database = cockroach.new_database()
    urls = [cockroach.url(database, *nodes) for nodes in ((0, 1, 2), (1, 2, 0), (2, 0, 1))]
    faults = [
        lambda: cockroach.spread(database, 0, 1, 2),
        lambda: cockroach.kill(0),
        lambda: cockroach.start(0),
    ]
    replace_servers(urls, tmp_path, seed=2, database_faults=faults, lock_seconds=10)
