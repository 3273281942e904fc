# Unit tests of ops/prometheus/alerts.yml, for `promtool test rules`. Each case checks when an alert fires and when it
# does not. Simple threshold rules have no test. test_alerts.py replaces `RULES` with the path of the rules file.
rule_files: [RULES]
evaluation_interval: 15s

tests:
  - name: a missing leader raises one alert, and a leader change raises none
    interval: 15s
    input_series:
      - {series: 'runstate_raft_is_leader{job="runstate", instance="a"}', values: "1x4 0x20"}
      - {series: 'runstate_raft_is_leader{job="runstate", instance="b"}', values: "0x4 0x1 1x8 0x10"}
    alert_rule_test:
      - {eval_time: 2m, alertname: RunstateNoLeader}
      - eval_time: 5m
        alertname: RunstateNoLeader
        exp_alerts:
          - exp_labels: {job: runstate, severity: critical}
            exp_annotations: {summary: "runstate has no leader and is not serving requests"}

  - name: repeated leader changes raise an alert, and a single one does not
    interval: 1m
    input_series:
      - {series: 'runstate_raft_leaderships_total{job="runstate", instance="a"}', values: "1x20 1+1x20"}
      - {series: 'runstate_raft_leaderships_total{job="runstate", instance="b"}', values: "0x10 1x30"}
    alert_rule_test:
      - {eval_time: 15m, alertname: RunstateLeaderChanges}
      - eval_time: 30m
        alertname: RunstateLeaderChanges
        exp_alerts:
          - exp_labels: {job: runstate, severity: warning}
            exp_annotations: {summary: "runstate elected a leader 9 times in 15 minutes"}

  - name: a disk is slow when its p90 fsync latency exceeds 50 ms
    interval: 1m
    input_series:
      - {series: 'runstate_raft_sync_seconds_bucket{job="runstate", instance="a", le="0.05"}', values: "0+95x30"}
      - {series: 'runstate_raft_sync_seconds_bucket{job="runstate", instance="a", le="0.1"}', values: "0+100x30"}
      - {series: 'runstate_raft_sync_seconds_bucket{job="runstate", instance="a", le="+Inf"}', values: "0+100x30"}
      - {series: 'runstate_raft_sync_seconds_bucket{job="runstate", instance="b", le="0.05"}', values: "0+50x30"}
      - {series: 'runstate_raft_sync_seconds_bucket{job="runstate", instance="b", le="0.1"}', values: "0+90x30"}
      - {series: 'runstate_raft_sync_seconds_bucket{job="runstate", instance="b", le="+Inf"}', values: "0+100x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: RunstateDiskSlow
        exp_alerts:
          - exp_labels: {job: runstate, instance: b, severity: warning}
            exp_annotations: {summary: "p90 fsync latency on b is 100ms"}

  - name: a backup is overdue after two intervals, unless scheduled backups are disabled
    interval: 1m
    input_series:
      - {series: 'runstate_raft_backup_seconds{job="runstate", instance="a"}', values: "0x300"}
      - {series: 'runstate_raft_backup_seconds{job="runstate", instance="b"}', values: "0x10 600x290"}
      - {series: 'runstate_raft_backup_every_seconds{job="runstate", instance="a"}', values: "3600x300"}
      - {series: 'runstate_raft_backup_every_seconds{job="runstate", instance="b"}', values: "3600x300"}
      - {series: 'runstate_raft_backup_seconds{job="other", instance="a"}', values: "0x300"}
      - {series: 'runstate_raft_backup_every_seconds{job="other", instance="a"}', values: "0x300"}
    alert_rule_test:
      - {eval_time: 130m, alertname: RunstateBackupOld}
      - eval_time: 150m
        alertname: RunstateBackupOld
        exp_alerts:
          - exp_labels: {job: runstate, severity: warning}
            exp_annotations: {summary: "the last backup of runstate is 2h 20m 0s old"}

  - name: scheduled actions must be overdue on every node, because one node may be lagging or partitioned
    interval: 1m
    input_series:
      - {series: 'runstate_machine_due_late_seconds{job="runstate", instance="a", clock="lease"}', values: "60+60x20"}
      - {series: 'runstate_machine_due_late_seconds{job="runstate", instance="b", clock="lease"}', values: "0x10 60+60x10"}
    alert_rule_test:
      - {eval_time: 10m, alertname: RunstateDueWorkLate}
      - eval_time: 14m
        alertname: RunstateDueWorkLate
        exp_alerts:
          - exp_labels: {job: runstate, clock: lease, severity: warning}
            exp_annotations: {summary: "lease expiries or timers in runstate are 4m 0s overdue"}

  - name: 4xx responses and failed readiness probes do not count as failures
    interval: 1m
    input_series:
      - {series: 'runstate_requests_total{job="runstate", instance="a", operation="claims.acquire", status="200"}', values: "0+90x30"}
      - {series: 'runstate_requests_total{job="runstate", instance="a", operation="claims.acquire", status="409"}', values: "0+90x30"}
      - {series: 'runstate_requests_total{job="runstate", instance="a", operation="claims.acquire", status="503"}', values: "0x10 0+20x20"}
      - {series: 'runstate_requests_total{job="runstate", instance="a", operation="readyz", status="503"}', values: "0+60x30"}
    alert_rule_test:
      - {eval_time: 10m, alertname: RunstateRequestsFail}
      - eval_time: 25m
        alertname: RunstateRequestsFail
        exp_alerts:
          - exp_labels: {job: runstate, severity: warning}
            exp_annotations: {summary: "10% of the requests to runstate are failing"}

  - name: a plan raises an alert before it is exhausted
    interval: 1m
    input_series:
      - {series: 'runstate_organization_operations_used_ratio{job="runstate", organization="acme"}', values: "0.5x10 0.9x10"}
    alert_rule_test:
      - {eval_time: 5m, alertname: RunstatePlanNearlyUsedUp}
      - eval_time: 15m
        alertname: RunstatePlanNearlyUsedUp
        exp_alerts:
          - exp_labels: {job: runstate, organization: acme, severity: warning}
            exp_annotations: {summary: "acme has used 90% of its monthly operations"}

  - name: expired leases are summed across lease types and leader changes
    interval: 1m
    input_series:
      - {series: 'runstate_events_total{job="runstate", instance="a", space="s", type="claim.lapsed"}', values: "0+3x8 24x12"}
      - {series: 'runstate_events_total{job="runstate", instance="b", space="s", type="task.lapsed"}', values: "0x8 0+3x12"}
      - {series: 'runstate_events_total{job="runstate", instance="b", space="s", type="task.succeeded"}', values: "0+99x20"}
    alert_rule_test:
      - {eval_time: 5m, alertname: RunstateLeasesLost}
      - eval_time: 14m
        alertname: RunstateLeasesLost
        exp_alerts:
          - exp_labels: {job: runstate, space: s, severity: warning}
            exp_annotations: {summary: "27 leases expired in s within 10 minutes"}

  - name: new failed jobs raise an alert, and old or retried ones do not
    interval: 1m
    input_series:
      - {series: 'runstate_queue_failed{job="runstate", queue="new"}', values: "2x5 5x90"}
      - {series: 'runstate_queue_failed{job="runstate", queue="retried"}', values: "0x5 3x2 0x90"}
    alert_rule_test:
      - eval_time: 15m
        alertname: RunstateJobsFailed
        exp_alerts:
          - exp_labels: {job: runstate, queue: new, severity: warning}
            exp_annotations: {summary: "3 more failed jobs in new within an hour"}
      - {eval_time: 75m, alertname: RunstateJobsFailed}
