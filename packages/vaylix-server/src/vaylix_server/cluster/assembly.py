"""Builds a node of a cluster on real threads, sockets and clocks.

The Raft driver comes first, since the write path needs it; the node then needs the write path.
"""

from __future__ import annotations

import asyncio
import random
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from vaylix_server.cluster.members.fence import FenceFile
from vaylix_server.cluster.members.state import StateStore
from vaylix_server.cluster.network.dialer import Dialer
from vaylix_server.cluster.network.resolver import Resolver
from vaylix_server.cluster.node import ClusterNode
from vaylix_server.cluster.raft.clock import ClusterClock, Times
from vaylix_server.cluster.raft.driver import Driver
from vaylix_server.cluster.raft.log import ReplicationLog
from vaylix_server.cluster.raft.transfers import Transfers
from vaylix_server.system.system_time import boot_ms, wall_ms
from vaylix_server.write.persist import INLINE_BYTES_MAX
from vaylix_server.write.sync_gate import SyncGate
from vaylix_storage import RealVfs

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from vaylix_server.cluster.members.state import ClusterState, NewNode
    from vaylix_server.cluster.node import Host
    from vaylix_server.settings import Settings
    from vaylix_server.system.certificates import Certificates
    from vaylix_storage.backend import Storage

__all__ = ["make_driver", "make_node"]

_T = TypeVar("_T")


class _LogThread:
    """Runs tasks in order in a thread; small writes to a fast disk run on the loop itself."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="vaylix-log")
        self._gate = SyncGate()
        # Tasks that the thread has not finished.
        self._submitted_count = 0

    def write(
        self,
        work: Callable[[], None],
        done: Callable[[Exception | None], None],
        size_bytes: int,
        *,
        may_hold_loop: bool,
    ) -> None:
        def timed() -> None:
            started = time.perf_counter()
            work()
            self._gate.record(time.perf_counter() - started)

        is_quick = size_bytes <= INLINE_BYTES_MAX and self._gate.is_open
        if self._submitted_count or not (may_hold_loop and is_quick):
            self.submit(timed, done)
            return
        outcome = None
        try:
            timed()
        except Exception as error:  # noqa: BLE001 - it belongs to the caller, as with `submit`.
            outcome = error
        self._loop.call_soon(done, outcome)

    def submit(self, work: Callable[[], _T], done: Callable[[_T | Exception], None]) -> None:
        self._submitted_count += 1

        def notify(outcome: _T | Exception) -> None:
            self._submitted_count -= 1
            done(outcome)

        def finish(future: Future[_T]) -> None:
            error = future.exception()
            if error is None:
                self._loop.call_soon_threadsafe(notify, future.result())
            elif isinstance(error, Exception):
                self._loop.call_soon_threadsafe(notify, error)

        self._thread.submit(work).add_done_callback(finish)

    def close(self) -> None:
        self._thread.shutdown(wait=True)


def make_driver(settings: Settings, storage: Storage) -> Driver:
    """Return the Raft driver for a storage; it is idle until its node has a cluster."""
    assert storage.group_log is not None
    clock = ClusterClock(wall_ms=wall_ms, elapsed_ms=boot_ms)
    transfers = Transfers(storage)
    if storage.keep_log_from is not None:
        # Until the leader says how much of the log every member has.
        storage.keep_log_from(1)
    return Driver(
        log=ReplicationLog(storage.group_log, install=transfers.install, history=storage.history),
        transfers=transfers,
        disk=_LogThread(),
        clock=clock,
        times=Times(
            heartbeat_ms=settings.replication_heartbeat_interval_ms,
            election_min_ms=settings.replication_election_timeout_min_ms,
            election_max_ms=settings.replication_election_timeout_max_ms,
        ),
        draw=random.SystemRandom().randint,
        ack_timeout_seconds=settings.replication_ack_timeout_ms / 1000,
    )


def make_node(
    own: NewNode | ClusterState, host: Host, driver: Driver, certificates: Certificates
) -> ClusterNode:
    """Return the node of a server."""
    timeout_ms = host.settings.replication_election_timeout_max_ms
    dialer = Dialer(Resolver(), lambda: certificates.dialing_context, timeout_ms)
    store = StateStore(own, host.settings.data_dir, RealVfs(), host.events.warn)
    fence_file = FenceFile(host.settings.data_dir, RealVfs())
    return ClusterNode(host, store=store, fence_file=fence_file, driver=driver, dial=dialer.dial)
