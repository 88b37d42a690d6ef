"""The options of a simulation. All are drawn from the seed, and printed if a run fails."""

import random
from typing import Self

import msgspec


class SlowLinks(msgspec.Struct, frozen=True, kw_only=True):
    """The links from and to `node_ids` have a limited rate, and a buffer that never overflows.

    `delay_ms` is for one direction. Appends and snapshot chunks stay in order. Other messages
    overtake them, as on a second connection, unless `is_shared` puts all messages into one queue.
    Each batch is padded by `batch_bytes`, and each snapshot by `snapshot_bytes`. With slow links, a
    simulated leader has the same limits on unacknowledged data as a real Vaylix server.
    """

    node_ids: tuple[str, ...]
    bytes_per_second: int
    delay_ms: int = 0
    is_shared: bool = False
    batch_bytes: int = 0
    snapshot_bytes: int = 0


class SimulationOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The size of a simulated Raft group and of its workload, and the rates of its faults.

    Times are simulated, and an interval of 0 means never. A share is a probability from 0 to 1.

    - `loss`, `duplication`, `straggling`: the share of messages lost, sent twice, much delayed.
    - `corruption`: the share of messages that arrive damaged.
    - `sync_ms_max`: how long a sync takes at most. The share `sync_stall` of syncs takes longer.
    - `sync_failure`: the share of syncs that fail, which ends the process. Half of them lose their
      data, although a second sync would succeed.
    - `semantics_interval_ms`: how often the state machine version is raised, or a node upgraded.
    - `report_down_interval_ms`: how often leaders are reported as down, rightly or not. It cannot
      be combined with `lease`.
    - `hang_interval_ms`, `rollback_interval_ms`: how often a disk hangs, or gets an earlier state.
    - `append_bytes`, `chunk_bytes`: the size of one append message, and of one snapshot chunk.
    - `leader_trouble`: the share of new leaders that crash or lose their links immediately.
    - `cut_trouble`: the share of nodes that crash while they replace the end of their log.
    - `rolling_isolation`: each new leader soon loses its links, and the previous one gets its own
      back, as in figure 8 of the Raft paper.
    - `rival_changes`: a leader that has just lost its links removes a member. Its successor does
      the same, and then each of them is connected to one half of the nodes.
    - `deaf_transfer`: the share of leaders that receive nothing more after a leadership transfer.
    - `transfers_at_once`: whether transfers skip bringing their target up to date.
    - `drift`: the relative drift of the clocks.
    - `wire`: whether messages are encoded and decoded.
    - `power_cut`: all nodes crash at the end of the faults, and restart immediately.
    - `verify_ms_max`: how long it takes at most to verify a snapshot that was received.
    - `snapshot_entries`: a snapshot is taken, and the log compacted, after so many entries.
    """

    seed: int
    voters: int = 3
    spares: int = 0
    clients: int = 4
    keys: int = 3
    duration_ms: int = 2000
    tick_ms: int = 10
    heartbeat_ticks: int = 2
    loss: float = 0.0
    duplication: float = 0.0
    straggling: float = 0.0
    corruption: float = 0.0
    delay_ms_max: float = 2.0
    sync_ms_max: float = 2.0
    sync_stall: float = 0.0
    sync_failure: float = 0.0
    verify_ms_max: int = 0
    drift: float = 0.0
    leader_trouble: float = 0.0
    cut_trouble: float = 0.0
    rolling_isolation: bool = False
    rival_changes: bool = False
    deaf_transfer: float = 0.0
    crash_interval_ms: int = 0
    partition_interval_ms: int = 0
    pause_interval_ms: int = 0
    transfer_interval_ms: int = 0
    membership_interval_ms: int = 0
    campaign_interval_ms: int = 0
    semantics_interval_ms: int = 0
    clock_jump_interval_ms: int = 0
    snapshot_entries: int = 0
    append_bytes: int = 256
    chunk_bytes: int = 64
    lease: bool = False
    wire: bool = False
    power_cut: bool = False
    report_down_interval_ms: int = 0
    hang_interval_ms: int = 0
    rollback_interval_ms: int = 0
    transfers_at_once: bool = False

    @classmethod
    def draw(cls, seed: int) -> Self:
        """Derive random options from `seed`. About half of all seeds enable each kind of fault."""
        draw = _Draw(seed)
        lease = draw.whether("lease", 0.5)
        reports = not lease and draw.whether("report_down_interval_ms", 0.3)
        disks = draw.whether("disks", 0.35)
        return cls(
            seed=seed,
            voters=draw.choice("voters", 1, 2, 3, 3, 3, 4, 4, 5, 5),
            spares=draw.choice("spares", 0, 1, 2),
            clients=draw.choice("clients", 3, 4, 5, 6),
            keys=draw.choice("keys", 1, 2, 3),
            heartbeat_ticks=draw.choice("heartbeat_ticks", 1, 2, 3),
            loss=draw.sometimes("loss", 0.1),
            duplication=draw.sometimes("duplication", 0.1),
            straggling=draw.sometimes("straggling", 0.05),
            corruption=draw.sometimes("corruption", 0.02),
            delay_ms_max=draw.of("delay_ms_max").uniform(0.5, 5),
            sync_ms_max=draw.of("sync_ms_max").uniform(0.2, 10),
            sync_stall=draw.sometimes("sync_stall", 0.02),
            sync_failure=draw.sometimes("sync_failure", 0.005),
            verify_ms_max=draw.choice("verify_ms_max", 0, 5, 50, 500),
            drift=draw.sometimes("drift", 0.05),
            leader_trouble=draw.sometimes("leader_trouble", 0.8) if draw.speedup > 1 else 0.0,
            cut_trouble=float(draw.whether("cut_trouble", 0.5)),
            rolling_isolation=draw.whether("rolling_isolation", 0.15),
            rival_changes=draw.whether("rival_changes", 0.15),
            deaf_transfer=draw.sometimes("deaf_transfer", 1.0),
            crash_interval_ms=draw.interval("crash_interval_ms", 100, 800),
            partition_interval_ms=draw.interval("partition_interval_ms", 100, 800),
            pause_interval_ms=draw.interval("pause_interval_ms", 100, 800),
            transfer_interval_ms=draw.interval("transfer_interval_ms", 100, 800),
            membership_interval_ms=draw.interval("membership_interval_ms", 50, 400),
            campaign_interval_ms=draw.interval("campaign_interval_ms", 50, 400),
            semantics_interval_ms=draw.interval("semantics_interval_ms", 50, 400),
            clock_jump_interval_ms=draw.interval("clock_jump_interval_ms", 50, 400),
            snapshot_entries=draw.choice("snapshot_entries", 0, 3, 10, 30),
            append_bytes=draw.choice("append_bytes", 1, 256, 4096),
            chunk_bytes=draw.choice("chunk_bytes", 16, 64, 1024),
            lease=lease,
            wire=draw.whether("wire", 0.1),
            power_cut=draw.whether("power_cut", 0.3),
            report_down_interval_ms=draw.choice("report_down", 20, 100, 400) if reports else 0,
            hang_interval_ms=draw.choice("hang_interval_ms", 0, 300, 1000) if disks else 0,
            rollback_interval_ms=draw.choice("rollback_interval_ms", 0, 50, 200) if disks else 0,
            transfers_at_once=draw.whether("transfers_at_once", 0.15),
        )


class _Draw:
    """Draws each option from a random source of its own.

    So a new option, or another way to draw one, does not change the other options of a seed, and
    seeds that tests name keep most of their effect.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        # In some runs all faults come faster, since some bugs need several close together.
        self.speedup = 4 if self.whether("haste", 0.3) else 1

    def of(self, option: str) -> random.Random:
        return random.Random(f"{self._seed} {option}")  # noqa: S311 - seeded, not a secret

    def whether(self, option: str, share: float) -> bool:
        return self.of(option).random() < share

    def choice(self, option: str, *values: int) -> int:
        return self.of(option).choice(values)

    def sometimes(self, option: str, most: float) -> float:
        source = self.of(option)
        return source.random() * most if source.random() < 0.5 else 0.0

    def interval(self, option: str, shortest: int, longest: int) -> int:
        source = self.of(option)
        if source.random() < 0.5:
            return 0
        return source.randint(shortest // self.speedup, longest // self.speedup)
