# Prometheus alert rules for Kontiki. Scrape every member under the job name `kontiki`, or change
# the name in the rules. Runbook paths are relative to the manual.
groups:
  - name: kontiki
    rules:
      # Detects a crashed or frozen member. Replication lag does not, because it stays at zero in
      # an idle cluster.
      - alert: KontikiMemberDown
        expr: up{job="kontiki"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.instance }} is not responding to scrapes."
          runbook: troubleshooting/network.md

      # Also detects members that are partitioned or missing from the scrape configuration.
      # kontiki_peer_is_connected is unsuitable here: it stays at zero for a removed member.
      - alert: KontikiMemberUnreachable
        expr: etcd_network_active_peers{job="kontiki"} == 0 and on (job, instance) etcd_server_is_leader == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Leader {{ $labels.instance }} has no connection to member {{ $labels.Remote }}."
          runbook: troubleshooting/network.md

      - alert: KontikiMetricsAbsent
        expr: absent(up{job="kontiki"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no scrape targets for Kontiki."
          runbook: operations/monitoring.md

      - alert: KontikiNoLeader
        expr: etcd_server_has_leader{job="kontiki"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.instance }} has no leader and cannot accept writes."
          runbook: troubleshooting/disaster-recovery.md

      # Also detects what a scrape does not show, such as a broken link between two followers. The
      # range keeps the alert pending while the problem alternates with another.
      - alert: KontikiToleranceReduced
        expr: max by (job, member, problem) (max_over_time(kontiki_limiting_member[2m]) and on (job, instance) (kontiki_tolerated_failures < kontiki_tolerated_failures_max) and on (job, instance) etcd_server_is_leader == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The cluster tolerates fewer failures than it should: member {{ $labels.member }} has the problem {{ $labels.problem }}. Run `kontiki status --cluster`."
          runbook: operations/monitoring.md

      # Only the leader of a cluster with a witness reports such entries.
      - alert: KontikiSingleCopyWrites
        expr: kontiki_single_copy_entries > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} holds the only copy of committed writes. Restore the other data node."
          runbook: operations/two-sites.md

      # Also detects a slow data node while --require-two-copies rejects all writes.
      - alert: KontikiDegraded
        expr: kontiki_is_degraded == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Leader {{ $labels.instance }} needs the witness to commit, because a data node is down or slow."
          runbook: operations/two-sites.md

      # The quota is the size at which writes stop, because of the disk or --quota-backend-bytes.
      - alert: KontikiDiskHigh
        expr: etcd_mvcc_db_total_size_in_bytes{job="kontiki"} / etcd_server_quota_backend_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The store on {{ $labels.instance }} takes over 80% of the space that its disk or quota allows."
          runbook: troubleshooting/disk-full.md

      - alert: KontikiDiskFull
        expr: max by (job) (kontiki_alarms{alarm="NOSPACE"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "A member is out of disk space or memory. Run `kontiki alarm list` to identify it."
          runbook: troubleshooting/disk-full.md

      - alert: KontikiMemoryHigh
        expr: kontiki_memory_data_bytes / kontiki_memory_capacity_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data on {{ $labels.instance }} takes over 80% of its memory capacity."
          runbook: operations/memory.md

      - alert: KontikiClientMemoryHigh
        expr: >-
          kontiki_memory_used_bytes / kontiki_memory_capacity_bytes > 0.8
          unless kontiki_memory_data_bytes / kontiki_memory_capacity_bytes > 0.8
          or kontiki_client_memory_bytes / kontiki_client_memory_max_bytes > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon refuse clients for lack of memory. Reduce the load, or raise its limit."
          runbook: operations/memory.md

      - alert: KontikiMemoryShort
        expr: >-
          increase(kontiki_memory_shortages_total[5m]) + increase(kontiki_memory_evictions_total[5m]) > 0
          or kontiki_memory_is_exhausted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} delays, refuses or disconnects clients for lack of memory."
          runbook: operations/memory.md

      - alert: KontikiMemoryFull
        expr: kontiki_memory_is_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The memory of {{ $labels.instance }} is full. Delete keys and compact, or raise its limit."
          runbook: operations/memory.md

      - alert: KontikiMemberOutOfMemory
        expr: kontiki_memory_is_blocked == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped applying entries, because the data exceeds its memory limit."
          runbook: operations/memory.md

      # A witness raises no NOSPACE alarm. It has no disk reserve either, so its writes fail only
      # some time after the disk has filled up.
      - alert: KontikiWitnessDiskFull
        expr: max by (job, instance) ((kontiki_is_storage_full == 1 and on (job, instance) kontiki_is_witness == 1) or kontiki_witness_disk_free_bytes < 16 * 1024 * 1024)
        labels: {severity: critical}
        annotations:
          summary: "The witness {{ $labels.instance }} is out of disk space. Free space on its disk."
          runbook: troubleshooting/disk-full.md

      - alert: KontikiStoreCorrupt
        expr: max by (job) (kontiki_alarms{alarm="CORRUPT"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "A member's store is corrupt or has diverged. Run `kontiki alarm list` to identify it."
          runbook: troubleshooting/corruption.md

      - alert: KontikiLogCorrupt
        expr: kontiki_is_damaged == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The corrupt Raft log of {{ $labels.instance }} has not been repaired."
          runbook: troubleshooting/corruption.md

      - alert: KontikiDisputedPeer
        expr: kontiki_has_disputed_peer == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A peer of {{ $labels.instance }} has the same cluster ID but another history. Keep all data directories."
          runbook: troubleshooting/corruption.md

      - alert: KontikiSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of fsync latency on {{ $labels.instance }} exceeds 100 ms."
          runbook: troubleshooting/corruption.md

      - alert: KontikiFollowerLagging
        expr: kontiki_follower_lag_entries > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The follower with Raft ID {{ $labels.peer }} is more than 100,000 entries behind."
          runbook: troubleshooting/network.md

      - alert: KontikiCertificateExpiring
        expr: kontiki_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires within 14 days."
          runbook: operations/tls.md

      - alert: KontikiArchiveLagging
        expr: min by (job) (kontiki_archive_lag_seconds) > 120
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Recent writes cannot be restored from the archive. Check the log of the leader."
          runbook: operations/continuous-backup.md

      - alert: KontikiArchiveUnverified
        expr: min by (job) (kontiki_archive_verified_age_seconds) > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No recent point of the archive has been read back intact. Check the log of the leader."
          runbook: operations/continuous-backup.md

      - alert: KontikiArchiveDamaged
        expr: increase(kontiki_archive_damaged_objects_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The destination has lost or altered an object. `kontiki archive verify` shows what remains."
          runbook: operations/continuous-backup.md

      - alert: KontikiArchiveRetentionFailing
        expr: increase(kontiki_archive_retention_failures_total[30m]) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Expired objects cannot be deleted from the archive. Check the log of {{ $labels.instance }}."
          runbook: operations/continuous-backup.md

      - alert: KontikiArchiveInaccessible
        expr: kontiki_archive_lacks_access == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the archive, so uploads would stop if it became the leader."
          runbook: operations/continuous-backup.md

      - alert: KontikiArchiveClockDisputed
        expr: kontiki_archive_clock_is_disputed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The members' clocks disagree, so the archive cannot be restored by time."
          runbook: operations/continuous-backup.md

      - alert: KontikiArchiveGap
        expr: increase(kontiki_archive_gaps_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Revisions were compacted before they were archived. `kontiki archive list` shows the gap."
          runbook: operations/continuous-backup.md

      - alert: KontikiAuditLogFailing
        expr: increase(kontiki_audit_write_failures_total[10m]) + increase(kontiki_audit_lost_records_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log, and may be losing records."
          runbook: operations/audit-log.md
