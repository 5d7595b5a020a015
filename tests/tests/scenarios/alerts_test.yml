# For `promtool test rules`: the alerts about tables, queues, remote storage and healing.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'busbar_storage_quota_used{job="b", policy="team-a", resource="bytes"}', values: 900x20}
      - {series: 'busbar_storage_quota_limit{job="b", policy="team-a", resource="bytes"}', values: 1000x20}
      - {series: 'busbar_storage_quota_used{job="b", policy="team-a", resource="topics"}', values: 7x20}
    alert_rule_test:
      - eval_time: 5m
        alertname: BusbarStorageQuotaNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: b, policy: team-a, resource: bytes}
            exp_annotations: {summary: "Policy team-a has 90% of its bytes in use."}
  - interval: 1m
    input_series:
      - {series: 'busbar_table_used{job="b", table="groups", shard="0"}', values: 40000x20}
      - {series: 'busbar_table_limit{job="b", table="groups", shard="0"}', values: 50000x20}
      - {series: 'busbar_table_used{job="b", table="groups", shard="1"}', values: 10x20}
      - {series: 'busbar_table_limit{job="b", table="groups", shard="1"}', values: 50000x20}
      - {series: 'busbar_table_used{job="b", table="topics", shard="catalog"}', values: 7000x20}
      - {series: 'busbar_table_limit{job="b", table="topics", shard="catalog"}', values: 10000x20}
    alert_rule_test:
      - eval_time: 15m
        alertname: BusbarTableNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: b, table: groups}
            exp_annotations: {summary: "The table groups is at 80% of its limit."}
  - interval: 1m
    input_series:
      - {series: 'busbar_expired_unfinished_groups_total{job="b", instance="1"}', values: 0x10 1x10}
      - {series: 'busbar_expired_unfinished_groups_total{job="quiet", instance="1"}', values: 3x21}
    alert_rule_test:
      - eval_time: 15m
        alertname: BusbarGroupExpiredUnfinished
        exp_alerts:
          - exp_labels: {severity: warning, job: b}
            exp_annotations: {summary: "A group has expired with unfinished records."}
  - interval: 1m
    input_series:
      - {series: 'busbar_group_removed_records_total{job="b", group="stopped", topic="t"}', values: 0x12 20x8}
      - {series: 'busbar_group_removed_records_total{job="b", group="recovered", topic="t"}', values: 9x20}
    alert_rule_test:
      - eval_time: 15m
        alertname: BusbarGroupLosesRecords
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: stopped, topic: t}
            exp_annotations: {summary: "Retention removes records of t that group stopped has not finished."}
  - interval: 1m
    input_series:
      - {series: 'busbar_queue_dead_letters_failing{job="b", group="stuck", topic="t"}', values: 1x20}
      - {series: 'busbar_group_dead_letters_failing{job="b", group="large", topic="t"}', values: 1x20}
      - {series: 'busbar_queue_oldest_record_age_seconds{job="b", group="stuck", topic="t"}', values: 600x20}
      - {series: 'busbar_queue_waiting_records{job="b", group="stuck", topic="t"}', values: 7x20}
      - {series: 'busbar_group_lag_seconds{job="b", group="stuck", topic="t"}', values: 600x20}
      - {series: 'busbar_queue_dropped_records_total{job="b", group="stuck", topic="t"}', values: 0x12 5x8}
      # It dropped records long ago, and its coordinator has moved since.
      - {series: 'busbar_queue_dropped_records_total{job="b", instance="1", group="old", topic="t"}', values: 9x10 stale}
      - {series: 'busbar_queue_dropped_records_total{job="b", instance="2", group="old", topic="t"}', values: _x11 9x9}
      # Its old records are not due yet, and its dead letters failed only briefly.
      - {series: 'busbar_queue_dead_letters_failing{job="b", group="scheduled", topic="t"}', values: 0x13 1 1 0x5}
      - {series: 'busbar_queue_oldest_record_age_seconds{job="b", group="scheduled", topic="t"}', values: 600x20}
      - {series: 'busbar_queue_waiting_records{job="b", group="scheduled", topic="t"}', values: 0x20}
      - {series: 'busbar_group_lag_seconds{job="b", group="scheduled", topic="t"}', values: 600x20}
      - {series: 'busbar_group_lag_seconds{job="b", group="no-queue", topic="t"}', values: 600x20}
      # Records wait behind an open transaction.
      - {series: 'busbar_group_lag_seconds{job="b", group="held", topic="t"}', values: 0x20}
      - {series: 'busbar_group_lag_records{job="b", group="held", topic="t"}', values: 0x20}
      - {series: 'busbar_group_unfinished_records{job="b", group="held", topic="t"}', values: 5x20}
      - {series: 'busbar_group_delayed_records{job="b", group="held", topic="t"}', values: 0x20}
      - {series: 'busbar_group_behind_seconds{job="b", group="held", topic="t"}', values: 900x20}
      # A group keeps up with records that have old timestamps, and two more are not due.
      - {series: 'busbar_group_lag_seconds{job="b", group="backfill", topic="t"}', values: 0x20}
      - {series: 'busbar_group_lag_records{job="b", group="backfill", topic="t"}', values: 5x20}
      - {series: 'busbar_group_unfinished_records{job="b", group="backfill", topic="t"}', values: 7x20}
      - {series: 'busbar_group_delayed_records{job="b", group="backfill", topic="t"}', values: 2x20}
      - {series: 'busbar_group_behind_seconds{job="b", group="backfill", topic="t"}', values: 900x20}
    alert_rule_test:
      - eval_time: 15m
        alertname: BusbarQueueDeadLettersFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: stuck, topic: t}
            exp_annotations: {summary: "Queue stuck can't store the dead letters of t."}
      - eval_time: 15m
        alertname: BusbarGroupDeadLettersFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: large, topic: t}
            exp_annotations:
              summary: "Group large can't store the dead letters of t: their topic's batch limit is too low, or it is unavailable."
      - eval_time: 15m
        alertname: BusbarQueueDropsRecords
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: stuck, topic: t}
            exp_annotations: {summary: "Queue stuck drops records of t."}
      - eval_time: 15m
        alertname: BusbarQueueBacklogOld
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: stuck, topic: t}
            exp_annotations: {summary: "The oldest record of queue stuck in t is 10m 0s old."}
      - eval_time: 15m
        alertname: BusbarGroupLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: no-queue, topic: t}
            exp_annotations: {summary: "Group no-queue is 10m 0s behind in t."}
          - exp_labels: {severity: warning, job: b, group: held, topic: t}
            exp_annotations: {summary: "Group held is 15m 0s behind in t."}
  - interval: 1m
    input_series:
      - {series: 'busbar_remote_upload_lag_seconds{job="b", instance="n1", topic="stuck"}', values: 0+60x20}
      - {series: 'busbar_remote_upload_within_seconds{job="b", instance="n1", topic="stuck"}', values: 60x20}
      # It waits as long, within its own bound.
      - {series: 'busbar_remote_upload_lag_seconds{job="b", instance="n1", topic="hourly"}', values: 0+60x20}
      - {series: 'busbar_remote_upload_within_seconds{job="b", instance="n1", topic="hourly"}', values: 3600x20}
      - {series: 'busbar_remote_backup_lag_seconds{job="b", instance="n1"}', values: 0+60x20}
      - {series: 'busbar_remote_backup_lag_seconds{job="b", instance="n2"}', values: 50x20}
      - {series: 'busbar_remote_default_upload_within_seconds{job="b", instance="n1"}', values: 60x20}
      - {series: 'busbar_remote_default_upload_within_seconds{job="b", instance="n2"}', values: 60x20}
      - {series: 'busbar_remote_failing_groups{job="b", instance="n1", task="upload"}', values: 2x20}
      - {series: 'busbar_remote_failing_groups{job="b", instance="n2", task="upload"}', values: 1x20}
      - {series: 'busbar_remote_failing_groups{job="b", instance="n1", task="sweep"}', values: 0x13 1 1 0x5}
      - {series: 'busbar_remote_damaged_reads_total{job="b", instance="n1"}', values: 0x10 1x10}
      - {series: 'busbar_remote_damaged_reads_total{job="b", instance="n2"}', values: 4x20}
      - {series: 'busbar_remote_lost_objects_total{job="b", instance="n1"}', values: 0x10 3x10}
      - {series: 'busbar_remote_lost_offsets{job="b", instance="n1"}', values: 0x10 70x10}
      - {series: 'busbar_remote_other_history{job="b", instance="n1"}', values: 0x10 1x10}
      - {series: 'busbar_remote_other_history{job="b", instance="n2"}', values: 0x10 1x10}
    alert_rule_test:
      - eval_time: 15m
        alertname: BusbarBucketLosesObjects
        exp_alerts:
          - exp_labels: {severity: warning, job: b}
            exp_annotations: {summary: "The bucket has lost objects. Something other than Busbar deletes or changes them."}
      - eval_time: 15m
        alertname: BusbarRecordsLostInBucket
        exp_alerts:
          - exp_labels: {severity: critical, job: b}
            exp_annotations: {summary: "The bucket has lost 70 offsets that no node has."}
      - eval_time: 15m
        alertname: BusbarOtherHistoryInBucket
        exp_alerts:
          - exp_labels: {severity: critical, job: b}
            exp_annotations:
              summary: "Another history of this cluster has written to its bucket. Nothing is uploaded, and the disks fill."
      - eval_time: 15m
        alertname: BusbarUploadsLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: b, topic: stuck}
            exp_annotations: {summary: "The bucket is 15m 0s behind stuck, and the disks fill."}
      - eval_time: 15m
        alertname: BusbarBackupLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: b, instance: n1}
            exp_annotations: {summary: "The backup of the catalog or of groups by n1 is 15m 0s behind."}
      - eval_time: 15m
        alertname: BusbarRemoteStorageFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: b, task: upload}
            exp_annotations: {summary: "Remote storage's task upload keeps failing for 3 Raft groups."}
      - eval_time: 15m
        alertname: BusbarDamagedObjects
        exp_alerts:
          - exp_labels: {severity: critical, job: b, instance: n1}
            exp_annotations: {summary: "n1 can't serve records, because an object in the bucket is damaged or missing."}
  - interval: 1m
    input_series:
      - {series: 'busbar_unrelieved_disks{job="b", instance="n1"}', values: 2x20}
      - {series: 'busbar_unrelieved_disks{job="b", instance="n2"}', values: 2x20}
      - {series: 'busbar_unrelieved_disks{job="brief", instance="n1"}', values: 0x14 1x5}
    alert_rule_test:
      - eval_time: 18m
        alertname: BusbarDiskNotRelieved
        exp_alerts:
          - exp_labels: {severity: warning, job: b}
            exp_annotations: {summary: "Healing can't relieve 2 of the disks that are over 80 % full."}
