"""States that the usual plans must reach. An action can run and still miss its purpose."""

from enum import StrEnum

from simulation.world.journal import journal


class State(StrEnum):
    SNAPSHOT_OVER_DATA = "snapshot installed over data"
    SNAPSHOT_BEGINS_MAINTENANCE = "installed snapshot begins maintenance"
    SNAPSHOT_ENDS_MAINTENANCE = "installed snapshot ends maintenance"
    SNAPSHOT_RAISES_VERSION = "installed snapshot raises the state machine version"
    SNAPSHOT_CHANGES_SECRET = "installed snapshot changes the cluster secret"
    SNAPSHOT_OVER_WAITING_WRITE = "former leader installs a snapshot while a write waits"
    SNAPSHOT_BEFORE_COMMIT = "snapshot taken while the log has an uncommitted entry"
    LEADER_AFTER_SNAPSHOT = "node leads after it has installed a snapshot"
    OUTCOME_RECOVERED = "outcome of a write recovered"
    OUTCOME_BEHIND_SNAPSHOT = "outcome asked for at a node that got the write in a snapshot"
    READ_AT_DEPOSED_LEADER = "read sent to a deposed leader"
    READ_AT_LAGGING_FOLLOWER = "read waits at a lagging follower"
    READ_BEHIND_EARLIER_READ = "read arrives while an earlier read index is delayed"
    OUTDATED_CANDIDATE = "candidate asks a voter whose log is longer"
    LOG_TRUNCATED = "uncommitted entries removed from a log"
    CRASH_IN_REMOVAL = "all members crash before the commit of a removal"
    POWER_CUT_AFTER_VOTE = "power cut right after a vote"
    POWER_CUT_IN_SYNC = "power cut during a sync of the log"
    SYNC_FAILED = "sync of the log fails"
    KILL_IN_FILE_OPERATION = "kill inside a file operation"
    IO_ERROR = "I/O error in a file operation"
    NO_SPACE = "write to a full volume"
    FAULT_IN_BACKFILL = "fault of the backup store during a backfill"
    LEADER_WITH_WRONG_CLOCK = "leader has a wrong clock"
    KEY_EXPIRED = "key read after its expiry"
    KEY_EVICTED = "key evicted from a cache"
    WRITE_DURING_RESTORE = "write acknowledged during a restore"
    HTTP_LOCK_CONTENDED = "lock of the HTTP port refused to a second session"
    LOCK_PASSES_SILENT_WAITERS = "lock taken although four waiters do not use their offer"
    LOCK_TAKEN_AFTER_EXPIRY = "lock taken by a waiter after its expiry"
    WATCH_AT_DEPOSED_LEADER = "watch waits at a deposed leader"
    WATCH_AT_LAGGING_FOLLOWER = "watch waits at a lagging follower"
    FOLLOWER_RESUMED = "new client goes on from a saved cursor"
    FOLLOWER_OUTLASTS_RESTORE = "mirror is right after a CLEAR or a restore"
    FOLLOWER_FALLS_BEHIND = "stream falls behind, since its connection is full"
    CHANGE_DURING_LISTING = "change arrives between the pages of a reset"
    RESET_AFTER_RESTART = "follower reset after a restart or an installed snapshot"
    RESET_AFTER_OVERFLOW = "follower reset since the history is too small"
    PUT_WITHOUT_VALUE = "put lacks a large value that was replaced"
    TRANSACTIONS_IN_FLIGHT_TOGETHER = "transactions of a client applied in one round trip"
    TRANSACTION_NOT_EXECUTED = "transaction not executed"
    TRANSACTION_OUTCOME_UNKNOWN = "transaction with an unknown outcome"
    HANDOVER_FOR_LOST_ENTRIES = "leader whose entries are lost is replaced"
    HANDOVER_FOR_STUTTER = "leader whose disk stutters is replaced"
    HANDOVER_JUDGED = "as many nodes serve after a handover as before"
    ELECTION_EXCUSED = "handover while a fault must cause no election"
    LEAD_MOVES_BY_PRIORITY = "follower gets the highest priority"
    STALL_REPORTED = "leader reports that writes are stalled"
    SPARE_LEADER_STOPPED = "leader stopped while one node may fail"
    SPARE_FOLLOWER_STOPPED = "follower stopped while one node may fail"
    BALANCER_LEFT = "follower that cannot dial its leader fails /trafficz"


# In this scenario.
reached = set()


def reach(state, *, when=True):
    if when and state not in reached:
        journal.note("reached", state)
        reached.add(state)
