# The "Alerts" section of ops/RUNBOOK.md explains each alert and how to respond to it.
# The leader exports the metrics of queues, budgets and other resources. The `job` label identifies the cluster.

groups:
  - name: runstate-cluster
    rules:
      - alert: RunstateNoLeader
        expr: sum by (job) (runstate_raft_is_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and is not serving requests"
      - alert: RunstateNodeDown
        expr: up{job=~"runstate.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is unreachable"
      - alert: RunstateNewWorkRefused
        expr: runstate_raft_disk_exhausted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is rejecting new work because disks are nearly full"
      - alert: RunstateDiskFills
        expr: runstate_raft_disk_free_bytes < 2 * runstate_raft_disk_low_mark_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
      - alert: RunstateDiskSlow
        expr: |
          histogram_quantile(0.9, sum by (job, instance, le) (rate(runstate_raft_sync_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p90 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
      - alert: RunstateLeaderChanges
        expr: sum by (job) (increase(runstate_raft_leaderships_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.job }} elected a leader {{ printf "%.0f" $value }} times in 15 minutes'
      - alert: RunstateFollowerBehind
        expr: runstate_raft_follower_lag > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} of {{ $labels.job }} is {{ printf "%.0f" $value }} log entries behind'
      - alert: RunstateMemberDoesNotCount
        expr: max by (job, node) (runstate_member_counts) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.job }} has a new disk and is not a voter yet"
      - alert: RunstateClocksApart
        expr: runstate_raft_wall_clock_alarm == 1 or abs(runstate_raft_member_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the node clocks of {{ $labels.job }} are out of sync"
      - alert: RunstateCertificateEnds
        expr: min by (job, node) (runstate_certificate_expires_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the peer certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
      - alert: RunstateBackupOld
        expr: |
          time() - max by (job) (runstate_raft_backup_seconds)
            > 2 * max by (job) (runstate_raft_backup_every_seconds > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old"
      - alert: RunstateHttpsCertificateEnds
        expr: runstate_https_certificate_expires_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the HTTPS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      - alert: RunstateDueWorkLate
        expr: min by (job, clock) (runstate_machine_due_late_seconds) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "lease expiries or timers in {{ $labels.job }} are {{ $value | humanizeDuration }} overdue"
      - alert: RunstateDefect
        expr: increase(runstate_machine_defects_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hit an internal error"
      - alert: RunstateRequestsFail
        expr: |
          sum by (job) (rate(runstate_requests_total{status=~"5..", operation!~"readyz|healthz|metrics"}[5m]))
            / sum by (job) (rate(runstate_requests_total{operation!~"readyz|healthz|metrics"}[5m])) > 0.02
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} are failing"

  - name: runstate-work
    rules:
      - alert: RunstateQueueStuck
        expr: runstate_queue_oldest_seconds > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'a ready message in {{ or $labels.queue "a queue" }} has not been delivered for {{ $value | humanizeDuration }}'
      - alert: RunstateJobsFailed
        # Only recent failures count, because those of an ended run cannot be retried and are kept for a week.
        expr: runstate_queue_failed - min_over_time(runstate_queue_failed[1h]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} more failed jobs in {{ or $labels.queue "some queues" }} within an hour'
      - alert: RunstateDeadMessages
        expr: runstate_queue_dead > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} dead letters in {{ or $labels.queue "some queues" }}'
      - alert: RunstateLeasesLost
        expr: sum by (job, space) (increase(runstate_events_total{type=~".+[.]lapsed"}[10m])) > 20
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} leases expired in {{ or $labels.space $labels.job }} within 10 minutes'
      - alert: RunstateBudgetNearlySpent
        expr: runstate_budget_used_ratio > 0.9
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of {{ or $labels.budget "a budget" }} is spent or reserved'
      - alert: RunstateSpaceNearlyFull
        expr: runstate_space_full_ratio > 0.8
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.space "a space" }} has used {{ $value | humanizePercentage }} of its storage limit'
      - alert: RunstatePlanNearlyUsedUp
        expr: runstate_organization_operations_used_ratio > 0.8
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.organization "an organization" }} has used {{ $value | humanizePercentage }} of its monthly operations'
