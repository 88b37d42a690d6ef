"""Both ends of forwarding on one node: any node may lead, whatever its own follower mode."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from vaylix_node.internal.raft.observer import Observer
from vaylix_server.cluster.forwarding.forwarder import Forwarder
from vaylix_server.cluster.forwarding.receiver import Receiver
from vaylix_server.cluster.forwarding.sender import ForwardSender

if TYPE_CHECKING:
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_server.cluster.forwarding.admission import LeaderAdmission
    from vaylix_server.cluster.forwarding.forwarder import Links
    from vaylix_server.settings import Settings
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.write_path import WritePath


class Forwarding(Observer):
    """Connects `forwarder` and `receiver` to a driver."""

    def __init__(
        self,
        settings: Settings,
        *,
        driver: Driver,
        machine: StateMachine,
        write_path: WritePath,
        admission: LeaderAdmission,
        links: Links,
        metrics: Metrics,
    ) -> None:
        timeout_seconds = settings.replication_ack_timeout_ms / 1000
        sender = ForwardSender(
            source=secrets.randbits(63),
            quotas=admission.quotas,
            send=links.forward,
            metrics=metrics,
            timeout_seconds=timeout_seconds,
            machine=machine,
            commit_suffices=write_path.commit_suffices,
        )
        self.forwarder = Forwarder(
            driver=driver,
            machine=machine,
            write_path=write_path,
            links=links,
            metrics=metrics,
            sender=sender,
            timeout_seconds=timeout_seconds,
        )
        self.receiver = Receiver(
            driver=driver.status,
            machine=machine,
            write_path=write_path,
            admission=admission,
            metrics=metrics,
            send=links.forward,
            timeout_seconds=timeout_seconds,
        )

    def on_tick(self) -> None:
        """Repeat and time out requests."""
        self.forwarder.tick()
        self.receiver.tick()

    def on_progress(self) -> None:
        """Continue the runs that have waited for a leader or an entry."""
        self.forwarder.observe()

    def on_step_down(self) -> None:
        """Take the waiting runs over, before the write path refuses them."""
        self.forwarder.on_step_down()
