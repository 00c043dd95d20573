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
      - { series: 'cairn_raft_has_leader{job="cairn-good",instance="n1"}', values: 1x30 }
      - { series: 'cairn_raft_has_leader{job="cairn-bad",instance="n1"}', values: 0x30 }
      - { series: 'cairn_raft_voters{job="cairn-good",instance="n1"}', values: 3x30 }
      - { series: 'cairn_raft_voters{job="cairn-bad",instance="n1"}', values: 3x30 }
    alert_rule_test:
      - alertname: CairnNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 knows no leader. See cairn cluster status." }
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
      - { series: 'cairn_peer_lag_entries{job="cairn-good",instance="n1",peer="2"}', values: 10x30 }
      - { series: 'cairn_peer_lag_entries{job="cairn-bad",instance="n1",peer="2"}', values: 6000x30 }
    alert_rule_test:
      - alertname: CairnPeerBehind
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1, peer: "2" }
            exp_annotations: { summary: "Member 2 lacks more than 5000 entries. Check its disk and network." }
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
      - { series: 'cairn_disk_free_bytes{job="cairn-good",instance="n1"}', values: 101x30 }
      - { series: 'cairn_disk_free_bytes{job="cairn-bad",instance="n1"}', values: 99x30 }
      - { series: 'cairn_disk_floor_bytes{job="cairn-good",instance="n1"}', values: 100x30 }
      - { series: 'cairn_disk_floor_bytes{job="cairn-bad",instance="n1"}', values: 100x30 }
    alert_rule_test:
      - alertname: CairnDiskShort
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "n1 is below its floor of free space. Make room there." }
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
      - { series: 'cairn_keys_bytes{job="cairn-good",instance="n1"}', values: 79x30 }
      - { series: 'cairn_keys_bytes{job="cairn-bad",instance="n1"}', values: 81x30 }
      - { series: 'cairn_keys_quota_bytes{job="cairn-good",instance="n1"}', values: 100x30 }
      - { series: 'cairn_keys_quota_bytes{job="cairn-bad",instance="n1"}', values: 100x30 }
    alert_rule_test:
      - alertname: CairnQuotaNear
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "Keys take more than 80% of their quota. Compact, or set --history." }
  - interval: 1m
    input_series:
      - { series: 'cairn_alarms{job="cairn-good",instance="n1"}', values: 0x30 }
      - { series: 'cairn_alarms{job="cairn-bad",instance="n1"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnAlarmRaised
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn-bad }
            exp_annotations: { summary: "An alarm is raised, and puts are refused. See cairn alarm list." }
  - interval: 1m
    input_series:
      - { series: 'cairn_certificate_expiry_days{job="cairn-good",instance="n1"}', values: 15x30 }
      - { series: 'cairn_certificate_expiry_days{job="cairn-bad",instance="n1"}', values: 13x30 }
    alert_rule_test:
      - alertname: CairnCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, instance: n1 }
            exp_annotations: { summary: "The certificate of n1 expires within 14 days. Replace its files." }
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
      - { series: 'cairn_job_failed{job="cairn-good",instance="n1",name="web"}', values: 1 stale }
      - { series: 'cairn_job_failed{job="cairn-bad",instance="n1",name="web"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnJobFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, name: web }
            exp_annotations: { summary: "A run of web has failed, and none has succeeded since. See cairn job status." }
  - interval: 1m
    input_series:
      - { series: 'cairn_job_instances_missing{job="cairn-good",instance="n1",name="web"}', values: _x15 1x10 }
      - { series: 'cairn_job_instances_missing{job="cairn-bad",instance="n1",name="web"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnServiceDegraded
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, name: web }
            exp_annotations: { summary: "The service web lacks healthy instances. See cairn job status." }
  - interval: 1m
    input_series:
      - { series: 'cairn_tasks_pending{job="cairn-good",instance="n1"}', values: 0x15 1x10 }
      - { series: 'cairn_tasks_pending{job="cairn-bad",instance="n1"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnTasksWait
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad }
            exp_annotations: { summary: "Tasks have waited for a worker for 15 minutes. See cairn task why." }
  - interval: 1m
    input_series:
      - { series: 'cairn_job_instances_failing{job="cairn-good",instance="n1",name="web"}', values: 1 stale }
      - { series: 'cairn_job_instances_failing{job="cairn-bad",instance="n1",name="web"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnServiceFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, name: web }
            exp_annotations: { summary: "Instances of web keep failing. See cairn job status." }
  - interval: 1m
    input_series:
      - { series: 'cairn_job_blocked{job="cairn-good",instance="n1",name="web"}', values: _x15 1x10 }
      - { series: 'cairn_job_blocked{job="cairn-bad",instance="n1",name="web"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnServiceBlocked
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, name: web }
            exp_annotations: { summary: "An instance of web cannot be replaced or moved. See cairn job status." }
  - interval: 1m
    input_series:
      - { series: 'cairn_workflow_runs_stuck{job="cairn-good",instance="n1",workflow="orders"}', values: 0x30 }
      - { series: 'cairn_workflow_runs_stuck{job="cairn-bad",instance="n1",workflow="orders"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnRunsStuck
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, workflow: orders }
            exp_annotations: { summary: "Runs of orders are stuck. See cairn workflow list --stuck." }
  - interval: 1m
    input_series:
      - { series: 'cairn_workflow_runs_hostless{job="cairn-good",instance="n1",workflow="orders"}', values: _x15 1x10 }
      - { series: 'cairn_workflow_runs_hostless{job="cairn-bad",instance="n1",workflow="orders"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnRunsWithoutHost
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, workflow: orders }
            exp_annotations: { summary: "No host serves the version of some runs of orders. See cairn workflow list." }
  - interval: 1m
    input_series:
      - { series: 'cairn_workflow_runs_blocked{job="cairn-good",instance="n1",workflow="orders"}', values: _x15 1x10 }
      - { series: 'cairn_workflow_runs_blocked{job="cairn-bad",instance="n1",workflow="orders"}', values: 1x30 }
    alert_rule_test:
      - alertname: CairnRunsBlocked
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, workflow: orders }
            exp_annotations: { summary: "Runs of orders wait for a quota, a limit or a permission. See cairn workflow list." }
  - interval: 1m
    input_series:
      - { series: 'cairn_workflow_runs_failed_total{job="cairn-good",instance="n1",workflow="orders"}', values: 3x30 }
      - { series: 'cairn_workflow_runs_failed_total{job="cairn-bad",instance="n1",workflow="orders"}', values: 0x10 1x20 }
    alert_rule_test:
      - alertname: CairnRunsFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-bad, workflow: orders }
            exp_annotations: { summary: "Runs of orders have failed in the last 15 minutes. See cairn workflow list --state failed." }
