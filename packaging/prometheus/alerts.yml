# Alerts for Prometheus. Scrape each cluster as one job, with "cairn" in its name.
groups:
  - name: cairn
    rules:
      # These follow the list of problems, which `cairn cluster status --check` prints with their causes.
      - alert: CairnNoLeader
        expr: max by (job, instance) (cairn_problem{kind="no_leader"})
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} knows no leader." }
      - alert: CairnAlarmRaised
        expr: max by (job) (cairn_problem{kind="alarm"})
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "An alarm is raised, and puts are refused." }
      - alert: CairnStatesDiffer
        expr: max by (job) (max_over_time(cairn_problem{kind="states_differ"}[15m]))
        labels: { severity: critical }
        annotations: { summary: "The members' states differ." }
      - alert: CairnStateDamaged
        expr: max by (job) (cairn_problem{kind="damaged"})
        labels: { severity: warning }
        annotations: { summary: "A job, task, run or object is damaged." }
      - alert: CairnBlobMissing
        expr: max by (job) (cairn_problem{kind="blob_missing"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "No server has a file that a job or a task needs." }
      - alert: CairnSealingKeyMissing
        expr: max by (job, name) (cairn_problem{kind="sealing_key_missing"})
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Member {{ $labels.name }} cannot open all secrets." }
      - alert: CairnDiskDamaged
        expr: max by (job, name) (cairn_problem{kind="disk_damaged"})
        labels: { severity: critical }
        annotations: { summary: "Member {{ $labels.name }} has found wrong bytes on its disk." }
      - alert: CairnDiskShort
        expr: max by (job, name) (cairn_problem{kind="disk_short"})
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Member or worker {{ $labels.name }} is below its floor of free space." }
      - alert: CairnQuotaNear
        expr: max by (job) (cairn_problem{kind="quota_near"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Keys, or a namespace's runs or stored bytes, take more than 80% of their quota." }
      - alert: CairnExecutorWaits
        expr: max by (job) (cairn_problem{kind="executor_waits"})
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Only some members have a version of an executor." }
      - alert: CairnMemberUnreachable
        expr: max by (job, name) (cairn_problem{kind="member_unreachable"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "Member {{ $labels.name }} does not answer another member." }
      - alert: CairnPeerBehind
        expr: max by (job, name) (cairn_problem{kind="member_behind"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Member {{ $labels.name }} is behind." }
      - alert: CairnClockSkew
        expr: max by (job, name) (cairn_problem{kind="clock_skew"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The clock of member or worker {{ $labels.name }} is wrong." }
      - alert: CairnOverloaded
        expr: max by (job) (cairn_problem{kind="overloaded"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Writes arrive faster than the cluster applies them." }
      - alert: CairnCertificateExpires
        expr: max by (job, name) (cairn_problem{kind="certificate_expires"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "A certificate that member {{ $labels.name }} relies on expires within 14 days." }
      - alert: CairnTokenExpires
        expr: max by (job, name) (cairn_problem{kind="token_expires"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The {{ $labels.name }} expires soon." }
      - alert: CairnLogsUnshipped
        expr: max by (job, name) (cairn_problem{kind="logs_unshipped"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The collector takes no output from worker {{ $labels.name }}." }
      - alert: CairnWebhookFailing
        expr: max by (job, name) (cairn_problem{kind="webhook_failing"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The webhook for problems takes no messages." }
      - alert: CairnBackupStale
        expr: max by (job, name) (cairn_problem{kind="backup_stale"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The backup of member {{ $labels.name }} is stale." }
      - alert: CairnRestoreHeld
        expr: max by (job, name) (cairn_problem{kind="restore_held"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The cluster is held after a restore, and starts nothing." }
      - alert: CairnVolumeBackup
        expr: max by (job, name) (cairn_problem{kind="volume_backup"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "A backup of {{ $labels.name }} has failed or is overdue." }
      - alert: CairnBackupRepository
        expr: max by (job, name) (cairn_problem{kind="backup_repository"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The repository with the backups of {{ $labels.name }} is damaged, or not maintained." }
      - alert: CairnPathBroken
        expr: max by (job, name) (cairn_problem{kind="path_broken"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "A network path of worker {{ $labels.name }} does not work." }
      - alert: CairnPortMoved
        expr: max by (job, name) (cairn_problem{kind="port_moved"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "A fixed port of {{ $labels.name }} has left its worker." }
      - alert: CairnDropUnconfirmed
        expr: max by (job, name) (cairn_problem{kind="drop_unconfirmed"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "A deploy has ended a route or the backups of {{ $labels.name }} without a confirmation." }
      - alert: CairnRouteUnserved
        expr: max by (job, name) (cairn_problem{kind="route_unserved"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "No proxy serves the routes of {{ $labels.name }}." }
      - alert: CairnRouteCertificate
        expr: max by (job, name) (cairn_problem{kind="route_certificate"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "A certificate of {{ $labels.name }} is missing, or is not renewed." }
      - alert: CairnWorkerOffline
        expr: max by (job, name) (cairn_problem{kind="worker_offline"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "Worker {{ $labels.name }} is offline." }
      - alert: CairnJobFailed
        expr: max by (job, name) (cairn_problem{kind="job_failed"})
        labels: { severity: warning }
        annotations: { summary: "A run of {{ $labels.name }} has failed, and none has succeeded since." }
      - alert: CairnJobStalled
        expr: max by (job, name) (cairn_problem{kind="job_stalled"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "A run of {{ $labels.name }} keeps failing, or outlasts its schedule." }
      - alert: CairnServiceDegraded
        expr: max by (job, name) (cairn_problem{kind="service_degraded"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.name }} lacks healthy instances." }
      - alert: CairnServiceFailing
        expr: max by (job, name) (cairn_problem{kind="service_failing"})
        labels: { severity: warning }
        annotations: { summary: "Instances of {{ $labels.name }} keep failing." }
      - alert: CairnServiceBlocked
        expr: max by (job, name) (cairn_problem{kind="service_blocked"})
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "An instance of {{ $labels.name }} cannot be replaced or moved." }
      - alert: CairnServiceImpaired
        expr: max by (job, name) (cairn_problem{kind="service_impaired"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.name }} has a problem with its VM, volume or templates." }
      - alert: CairnUpdateRolledBack
        expr: max by (job, name) (cairn_problem{kind="update_rolled_back"})
        labels: { severity: warning }
        annotations: { summary: "An update of {{ $labels.name }} was rolled back." }
      - alert: CairnTasksWait
        expr: max by (job, name) (cairn_problem{kind="tasks_wait"})
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Tasks of {{ $labels.name }} have waited for a worker for 15 minutes." }
      - alert: CairnRunsStuck
        expr: max by (job, name) (cairn_problem{kind="runs_stuck"})
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.name }} are stuck." }
      - alert: CairnRunsWithoutHost
        expr: max by (job, name) (cairn_problem{kind="runs_without_host"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "No host serves some runs of {{ $labels.name }}." }
      - alert: CairnRunsWait
        expr: max by (job, name) (cairn_problem{kind="runs_wait"})
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.name }} queue, because their hosts have no room." }
      - alert: CairnRunsBlocked
        expr: max by (job, name) (cairn_problem{kind="runs_blocked"})
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.name }} wait for a quota, a limit or a permission." }
      - alert: CairnRunsRetrying
        expr: max by (job, name) (cairn_problem{kind="runs_retrying"})
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Steps or calls of {{ $labels.name }} keep failing." }
      - alert: CairnRunsFailed
        expr: max by (job, name) (cairn_problem{kind="runs_failed"})
        labels: { severity: warning }
        annotations: { summary: "Runs of {{ $labels.name }} have failed in the last hour." }
      - alert: CairnApplicationFailed
        expr: max by (job, name) (cairn_problem{kind="application_failed"})
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The application {{ $labels.name }} has failed, or fails a check." }
      - alert: CairnActorNodeUnreachable
        expr: max by (job, name) (cairn_problem{kind="actor_node_unreachable"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "The actor node {{ $labels.name }} does not answer." }
      - alert: CairnActorsStuck
        expr: max by (job, name) (cairn_problem{kind="actors_stuck"})
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "Actors on the node {{ $labels.name }} are stuck in their handlers." }
      # These need a history, or the scrape of each node.
      - alert: CairnMemberDown
        expr: up{job=~".*cairn.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} does not answer. Start it, or see its log." }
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
      - alert: CairnDiskLow
        expr: cairn_disk_free_bytes < 2 * cairn_disk_floor_bytes + cairn_state_file_bytes
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} will soon have no room for a copy of its state. Make room there." }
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
      - alert: CairnLogLinesDropped
        expr: increase(cairn_log_lines_dropped_total[15m]) > 0
        labels: { severity: warning }
        annotations: { summary: "The collector refuses lines from {{ $labels.instance }}. The node's log has the reason." }
      - alert: CairnWorkerCertificateExpires
        expr: cairn_certificate_expiry_days < 14 unless cairn_raft_voters
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The certificate of {{ $labels.instance }} expires within 14 days. Replace its files." }
