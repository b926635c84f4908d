# Unit tests for the alert rules: promtool test rules packaging/prometheus/alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: one member dies in an idle cluster, and is later removed
    interval: 1m
    input_series:
      - {series: 'up{job="kontiki",instance="n1"}', values: 1x20}
      - {series: 'up{job="kontiki",instance="n3"}', values: 1x4 0x9 stale}
      - {series: 'etcd_server_has_leader{job="kontiki",instance="n1"}', values: 1x20}
      - {series: 'etcd_server_is_leader{job="kontiki",instance="n1"}', values: 1x20}
      - {series: 'etcd_server_is_leader{job="kontiki",instance="n2"}', values: 0x20}
      - {series: 'kontiki_follower_lag_entries{job="kontiki",instance="n1",peer="3"}', values: 0x20}
      - {series: 'etcd_network_active_peers{job="kontiki",instance="n1",Remote="c"}', values: 1x4 0x9 stale}
      - {series: 'etcd_network_active_peers{job="kontiki",instance="n2",Remote="c"}', values: 1x4 0x9 stale}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KontikiMemberDown",instance="n3"}', value: 1}
          - {labels: '{alertname="KontikiMemberUnreachable",instance="n1"}', value: 1}
      - expr: ALERTS
        eval_time: 17m
        exp_samples: []

  - name: in a cluster with the witness n3, the data node n2 restarts, and later falls behind
    interval: 1m
    input_series:
      - {series: 'up{job="kontiki",instance="n1"}', values: 1x30}
      - {series: 'etcd_server_is_leader{job="kontiki",instance="n1"}', values: 1x30}
      - {series: 'etcd_network_active_peers{job="kontiki",instance="n1",Remote="c"}', values: 1x30}
      # The leader withholds uncommitted entries from the witness, which therefore always lags.
      - {series: 'kontiki_follower_lag_entries{job="kontiki",instance="n1",peer="3"}', values: 5000x30}
      - {series: 'kontiki_is_degraded{job="kontiki",instance="n1"}', values: 0x11 1 0x1 1x4 0x10}
      - {series: 'kontiki_single_copy_entries{job="kontiki",instance="n1"}', values: 0x11 40 0x1 1+500x4 0x10}
      - {series: 'up{job="kontiki",instance="n3"}', values: 1x30}
      - {series: 'etcd_server_has_leader{job="kontiki",instance="n3"}', values: 1x30}
      - {series: 'kontiki_is_degraded{job="kontiki",instance="n3"}', values: 0x30}
      - {series: 'kontiki_single_copy_entries{job="kontiki",instance="n3"}', values: 0x30}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m])
        eval_time: 15m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="KontikiSingleCopyWrites",instance="n1"}', value: 1}
          - {labels: '{alertname="KontikiDegraded",instance="n1"}', value: 1}
      - expr: ALERTS
        eval_time: 20m
        exp_samples: []

  - name: n2 restarts, later cannot reach the witness, and then alternates between two problems
    interval: 1m
    input_series:
      - {series: 'up{job="kontiki",instance="n1"}', values: 1x30}
      - {series: 'etcd_server_is_leader{job="kontiki",instance="n1"}', values: 1x30}
      - {series: 'kontiki_tolerated_failures{job="kontiki",instance="n1",node="1"}', values: 1 1 0 1 1 1 0 0 0 0 1 1 1 1 0 0 0 0 1 1}
      - {series: 'kontiki_tolerated_failures_max{job="kontiki",instance="n1",node="1"}', values: 1x30}
      - {series: 'kontiki_limiting_member{job="kontiki",instance="n1",member="n2",problem="unreachable"}', values: _x2 1 stale}
      - {series: 'kontiki_limiting_member{job="kontiki",instance="n1",member="n2",problem="no_link"}', values: _x6 1x3 stale}
      - {series: 'kontiki_limiting_member{job="kontiki",instance="n1",member="n2",problem="log_behind"}', values: _x14 1 stale 1 stale}
      - {series: 'kontiki_limiting_member{job="kontiki",instance="n1",member="n2",problem="state_behind"}', values: _x15 1 stale 1 stale}
      # The witness reports the same link from its own side.
      - {series: 'etcd_server_is_leader{job="kontiki",instance="n3"}', values: 0x30}
      - {series: 'kontiki_tolerated_failures{job="kontiki",instance="n3",node="3"}', values: 1x5 0x3 1x20}
      - {series: 'kontiki_tolerated_failures_max{job="kontiki",instance="n3",node="3"}', values: 1x30}
      - {series: 'kontiki_limiting_member{job="kontiki",instance="n3",member="n2",problem="unreachable"}', values: _x6 1x3 stale}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[7m])
        eval_time: 7m
        exp_samples: []
      - expr: count by (alertname, member, problem) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KontikiToleranceReduced",member="n2",problem="no_link"}', value: 1}
      - expr: ALERTS
        eval_time: 11m
        exp_samples: []
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{}', value: 2}]

  - name: the disks of two witnesses fill up
    interval: 1m
    input_series:
      - {series: 'kontiki_is_witness{job="kontiki",instance="n1"}', values: 0x5}
      - {series: 'kontiki_is_storage_full{job="kontiki",instance="n1",node="1"}', values: 1x5}
      - {series: 'kontiki_is_witness{job="kontiki",instance="n3"}', values: 1x5}
      - {series: 'kontiki_is_storage_full{job="kontiki",instance="n3",node="3"}', values: 0 0 1x3}
      - {series: 'kontiki_witness_disk_free_bytes{job="kontiki",instance="n4"}', values: 1000000000 1000000000 0x3}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="KontikiWitnessDiskFull",instance="n3"}', value: 1}
          - {labels: '{alertname="KontikiWitnessDiskFull",instance="n4"}', value: 1}

  - name: the data outgrows the memory of a member
    interval: 1m
    input_series:
      - {series: 'kontiki_memory_capacity_bytes{job="kontiki",instance="n1"}', values: 100x12}
      - {series: 'kontiki_memory_data_bytes{job="kontiki",instance="n1"}', values: 70 85x8 105x2}
      - {series: 'kontiki_memory_is_full{job="kontiki",instance="n1"}', values: 0x9 1x2}
      - {series: 'kontiki_memory_is_blocked{job="kontiki",instance="n1"}', values: 0x9 1x2}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",alertname=~".*Memory.*"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KontikiMemoryHigh"}', value: 1}
      - expr: count(ALERTS{alertstate="firing",alertname=~".*Memory.*"})
        eval_time: 11m
        exp_samples: [{labels: '{}', value: 3}]

  - name: the store of n1 grows, and another program fills the disk of n2
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki",instance="n1"}', values: 79x2 85x9}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki",instance="n1"}', values: 100x12}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki",instance="n2"}', values: 40x12}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki",instance="n2"}', values: 100x2 45x9}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki",instance="n3"}', values: 79x12}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki",instance="n3"}', values: 100x12}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing",alertname="KontikiDiskHigh"}
        eval_time: 7m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertstate="firing",alertname="KontikiDiskHigh"})
        eval_time: 9m
        exp_samples:
          - {labels: '{instance="n1"}', value: 1}
          - {labels: '{instance="n2"}', value: 1}

  - name: clients outgrow the memory of a member
    interval: 1m
    input_series:
      - {series: 'kontiki_memory_capacity_bytes{job="kontiki",instance="n1"}', values: 100x12}
      - {series: 'kontiki_memory_data_bytes{job="kontiki",instance="n1"}', values: 40x12}
      - {series: 'kontiki_memory_used_bytes{job="kontiki",instance="n1"}', values: 70 85x8 105x2}
      - {series: 'kontiki_memory_shortages_total{job="kontiki",instance="n1"}', values: 0x9 7x2}
      - {series: 'kontiki_memory_evictions_total{job="kontiki",instance="n1"}', values: 0x12}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",alertname=~".*Memory.*"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KontikiClientMemoryHigh"}', value: 1}
      - expr: count(ALERTS{alertstate="firing",alertname="KontikiMemoryShort"})
        eval_time: 11m
        exp_samples: [{labels: '{}', value: 1}]

  - name: every other rule fires on its condition
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kontiki",instance="n1"}', values: 0x20}
      - {series: 'kontiki_alarms{job="kontiki",instance="n1",alarm="NOSPACE"}', values: 1x20}
      - {series: 'kontiki_alarms{job="kontiki",instance="n1",alarm="CORRUPT"}', values: 1x20}
      - {series: 'kontiki_has_disputed_peer{job="kontiki",instance="n1"}', values: 1x20}
      - {series: 'kontiki_is_damaged{job="kontiki",instance="n1"}', values: 1x20}
      - {series: 'kontiki_follower_lag_entries{job="kontiki",instance="n1",peer="3"}', values: 200000x20}
      - {series: 'kontiki_tls_certificate_expiry_timestamp_seconds{job="kontiki",instance="n1"}', values: 86400x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki",le="0.128"}', values: 0x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki",le="0.256"}', values: 0+10x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki",le="+Inf"}', values: 0+10x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KontikiMetricsAbsent"}', value: 1}
          - {labels: '{alertname="KontikiNoLeader"}', value: 1}
          - {labels: '{alertname="KontikiDiskFull"}', value: 1}
          - {labels: '{alertname="KontikiStoreCorrupt"}', value: 1}
          - {labels: '{alertname="KontikiLogCorrupt"}', value: 1}
          - {labels: '{alertname="KontikiDisputedPeer"}', value: 1}
          - {labels: '{alertname="KontikiSlowDisk"}', value: 1}
          - {labels: '{alertname="KontikiFollowerLagging"}', value: 1}
          - {labels: '{alertname="KontikiCertificateExpiring"}', value: 1}

  - name: the archive stalls and then has a gap, while the audit log loses records
    interval: 1m
    input_series:
      - {series: 'kontiki_archive_lag_seconds{job="kontiki",instance="n1"}', values: 2x9 60+60x10}
      - {series: 'kontiki_archive_lag_seconds{job="kontiki",instance="n2"}', values: 200+60x20}
      - {series: 'kontiki_archive_gaps_total{job="kontiki",instance="n1"}', values: 0x17 1x2}
      - {series: 'kontiki_audit_write_failures_total{job="kontiki",instance="n1"}', values: 0x20}
      - {series: 'kontiki_audit_lost_records_total{job="kontiki",instance="n1"}', values: 0x17 5x2}
    promql_expr_test:
      - expr: ALERTS{alertname=~"KontikiA.*"}
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname=~"KontikiA.*",alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{}', value: 3}]

  - name: uploads succeed, but the archive is unhealthy in every other way
    interval: 1m
    input_series:
      - {series: 'kontiki_archive_lag_seconds{job="kontiki",instance="n1"}', values: 2x90}
      - {series: 'kontiki_archive_verified_age_seconds{job="kontiki",instance="n1"}', values: 30x9 90+60x80}
      - {series: 'kontiki_archive_damaged_objects_total{job="kontiki",instance="n1"}', values: 0x69 1x20}
      - {series: 'kontiki_archive_retention_failures_total{job="kontiki",instance="n1"}', values: 0x9 1+1x80}
      - {series: 'kontiki_archive_lacks_access{job="kontiki",instance="n2"}', values: 0x9 1x80}
      - {series: 'kontiki_archive_clock_is_disputed{job="kontiki",instance="n1"}', values: 0x9 1x80}
    promql_expr_test:
      - expr: ALERTS{alertname=~"KontikiA.*"}
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname=~"KontikiA.*",alertstate="firing"})
        eval_time: 85m
        exp_samples: [{labels: '{}', value: 5}]
