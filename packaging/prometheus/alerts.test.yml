# For `promtool test rules`. Each rule sees two clusters: it fires for cairn-bad, and not for cairn-good.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="cairn-good",instance="n1"}', values: 1x30 }
      - { series: 'up{job="cairn-bad",instance="n1"}', values: 0x30 }
    alert_rule_test:
      - alertname: CairnMemberDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 does not answer. Start it, or see its log." }
  - interval: 1m
    input_series:
      - { series: 'cairn_raft_leader_changes_total{job="cairn-good",instance="n1"}', values: 9x30 }
      - { series: 'cairn_raft_leader_changes_total{job="cairn-bad",instance="n1"}', values: 0+1x30 }
    alert_rule_test:
      - alertname: CairnLeaderChangesOften
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 has seen more than 4 leaders in 15 minutes. Its log has the reasons." }
  - interval: 1m
    input_series:
      - { series: 'cairn_peer_round_trip_seconds{job="cairn-good",instance="n1",peer="2"}', values: 0.01x30 }
      - { series: 'cairn_peer_round_trip_seconds{job="cairn-bad",instance="n1",peer="2"}', values: 0.3x30 }
    alert_rule_test:
      - alertname: CairnPeerSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1, peer: "2" }
            exp_annotations: { summary: "n1 reaches member 2 slowly or not at all." }
  - interval: 1m
    input_series:
      - { series: 'cairn_disk_free_bytes{job="cairn-good",instance="n1"}', values: 400x30 }
      - { series: 'cairn_disk_free_bytes{job="cairn-bad",instance="n1"}', values: 250x30 }
      - { series: 'cairn_disk_floor_bytes{job="cairn-good",instance="n1"}', values: 100x30 }
      - { series: 'cairn_disk_floor_bytes{job="cairn-bad",instance="n1"}', values: 100x30 }
      - { series: 'cairn_state_file_bytes{job="cairn-good",instance="n1"}', values: 100x30 }
      - { series: 'cairn_state_file_bytes{job="cairn-bad",instance="n1"}', values: 100x30 }
    alert_rule_test:
      - alertname: CairnDiskLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 will soon have no room for a copy of its state. Make room there." }
  - interval: 1m
    input_series:
      - { series: 'cairn_log_write_seconds_bucket{job="cairn-good",instance="n1",le="0.1024"}', values: 0+100x30 }
      - { series: 'cairn_log_write_seconds_bucket{job="cairn-bad",instance="n1",le="0.1024"}', values: 0+50x30 }
      - { series: 'cairn_log_write_seconds_bucket{job="cairn-good",instance="n1",le="1.6384"}', values: 0+100x30 }
      - { series: 'cairn_log_write_seconds_bucket{job="cairn-bad",instance="n1",le="1.6384"}', values: 0+100x30 }
      - { series: 'cairn_log_write_seconds_bucket{job="cairn-good",instance="n1",le="+Inf"}', values: 0+100x30 }
      - { series: 'cairn_log_write_seconds_bucket{job="cairn-bad",instance="n1",le="+Inf"}', values: 0+100x30 }
    alert_rule_test:
      - alertname: CairnDiskSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 takes more than 0.5 s to sync its log." }
  - interval: 1m
    input_series:
      - { series: 'cairn_raft_tick_delay_seconds_bucket{job="cairn-good",instance="n1",le="0.1024"}', values: 0+100x30 }
      - { series: 'cairn_raft_tick_delay_seconds_bucket{job="cairn-bad",instance="n1",le="0.1024"}', values: 0+50x30 }
      - { series: 'cairn_raft_tick_delay_seconds_bucket{job="cairn-good",instance="n1",le="1.6384"}', values: 0+100x30 }
      - { series: 'cairn_raft_tick_delay_seconds_bucket{job="cairn-bad",instance="n1",le="1.6384"}', values: 0+100x30 }
      - { series: 'cairn_raft_tick_delay_seconds_bucket{job="cairn-good",instance="n1",le="+Inf"}', values: 0+100x30 }
      - { series: 'cairn_raft_tick_delay_seconds_bucket{job="cairn-bad",instance="n1",le="+Inf"}', values: 0+100x30 }
    alert_rule_test:
      - alertname: CairnLoopLate
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 runs its ticks more than 0.2 s late. It lacks processor time." }
  - interval: 1m
    input_series:
      - { series: 'process_open_fds{job="cairn-good",instance="n1"}', values: 79x30 }
      - { series: 'process_open_fds{job="cairn-bad",instance="n1"}', values: 81x30 }
      - { series: 'process_max_fds{job="cairn-good",instance="n1"}', values: 100x30 }
      - { series: 'process_max_fds{job="cairn-bad",instance="n1"}', values: 100x30 }
      - { series: 'cairn_raft_term{job="cairn-good",instance="n1"}', values: 1x30 }
      - { series: 'cairn_raft_term{job="cairn-bad",instance="n1"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnDescriptorsScarce
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 uses more than 80% of its file descriptors." }
  - interval: 1m
    input_series:
      - { series: 'cairn_calls_total{job="cairn-good",instance="n1",code="Ok"}', values: 0+100x30 }
      - { series: 'cairn_calls_total{job="cairn-bad",instance="n1",code="Ok"}', values: 0+100x30 }
      - { series: 'cairn_calls_total{job="cairn-good",instance="n1",code="Unavailable"}', values: 0+1x30 }
      - { series: 'cairn_calls_total{job="cairn-bad",instance="n1",code="Unavailable"}', values: 0+10x30 }
    alert_rule_test:
      - alertname: CairnCallsFail
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "More than 5% of the calls to n1 fail." }
  - interval: 1m
    input_series:
      - { series: 'cairn_certificate_expiry_days{job="cairn-good",instance="n1"}', values: 15x30 }
      - { series: 'cairn_certificate_expiry_days{job="cairn-bad",instance="n1"}', values: 13x30 }
    alert_rule_test:
      - alertname: CairnWorkerCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "The certificate of n1 expires within 14 days. Replace its files." }
  - interval: 1m
    input_series:
      - { series: 'cairn_log_lines_dropped_total{job="cairn-good",instance="n1"}', values: 3x30 }
      - { series: 'cairn_log_lines_dropped_total{job="cairn-bad",instance="n1"}', values: 0+1x30 }
    alert_rule_test:
      - alertname: CairnLogLinesDropped
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "The collector refuses lines from n1. The node's log has the reason." }
  # The list of problems: one cluster for each kind.
  - interval: 1m
    input_series:
      - { series: 'cairn_problem{job="no_leader",instance="n1",kind="no_leader",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="alarm",instance="n1",kind="alarm",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="states_differ",instance="n1",kind="states_differ",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="disk_short",instance="n1",kind="disk_short",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="disk_damaged",instance="n1",kind="disk_damaged",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="clock_skew",instance="n1",kind="clock_skew",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="quota_near",instance="n1",kind="quota_near",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="executor_waits",instance="n1",kind="executor_waits",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="member_unreachable",instance="n1",kind="member_unreachable",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="overloaded",instance="n1",kind="overloaded",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="member_behind",instance="n1",kind="member_behind",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="certificate_expires",instance="n1",kind="certificate_expires",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="token_expires",instance="n1",kind="token_expires",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="logs_unshipped",instance="n1",kind="logs_unshipped",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="webhook_failing",instance="n1",kind="webhook_failing",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="backup_stale",instance="n1",kind="backup_stale",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="restore_held",instance="n1",kind="restore_held",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="volume_backup",instance="n1",kind="volume_backup",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="backup_repository",instance="n1",kind="backup_repository",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="path_broken",instance="n1",kind="path_broken",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="port_moved",instance="n1",kind="port_moved",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="drop_unconfirmed",instance="n1",kind="drop_unconfirmed",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="route_unserved",instance="n1",kind="route_unserved",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="route_certificate",instance="n1",kind="route_certificate",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="worker_offline",instance="n1",kind="worker_offline",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="job_failed",instance="n1",kind="job_failed",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="service_degraded",instance="n1",kind="service_degraded",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="service_failing",instance="n1",kind="service_failing",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="service_blocked",instance="n1",kind="service_blocked",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="service_impaired",instance="n1",kind="service_impaired",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="update_rolled_back",instance="n1",kind="update_rolled_back",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="tasks_wait",instance="n1",kind="tasks_wait",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="runs_stuck",instance="n1",kind="runs_stuck",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="runs_without_host",instance="n1",kind="runs_without_host",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="runs_wait",instance="n1",kind="runs_wait",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="runs_blocked",instance="n1",kind="runs_blocked",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="job_stalled",instance="n1",kind="job_stalled",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="runs_retrying",instance="n1",kind="runs_retrying",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="blob_missing",instance="n1",kind="blob_missing",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="sealing_key_missing",instance="n1",kind="sealing_key_missing",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="damaged",instance="n1",kind="damaged",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="runs_failed",instance="n1",kind="runs_failed",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="application_failed",instance="n1",kind="application_failed",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="actor_node_unreachable",instance="n1",kind="actor_node_unreachable",name="x"}', values: 1x30 }
      - { series: 'cairn_problem{job="actors_stuck",instance="n1",kind="actors_stuck",name="x"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: no_leader, instance: n1 }
            exp_annotations: { summary: "n1 knows no leader." }
      - alertname: CairnAlarmRaised
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: alarm }
            exp_annotations: { summary: "An alarm is raised, and puts are refused." }
      - alertname: CairnStateDamaged
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: damaged }
            exp_annotations: { summary: "A job, task, run or object is damaged." }
      - alertname: CairnBlobMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: blob_missing }
            exp_annotations: { summary: "No server has a file that a job or a task needs." }
      - alertname: CairnSealingKeyMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: sealing_key_missing, name: x }
            exp_annotations: { summary: "Member x cannot open all secrets." }
      - alertname: CairnStatesDiffer
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: states_differ }
            exp_annotations: { summary: "The members' states differ." }
      - alertname: CairnDiskShort
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: disk_short, name: x }
            exp_annotations: { summary: "Member or worker x is below its floor of free space." }
      - alertname: CairnDiskDamaged
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: disk_damaged, name: x }
            exp_annotations: { summary: "Member x has found wrong bytes on its disk." }
      - alertname: CairnClockSkew
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: clock_skew, name: x }
            exp_annotations: { summary: "The clock of member or worker x is wrong." }
      - alertname: CairnQuotaNear
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: quota_near }
            exp_annotations: { summary: "Keys, or a namespace's runs or stored bytes, take more than 80% of their quota." }
      - alertname: CairnExecutorWaits
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: executor_waits }
            exp_annotations: { summary: "Only some members have a version of an executor." }
      - alertname: CairnMemberUnreachable
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: member_unreachable, name: x }
            exp_annotations: { summary: "Member x does not answer another member." }
      - alertname: CairnPeerBehind
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: member_behind, name: x }
            exp_annotations: { summary: "Member x is behind." }
      - alertname: CairnOverloaded
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: overloaded }
            exp_annotations: { summary: "Writes arrive faster than the cluster applies them." }
      - alertname: CairnCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: certificate_expires, name: x }
            exp_annotations: { summary: "A certificate that member x relies on expires within 14 days." }
      - alertname: CairnTokenExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: token_expires, name: x }
            exp_annotations: { summary: "The x expires soon." }
      - alertname: CairnLogsUnshipped
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: logs_unshipped, name: x }
            exp_annotations: { summary: "The collector takes no output from worker x." }
      - alertname: CairnWebhookFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: webhook_failing, name: x }
            exp_annotations: { summary: "The webhook for problems takes no messages." }
      - alertname: CairnBackupStale
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: backup_stale, name: x }
            exp_annotations: { summary: "The backup of member x is stale." }
      - alertname: CairnRestoreHeld
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: restore_held, name: x }
            exp_annotations: { summary: "The cluster is held after a restore, and starts nothing." }
      - alertname: CairnVolumeBackup
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: volume_backup, name: x }
            exp_annotations: { summary: "A backup of x has failed or is overdue." }
      - alertname: CairnBackupRepository
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: backup_repository, name: x }
            exp_annotations: { summary: "The repository with the backups of x is damaged, or not maintained." }
      - alertname: CairnPathBroken
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: path_broken, name: x }
            exp_annotations: { summary: "A network path of worker x does not work." }
      - alertname: CairnPortMoved
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: port_moved, name: x }
            exp_annotations: { summary: "A fixed port of x has left its worker." }
      - alertname: CairnDropUnconfirmed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: drop_unconfirmed, name: x }
            exp_annotations: { summary: "A deploy has ended a route or the backups of x without a confirmation." }
      - alertname: CairnRouteUnserved
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: route_unserved, name: x }
            exp_annotations: { summary: "No proxy serves the routes of x." }
      - alertname: CairnRouteCertificate
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: route_certificate, name: x }
            exp_annotations: { summary: "A certificate of x is missing, or is not renewed." }
      - alertname: CairnWorkerOffline
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: worker_offline, name: x }
            exp_annotations: { summary: "Worker x is offline." }
      - alertname: CairnJobFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: job_failed, name: x }
            exp_annotations: { summary: "A run of x has failed, and none has succeeded since." }
      - alertname: CairnServiceDegraded
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: service_degraded, name: x }
            exp_annotations: { summary: "x lacks healthy instances." }
      - alertname: CairnServiceFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: service_failing, name: x }
            exp_annotations: { summary: "Instances of x keep failing." }
      - alertname: CairnServiceBlocked
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: service_blocked, name: x }
            exp_annotations: { summary: "An instance of x cannot be replaced or moved." }
      - alertname: CairnServiceImpaired
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: service_impaired, name: x }
            exp_annotations: { summary: "x has a problem with its VM, volume or templates." }
      - alertname: CairnUpdateRolledBack
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: update_rolled_back, name: x }
            exp_annotations: { summary: "An update of x was rolled back." }
      - alertname: CairnTasksWait
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: tasks_wait, name: x }
            exp_annotations: { summary: "Tasks of x have waited for a worker for 15 minutes." }
      - alertname: CairnRunsStuck
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: runs_stuck, name: x }
            exp_annotations: { summary: "Runs of x are stuck." }
      - alertname: CairnRunsWithoutHost
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: runs_without_host, name: x }
            exp_annotations: { summary: "No host serves some runs of x." }
      - alertname: CairnRunsBlocked
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: runs_blocked, name: x }
            exp_annotations: { summary: "Runs of x wait for a quota, a limit or a permission." }
      - alertname: CairnRunsFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: runs_failed, name: x }
            exp_annotations: { summary: "Runs of x have failed in the last hour." }
      - alertname: CairnApplicationFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: application_failed, name: x }
            exp_annotations: { summary: "The application x has failed, or fails a check." }
      - alertname: CairnActorNodeUnreachable
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: actor_node_unreachable, name: x }
            exp_annotations: { summary: "The actor node x does not answer." }
      - alertname: CairnActorsStuck
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: actors_stuck, name: x }
            exp_annotations: { summary: "Actors on the node x are stuck in their handlers." }
      - alertname: CairnJobStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: job_stalled, name: x }
            exp_annotations: { summary: "A run of x keeps failing, or outlasts its schedule." }
      - alertname: CairnRunsWait
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: runs_wait, name: x }
            exp_annotations: { summary: "Runs of x queue, because their hosts have no room." }
      - alertname: CairnRunsRetrying
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: runs_retrying, name: x }
            exp_annotations: { summary: "Steps or calls of x keep failing." }
