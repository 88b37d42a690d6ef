"""HEALTH, INFO, METRICS, SHOW REPLICATION and SHOW CLUSTER of a standalone server."""

import re
import time
from collections import Counter

import pytest

from vaylix_protocol import Get, MetricsProm, Set
from vaylix_server.settings import Settings
from vaylix_server.status.uniform_settings import uniform_values

CLUSTER = """
node_id group_id role current_term leader_node_id leader_advertise_addr commit_index
last_applied_index quorum_size member_count sync_policy health
"""
REPLICATION = """
node_id group_id role advertise_addr leader_node_id leader_advertise_addr upstream
write_ack_mode current_term voted_for quorum_size paused health reason
local_last_applied_sequence commit_sequence retention_floor_sequence follower_phase
follower_lag_entries follower_lag_ms known_followers
"""
# Name, kind and unit.
METRICS = """
server.connection.accepted.count          counter connection
server.connection.active                  gauge   connection
server.connection.completed.count         counter connection
server.request.count                      counter request
server.auth.success.count                 counter authentication
server.auth.failure.count                 counter authentication
server.auth.locked.attempt.count          counter authentication
server.transaction.begin.count            counter transaction
server.transaction.commit.count           counter transaction
server.transaction.discard.count          counter transaction
server.transaction.timeout.count          counter transaction
server.connection.idle.disconnect.count   counter disconnect
persistence.snapshot.completed.count      counter snapshot
storage.expiration.sweep.count            counter sweep
storage.expired.key.removed.count         counter key
server.command.slow.count                 counter command
persistence.wal.entry.replayed.count      counter entry
server.read.fastpath.hit.count            counter request
server.read.fastpath.fallback.count       counter request
server.ha.write.batch.count               counter batch
server.ha.write.coordinated.count         counter request
server.ha.write.batch.max.size            gauge   request
server.read.index.lag                     gauge   entry
"""
# Name, and the pattern of its value on a new server; a second one is for mTLS.
INFO = r"""
health.status                               ready
persistence.last_recovery_duration_ms       \d+
persistence.last_snapshot_at_ms             none
persistence.last_snapshot_duration_ms       none
persistence.oldest_retained_sequence        1
persistence.wal_segment_count               1
persistence.wal_size_bytes                  \d+
persistence.wal_sync_policy                 sync
replication.client.append.failure.count     0
replication.client.append.latency.avg.ms    0
replication.client.connection.opened.count  0
replication.client.heartbeat.failure.count  0
replication.client.reconnect.count          0
replication.commit_sequence                 \d+
replication.group_id                        default
replication.health                          ready
replication.leader_node_id                  none
replication.node_id                         [0-9a-f]{32}
replication.paused                          false
replication.reason                          none
replication.retention_floor_sequence        none
replication.role                            standalone
replication.upstream                        none
replication.write_ack_mode                  majority
runtime.audit_keys                          .{0}
runtime.auth_failure_limit                  5
runtime.auth_failure_window_seconds         300
runtime.auth_lockout_seconds                900
runtime.backup_dir                          .*/data/backups
runtime.expiration_sweep_interval_seconds   disabled
runtime.idle_timeout_seconds                disabled
runtime.locked_auth_records                 0
runtime.maintenance_mode                    false
runtime.max_key_bytes                       1024
runtime.max_keys_per_batch                  256
runtime.max_request_payload_bytes           1048576
runtime.max_transaction_queue_len           128
runtime.max_value_bytes                     262144
runtime.request_burst                       disabled
runtime.requests_per_second                 disabled
runtime.slow_command_threshold_ms           100
runtime.snapshot_interval_seconds           disabled
runtime.transaction_max_seconds             30
runtime.wal_retain_segments                 128
runtime.wal_segment_size_bytes              67108864
security.administrator                      vaylix
security.auth_mode                          password
security.auth_required                      true
security.cert_days_remaining                none \d+
security.cert_not_after_ms                  none \d+
security.insecure_auth_disabled             false
security.insecure_default_credentials       true
security.last_tls_reload_failure_at_ms      none
security.last_tls_reload_success_at_ms      none
security.mtls_enabled                       false true
security.rbac_enabled                       true
security.storage_encryption                 enabled
security.storage_key_id                     [0-9a-f]{32}
security.tls_enabled                        false true
security.tls_mode                           plaintext tls
server.git_sha                              unknown
server.mode                                 single-node
server.native_module                        on|off
server.version                              \d+\.\d+\.\d+
storage.engine_version                      4
storage.key_count                           0
storage.last_applied_sequence               \d+
transport.compression                       zstd
transport.compression_mode                  zstd
transport.compression_threshold_bytes       1024
transport.max_decompressed_frame_len        8388608
transport.max_frame_len                     8388608
transport.protocol_magic                    VTP2
transport.protocol_version                  2
usage.disk_free_bytes                       \d+|none
usage.disk_total_bytes                      \d+|none
usage.error_replies                         \d+
usage.keyspace_hits                         \d+|none
usage.keyspace_misses                       \d+|none
usage.latency_us                            none|[\w:,]+
usage.memory_bytes                          \d+
usage.memory_limit_bytes                    \d+|none
usage.uptime_seconds                        \d+
"""
UNIFORM = uniform_values(Settings(), b"")
# Requests, and what they add to counters other than those of connections and requests.
COUNTED = {
    "auth vaylix wrong; auth vaylix vaylix": {"auth.failure": 1, "auth.success": 1},
    "multi; multi; discard; discard": {"transaction.begin": 1, "transaction.discard": 1},
    "get k; mget k l; exists k; ttl k": {"read.fastpath.hit": 4},
    "multi; set counted x; exec": {
        "transaction.begin": 1,
        "transaction.commit": 1,
        "ha.write.batch": 1,
        "ha.write.coordinated": 1,
    },
    "multi; set counted x; incr counted; exec": {
        "transaction.begin": 1,
        "ha.write.batch": 1,
        "ha.write.coordinated": 1,
    },
}


def rows(table):
    return [row.split() for row in table.strip().splitlines()]


def test_health_has_its_fields_in_order_and_new_ones_behind(admin):
    health = admin.entries("health")
    assert list(health)[:5] == ["status", "ready", "reason", "role", "maintenance_mode"]
    assert list(health)[5:] == ["extensions", "run_id", "max_request_payload_bytes"]
    assert [*health.values()][:5] == ["ready", "true", "none", "standalone", "false"]
    assert health["extensions"].startswith(
        "maintenance_on_for,show_locks,unlock_user,show_clients,close_client,"
        "show_audit,show_backups,read,read_prefix,wait,atomic,add,recover,"
        "cluster_maintenance_on,cluster_maintenance_off,dump_download,dump_upload,recover_after,"
        "set_typed,show_slow,scan_sizes"
    )


@pytest.mark.medium
def test_info_has_all_fields_sorted_and_follows_the_data(start):
    node = start()
    expected = {name: values[-1 if node.tls else 0] for name, *values in rows(INFO)}
    with node.login() as admin:
        expected |= {f"metrics.{name}": r"\d+" for name in admin.entries("metrics")}
        expected = {f"runtime.{name}": ".+" for name in UNIFORM} | expected
        info = admin.entries("info")
        assert list(info) == sorted(expected)
        assert [pair for pair in info.items() if not re.fullmatch(expected[pair[0]], pair[1])] == []
        assert admin.say("mset a 1 b 2") == admin.say("set c 3 ex 0") == admin.say("save") == "OK"
        later = admin.entries("info")
    assert later["storage.key_count"] == "2"
    for name in ("storage.last_applied_sequence", "replication.commit_sequence"):
        assert int(later[name]) == int(info[name]) + 2
    assert abs(int(later["persistence.last_snapshot_at_ms"]) / 1000 - time.time()) < 60
    assert later["persistence.last_snapshot_duration_ms"].isdecimal()
    assert later["metrics.vaylix.persistence.snapshot.completed.count"] == "1"
    assert later["metrics.vaylix.server.ha.write.batch.max.size"] == "1"
    assert later["metrics.vaylix.server.read.index.lag"] == "0"


def test_info_of_a_server_without_authentication(open_node):
    with open_node.connect() as client:
        info = client.entries("info")
    names = ("auth_mode", "auth_required", "insecure_auth_disabled", "rbac_enabled")
    assert [info[f"security.{name}"] for name in names] == ["disabled", "false", "true", "false"]
    assert (info["runtime.requests_per_second"], info["runtime.request_burst"]) == ("1", "50")


def test_metrics_come_in_their_order_as_entries_and_as_text(admin):
    metrics = admin.entries("metrics")
    assert list(metrics)[:23] == [f"vaylix.{name}" for name, _, _ in rows(METRICS)]
    assert all(value.isdecimal() for value in metrics.values())
    pattern = ""
    for dotted, kind, unit in rows(METRICS):
        name = f"vaylix.{dotted}".replace(".", "_")
        pattern += rf"# HELP {name} \S.*\. Unit: \{{{unit}\}}\.\n# TYPE {name} {kind}\n{name} \d+\n"
    text = admin.ask(MetricsProm()).data.decode()
    assert re.match(pattern, text)
    assert text.count("\n") == 3 * len(metrics)


def counters(admin):
    found = re.findall(r"vaylix\.server\.(?!connection)(\S+)\.count=(\d+)", admin.say("metrics"))
    return Counter({name: int(value) for name, value in found})


def test_counters_count(admin):
    for lines, expected in COUNTED.items():
        before = counters(admin)
        replies = [admin.say(line) for line in lines.split("; ")]
        assert counters(admin) - before == {"request": len(replies) + 1, **expected}, lines
    before = counters(admin)
    admin.ask_all([Set(b"counted", b"x"), Get(b"counted")])
    assert (counters(admin) - before)["read.fastpath.fallback"] == 1


def test_a_standalone_server_shows_an_empty_cluster(admin):
    cluster = admin.entries("show cluster")
    replication = admin.entries("show replication")
    assert list(cluster) == CLUSTER.split()
    assert list(replication) == REPLICATION.split()
    assert (cluster["role"], cluster["quorum_size"], cluster["health"]) == (
        "standalone",
        "1",
        "ready",
    )
    assert cluster["sync_policy"] == replication["write_ack_mode"] == "majority"
    assert cluster["commit_index"] == replication["commit_sequence"]
    assert replication["known_followers"] == cluster["member_count"] == "0"
    assert admin.say("promote follower") == "SRV-038"
