# ops/docs/reference/alerts.md explains each alert and how to respond to it.
# The leader exports the metrics of queues, budgets and other resources.
#
# The `job` label identifies a cluster. Where one job scrapes all annotated pods, such as `kubernetes-pods`, the labels
# `namespace` and `app_kubernetes_io_instance` (the Helm release) tell its clusters apart.

groups:
  - name: runstate-cluster
    rules:
      # `up` of the targets that are nodes: by job name, by pod label, or because they have exported a node's metrics.
      - record: runstate:up
        expr: |
          up{job=~"runstate.*"} or up{app_kubernetes_io_name="runstate", app_kubernetes_io_component="node"}
            or (up and last_over_time(runstate_raft_term[1d]))
      # Only the leader's view of the members is current. A removed or partitioned node keeps an old one.
      - record: runstate:member_connected
        expr: |
          max by (job, namespace, app_kubernetes_io_instance, node) (
            runstate_member_connected and ignoring (node) runstate_raft_is_leader == 1
          )
      - alert: RunstateClusterDown
        # Targets that have vanished have no `up`, so a cluster is remembered for a day.
        expr: |
          group by (job, namespace, app_kubernetes_io_instance) (last_over_time(runstate:up[1d]))
            unless group by (job, namespace, app_kubernetes_io_instance) (runstate:up == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no node of {{ or $labels.app_kubernetes_io_instance $labels.job }} is reachable"
      - alert: RunstateNoTargets
        expr: absent_over_time(runstate:up[1d])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no runstate node among its targets"
      - alert: RunstateNoLeader
        expr: sum by (job, namespace, app_kubernetes_io_instance) (runstate_raft_is_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.app_kubernetes_io_instance $labels.job }} has no leader and is not serving requests"
      - alert: RunstateNodeDown
        # If all members are connected and as many targets are up, a target that is down was removed from the cluster.
        expr: |
          runstate:up == 0 unless on (job, namespace, app_kubernetes_io_instance) (
            min without (node) (runstate:member_connected) == 1
              and count without (node) (runstate:member_connected)
                <= sum by (job, namespace, app_kubernetes_io_instance) (runstate:up)
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ or $labels.app_kubernetes_io_instance $labels.job }} is unreachable"
      - alert: RunstateMemberDisconnected
        expr: runstate:member_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} of {{ or $labels.app_kubernetes_io_instance $labels.job }} is not connected to the leader"
      - alert: RunstateMemoryExhausted
        expr: runstate_raft_memory_exhausted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.app_kubernetes_io_instance $labels.job }} is rejecting new work because a node is nearly out of memory"
      - alert: RunstateMemoryFills
        expr: runstate_raft_memory_used_bytes / runstate_raft_memory_high_mark_bytes and runstate_raft_memory_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the memory at which new work is rejected"
      - alert: RunstateNewWorkRefused
        expr: runstate_raft_disk_exhausted == 1 unless runstate_raft_memory_exhausted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.app_kubernetes_io_instance $labels.job }} is rejecting new work because disks are nearly full"
      - alert: RunstateDiskFills
        expr: runstate_raft_disk_free_bytes < 2 * runstate_raft_disk_low_mark_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
      - alert: RunstateDiskSlow
        expr: |
          histogram_quantile(0.9, rate(runstate_raft_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p90 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
      - alert: RunstateCpuHigh
        # Other programs export the first metric too, so the second one selects the nodes.
        expr: rate(process_cpu_seconds_total[5m]) > 0.7 and runstate_raft_term
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of a core, which leaves little for a failover"
      - alert: RunstateOverloaded
        # A backlog with waits under the limit is queued, but not shed.
        expr: |
          rate(runstate_requests_shed_total[2m]) > 0
            or sum without (priority) (min_over_time(runstate_requests_queued[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded, and delays or rejects new work"
      - alert: RunstateLeaderChanges
        expr: sum by (job, namespace, app_kubernetes_io_instance) (increase(runstate_raft_leaderships_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.app_kubernetes_io_instance $labels.job }} elected a leader {{ printf "%.0f" $value }} times in 15 minutes'
      - alert: RunstateFollowerBehind
        expr: runstate_raft_follower_lag > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} of {{ or $labels.app_kubernetes_io_instance $labels.job }} is {{ printf "%.0f" $value }} log entries behind'
      - alert: RunstateMemberDoesNotCount
        expr: |
          max by (job, namespace, app_kubernetes_io_instance, node) (
            runstate_member_counts and ignoring (node) runstate_raft_is_leader == 1
          ) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} of {{ or $labels.app_kubernetes_io_instance $labels.job }} is a learner and does not vote"
      - alert: RunstateClocksApart
        expr: runstate_raft_wall_clock_alarm == 1 or abs(runstate_raft_member_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the node clocks of {{ or $labels.app_kubernetes_io_instance $labels.job }} are out of sync"
      - alert: RunstateCertificateEnds
        expr: min by (job, namespace, app_kubernetes_io_instance, node) (runstate_certificate_expires_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the peer certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
      - alert: RunstateBackupOld
        # The value is 0 if there is no backup.
        expr: |
          time() - max by (job, namespace, app_kubernetes_io_instance) (runstate_raft_backup_seconds > 0)
            > 2 * max by (job, namespace, app_kubernetes_io_instance) (runstate_raft_backup_every_seconds > 0)
            or max by (job, namespace, app_kubernetes_io_instance) (runstate_raft_backup_seconds) == 0
              and max by (job, namespace, app_kubernetes_io_instance) (runstate_raft_backup_every_seconds > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ if $value }}the last backup of {{ or $labels.app_kubernetes_io_instance $labels.job }} is {{ $value | humanizeDuration }} old{{ else }}{{ or $labels.app_kubernetes_io_instance $labels.job }} has no backup{{ end }}"
      - alert: RunstateHttpsCertificateEnds
        expr: runstate_https_certificate_expires_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the HTTPS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      - alert: RunstateDueWorkLate
        expr: min by (job, namespace, app_kubernetes_io_instance, clock) (runstate_machine_due_late_seconds) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "lease expiries or timers in {{ or $labels.app_kubernetes_io_instance $labels.job }} are {{ $value | humanizeDuration }} overdue"
      - alert: RunstateDefect
        expr: increase(runstate_machine_defects_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hit an internal error"
      - alert: RunstateRequestsFail
        expr: |
          sum by (job, namespace, app_kubernetes_io_instance) (rate(runstate_requests_total{status=~"5..", operation!~"readyz|healthz|metrics"}[5m]))
            / sum by (job, namespace, app_kubernetes_io_instance) (rate(runstate_requests_total{operation!~"readyz|healthz|metrics"}[5m])) > 0.02
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ or $labels.app_kubernetes_io_instance $labels.job }} are failing"

  - name: runstate-work
    rules:
      # One series for each queue and budget, so that an alert and its history survive a change of leader.
      - record: runstate:queue_failed
        expr: max by (job, namespace, app_kubernetes_io_instance, space_id, space, queue) (last_over_time(runstate_queue_failed[1m]))
      - record: runstate:budget_keys_at_cap
        expr: max by (job, namespace, app_kubernetes_io_instance, space_id, space, budget) (last_over_time(runstate_budget_keys_at_cap[1m]))
      - alert: RunstateNoWorker
        expr: max by (job, namespace, app_kubernetes_io_instance, space_id, space, queue) (runstate_queue_unpolled_seconds) > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'no worker has taken the ready jobs of {{ or $labels.queue "a queue" }} for {{ $value | humanizeDuration }}'
          description: 'The queue has no workers, or they cannot replay its durable jobs. `runstate queues` says which. Start a worker, for durable jobs with durable=True and a current SDK.'
      - alert: RunstateJobsDeclined
        expr: max by (job, namespace, app_kubernetes_io_instance, space_id, space, queue, build) (runstate_queue_declined) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} jobs of {{ or $labels.queue "a queue" }} wait for {{ if $labels.build }}build {{ $labels.build }}{{ else }}another build{{ end }}'
          description: >-
            The deployed code cannot replay them. {{ if $labels.build }}Start the image or commit of that build with
            RUNSTATE_BUILD='{{ reReplaceAll "'" "'\\''" $labels.build }}' RUNSTATE_LEFTOVERS=1.{{ else }}`runstate queues`
            says what to start.{{ end }}
      - alert: RunstateQueueStuck
        expr: runstate_queue_oldest_seconds > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'a ready message in {{ or $labels.queue "a queue" }} has not been delivered for {{ $value | humanizeDuration }}'
      - alert: RunstateJobsFailed
        # Only recent failures count, because those of an ended run cannot be retried and are kept for a week.
        # A queue that is new, or was aggregated with the others until it failed, has no earlier value and counts from 0.
        expr: |
          runstate:queue_failed - min_over_time(runstate:queue_failed[1h]) > 0
            or (runstate:queue_failed > 0 unless last_over_time(runstate:queue_failed[1d] offset 1h))
              and on (job, namespace, app_kubernetes_io_instance) runstate:up offset 1h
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
        expr: sum by (job, namespace, app_kubernetes_io_instance, space) (increase(runstate_events_total{type=~".+[.]lapsed"}[10m])) > 20
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} leases expired in {{ or $labels.space $labels.app_kubernetes_io_instance $labels.job }} within 10 minutes'
      - alert: RunstateBudgetNearlySpent
        expr: runstate_budget_used_ratio > 0.9
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of {{ or $labels.budget "a budget" }} is spent or reserved'
      - alert: RunstateCapReached
        # Only recent ones count, because a key stays at its cap until the period ends or its run is purged.
        expr: |
          runstate:budget_keys_at_cap - min_over_time(runstate:budget_keys_at_cap[1h]) > 0
            or (runstate:budget_keys_at_cap > 0 unless last_over_time(runstate:budget_keys_at_cap[1d] offset 1h))
              and on (job, namespace, app_kubernetes_io_instance) runstate:up offset 1h
        labels: {severity: info}
        annotations:
          summary: '{{ printf "%.0f" $value }} more customers or runs reached their cap in {{ or $labels.budget "some budgets" }} within an hour'
      - alert: RunstateSpaceNearlyFull
        expr: runstate_space_full_ratio > 0.8
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.space "a space" }} has used {{ $value | humanizePercentage }} of its storage limit'
      # One series for each space, so that its history survives a change of leader.
      - record: runstate:space_full_ratio
        expr: max by (job, namespace, app_kubernetes_io_instance, space) (runstate_space_full_ratio)
      - alert: RunstateSpaceFills
        # The short range ignores a burst that is over. The automatic purge holds a space at 90%.
        expr: |
          runstate:space_full_ratio
            and predict_linear(runstate:space_full_ratio[6h], 3 * 86400) > 1
            and predict_linear(runstate:space_full_ratio[1h], 3 * 86400) > 1
            unless abs(runstate:space_full_ratio - 0.9) < 0.01
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.space "a space" }} is {{ $value | humanizePercentage }} full and will reach its storage limit within 3 days; `runstate usage` shows what fills it'
      - alert: RunstateRetentionShortened
        expr: runstate_space_shortened_retention_seconds > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.space "a space" }} keeps ended runs for only {{ $value | humanizeDuration }}, because the nodes are low on memory'
      - alert: RunstatePlanNearlyUsedUp
        expr: runstate_organization_operations_used_ratio > 0.8
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.organization "an organization" }} has used {{ $value | humanizePercentage }} of its monthly operations'
