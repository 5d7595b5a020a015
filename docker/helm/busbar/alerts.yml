# Prometheus alert rules for Busbar; docs/operating/MONITORING.md says what to do about each. One job is one cluster.
# critical: records can't be published or read, or soon can't. warning: the cluster works, with less to spare.
groups:
  - name: busbar-availability
    rules:
      - alert: BusbarNodeDown
        expr: max by (job, peer) (busbar_peer_up) == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} is down: no other node is in contact with it."
      - alert: BusbarScrapeFailing
        expr: up{job=~"busbar.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't be scraped."
      - alert: BusbarClusterDown
        expr: max by (job) (up{job=~"busbar.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} can be scraped."
      - alert: BusbarNoQuorum
        expr: max by (job) (busbar_catalog_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The catalog has no leader with a quorum."
      - alert: BusbarNodeNotReady
        expr: busbar_readiness_check{check!="draining"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails the readiness check {{ $labels.check }}."
      - alert: BusbarLeaderlessPartitions
        # The minimum, because a node that is cut off sees no leaders.
        expr: min by (job) (busbar_leaderless_partitions) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions have no leader."
      - alert: BusbarUnderReplicatedPartitions
        expr: sum by (job) (busbar_under_replicated_partitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions have a replica out of sync."
      - alert: BusbarUnavailableReplicas
        expr: busbar_unavailable_replicas > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} are not running."

  - name: busbar-storage
    rules:
      - alert: BusbarDiskFull
        expr: busbar_disk_free_bytes < busbar_disk_reserve_bytes
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, and the node refuses publishes."
      - alert: BusbarDiskFillingUp
        expr: predict_linear(busbar_disk_free_bytes[1h], 4 * 3600) < busbar_disk_reserve_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At this rate, the disk of {{ $labels.instance }} is full within four hours."
      - alert: BusbarStorageQuotaNearLimit
        expr: max by (job, policy, resource) (busbar_storage_quota_used / busbar_storage_quota_limit) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Policy {{ $labels.policy }} has {{ $value | humanizePercentage }} of its {{ $labels.resource }} in use."
      - alert: BusbarDiskNotRelieved
        expr: max by (job) (busbar_unrelieved_disks) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Healing can't relieve {{ $value }} of the disks that are over 80 % full."
      - alert: BusbarSlowDisk
        expr: histogram_quantile(0.99, rate(busbar_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 in 100 syncs on {{ $labels.instance }} takes over {{ $value | humanizeDuration }}."
      - alert: BusbarUnrepairedEntries
        expr: busbar_unrepaired_entries > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} entries on {{ $labels.instance }} are damaged, and no replica supplies a copy."
      - alert: BusbarConflictingHistories
        expr: busbar_conflicting_replicas > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions have another history on {{ $labels.instance }} and are not served."
      - alert: BusbarDamageRepaired
        expr: increase(busbar_repaired_entries_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged entries: check its disk."
      - alert: BusbarLogLinesDropped
        expr: increase(busbar_log_dropped_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped {{ $labels.kind }} lines of its log: check the reader of its stderr."

  - name: busbar-remote-storage
    rules:
      - alert: BusbarUploadsLagging
        expr: max by (job, topic) (busbar_remote_upload_lag_seconds > busbar_remote_upload_within_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The bucket is {{ $value | humanizeDuration }} behind {{ $labels.topic }}, and the disks fill."
      - alert: BusbarBackupLagging
        expr: >-
          max by (job, instance) (busbar_remote_backup_lag_seconds)
          > max by (job, instance) (busbar_remote_default_upload_within_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backup of the catalog or of groups by {{ $labels.instance }} is {{ $value | humanizeDuration }} behind."
      - alert: BusbarRemoteStorageFailing
        expr: sum by (job, task) (busbar_remote_failing_groups) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Remote storage's task {{ $labels.task }} keeps failing for {{ $value }} Raft groups."
      - alert: BusbarDamagedObjects
        expr: increase(busbar_remote_damaged_reads_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can't serve records, because an object in the bucket is damaged or missing."
      - alert: BusbarBucketLosesObjects
        expr: sum by (job) (increase(busbar_remote_lost_objects_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The bucket has lost objects. Something other than Busbar deletes or changes them."
      - alert: BusbarRecordsLostInBucket
        expr: sum by (job) (busbar_remote_lost_offsets) > 0
        labels: {severity: critical}
        annotations:
          summary: "The bucket has lost {{ $value }} offsets that no node has."
      - alert: BusbarOtherHistoryInBucket
        expr: max by (job) (busbar_remote_other_history) > 0
        labels: {severity: critical}
        annotations:
          summary: "Another history of this cluster has written to its bucket. Nothing is uploaded, and the disks fill."

  - name: busbar-certificates
    rules:
      - alert: BusbarCertificateExpiring
        expr: busbar_tls_certificate_expiry_time_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
      - alert: BusbarCertificateReloadFailing
        expr: busbar_tls_reload_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't load its certificate files, and uses the previous ones."
      - alert: BusbarJwtKeysFailing
        expr: busbar_jwt_key_sets_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't load an identity provider's keys for JWTs."

  - name: busbar-clients
    rules:
      - alert: BusbarPublishErrors
        expr: sum by (job, topic, reason) (rate(busbar_publish_errors_total{reason!="NOT_LEADER"}[1m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Publishes to {{ $labels.topic }} keep failing with {{ $labels.reason }}."
      - alert: BusbarGroupLagging
        # The lag metrics leave out the records that an open transaction holds back.
        expr: >-
          max by (job, group, topic) ((
            busbar_group_lag_seconds > 300
            or (busbar_group_behind_seconds > 300
              and busbar_group_unfinished_records - busbar_group_delayed_records > busbar_group_lag_records)
          ) unless busbar_queue_waiting_records)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}."
      - alert: BusbarQueueBacklogOld
        # A record that a worker holds, or that is in a backoff, may be old without anything being wrong.
        expr: >-
          max by (job, group, topic) (busbar_queue_oldest_record_age_seconds) > 300
          and max by (job, group, topic) (busbar_queue_waiting_records) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The oldest record of queue {{ $labels.group }} in {{ $labels.topic }} is {{ $value | humanizeDuration }} old."
      - alert: BusbarQueueDeadLettersFailing
        expr: max by (job, group, topic) (busbar_queue_dead_letters_failing) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} can't store the dead letters of {{ $labels.topic }}."
      - alert: BusbarGroupDeadLettersFailing
        expr: max by (job, group, topic) (busbar_group_dead_letters_failing) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} can't store the dead letters of {{ $labels.topic }}: their topic's batch limit is too low, or it is unavailable."
      - alert: BusbarQueueDropsRecords
        # The counter moves with the queue's coordinator, and continues there.
        expr: max by (job, group, topic) (increase(busbar_queue_dropped_records_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} drops records of {{ $labels.topic }}."
      - alert: BusbarGroupLosesRecords
        # The counter moves with the group's coordinator, and continues there.
        expr: max by (job, group, topic) (increase(busbar_group_removed_records_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Retention removes records of {{ $labels.topic }} that group {{ $labels.group }} has not finished."
      - alert: BusbarGroupExpiredUnfinished
        expr: sum by (job) (increase(busbar_expired_unfinished_groups_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A group has expired with unfinished records."
      - alert: BusbarSlowTransaction
        expr: max by (job, transactional_id) (busbar_transaction_age_seconds) > 120
        labels: {severity: warning}
        annotations:
          summary: "Transaction {{ $labels.transactional_id }} has held readers back for {{ $value | humanizeDuration }}."
      - alert: BusbarTableNearLimit
        expr: max by (job, table) (busbar_table_used / busbar_table_limit) > 0.75
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The table {{ $labels.table }} is at {{ $value | humanizePercentage }} of its limit."
      - alert: BusbarConnectionsNearLimit
        expr: busbar_connections / busbar_connections_limit > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its connections."
