# promtool test rules monitoring/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: each alert fires for its reason
    interval: 1m
    input_series:
      - {series: 'up{job="dida", node="s1"}', values: "1x3 0x30"}
      - {series: 'up{job="dida", node="s2"}', values: "1x3 stale"}
      - {series: 'up{job="dida", node="s3"}', values: "1x33"}
      - {series: 'up{job="dida", node="worker.0123456789abcdef", ephemeral="true"}', values: "1x2 0 stale"}
      - {series: 'dida_ready{node="s3"}', values: "1x3 0x30"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="done"}', values: "0+90x30"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="failed"}', values: "0+10x30"}
      - {series: 'dida_replication_lag_records{node="s1", peer="s2"}', values: "2000x30"}
      - {series: 'dida_view_changes_total{node="s1"}', values: "1+1x30"}
      - {series: 'dida_memory_used_bytes{node="s1"}', values: "95x30"}
      - {series: 'dida_memory_limit_bytes{node="s1"}', values: "100x30"}
      - {series: 'dida_disk_full{node="s1"}', values: "1x30"}
      - {series: 'dida_stuck_threads{node="w1"}', values: "2x30"}
    alert_rule_test:
      - eval_time: 6m
        alertname: NodeGone
        exp_alerts:
          - exp_labels: {job: dida, node: s1}
            exp_annotations: {summary: "s1 has been gone for a minute: dida status, and the end of its log"}
          - exp_labels: {job: dida, node: s2}
            exp_annotations: {summary: "s2 has been gone for a minute: dida status, and the end of its log"}
      - eval_time: 10m
        alertname: NodeNotReady
        exp_alerts:
          - exp_labels: {node: s3}
            exp_annotations:
              summary: "s3 is running but not ready: a storage node needs a quorum, and a scheduler its workers"
      - eval_time: 15m
        alertname: RunsFail
        exp_alerts:
          - exp_labels: {operator: mail}
            exp_annotations: {summary: "10% of the runs of mail fail: dida failures"}
      - eval_time: 10m
        alertname: ReplicationLags
        exp_alerts:
          - exp_labels: {node: s1, peer: s2}
            exp_annotations: {summary: "s2 is 2000 updates behind s1"}
      - eval_time: 20m
        alertname: ViewsChange
        exp_alerts:
          - exp_labels: {node: s1}
            exp_annotations:
              summary: "s1 has had 15 views in 15 minutes: nodes are being evicted, so check the machines' load"
      - eval_time: 10m
        alertname: MemoryFull
        exp_alerts:
          - exp_labels: {node: s1}
            exp_annotations:
              summary: "s1 has used 95% of its --max-memory, and refuses writes when it is full"
      - eval_time: 1m
        alertname: DiskFull
        exp_alerts:
          - exp_labels: {node: s1}
            exp_annotations: {summary: "the disk of s1 is full: it refuses writes until there is room"}
      - eval_time: 10m
        alertname: ThreadsStuck
        exp_alerts:
          - exp_labels: {node: w1}
            exp_annotations: {summary: "operators on w1 hold 2 threads beyond their time: dida workers, then restart it"}
  - name: none fires in a healthy system
    interval: 1m
    input_series:
      - {series: 'up{job="dida", node="s1"}', values: "1x30"}
      - {series: 'dida_ready{node="s1"}', values: "1x30"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="done"}', values: "0+90x30"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="failed"}', values: "0+1x30"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="expected"}', values: "0+50x30"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="cancelled"}', values: "0+50x30"}
      - {series: 'dida_replication_lag_records{node="s1", peer="s2"}', values: "3x30"}
      - {series: 'dida_view_changes_total{node="s1"}', values: "1x30"}
      - {series: 'dida_memory_used_bytes{node="s1"}', values: "5x30"}
      - {series: 'dida_memory_limit_bytes{node="s1"}', values: "100x30"}
      - {series: 'dida_disk_full{node="s1"}', values: "0x30"}
      - {series: 'dida_stuck_threads{node="w1"}', values: "0x30"}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 20m, exp_samples: [{value: 0}]}
  - name: a node is gone until it is back, unless it was drained
    interval: 1m
    input_series:
      - {series: 'up{job="dida", node="moved", instance="a:1"}', values: "1x3 0 stale"}
      - {series: 'up{job="dida", node="moved", instance="a:2"}', values: "_x20 1x200"}
      - {series: 'up{job="dida", node="drained"}', values: "1x3 0 stale"}
      - {series: 'process_start_time_seconds{job="dida", node="drained"}', values: "10x3 stale"}
      - {series: 'dida_worker_drained_timestamp_seconds{node="sc1", worker="drained"}', values: "_x3 200x9 stale"}
      - {series: 'up{job="dida", node="crashed"}', values: "1x9 0 stale"}
      - {series: 'process_start_time_seconds{job="dida", node="crashed"}', values: "10x3 230x5 stale"}
      - {series: 'dida_worker_drained_timestamp_seconds{node="sc1", worker="crashed"}', values: "_x3 200x200"}
    alert_rule_test:
      - eval_time: 3h
        alertname: NodeGone
        exp_alerts:
          - exp_labels: {job: dida, node: crashed}
            exp_annotations: {summary: "crashed has been gone for a minute: dida status, and the end of its log"}
  - name: a leader, then only a standby, then no scheduler, then one that needs no election
    interval: 1m
    input_series:
      - {series: 'dida_leader{node="sc1"}', values: "1x9 stale"}
      - {series: 'dida_leader{node="sc2"}', values: "0x19 stale"}
      - {series: 'dida_workers{node="sc2"}', values: "2x19 stale _x20 2x20"}
    alert_rule_test:
      - {eval_time: 9m, alertname: NoLeader}
      - eval_time: 15m
        alertname: NoLeader
        exp_alerts: &leaderless
          - exp_annotations:
              summary: "no scheduler is leading, so no run can start: check the schedulers and storage with dida status"
      - {eval_time: 35m, alertname: NoLeader, exp_alerts: *leaderless}
      - {eval_time: 50m, alertname: NoLeader}
  - name: old queues and expiring certificates
    interval: 1m
    input_series:
      - {series: 'dida_queue_late_seconds{queue="mail"}', values: "0+60x20"}
      - {series: 'dida_queue_oldest_wait_seconds{queue="mail"}', values: "0x20"}
      - {series: 'dida_queue_oldest_wait_seconds{queue="quick"}', values: "5x20"}
      - {series: 'dida_queue_oldest_wait_seconds{queue="paused"}', values: "0+60x20"}
      - {series: 'dida_queue_paused{queue="paused"}', values: "1x20"}
      - {series: 'dida_certificate_expiry_timestamp_seconds{role="http"}', values: "86400x20"}
      - {series: 'dida_certificate_expiry_timestamp_seconds{node="s1"}', values: "8640000x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: QueueAgeHigh
        exp_alerts:
          - exp_labels: {queue: mail}
            exp_annotations: {summary: "a run has waited 15m 0s in queue mail: add workers, or raise its limits"}
      - eval_time: 15m
        alertname: CertificateExpiring
        exp_alerts:
          - exp_labels: {role: http}
            exp_annotations:
              summary: "the certificate of the gateway or its CA expires within 14 days: dida ca show, dida ca renew"
  - name: a failed schedule and a parked flow stay alerted across a failover, until they are repaired
    interval: 1m
    input_series:
      - {series: 'dida_schedule_failing{node="sc1", schedule="nightly"}', values: "0x4 1x5 stale"}
      - {series: 'dida_schedule_failing{node="sc1", schedule="deleted"}', values: "1x10 stale"}
      - {series: 'dida_schedule_failing{node="sc1", schedule="fine"}', values: "0x10 stale"}
      - {series: 'dida_flows_parked{node="sc1"}', values: "0x4 2x5 stale"}
      - {series: 'dida_schedule_failing{node="sc2", schedule="nightly"}', values: "_x14 1x2 0x5"}
      - {series: 'dida_flows_parked{node="sc2"}', values: "_x14 2x2 0x5"}
    alert_rule_test:
      - {eval_time: 4m, alertname: FlowsParked}
      - eval_time: 7m
        alertname: FlowsParked
        exp_alerts: &parked
          - exp_annotations: {summary: "parked flows (2) wait for a retry or a cancellation: dida runs --phase parked"}
      - {eval_time: 12m, alertname: FlowsParked, exp_alerts: *parked}
      - {eval_time: 14m, alertname: FlowsParked, exp_alerts: *parked}
      - {eval_time: 18m, alertname: FlowsParked}
      - eval_time: 5m
        alertname: ScheduleFailing
        exp_alerts: &both
          - exp_labels: {schedule: deleted}
            exp_annotations: {summary: "the last run of schedule deleted failed: dida runs --app deleted"}
          - &nightly
            exp_labels: {schedule: nightly}
            exp_annotations: {summary: "the last run of schedule nightly failed: dida runs --app nightly"}
      - {eval_time: 12m, alertname: ScheduleFailing, exp_alerts: *both}
      - {eval_time: 15m, alertname: ScheduleFailing, exp_alerts: [*nightly]}
      - {eval_time: 18m, alertname: ScheduleFailing}
  - name: a history that cannot be written is alerted until it is repaired
    interval: 1m
    input_series:
      - {series: 'dida_scheduler_fault{node="sc1", part="history"}', values: "0 1x9 0x5"}
      - {series: 'dida_scheduler_fault{node="sc1", part="blobs"}', values: "0 1 1 0x12"}
    alert_rule_test:
      - {eval_time: 4m, alertname: SchedulerFault}
      - eval_time: 8m
        alertname: SchedulerFault
        exp_alerts:
          - exp_labels: {node: sc1, part: history}
            exp_annotations: {summary: "sc1 has a problem with its history: dida status says why"}
      - {eval_time: 12m, alertname: SchedulerFault}
  - name: a schedule that cannot start runs is alerted
    interval: 1m
    input_series:
      - {series: 'dida_schedule_blocked{node="sc1", schedule="nightly"}', values: "1x10"}
      - {series: 'dida_schedule_blocked{node="sc1", schedule="fine"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 6m
        alertname: ScheduleBlocked
        exp_alerts:
          - exp_labels: {schedule: nightly}
            exp_annotations: {summary: "schedule nightly cannot start runs: dida schedule list says why"}
  - name: a slow disk and an overdue backup are alerted until they are repaired
    interval: 1m
    input_series:
      - {series: 'dida_disk_slow{node="s1"}', values: "0x10"}
      - {series: 'dida_disk_slow{node="s2"}', values: "0x2 1x3 0x3"}
      - {series: 'dida_backup_overdue{node="host1-pcs"}', values: "0x2 1x3 0x3"}
      - {series: 'dida_backup_overdue{node="host2-pcs"}', values: "0x2 1x3 0x3"}
    alert_rule_test:
      - {eval_time: 2m, alertname: DiskSlow}
      - eval_time: 4m
        alertname: DiskSlow
        exp_alerts:
          - exp_labels: {node: s2}
            exp_annotations:
              summary: "the disk of s2 is slow: check or replace it; dida status says whether the node is left out"
      - {eval_time: 8m, alertname: DiskSlow}
      - {eval_time: 2m, alertname: BackupOverdue}
      - eval_time: 4m
        alertname: BackupOverdue
        exp_alerts:
          - exp_annotations: {summary: "the scheduled backup is overdue: dida status says why"}
      - {eval_time: 8m, alertname: BackupOverdue}
  - name: updates that a node has discarded before its first scrape are alerted
    interval: 1m
    input_series:
      - {series: 'dida_recently_discarded{node="s1"}', values: "1x3 0x3"}
    alert_rule_test:
      - eval_time: 1m
        alertname: UpdatesDiscarded
        exp_alerts:
          - exp_labels: {node: s1}
            exp_annotations: {summary: "s1 has discarded updates, so acknowledged work may be lost: see dida status"}
      - {eval_time: 6m, alertname: UpdatesDiscarded}
  - name: a rare task whose first run fails is noticed beside a busy one, and forgotten later
    interval: 1m
    input_series:
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="done"}', values: "0+900x60"}
      - {series: 'dida_outermost_runs_total{operator="ingest", outcome="done"}', values: "_x20 0x40"}
      - {series: 'dida_outermost_runs_total{operator="ingest", outcome="failed"}', values: "_x20 1x40"}
    alert_rule_test:
      - eval_time: 27m
        alertname: RunsFail
        exp_alerts:
          - exp_labels: {operator: ingest}
            exp_annotations: {summary: "100% of the runs of ingest fail: dida failures"}
      - {eval_time: 40m, alertname: RunsFail}
  - name: old failures do not count again after a gap in scraping
    interval: 1m
    input_series:
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="failed"}', values: "50x60 _x15 50x60"}
      - {series: 'dida_outermost_runs_total{operator="mail", outcome="done"}', values: "100+1x60 _x15 176+1x60"}
    alert_rule_test:
      - {eval_time: 88m, alertname: RunsFail}
