# What a person should look at. The names are documented in docs/reference/metrics.md.
# Page someone when the status is `down`: `dida status --check` exits with 3, and /v1/health has that verdict.
# `degraded`, as during a planned restart of workers, can wait. Of these alerts, NoLeader and QueueAgeHigh deserve a page.
groups:
  - name: dida
    interval: 15s
    rules:
      # Discovery drops a dead node, so this looks back a week. It matches by node, because a restart may change the
      # port, and leaves out workers that were drained since they last started. No `dida worker` is expected back.
      - alert: NodeGone
        expr: |
          group without (instance) (last_over_time(up{job="dida", ephemeral=""}[7d]))
          unless ignoring (instance) up{job="dida"} == 1
          unless on (node) (
            label_replace(max by (worker) (last_over_time(dida_worker_drained_timestamp_seconds[7d])), "node", "$1", "worker", "(.+)")
            > on (node) max by (node) (last_over_time(process_start_time_seconds{job="dida"}[7d]))
          )
        for: 1m
        annotations:
          summary: '{{ or $labels.node "the gateway" }} has been gone for a minute: dida status, and the end of its log'
      # Every scheduler has dida_workers. One without dida_leader needs no election.
      - alert: NoLeader
        expr: |
          group(last_over_time(dida_leader[7d]) or last_over_time(dida_workers[7d]))
          unless group(dida_leader == 1 or (dida_workers unless dida_leader))
        for: 1m
        annotations:
          summary: "no scheduler is leading, so no run can start: check the schedulers and storage with dida status"
      # A scheduler of 0.4.0 has only the second metric.
      - alert: QueueAgeHigh
        expr: max by (queue) ((dida_queue_late_seconds or dida_queue_oldest_wait_seconds) unless dida_queue_paused == 1 unless dida_queue_held == 1) > 300
        for: 5m
        annotations:
          summary: "a run has waited {{ $value | humanizeDuration }} in queue {{ $labels.queue }}: add workers, or raise its limits"
      - alert: CertificateExpiring
        expr: dida_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        annotations:
          summary: 'the certificate of {{ or $labels.node "the gateway" }} or its CA expires within 14 days: dida ca show, dida ca renew'
      - alert: NodeNotReady
        expr: dida_ready == 0
        for: 2m
        annotations:
          summary: "{{ $labels.node }} is running but not ready: a storage node needs a quorum, and a scheduler its workers"
      # A task's counters appear when its first run ends, which `increase` cannot see. So a new series counts whole.
      # After a gap in scraping, it counts from its last value.
      - record: dida:outermost_runs:increase15m
        expr: |
          sum by (operator, outcome) (
            (increase(dida_outermost_runs_total[15m]) and dida_outermost_runs_total offset 15m)
            or (dida_outermost_runs_total - last_over_time(dida_outermost_runs_total[1d] offset 15m)) >= 0
            or dida_outermost_runs_total
          )
      - alert: RunsFail
        expr: |
          sum by (operator) (dida:outermost_runs:increase15m{outcome="failed"})
          / sum by (operator) (dida:outermost_runs:increase15m{outcome!="cancelled"}) > 0.05
        for: 5m
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of {{ $labels.operator }} fail: dida failures"
      # Only the leader reports these two. While there is none, the last value stands, so that the alert stays active.
      - alert: ScheduleFailing
        expr: |
          (
            max by (schedule) (dida_schedule_failing)
            or (max by (schedule) (last_over_time(dida_schedule_failing[15m])) unless on () dida_flows_parked)
          ) > 0
        annotations:
          summary: "the last run of schedule {{ $labels.schedule }} failed: dida runs --app {{ $labels.schedule }}"
      - alert: FlowsParked
        expr: (max(dida_flows_parked) or max(last_over_time(dida_flows_parked[15m]))) > 0
        for: 1m
        annotations:
          summary: "parked flows ({{ $value }}) wait for a retry or a cancellation: dida runs --phase parked"
      - alert: ScheduleBlocked
        expr: max by (schedule) (dida_schedule_blocked) > 0
        for: 5m
        annotations:
          summary: "schedule {{ $labels.schedule }} cannot start runs: dida schedule list says why"
      - alert: ReplicationLags
        expr: dida_replication_lag_records > 1000
        for: 5m
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} updates behind {{ $labels.node }}"
      - alert: ViewsChange
        expr: increase(dida_view_changes_total[15m]) > 5
        annotations:
          summary: "{{ $labels.node }} has had {{ $value | humanize }} views in 15 minutes: nodes are being evicted, so check the machines' load"
      # A node often discards before its first scrape, so its counter would show no increase.
      - alert: UpdatesDiscarded
        expr: dida_recently_discarded == 1
        annotations:
          summary: "{{ $labels.node }} has discarded updates, so acknowledged work may be lost: see dida status"
      - alert: MemoryFull
        expr: dida_memory_used_bytes / dida_memory_limit_bytes > 0.9
        for: 5m
        annotations:
          summary: "{{ $labels.node }} has used {{ $value | humanizePercentage }} of its --max-memory, and refuses writes when it is full"
      - alert: DiskFull
        expr: dida_disk_full == 1
        annotations:
          summary: "the disk of {{ $labels.node }} is full: it refuses writes until there is room"
      - alert: DiskSlow
        expr: dida_disk_slow == 1
        annotations:
          summary: "the disk of {{ $labels.node }} is slow: check or replace it; dida status says whether the node is left out"
      # Every server reports the same backup.
      - alert: BackupOverdue
        expr: max(dida_backup_overdue) == 1
        annotations:
          summary: "the scheduled backup is overdue: dida status says why"
      - alert: SchedulerFault
        expr: dida_scheduler_fault == 1
        for: 5m
        annotations:
          summary: "{{ $labels.node }} has a problem with its {{ $labels.part }}: dida status says why"
      - alert: ThreadsStuck
        expr: dida_stuck_threads > 0
        for: 5m
        annotations:
          summary: "operators on {{ $labels.node }} hold {{ $value }} threads beyond their time: dida workers, then restart it"
