"""The result of a run, as JSON and as text."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_bench.plan import Workload

if TYPE_CHECKING:
    from vaylix_bench.latencies import Summary
    from vaylix_bench.plan import Plan


ERROR_SAMPLES_MAX: Final = 8
WITHOUT_RESTORE: Final = (
    "Times SET, BACKUP and RESTORE CHECK; only managed-backup-restore also sends RESTORE"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What a run has measured.

    `completed` counts the operations that succeeded, and `failed` the others. `latencies` are in
    microseconds, and include the operations that got an error reply. In a workload whose operations
    are single requests, a request without any reply counts in `failed`, but has no latency.
    """

    plan: Plan
    address: str
    completed: int
    failed: int
    latencies: Summary
    errors: tuple[str, ...] = ()
    leader: str | None = None
    """The address of the last leader that got the load, if the run had to look for a leader."""
    interrupted_after_seconds: float | None = None

    @property
    def seconds(self) -> float:
        """The planned duration of the run, or the time until it was interrupted."""
        after = self.interrupted_after_seconds
        return self.plan.duration_seconds if after is None else after

    @property
    def rate(self) -> float:
        """Completed operations a second."""
        return self.completed / self.seconds if self.seconds else 0.0

    @property
    def _omits_restore(self) -> bool:
        return self.plan.workload is Workload.BACKUP_RESTORE and not self.plan.is_managed

    def as_json(self, rival: Report | None = None) -> str:
        """Return the report as JSON. The names and order of its fields are stable across releases.

        `rival` is the report of another run to compare with. It adds a last field, `compared`,
        which holds the result of `ratios` and the fields of `rival`.
        """
        fields = self._fields()
        if rival is not None:
            rate, p99 = self.ratios(rival)
            fields["compared"] = {"rate_ratio": rate, "p99_ratio": p99, "report": rival._fields()}
        return json.dumps(fields, indent=2, ensure_ascii=False)

    def ratios(self, rival: Report) -> tuple[float, float]:
        """Return the ratios of this run's rate and p99 latency to those of another run."""
        rate, p99 = rival.rate or 1 / rival.plan.duration_seconds, max(1, rival.latencies.p99)
        return round(self.rate / rate, 3), round(self.latencies.p99 / p99, 3)

    def _fields(self) -> dict[str, object]:
        plan, latencies = self.plan, self.latencies
        fields: dict[str, object] = {
            "profile": plan.profile,
            "addr": self.address,
            "connections": plan.connections,
            "pipeline_depth": plan.pipeline_depth,
            "duration_seconds": plan.duration_seconds,
            "keyspace": plan.keyspace,
            "value_size": plan.value_size,
            "seed_keys": plan.seed_keys,
            "completed_operations": self.completed,
            "failed_operations": self.failed,
            "operations_per_second": self.rate,
            "latency_us": latencies._asdict(),
        }
        if self.errors:
            fields["error_samples"] = list(self.errors)
        if self.leader is not None:
            fields["leader"] = self.leader
        if self.interrupted_after_seconds is not None:
            fields["interrupted_after_seconds"] = self.interrupted_after_seconds
        if self._omits_restore:
            fields["note"] = WITHOUT_RESTORE
        return fields

    def as_lines(self) -> list[str]:
        """Return a short human-readable summary."""
        plan, latencies = self.plan, self.latencies
        shape = f"{plan.connections} connections x {plan.pipeline_depth}"
        times = f"{_time(latencies.p50)}, p95 {_time(latencies.p95)}, p99 {_time(latencies.p99)}"
        lines = [
            f"{plan.workload} on {self.address}, {shape}, {plan.duration_seconds} s",
            f"  {self.rate:,.0f} operations a second",
            f"  latency {times}, longest {_time(latencies.max)}",
        ]
        if self._omits_restore:
            lines.append(f"  {WITHOUT_RESTORE}")
        if self.leader is not None:
            lines.append(f"  the leader is {self.leader}")
        if self.interrupted_after_seconds is not None:
            lines.append(f"  interrupted after {self.seconds:.1f} s")
        if self.failed:
            lines.append(f"  {self.failed} of {self.failed + self.completed} operations failed:")
            lines += [f"    {error}" for error in self.errors]
        return lines


def _time(microseconds: int) -> str:
    if microseconds < 1000:
        return f"{microseconds} us"
    if microseconds < 1_000_000:
        return f"{microseconds / 1000:.3g} ms"
    return f"{microseconds / 1_000_000:.3g} s"
