"""Puts a node of a cluster together: its log thread, its driver and its links."""

from __future__ import annotations

import asyncio
import random
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from vaylix_server.cluster.members.recovery import log_members
from vaylix_server.cluster.node import ClusterNode
from vaylix_server.cluster.raft.clock import GroupClock, Times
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

    from vaylix_server.access import AccessState
    from vaylix_server.cluster.members.state import Applicant, Group
    from vaylix_server.settings import Settings
    from vaylix_server.system.certificates import Certificates
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_storage.backend import Storage

__all__ = ["assemble"]

_T = TypeVar("_T")


class _LogThread:
    """Does one piece of work after the other, beside the loop but for short writes."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="vaylix-log")
        self._gate = SyncGate()
        # What the thread has not finished.
        self._submitted_count = 0

    def write(
        self, work: Callable[[], None], done: Callable[[Exception | None], None], size_bytes: int
    ) -> None:
        def timed() -> None:
            started = time.perf_counter()
            work()
            self._gate.record(time.perf_counter() - started)

        if self._submitted_count or size_bytes > INLINE_BYTES_MAX or not self._gate.is_open:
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

        def tell(outcome: _T | Exception) -> None:
            self._submitted_count -= 1
            done(outcome)

        def finish(future: Future[_T]) -> None:
            error = future.exception()
            if error is None:
                self._loop.call_soon_threadsafe(tell, future.result())
            elif isinstance(error, Exception):
                self._loop.call_soon_threadsafe(tell, error)

        self._thread.submit(work).add_done_callback(finish)

    def close(self) -> None:
        self._thread.shutdown(wait=True)


def assemble(
    own: Applicant | Group,
    settings: Settings,
    storage: Storage,
    access: AccessState,
    certificates: Certificates,
    log: EventLog,
) -> ClusterNode:
    """Return the node that a server with this storage is."""
    assert storage.group_log is not None
    clock = GroupClock(wall_ms=wall_ms, elapsed_ms=boot_ms)
    transfers = Transfers(storage, lambda line: log.warning("server.cluster", line))
    driver = Driver(
        log=ReplicationLog(storage.group_log, install=transfers.install),
        transfers=transfers,
        disk=_LogThread(),
        clock=clock,
        times=Times(
            heartbeat_ms=settings.replication_heartbeat_interval_ms,
            election_min_ms=settings.replication_election_timeout_min_ms,
            election_max_ms=settings.replication_election_timeout_max_ms,
        ),
        draw=random.SystemRandom().randint,
        patience_seconds=settings.replication_ack_timeout_ms / 1000,
    )
    silence_ms = settings.replication_election_timeout_max_ms

    async def dial(address: str, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        host, _, port = address.rpartition(":")
        transport, _ = await asyncio.get_running_loop().create_connection(
            make_protocol,
            host.removeprefix("[").removesuffix("]"),
            int(port),
            ssl=certificates.dialing_context,
        )
        # Else the kernel would send into a cut link for many minutes, ever more rarely.
        transport.get_extra_info("socket").setsockopt(
            socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_ms
        )

    node = ClusterNode(
        own,
        settings=settings,
        driver=driver,
        access=access,
        clock=clock,
        vfs=RealVfs(),
        log=log,
        dial=dial,
    )
    log_port, snapshots = storage.group_log, storage.snapshots
    node.log_members = lambda members: log_members(log_port, snapshots.current, members)
    node.keep_log_from = storage.keep_log_from
    if storage.keep_log_from is not None:
        storage.keep_log_from(1)
    return node
