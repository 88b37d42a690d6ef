"""What a run does: its target, its workload and its size."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import ssl


class Workload(enum.StrEnum):
    """The kind of operation that a run repeats and times.

    MIXED is 70 % GET and 30 % SET, and QUORUM_WRITE_COST is SET alone. TRANSACTION_FLOW is a
    transaction of four SETs. BACKUP_RESTORE writes a key, fetches a dump of all keys and checks it;
    on a managed server it also restores the dump. AUTH_RBAC_CHURN creates a user and a role, grants
    and revokes, and drops both.
    """

    GET = "get"
    SET = "set"
    MIXED = "mixed"
    PING = "ping"
    TRANSACTION_FLOW = "transaction-flow"
    BACKUP_RESTORE = "backup-restore"
    AUTH_RBAC_CHURN = "auth-rbac-churn"
    QUORUM_WRITE_COST = "quorum-write-cost"

    @property
    def is_plain(self) -> bool:
        """Whether each operation is a single request, so that operations can be pipelined."""
        return self not in (self.TRANSACTION_FLOW, self.BACKUP_RESTORE, self.AUTH_RBAC_CHURN)


# Default pipeline depths; 1 for all other workloads.
DEPTHS: Final = {Workload.GET: 16, Workload.PING: 16, Workload.MIXED: 4}


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The server to measure. Without `username` and `password` there is no login.

    `protocol` is `vtp2` for Vaylix's own protocol, or `resp` for that of Redis.

    `address` is its label in the report. `other_hosts` are further nodes of its cluster. `tls_name`
    is the name that its certificate must have; `None` stands for `host`.

    With `socket_path`, the run connects to that Unix socket instead of `host` and `port`.
    `is_default_password` says that the user gave no password, which selects the hint after a
    refused login.
    """

    address: str
    host: str
    port: int
    protocol: str = "vtp2"
    username: str | None = None
    password: str | None = None
    tls: ssl.SSLContext | None = None
    tls_name: str | None = "localhost"
    other_hosts: tuple[tuple[str, int], ...] = ()
    socket_path: str | None = None
    is_default_password: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of a benchmark run. Raises ValueError for invalid ones.

    - `profile`: the name of the run in the JSON report.
    - `keyspace`, `value_size`: the number of distinct keys, and the bytes of each value.
    - `seed_keys`: how many keys are written before the measurement. They are named `seed-N`, while
      the measured GETs and SETs use `bench-N`, so a GET never reads one of them.
    - `rate`: how many operations start each second, without waiting for earlier replies, unless
      about 16 384 operations are unanswered. A latency then counts from when its operation should
      have started. Without `rate`, each connection sends as soon as it has its replies.
    - `is_managed`: whether the servers were started for this run. Only those get RESTORE.
    """

    profile: str
    workload: Workload
    connections: int = 32
    pipeline_depth: int = 1
    duration_seconds: int = 30
    keyspace: int = 10_000
    value_size: int = 256
    seed_keys: int = 2048
    rate: int | None = None
    is_managed: bool = False

    def __post_init__(self) -> None:
        """Refuse a run without connections, keys or time."""
        for name in ("connections", "pipeline_depth", "duration_seconds", "keyspace"):
            if getattr(self, name) < 1:
                raise ValueError(f"--{name.replace('_', '-')} must be at least 1")
        if self.rate is not None and (self.rate < 1 or not self.workload.is_plain):
            raise ValueError("--rate needs a workload of single requests, and at least 1 a second")
