"""Compares the digests of this node's data with those that the other members report.

1. A digest is *confirmed* if a majority of all voters, and at least two nodes, are its *witnesses*.
2. A node with another digest than the confirmed one has *diverged*. It serves no data from then on,
   also after a restart: the cause may persist even if the keys that differ are overwritten.
3. A diverged node reports no digest. So the check never takes a majority out of service.
4. A diverged node still votes and campaigns, since its log is intact and may be the only complete
   one. Whenever it leads, it hands over. It sends no snapshot, which would spread its data.
5. Nodes that differ without a confirmed digest only report that.
6. A node that has received a snapshot holds a *copy*, with any fault of the sender. It is judged
   like the others, but is no witness until a round in which all voters agree with it. Read replicas
   that are witnesses must agree, too: beside an only voter, no other node could object.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_node import DirectoryError
from vaylix_node.internal.members.leadership import transfer_to_best
from vaylix_node.internal.raft.successors import Cause
from vaylix_server.cluster.monitors.data_record import (
    AGREED_NAME,
    DIVERGED_NAME,
    CopyMark,
    DataRecord,
    read_record,
)
from vaylix_server.snapshots.digest_rounds import DigestRounds
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_replication import Configuration
    from vaylix_server.cluster.events import Events
    from vaylix_server.cluster.monitors.reports import MemberReports
    from vaylix_server.cluster.serving import Serving
    from vaylix_server.settings import Settings
    from vaylix_server.snapshots.iteration_lock import IterationLock
    from vaylix_server.state.digest import Digest
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.write.write_path import WritePath


_PROBLEM: Final = "data_diverged"
# Nodes end a round at different times, so each keeps and reports its last few digests.
DIGESTS_MAX: Final = 4
# How long a difference waits for the digests that may decide it.
UNDECIDED_SECONDS: Final = 3.0


def confirmed_value(values: Mapping[str, int], voters: Collection[str]) -> int | None:
    """Return the confirmed one among the digests of an entry, which are given by node."""
    for value in set(values.values()):
        names = {name for name, each in values.items() if each == value}
        if len(names) > 1 and 2 * len(names.intersection(voters)) > len(voters):
            return value
    return None


class DataCheck:
    """Used on the loop's thread only. Raises `DirectoryError`."""

    def __init__(  # noqa: PLR0913 - one for each collaborator
        self,
        settings: Settings,
        *,
        machine: StateMachine,
        iteration_lock: IterationLock,
        store: StateStore,
        driver: Driver,
        write_path: WritePath,
        reports: MemberReports,
        serving: Serving,
        events: Events,
    ) -> None:
        self._settings = settings
        self._machine = machine
        self._store = store
        self._driver = driver
        self._reports = reports
        self._serving = serving
        self._events = events
        self._rounds = DigestRounds(
            machine,
            iteration_lock,
            period_seconds=settings.data_check_interval_seconds,
            # A node that has failed may have applied a part of a batch.
            is_wanted=lambda: (
                self._is_active and driver.status.is_running and not write_path.failure
            ),
            on_digest=self._add,
        )
        self._has_peers = False
        # When this node last began to hear the others: at a start, a join or a received snapshot.
        self._listening_since = driver.status.now()
        # The newest first.
        self.digests: tuple[Digest, ...] = ()
        # The last of them that was confirmed since the start.
        self.agreed: Digest | None = None
        self._agreed_at = driver.status.now()
        self._undecided_since: float | None = None
        self._saving: asyncio.Future[None] | None = None
        self._agreed_index = 0
        self._copy = CopyMark(store.directory)
        # Without this record, all bases of a node that diverges are suspect.
        with suppress(DirectoryError):
            if record := read_record(store.directory / AGREED_NAME, store.state):
                self._agreed_index = record.agreed_index
        self.divergence = read_record(store.directory / DIVERGED_NAME, store.state)
        if self.divergence is not None:
            self._stop_serving(self.divergence)

    @property
    def _is_active(self) -> bool:
        is_on = self._settings.data_check_interval_seconds > 0
        return is_on and self._has_peers and self.divergence is None

    @property
    def is_copy(self) -> bool:
        """Whether this node is no witness, since its data have come from another node."""
        return self._copy.index is not None

    @property
    def agreement_age_seconds(self) -> float | None:
        """The time since the last agreement, or since the check began; None without a check."""
        return self._driver.status.now() - self._agreed_at if self._is_active else None

    def unchecked_copies(self) -> dict[str, list[str]]:
        """Return by copy the nodes that lack its newest digest, and so keep it from counting."""
        status, own, reports = self._driver.status.raft, self._store.node_id, self._reports.recent()
        held = {name: (*each.digests, *each.copy_digests) for name, each in reports.items()}
        held[own] = self.digests
        needed = sorted(self._needed(status.configuration)) if status else []
        awaited = {
            copy: [name for name in needed if newest not in held.get(name, ())]
            for copy in sorted(self._copies())
            for newest in held[copy][:1]
        }
        return {copy: names for copy, names in awaited.items() if names}

    def suspect_entries(self) -> range | None:
        """Return the entries at which a snapshot of this node may be wrong, if it has diverged."""
        found = self.divergence
        # Memory can change without an entry, so the entry of the agreement is among them.
        return None if found is None else range(found.agreed_index, found.applied_index + 1)

    def on_snapshot_received(self, index: int) -> None:
        """Be no witness from now on. The mark is durable before the snapshot is installed."""
        # This node may have been cut off, and then has no recent reports.
        self._listening_since = self._driver.status.now()
        try:
            self._copy.set(index)
        except (OSError, StorageError) as error:
            self._events.warn(f"a restart would let this copy confirm the data of others: {error}")

    def tick(self) -> None:
        """Compare the digests that have arrived, or hand over."""
        status = self._driver.status.raft
        assert status is not None
        had_peers, self._has_peers = self._has_peers, len(status.configuration.members) > 1
        if not had_peers:
            self._listening_since = self._driver.status.now()
        if self._is_active:
            self._rounds.poll()
            self._verify_copy(status.configuration)
            self._compare(status.configuration.voters)
        elif self.divergence is None:
            self._agreed_at = self._driver.status.now()
            self._resolve()
        elif self._driver.status.is_leader and status.transferee is None:
            transfer_to_best(self._driver, Cause.LEAVING)

    async def wait_saved(self) -> None:
        """Return when no file is being written."""
        if self._saving is not None:
            await self._saving

    def _add(self, digest: Digest) -> None:
        earlier = (each for each in self.digests if each.index < digest.index)
        self.digests = (digest, *earlier)[:DIGESTS_MAX]

    def _values_at(self, own: Digest) -> dict[str, int]:
        """Return by node the digests that can be compared with one of this node."""
        return {self._store.node_id: own.value} | {
            name: each.value
            for name, report in self._reports.recent().items()
            for each in (*report.digests, *report.copy_digests)
            if (each.scheme, each.index, each.term) == (own.scheme, own.index, own.term)
        }

    def _copies(self) -> set[str]:
        others = {name for name, report in self._reports.recent().items() if report.copy_digests}
        return others | {self._store.node_id} if self.is_copy else others

    def _needed(self, configuration: Configuration) -> set[str]:
        """Return the nodes that must agree with a copy."""
        reports = self._reports.recent()
        needed = {*configuration.voters, *(name for name, each in reports.items() if each.digests)}
        # The first report of a read replica may still be on its way.
        if 1000 * (self._driver.status.now() - self._listening_since) < self._reports.timeout_ms:
            needed |= {each.node_id for each in configuration.members} - reports.keys()
        return needed

    def _verify_copy(self, configuration: Configuration) -> None:
        """Become a witness if all voters and witnesses have a digest of the copy."""
        if self._copy.index is None:
            return
        needed = self._needed(configuration)
        for own in self.digests:
            values = self._values_at(own)
            if own.index >= self._copy.index and {*map(values.get, needed)} == {own.value}:
                self._copy.clear()
                return

    def _compare(self, voters: Collection[str]) -> None:
        """Judge by the newest digest that is decided, and report the newest difference."""
        copies, is_reported = self._copies(), False
        for own in self.digests:
            if own is self.agreed or own.index < self._agreed_index:
                return
            values = self._values_at(own)
            differing = sorted(name for name, value in values.items() if value != own.value)
            confirmed = confirmed_value(
                {name: values[name] for name in values.keys() - copies}, voters
            )
            if confirmed == own.value:
                self._agree(own)
                return
            if confirmed is not None:
                self._diverge(own, differing)
                return
            if differing and not is_reported:
                self._report_undecided(own, differing)
                is_reported = True

    def _agree(self, own: Digest) -> None:
        if self.agreed is None:
            self._events.inform(f"the data agree with those of a majority at entry {own.index}")
        is_new, self._agreed_index = own.index != self._agreed_index, own.index
        self.agreed, self._agreed_at = own, self._driver.status.now()
        self._resolve()
        # Only the continuous backup needs the record, and an outdated one is safe.
        if is_new and self._settings.backup_url and (self._saving is None or self._saving.done()):
            loop = asyncio.get_running_loop()
            self._saving = loop.run_in_executor(None, self._save_agreement, self._record())

    def _save_agreement(self, record: DataRecord) -> None:
        with suppress(OSError, StorageError):
            record.write(self._store.directory / AGREED_NAME)

    def _report_undecided(self, own: Digest, differing: list[str]) -> None:
        now = self._driver.status.now()
        if self._undecided_since is None:
            self._undecided_since = now
            self._events.warn(_difference(own, differing))
        elif now - self._undecided_since >= UNDECIDED_SECONDS:
            copies = "".join(
                f"{name} holds a copy of another node's data, which proves nothing; "
                for name in sorted(self._copies())
            )
            self._events.report(
                _PROBLEM,
                f"{_difference(own, differing)}, and no majority shows which are right; {copies}"
                "bring all voters back, or compare dumps of the nodes and replace the wrong one; "
                f"only if that is this node: {self._replacement_steps()}",
            )

    def _resolve(self) -> None:
        self._undecided_since = None
        self._events.resolve(_PROBLEM)

    def _diverge(self, own: Digest, differing: list[str]) -> None:
        self.divergence, self.digests = self._record(), ()
        self._events.warn(f"{_difference(own, differing)}; this node stops serving")
        self._events.audit(_PROBLEM, {"index": str(own.index), "others": ",".join(differing)})
        self._stop_serving(self.divergence)
        try:
            self.divergence.write(self._store.directory / DIVERGED_NAME)
        except (OSError, StorageError) as error:
            self._events.warn(f"a restart would let this node serve its data again: {error}")

    def _record(self) -> DataRecord:
        state = self._store.state
        assert state is not None
        return DataRecord(state.cluster_id, self._agreed_index, self._machine.last_applied)

    def _stop_serving(self, found: DataRecord) -> None:
        self._driver.transfers.withhold()
        self._serving.stop(
            _PROBLEM,
            f"the data of this node differ from those of a majority, since an entry between "
            f"{found.agreed_index} and {found.applied_index}; test the memory of its machine, and "
            f"replace the node with an empty one: {self._replacement_steps()}",
        )

    def _replacement_steps(self) -> str:
        assert self._store.state is not None
        own = self._store.state.own_member
        if not own.voter and self._settings.read_replica_upstream:
            return "restart this read replica with an empty directory, and it rejoins by itself"
        # Once a voter is stopped, the others may lack the majority for its removal.
        return (
            f"while it runs, send CLUSTER REMOVE {own.node_id} to the leader, then restart it "
            "with an empty directory and --replication-role follower, and send "
            f"CLUSTER JOIN {own.node_id} {own.advertise_addr}"
        )


def _difference(own: Digest, others: list[str]) -> str:
    return f"the data of this node differ from those of {' and '.join(others)} at entry {own.index}"
