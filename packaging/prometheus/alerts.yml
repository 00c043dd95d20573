# Alerts for Prometheus. Scrape each cluster as one job, with "cairn" in its name.
groups:
  - name: cairn
    rules:
      - alert: CairnMemberDown
        expr: up{job=~".*cairn.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} does not answer. Start it, or see its log." }
      - alert: CairnNoLeader
        expr: cairn_raft_has_leader == 0 and cairn_raft_voters > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} knows no leader. See cairn cluster status." }
      - alert: CairnLeaderChangesOften
        expr: increase(cairn_raft_leader_changes_total[15m]) > 4
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has seen more than 4 leaders in 15 minutes. Its log has the reasons." }
      - alert: CairnPeerSlow
        expr: cairn_peer_round_trip_seconds > 0.25
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} reaches member {{ $labels.peer }} slowly or not at all." }
      - alert: CairnPeerBehind
        expr: cairn_peer_lag_entries > 5000
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Member {{ $labels.peer }} lacks more than 5000 entries. Check its disk and network." }
      - alert: CairnDiskLow
        expr: cairn_disk_free_bytes < 2 * cairn_disk_floor_bytes + cairn_state_file_bytes
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} will soon have no room for a copy of its state. Make room there." }
      - alert: CairnDiskShort
        expr: cairn_disk_free_bytes < cairn_disk_floor_bytes
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} is below its floor of free space. Make room there." }
      - alert: CairnDiskSlow
        expr: histogram_quantile(0.99, rate(cairn_log_write_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} takes more than 0.5 s to sync its log." }
      - alert: CairnLoopLate
        expr: histogram_quantile(0.99, rate(cairn_raft_tick_delay_seconds_bucket[5m])) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} runs its ticks more than 0.2 s late. It lacks processor time." }
      - alert: CairnQuotaNear
        expr: cairn_keys_bytes > 0.8 * cairn_keys_quota_bytes
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Keys take more than 80% of their quota. Compact, or set --history." }
      - alert: CairnAlarmRaised
        expr: max by (job) (cairn_alarms) > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "An alarm is raised, and puts are refused. See cairn alarm list." }
      - alert: CairnCertificateExpires
        expr: cairn_certificate_expiry_days < 14
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The certificate of {{ $labels.instance }} expires within 14 days. Replace its files." }
      - alert: CairnDescriptorsScarce
        expr: process_open_fds > 0.8 * process_max_fds and cairn_raft_term
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} uses more than 80% of its file descriptors." }
      - alert: CairnCallsFail
        expr: >-
          sum by (job, instance) (rate(cairn_calls_total{code=~"Unavailable|Aborted|Internal|ResourceExhausted|DataLoss"}[5m]))
          > 0.05 * sum by (job, instance) (rate(cairn_calls_total[5m]))
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "More than 5% of the calls to {{ $labels.instance }} fail." }
      - alert: CairnJobFailed
        expr: max by (job, name) (cairn_job_failed) > 0
        labels: { severity: warning }
        annotations: { summary: "A run of {{ $labels.name }} has failed, and none has succeeded since. See cairn job status." }
      - alert: CairnServiceDegraded
        expr: max by (job, name) (cairn_job_instances_missing) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The service {{ $labels.name }} lacks healthy instances. See cairn job status." }
      - alert: CairnServiceFailing
        expr: max by (job, name) (cairn_job_instances_failing) > 0
        labels: { severity: warning }
        annotations: { summary: "Instances of {{ $labels.name }} keep failing. See cairn job status." }
      - alert: CairnServiceBlocked
        expr: max by (job, name) (cairn_job_blocked) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "An instance of {{ $labels.name }} cannot be replaced or moved. See cairn job status." }
      - alert: CairnTasksWait
        expr: max by (job) (cairn_tasks_pending) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Tasks have waited for a worker for 15 minutes. See cairn task why." }
      - alert: CairnRunsStuck
        expr: max by (job, workflow) (cairn_workflow_runs_stuck) > 0
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.workflow }} are stuck. See cairn workflow list --stuck." }
      - alert: CairnRunsWithoutHost
        expr: max by (job, workflow) (cairn_workflow_runs_hostless) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "No host serves the version of some runs of {{ $labels.workflow }}. See cairn workflow list." }
      - alert: CairnRunsBlocked
        expr: max by (job, workflow) (cairn_workflow_runs_blocked) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.workflow }} wait for a quota, a limit or a permission. See cairn workflow list." }
      - alert: CairnRunsFailed
        expr: max by (job, workflow) (increase(cairn_workflow_runs_failed_total[15m])) > 0
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.workflow }} have failed in the last 15 minutes. See cairn workflow list --state failed." }
