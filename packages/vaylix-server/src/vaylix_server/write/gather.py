"""Collects what sessions submit, and makes the next batch of it for a given log position."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_server.access import encode_access_commands
from vaylix_server.state.keyspace_payload import join_payload
from vaylix_server.state.maintenance import SetMaintenance, encode_maintenance
from vaylix_server.write.origins import ORIGIN_CLOSED
from vaylix_server.write.sources import log_reads, source_of
from vaylix_storage import Batch, BatchKind

if TYPE_CHECKING:
    from vaylix_protocol import ErrorReply
    from vaylix_server.access import Principal
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.origins import Origin
    from vaylix_server.write.run import Run


GATHERED_BYTES_MAX: Final = 8 * 1024 * 1024
# Not Final: tests lower it.
GATHERED_COMMANDS_MAX = 65_536


class Position:
    """Where the next batch goes in the log, and the time at which it will be applied."""

    __slots__ = ("index", "term", "timestamp_ms")

    def __init__(self, index: int, term: int, timestamp_ms: int) -> None:
        self.index = index
        self.term = term
        self.timestamp_ms = timestamp_ms


class PendingBatch:
    """A batch in flight, and the runs that wait for it. Mere reads make no batch.

    `access_revision` is the oldest state of users and roles under which one of the runs was
    admitted. `is_confirmed` matters without a batch: whether the reads may be answered once all
    batches before them are applied; with a `refusal` that is their answer. There are no runs any
    more once their clients got the reply that the outcome is unknown.
    """

    __slots__ = (
        "access_revision",
        "batch",
        "has_origins",
        "is_confirmed",
        "refusal",
        "runs",
        "timestamp_ms",
    )

    def __init__(
        self, batch: Batch | None, runs: list[Run], timestamp_ms: int, access_revision: int
    ) -> None:
        self.batch = batch
        self.runs = runs
        self.timestamp_ms = timestamp_ms
        self.access_revision = access_revision
        self.is_confirmed = False
        # Whether the batch names an origin, whose client may ask this node for the results.
        self.has_origins = False
        self.refusal: ErrorReply | None = None


class Gatherer:
    """The runs that wait for the next batch, in order."""

    def __init__(self, machine: StateMachine, metrics: Metrics) -> None:
        self._machine = machine
        self._metrics = metrics
        self.runs: list[Run] = []
        self.command_count = 0
        self._payload_bytes = 0
        self._access_revision = 0
        # The runs of `add_admitted`, with their bytes and commands.
        self._admitted: set[Run] = set()
        self._admitted_bytes = 0
        self._admitted_count = 0
        # When gathering began, in seconds of `time.perf_counter`.
        self.since = 0.0
        # Whether a run may have an origin.
        self.has_origins = False

    @property
    def has_too_much(self) -> bool:
        """Whether sessions should stop submitting.

        Forwarded runs have bounds of their own. They do not wait for capacity, so they could keep
        sessions waiting for ever if they counted.
        """
        return (
            self._payload_bytes - self._admitted_bytes >= GATHERED_BYTES_MAX
            or self.command_count - self._admitted_count >= GATHERED_COMMANDS_MAX
        )

    def add(self, run: Run) -> None:
        """Add a run that was admitted in this turn of the loop."""
        if not self.runs:
            self.since = time.perf_counter()
            self._access_revision = self._machine.access.revision
            self.has_origins = False
        if run.stream or run.origin is not None:
            self.has_origins = self.has_origins or run.origin is not None
            if 0 < run.logged_count < run.count:
                log_reads(run)
        self.runs.append(run)
        self._payload_bytes += run.payload_bytes
        # A change of users or roles counts, too.
        self.command_count += run.count or 1

    def add_admitted(self, run: Run) -> None:
        """Add a run that was admitted earlier, or by another node."""
        self.add(run)
        self._access_revision = min(self._access_revision, run.access_revision)
        self._admitted.add(run)
        self._admitted_bytes += run.payload_bytes
        self._admitted_count += run.count or 1

    def propose(self, position: Position) -> PendingBatch:
        """Return a batch of the oldest runs for `position`: what fits, at least one run."""
        runs = self._pop_runs()
        change, has_origins = runs[0].change, False
        if isinstance(change, SetMaintenance):
            kind, count, payload = BatchKind.MAINTENANCE, 1, encode_maintenance(change)
        elif change is not None:
            kind, count, payload = BatchKind.ACCESS, 1, encode_access_commands([change])
        else:
            kind = BatchKind.KEYSPACE
            count, payload, has_origins = self._encode(runs, position)
        batch = None
        if count:
            metrics = self._metrics
            metrics.write_batches += 1
            metrics.writes_batched += count
            metrics.write_batch_commands_max = max(metrics.write_batch_commands_max, count)
            if metrics.histograms is not None:
                metrics.histograms.batch_commands.observe(count)
            batch = Batch.create(
                first_index=position.index,
                count=count,
                term=position.term,
                kind=kind,
                timestamp_ms=position.timestamp_ms,
                payload=payload,
            )
        proposal = PendingBatch(batch, runs, position.timestamp_ms, self._access_revision)
        proposal.has_origins = has_origins
        return proposal

    def pop_all(self) -> list[Run]:
        """Return every run, for a log that takes none any more."""
        runs, self.runs = self.runs, []
        self._payload_bytes = self.command_count = 0
        self._admitted.clear()
        self._admitted_bytes = self._admitted_count = 0
        return runs

    def _pop_runs(self) -> list[Run]:
        """Remove what fits into one batch; a change of users or roles has one of its own."""
        gathered, taken = self.runs, 1
        size = gathered[0].payload_bytes
        commands = gathered[0].count or 1
        while taken < len(gathered) and gathered[0].change is None:
            run = gathered[taken]
            if run.change is not None or size + run.payload_bytes > GATHERED_BYTES_MAX:
                break
            size += run.payload_bytes
            commands += run.count
            taken += 1
        runs, self.runs = gathered[:taken], gathered[taken:]
        self._payload_bytes -= size
        self.command_count -= commands
        if self._admitted:
            for run in self._admitted.intersection(runs):
                self._admitted.remove(run)
                self._admitted_bytes -= run.payload_bytes
                self._admitted_count -= run.count or 1
        return runs

    def _encode(self, runs: list[Run], position: Position) -> tuple[int, bytes, bool]:
        """Return how many commands the runs log, their payload, and whether it names an origin."""
        count, has_origins = 0, False
        closed: list[bytes] = []
        sources: list[object] = []
        parts: list[bytes] = []
        principals: list[tuple[Principal, int]] = []
        principal, own_count = runs[0].principal, 0
        for run in runs:
            logged_count = run.logged_count
            if not logged_count:
                continue
            if run.origin is not None:
                run.refusal = self._check_origin(run.origin, position, closed)
                if run.refusal is not None:
                    continue
                has_origins = True
                sources.append(source_of(run, count))
            elif run.stream:
                is_whole = logged_count == run.count and not run.refused
                # The first fields of a `Source`: quicker to make, and shorter.
                short = (count, logged_count, run.stream, run.stream_number)
                sources.append(short if is_whole else source_of(run, count))
            count += logged_count
            parts.append(run.encode_logged())
            if run.principal != principal and own_count:
                principals.append((principal, own_count))
                own_count = 0
            principal = run.principal
            own_count += logged_count
        principals.append((principal, own_count))
        payload = join_payload(self._access_revision, principals, count, parts, closed, sources)
        return count, payload, has_origins

    def knows_closed_origins(self, position: Position) -> bool:
        """Return whether this leader has applied the entries of earlier terms."""
        return self._machine.last_term == position.term

    def _check_origin(
        self, origin: Origin, position: Position, closed: list[bytes]
    ) -> ErrorReply | None:
        """Return the refusal of a run whose origin may be closed; add a close to `closed`."""
        cache = self._machine.outcomes
        assert cache is not None
        assert self.knows_closed_origins(position)
        if not origin.closes and cache.closed.is_open(origin.name, origin.open_index):
            return None
        # Also after a refusal: the next run may name a later index, and must not skip this one.
        cache.closed.add(origin.name, position.index)
        if not origin.closes:
            return ORIGIN_CLOSED
        closed.append(origin.name)
        return None
