# Alert rules for Prometheus (`rule_files`). They expect a job `vaylix` that scrapes /metrics of --http-bind,
# at least once a minute, which is the default.
groups:
  - name: vaylix
    rules:
      - alert: VaylixDown
        expr: up{job="vaylix"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
      - alert: VaylixNoLeader
        expr: vaylix_replication_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} has no leader: the quorum is lost, or the node is cut off"
      - alert: VaylixNotReady
        expr: vaylix_server_ready == 0 unless ignoring (node) vaylix_replication_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} serves no clients; HEALTH gives the reason"
      # The second term bridges the pauses that the report of a node has if the leaders alternate.
      - alert: VaylixWritesStalled
        expr: vaylix_replication_writes_stalled == 1 or avg_over_time(vaylix_replication_writes_stalled[5m]) > 0.3
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "writes keep timing out at {{ $labels.node }}; HEALTH gives the reason"
      - alert: VaylixDegraded
        expr: vaylix_server_problem_active > 0 and vaylix_server_ready == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} problems; HEALTH gives the reason"
      # Twelve rounds of the default --data-check-interval-seconds. A difference raises one of the two rules above.
      - alert: VaylixDataNotCompared
        expr: vaylix_replication_data_agreement_age_seconds > 2 * 3600
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "no majority has confirmed the data of {{ $labels.node }} for {{ $value | humanizeDuration }}"
      - alert: VaylixFrequentElections
        expr: delta(vaylix_replication_term[15m]) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has seen {{ $value | humanize }} elections in 15 minutes"
      - alert: VaylixErrorReplies
        expr: rate(vaylix_server_error_replies_total[5m]) > ignoring (code) group_left () 0.05 * rate(vaylix_server_request_count_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} answers over 5 % of its requests with {{ $labels.code }}"
      # For a nightly backup on any node. With several clusters in the job, group by a label of yours.
      - alert: VaylixBackupOld
        expr: min by (job) (vaylix_persistence_backup_age_seconds) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the newest backup is {{ $value | humanizeDuration }} old"
      # Each node uploads all writes, so one that keeps up is enough.
      - alert: VaylixBackupBehind
        expr: min by (job) (vaylix_backup_lag_seconds) > 120
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the continuous backup is {{ $value | humanizeDuration }} behind on all nodes; HEALTH gives the reason"
      # Retention moves the oldest time, too, but not into the window. Each node is compared with itself,
      # since it may have its own store. The second term covers nodes that return with other labels.
      - alert: VaylixBackupHistoryLost
        expr: max by (job) (vaylix_backup_oldest_restorable_timestamp_seconds > min_over_time(vaylix_backup_oldest_restorable_timestamp_seconds[6h]) + 600 or min by (job) (vaylix_backup_oldest_restorable_timestamp_seconds) > min by (job) (min_over_time(vaylix_backup_oldest_restorable_timestamp_seconds[6h])) + 600) > time() - 0.9 * min by (job) (min_over_time(vaylix_backup_window_seconds[6h]))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the continuous backup has lost the times before {{ $value | humanizeTimestamp }}; put its files back from the bucket's versions or a copy"
      # Remove this rule if your backups are copies, dumps that a client fetches, or those of a data engine.
      - alert: VaylixNoBackup
        expr: count by (job) (vaylix_server_ready) unless on (job) (vaylix_backup_lag_seconds or vaylix_persistence_backup_age_seconds)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "no node has a continuous backup or a dump; set --backup-url and --backup-key-file"
      - alert: VaylixDiskNearlyFull
        expr: vaylix_persistence_disk_used_percent > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} is {{ $value }} % full"
      - alert: VaylixQuotaNearlyFull
        expr: max by (job, keys) (vaylix_storage_quota_used_bytes / vaylix_storage_quota_limit_bytes) >= 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the keys {{ $labels.keys }} take {{ $value | humanizePercentage }} of their memory quota; remove some, or raise --memory-quotas"
      - alert: VaylixCertificateExpires
        expr: vaylix_server_tls_certificate_remaining_days < 14
        labels: { severity: warning }
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value }} days"
      - alert: VaylixSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(vaylix_persistence_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 sync latency is {{ $value }} s on {{ $labels.instance }}"
      - alert: VaylixBusy
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(vaylix_server_loop_delay_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 event loop delay is {{ $value }} s on {{ $labels.instance }}"
      - alert: VaylixVoterMissing
        expr: vaylix_replication_voter_missing == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the leader {{ $labels.instance }} misses the voter {{ $labels.follower }}; another failure may stop writes"
      # Silent while all voters are present, also where none may fail, as with the ack mode `all`.
      - alert: VaylixNextFailureStopsWrites
        expr: vaylix_replication_failure_tolerance == 0 and on (job, instance) vaylix_replication_voter_missing == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the cluster of {{ $labels.node }} can spare no further voter; SHOW CLUSTER names the missing ones"
      - alert: VaylixVotersCutApart
        expr: vaylix_replication_cut_links > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "followers of {{ $labels.node }} do not reach each other, so a failover may fail; SHOW CLUSTER names them"
      - alert: VaylixMaintenanceLeftOn
        expr: vaylix_server_maintenance == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has refused writes for 30 minutes: {{ $labels.scope }} maintenance is on"
      - alert: VaylixFollowerBehind
        expr: vaylix_replication_lag_entries > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.follower }} is {{ $value }} entries behind {{ $labels.instance }}"
      - alert: VaylixRefusedLogins
        expr: rate(vaylix_server_auth_failure_count_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} logins a second"
      - alert: VaylixRefusedConnections
        expr: increase(vaylix_server_connection_refused_count_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses clients at --max-connections; SHOW CLIENTS lists the holders"
      - alert: VaylixFewDescriptors
        expr: process_open_fds{job="vaylix"} / process_max_fds{job="vaylix"} > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses over 90 % of its file descriptors"
