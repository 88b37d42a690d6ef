"""redis-py behind one address of a cluster with default settings, while leaders are killed."""

from __future__ import annotations

import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest
import redis
from redis.backoff import NoBackoff
from redis.exceptions import LockNotOwnedError
from redis.retry import Retry

from support.balancer import Balancer
from vaylix_server.testing import ClusterProcesses, free_ports

pytestmark = [pytest.mark.long, pytest.mark.smoke]

TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=600",
    "--replication-election-timeout-max-ms=1200",
    "--replication-ack-timeout-ms=2000",
)
NODES = ("n1", "n2", "n3")
KILLS = 2
TIMEOUT_SECONDS = 60


class Caller:
    """Repeats a step on one connection, which the balancer moves when its node dies."""

    def __init__(self, address, password) -> None:
        # Without retries, so that each unknown outcome is seen.
        self.client = redis.Redis(
            *address, password=password, retry=Retry(NoBackoff(), 0), socket_timeout=TIMEOUT_SECONDS
        )
        self.acknowledged = self.unknown = 0

    def run(self, is_over: threading.Event) -> None:
        with self.client:
            while not is_over.wait(0.01):
                with suppress(redis.RedisError):
                    self.step()


class Counter(Caller):
    def step(self) -> None:
        with self.client.pipeline() as pipeline:
            pipeline.watch("count")
            count = int(pipeline.get("count") or 0)
            pipeline.multi()
            try:
                pipeline.set("count", count + 1).execute()
            except redis.RedisError as error:
                # redis-py reports a lost connection as a WatchError, too.
                self.unknown += str(error) != "Watched variable changed."
            else:
                self.acknowledged += 1


class Holder(Caller):
    """Its lock never expires, so two holders at once are a fault of the server."""

    inside = threading.Lock()

    def __init__(self, address, password) -> None:
        super().__init__(address, password)
        self.doubtful: list[bytes] = []

    def step(self) -> None:
        lock, token = self.client.lock("lock"), uuid.uuid4().hex.encode()
        try:
            is_held = lock.acquire(blocking=False, token=token)
        except redis.RedisError:
            # It may have taken the lock, or take it later; so its release is repeated.
            self.doubtful.append(token)
            raise
        if is_held:
            assert self.inside.acquire(blocking=False), "the lock has two holders"
            try:
                assert until_answered(lock.owned), "the lock has been lost"
            finally:
                self.inside.release()
            self.acknowledged += 1
        for each in [token] if is_held else self.doubtful:
            with suppress(LockNotOwnedError):
                until_answered(lambda each=each: lock.do_release(each))


def until_answered(request):
    end = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return request()
        except (redis.ConnectionError, redis.TimeoutError, redis.ResponseError) as error:
            if time.monotonic() > end:
                raise AssertionError("the cluster does not answer") from error
            time.sleep(0.01)


def test_a_lock_keeps_one_holder_and_a_counter_loses_no_write_while_leaders_are_killed(tmp_path):
    numbers = free_ports(2 * len(NODES))
    ports, resp_ports = (
        dict(zip(NODES, numbers, strict=False)),
        dict(zip(NODES, numbers[3:], strict=True)),
    )
    cluster = ClusterProcesses(tmp_path, *TIMES, ports=ports)
    is_over = threading.Event()

    def start(name):
        return cluster.start(name, f"--listen=resp=127.0.0.1:{resp_ports[name]}")

    def wait_until_all_have_worked():
        goals = {caller: caller.acknowledged + 3 for caller in callers}
        end = time.monotonic() + TIMEOUT_SECONDS
        while any(caller.acknowledged < goal for caller, goal in goals.items()):
            for run in runs:
                assert not run.done(), run.result()
            assert time.monotonic() < end, [vars(caller) for caller in callers]
            time.sleep(0.01)

    with ExitStack() as stack:
        for name in NODES:
            start(name)
        stack.enter_context(cluster).wait_for_leader()
        balancer = stack.enter_context(closing(Balancer(resp_ports)))
        callers = [
            kind(balancer.address, cluster.password) for kind in (Counter, Holder) for _ in NODES
        ]
        # In turn, so that each node has a caller of each kind.
        for caller in callers:
            until_answered(caller.client.ping)
        pool = stack.enter_context(ThreadPoolExecutor(len(callers)))
        stack.callback(is_over.set)
        runs = [pool.submit(caller.run, is_over) for caller in callers]
        for _ in range(KILLS):
            wait_until_all_have_worked()
            leader = cluster.wait_for_leader()
            cluster.nodes[leader].kill()
            wait_until_all_have_worked()
            start(leader).wait_until_listening()
            cluster.wait_until_current(leader)
        is_over.set()
        for run in runs:
            run.result()

        counters = callers[: len(NODES)]
        acknowledged = sum(caller.acknowledged for caller in counters)
        unknown = sum(caller.unknown for caller in counters)
        with Caller(balancer.address, cluster.password).client as client:
            count = int(until_answered(lambda: client.get("count")))
        assert acknowledged <= count <= acknowledged + unknown
