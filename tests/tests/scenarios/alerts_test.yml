# For `promtool test rules`: the alerts about queues.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'busbar_queue_dead_letters_failing{job="b", group="stuck", topic="t"}', values: 1x20}
      - {series: 'busbar_queue_oldest_record_age_seconds{job="b", group="stuck", topic="t"}', values: 600x20}
      - {series: 'busbar_queue_waiting_records{job="b", group="stuck", topic="t"}', values: 7x20}
      - {series: 'busbar_group_lag_seconds{job="b", group="stuck", topic="t"}', values: 600x20}
      # Its old records are not due yet, and its dead letters failed only briefly.
      - {series: 'busbar_queue_dead_letters_failing{job="b", group="scheduled", topic="t"}', values: 0x13 1 1 0x5}
      - {series: 'busbar_queue_oldest_record_age_seconds{job="b", group="scheduled", topic="t"}', values: 600x20}
      - {series: 'busbar_queue_waiting_records{job="b", group="scheduled", topic="t"}', values: 0x20}
      - {series: 'busbar_group_lag_seconds{job="b", group="scheduled", topic="t"}', values: 600x20}
      - {series: 'busbar_group_lag_seconds{job="b", group="no-queue", topic="t"}', values: 600x20}
    alert_rule_test:
      - eval_time: 15m
        alertname: BusbarQueueDeadLettersFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: b, group: stuck, topic: t}
            exp_annotations: {summary: "Queue stuck can't store the dead letters of t."}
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
