# For `promtool test rules`; test_monitoring.py runs it.
rule_files: [../../deploy/monitoring/alerts.yaml]
tests:
  - name: a lost quorum is one alert, and an election is none
    interval: 1m
    input_series:
      - { series: 'vaylix_replication_has_leader{instance="x", node="a"}', values: 1 0 1 0 0 }
      - { series: 'vaylix_server_ready{instance="x"}', values: 1 0 1 0 0 }
      - { series: 'vaylix_server_problem_active{instance="x"}', values: 0 1 0 1 1 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="VaylixNoLeader"}', value: 1 }]

  - name: a standalone server, which has no leader, alerts when it is degraded or not ready
    interval: 1m
    input_series:
      - { series: 'vaylix_server_ready{instance="x"}', values: 1 1 0 0 }
      - { series: 'vaylix_server_problem_active{instance="x"}', values: 1 1 1 1 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{alertname="VaylixDegraded"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="VaylixNotReady"}', value: 1 }]

  - name: a node that has diverged alerts, and so does one whose data are not compared
    interval: 1m
    input_series:
      - { series: 'vaylix_server_ready{instance="x"}', values: 0x10 }
      - { series: 'vaylix_replication_has_leader{instance="x", node="a"}', values: 1x10 }
      - { series: 'vaylix_replication_data_agreement_age_seconds{instance="y", node="b"}', values: 7000+60x10 }
      - { series: 'vaylix_replication_data_agreement_age_seconds{instance="z", node="c"}', values: 1200+60x10 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="VaylixNotReady", instance="x"}', value: 1 }
          - { labels: '{alertname="VaylixDataNotCompared", instance="y"}', value: 1 }

  - name: the newest backup of any node counts
    interval: 1m
    input_series:
      - { series: 'vaylix_persistence_backup_age_seconds{job="vaylix", instance="x"}', values: 900000+60x30 }
      - { series: 'vaylix_persistence_backup_age_seconds{job="vaylix", instance="y"}', values: 93000+60x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="VaylixBackupOld"}', value: 1 }]

  - name: a continuous backup alerts when it is behind on all nodes
    interval: 1m
    input_series:
      - { series: 'vaylix_backup_lag_seconds{job="one", instance="x"}', values: 30+60x10 }
      - { series: 'vaylix_backup_lag_seconds{job="one", instance="y"}', values: 30x10 }
      - { series: 'vaylix_backup_lag_seconds{job="all", instance="x"}', values: 900+60x10 }
      - { series: 'vaylix_backup_lag_seconds{job="all", instance="y"}', values: 30+60x10 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="VaylixBackupBehind", job="all"}', value: 1 }]

  - name: a backup alerts when its oldest time moves into the window
    interval: 1m
    input_series:
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="young", instance="x"}', values: 0x30 }
      - { series: 'vaylix_backup_window_seconds{job="young", instance="x"}', values: 604800x30 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="pruned", instance="x"}', values: -691200x19 -604800x10 }
      - { series: 'vaylix_backup_window_seconds{job="pruned", instance="x"}', values: 604800x30 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="emptied", instance="x"}', values: -691200x19 1200x10 }
      - { series: 'vaylix_backup_window_seconds{job="emptied", instance="x"}', values: 604800x30 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="longer-window", instance="x"}', values: -172800x9 -86400x20 }
      - { series: 'vaylix_backup_window_seconds{job="longer-window", instance="x"}', values: 86400x19 604800x10 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="own-stores", instance="x"}', values: -691200x30 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="own-stores", instance="y"}', values: _x19 1200x10 }
      - { series: 'vaylix_backup_window_seconds{job="own-stores", instance="x"}', values: 604800x30 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="emptied", instance="cut-off"}', values: -691200x30 }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="restarted", instance="x"}', values: 0x4 stale }
      - { series: 'vaylix_backup_oldest_restorable_timestamp_seconds{job="restarted", instance="y"}', values: _x20 1200x10 }
      - { series: 'vaylix_backup_window_seconds{job="restarted", instance="x"}', values: 604800x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 19m, exp_samples: [] }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="VaylixBackupHistoryLost", job="emptied"}', value: 1 }
          - { labels: '{alertname="VaylixBackupHistoryLost", job="restarted"}', value: 1 }

  - name: a cluster without any backup alerts once
    interval: 1m
    input_series:
      - { series: 'vaylix_server_ready{job="none", instance="x"}', values: 1x70 }
      - { series: 'vaylix_server_ready{job="none", instance="y"}', values: 1x70 }
      - { series: 'vaylix_server_ready{job="dump", instance="x"}', values: 1x70 }
      - { series: 'vaylix_server_ready{job="dump", instance="y"}', values: 1x70 }
      - { series: 'vaylix_persistence_backup_age_seconds{job="dump", instance="y"}', values: 0+60x70 }
      - { series: 'vaylix_server_ready{job="continuous", instance="x"}', values: 1x70 }
      - { series: 'vaylix_backup_lag_seconds{job="continuous", instance="x"}', values: 0x70 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 59m, exp_samples: [] }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{alertname="VaylixNoBackup", job="none"}', value: 1 }]

  - name: a term that keeps rising and a tenth of failed requests alert
    interval: 1m
    input_series:
      - { series: 'vaylix_replication_term{instance="x", node="a"}', values: 1+1x20 }
      - { series: 'vaylix_replication_term{instance="y", node="b"}', values: 1x10 3x10 }
      - { series: 'vaylix_server_request_count_total{instance="x"}', values: 0+6000x20 }
      - { series: 'vaylix_server_error_replies_total{instance="x", code="SRV-013"}', values: 0+600x20 }
      - { series: 'vaylix_server_request_count_total{instance="y"}', values: 0+60000x20 }
      - { series: 'vaylix_server_error_replies_total{instance="y", code="SRV-013"}', values: 0+600x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="VaylixErrorReplies", instance="x"}', value: 1 }
          - { labels: '{alertname="VaylixFrequentElections", instance="x"}', value: 1 }

  - name: a recent refusal of a connection alerts, and an old one does not
    interval: 1m
    input_series:
      - { series: 'vaylix_server_connection_refused_count_total{instance="x"}', values: 0x8 1x1 }
      - { series: 'vaylix_server_connection_refused_count_total{instance="y"}', values: 0 9x9 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="VaylixRefusedConnections", instance="x"}', value: 1 }]

  - name: a long maintenance alerts, and a short one does not
    interval: 1m
    input_series:
      - { series: 'vaylix_server_maintenance{instance="x", scope="cluster"}', values: 1x40 }
      - { series: 'vaylix_server_maintenance{instance="y", scope="node"}', values: 0x20 1x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="VaylixMaintenanceLeftOn", instance="x"}', value: 1 }]

  - name: the loss of the last spare voter alerts
    interval: 1m
    input_series:
      - { series: 'vaylix_replication_failure_tolerance{instance="three", node="a"}', values: 0x2 }
      - { series: 'vaylix_replication_voter_missing{instance="three", follower="b"}', values: 1x2 }
      - { series: 'vaylix_replication_failure_tolerance{instance="five", node="a"}', values: 1x2 }
      - { series: 'vaylix_replication_voter_missing{instance="five", follower="b"}', values: 1x2 }
      - { series: 'vaylix_replication_failure_tolerance{instance="two", node="a"}', values: 0x2 }
      - { series: 'vaylix_replication_voter_missing{instance="two", follower="b"}', values: 0x2 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing", alertname="VaylixNextFailureStopsWrites"})
        eval_time: 2m
        exp_samples: [{ labels: '{instance="three"}', value: 1 }]

  - name: writes that keep timing out, and followers that are cut apart, alert
    interval: 1m
    input_series:
      - { series: 'vaylix_replication_writes_stalled{instance="x", node="a"}', values: 1x2 }
      - { series: 'vaylix_replication_writes_stalled{instance="y", node="b"}', values: 0 0 1 }
      - { series: 'vaylix_replication_cut_links{instance="y", node="b"}', values: 1x2 }
      - { series: 'vaylix_replication_cut_links{instance="z", node="c"}', values: 0x2 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="VaylixWritesStalled", instance="x"}', value: 1 }
          - { labels: '{alertname="VaylixVotersCutApart", instance="y"}', value: 1 }

  - name: a prefix alerts from 90 % of its quota, once for all nodes
    interval: 1m
    input_series:
      - { series: 'vaylix_storage_quota_used_bytes{job="vaylix", instance="x", keys="a/*"}', values: 89 89 90 90 }
      - { series: 'vaylix_storage_quota_used_bytes{job="vaylix", instance="y", keys="a/*"}', values: 89 89 90 90 }
      - { series: 'vaylix_storage_quota_used_bytes{job="vaylix", instance="x", keys="b/*"}', values: 500x3 }
      - { series: 'vaylix_storage_quota_limit_bytes{job="vaylix", instance="x", keys="a/*"}', values: 100x3 }
      - { series: 'vaylix_storage_quota_limit_bytes{job="vaylix", instance="y", keys="a/*"}', values: 100x3 }
      - { series: 'vaylix_storage_quota_limit_bytes{job="vaylix", instance="x", keys="b/*"}', values: 1000x3 }
    alert_rule_test:
      - { alertname: VaylixQuotaNearlyFull, eval_time: 2m, exp_alerts: [] }
      - alertname: VaylixQuotaNearlyFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: vaylix, keys: a/* }
            exp_annotations:
              summary: the keys a/* take 90% of their memory quota; remove some, or raise --memory-quotas
