# Unit tests of ops/prometheus/alerts.yml, for `promtool test rules`. Each case checks when an alert fires and when it
# does not. Simple threshold rules have no test. test_alerts.py replaces `RULES` with the path of the rules file.
rule_files: [RULES]
evaluation_interval: 15s

tests:
  - name: a cluster whose targets are all down raises a critical alert until one returns, and another cluster does not hide it
    interval: 1m
    input_series:
      - {series: 'up{job="runstate", instance="a"}', values: "1x4 0x9 1x5"}
      - {series: 'up{job="runstate", instance="b"}', values: "1 0x20"}
      - {series: 'up{job="runstate-other", instance="c"}', values: "1x20"}
      - {series: 'up{job="postgres", instance="d"}', values: "0x20"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RunstateClusterDown}
      - eval_time: 7m
        alertname: RunstateClusterDown
        exp_alerts:
          - exp_labels: {job: runstate, severity: critical}
            exp_annotations: {summary: "no node of runstate is reachable"}
      - {eval_time: 16m, alertname: RunstateClusterDown}
      - {eval_time: 7m, alertname: RunstateNoTargets}

  - name: targets that have vanished raise it too, whatever their job is called
    interval: 1m
    input_series:
      - {series: 'up{job="runstate", instance="a"}', values: "1x4 stale"}
      - {series: 'up{job="coordination", instance="b"}', values: "1x4 stale"}
      - {series: 'runstate_raft_term{job="coordination", instance="b"}', values: "3x4 stale"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RunstateClusterDown}
      - eval_time: 7m
        alertname: RunstateClusterDown
        exp_alerts:
          - exp_labels: {job: runstate, severity: critical}
            exp_annotations: {summary: "no node of runstate is reachable"}
          - exp_labels: {job: coordination, severity: critical}
            exp_annotations: {summary: "no node of coordination is reachable"}

  - name: the releases that kubernetes-pods scrapes are separate clusters
    interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods", namespace="prod", app_kubernetes_io_name="runstate", app_kubernetes_io_component="node", app_kubernetes_io_instance="down", instance="a"}', values: "0x10"}
      - {series: 'up{job="kubernetes-pods", namespace="prod", app_kubernetes_io_name="runstate", app_kubernetes_io_component="node", app_kubernetes_io_instance="gone", instance="b"}', values: "1x2 stale"}
      - {series: 'up{job="kubernetes-pods", namespace="staging", app_kubernetes_io_name="runstate", app_kubernetes_io_component="node", app_kubernetes_io_instance="gone", instance="c"}', values: "1x10"}
      - {series: 'runstate_raft_is_leader{job="kubernetes-pods", namespace="staging", app_kubernetes_io_name="runstate", app_kubernetes_io_component="node", app_kubernetes_io_instance="gone", instance="c"}', values: "1x10"}
      - {series: 'up{job="kubernetes-pods", namespace="prod", app_kubernetes_io_name="runstate", app_kubernetes_io_component="node", app_kubernetes_io_instance="split", instance="d"}', values: "1x10"}
      - {series: 'runstate_raft_is_leader{job="kubernetes-pods", namespace="prod", app_kubernetes_io_name="runstate", app_kubernetes_io_component="node", app_kubernetes_io_instance="split", instance="d"}', values: "0x10"}
      - {series: 'up{job="kubernetes-pods", namespace="prod", app_kubernetes_io_name="web", instance="e"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 6m
        alertname: RunstateClusterDown
        exp_alerts:
          - exp_labels: {job: kubernetes-pods, namespace: prod, app_kubernetes_io_instance: down, severity: critical}
            exp_annotations: {summary: "no node of down is reachable"}
          - exp_labels: {job: kubernetes-pods, namespace: prod, app_kubernetes_io_instance: gone, severity: critical}
            exp_annotations: {summary: "no node of gone is reachable"}
      - eval_time: 6m
        alertname: RunstateNoLeader
        exp_alerts:
          - exp_labels: {job: kubernetes-pods, namespace: prod, app_kubernetes_io_instance: split, severity: critical}
            exp_annotations: {summary: "split has no leader and is not serving requests"}
      - eval_time: 6m
        alertname: RunstateNodeDown
        exp_alerts:
          - exp_labels: {job: kubernetes-pods, namespace: prod, app_kubernetes_io_instance: down, app_kubernetes_io_name: runstate, app_kubernetes_io_component: node, instance: a, severity: warning}
            exp_annotations: {summary: "a of down is unreachable"}

  - name: a Prometheus that has never seen a node raises a critical alert
    interval: 1m
    input_series:
      - {series: 'up{job="postgres", instance="d"}', values: "1x10"}
    alert_rule_test:
      - eval_time: 3m
        alertname: RunstateNoTargets
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "Prometheus has no runstate node among its targets"}

  - name: a member that is down raises alerts until it is removed, although it is still a target
    interval: 1m
    input_series:
      - {series: 'up{job="runstate", instance="a"}', values: "1x20"}
      - {series: 'up{job="runstate", instance="b"}', values: "1x20"}
      - {series: 'up{job="runstate", instance="c"}', values: "1 0x20"}
      - {series: 'runstate_raft_is_leader{job="runstate", instance="a"}', values: "1x20"}
      - {series: 'runstate_member_connected{job="runstate", instance="a", node="n1"}', values: "1x20"}
      - {series: 'runstate_member_connected{job="runstate", instance="a", node="n2"}', values: "1x20"}
      - {series: 'runstate_member_connected{job="runstate", instance="a", node="n3"}', values: "1 0x8 stale"}
    alert_rule_test:
      - eval_time: 5m
        alertname: RunstateNodeDown
        exp_alerts:
          - exp_labels: {job: runstate, instance: c, severity: warning}
            exp_annotations: {summary: "c of runstate is unreachable"}
      - eval_time: 5m
        alertname: RunstateMemberDisconnected
        exp_alerts:
          - exp_labels: {job: runstate, node: n3, severity: warning}
            exp_annotations: {summary: "n3 of runstate is not connected to the leader"}
      - {eval_time: 11m, alertname: RunstateNodeDown}
      - {eval_time: 11m, alertname: RunstateMemberDisconnected}

  - name: a connected member that cannot be scraped is down
    interval: 1m
    input_series:
      - {series: 'up{job="runstate", instance="a"}', values: "1x9"}
      - {series: 'up{job="runstate", instance="b"}', values: "0x9"}
      - {series: 'runstate_raft_is_leader{job="runstate", instance="a"}', values: "1x9"}
      - {series: 'runstate_member_connected{job="runstate", instance="a", node="n1"}', values: "1x9"}
      - {series: 'runstate_member_connected{job="runstate", instance="a", node="n2"}', values: "1x9"}
    alert_rule_test:
      - eval_time: 5m
        alertname: RunstateNodeDown
        exp_alerts:
          - exp_labels: {job: runstate, instance: b, severity: warning}
            exp_annotations: {summary: "b of runstate is unreachable"}

  - name: a learner raises an alert within minutes, and only the leader's view counts
    interval: 1m
    input_series:
      - {series: 'runstate_raft_is_leader{job="runstate", instance="a"}', values: "1x20"}
      - {series: 'runstate_raft_is_leader{job="runstate", instance="removed"}', values: "0x20"}
      - {series: 'runstate_member_counts{job="runstate", instance="a", node="n2"}', values: "1 0x8 1x10"}
      - {series: 'runstate_member_counts{job="runstate", instance="removed", node="n2"}', values: "1x20"}
      - {series: 'runstate_member_counts{job="runstate", instance="removed", node="n4"}', values: "0x20"}
      - {series: 'runstate_member_connected{job="runstate", instance="removed", node="n1"}', values: "0x20"}
    alert_rule_test:
      - {eval_time: 2m, alertname: RunstateMemberDoesNotCount}
      - eval_time: 4m
        alertname: RunstateMemberDoesNotCount
        exp_alerts:
          - exp_labels: {job: runstate, node: n2, severity: warning}
            exp_annotations: {summary: "n2 of runstate is a learner and does not vote"}
      - {eval_time: 11m, alertname: RunstateMemberDoesNotCount}
      - {eval_time: 11m, alertname: RunstateMemberDisconnected}

  - name: memory raises a warning first, and its rejections are not blamed on the disk
    interval: 1m
    input_series:
      - {series: 'runstate_raft_memory_used_bytes{job="runstate", instance="a"}', values: "100x4 850x4 1000x4 100x5"}
      - {series: 'runstate_raft_memory_high_mark_bytes{job="runstate", instance="a"}', values: "1000x20"}
      - {series: 'runstate_raft_memory_low{job="runstate", instance="a"}', values: "0x4 1x9 0x5"}
      - {series: 'runstate_raft_memory_exhausted{job="runstate", instance="a"}', values: "0x9 1x4 0x5"}
      - {series: 'runstate_raft_disk_exhausted{job="runstate", instance="a"}', values: "0x9 1x10"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RunstateMemoryFills}
      - eval_time: 7m
        alertname: RunstateMemoryFills
        exp_alerts:
          - exp_labels: {job: runstate, instance: a, severity: warning}
            exp_annotations: {summary: "a uses 85% of the memory at which new work is rejected"}
      - {eval_time: 7m, alertname: RunstateMemoryExhausted}
      - eval_time: 11m
        alertname: RunstateMemoryExhausted
        exp_alerts:
          - exp_labels: {job: runstate, instance: a, severity: critical}
            exp_annotations: {summary: "runstate is rejecting new work because a node is nearly out of memory"}
      - {eval_time: 11m, alertname: RunstateNewWorkRefused}
      - eval_time: 16m
        alertname: RunstateNewWorkRefused
        exp_alerts:
          - exp_labels: {job: runstate, instance: a, severity: critical}
            exp_annotations: {summary: "runstate is rejecting new work because disks are nearly full"}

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

  - name: lasting high CPU use is reported for a node, but not after a burst or for another program
    interval: 1m
    input_series:
      - {series: 'process_cpu_seconds_total{job="runstate", instance="a"}', values: "0+48x20"}
      - {series: 'process_cpu_seconds_total{job="runstate", instance="b"}', values: "0+30x14 480+60x5"}
      - {series: 'process_cpu_seconds_total{job="postgres", instance="c"}', values: "0+60x20"}
      - {series: 'runstate_raft_term{job="runstate", instance="a"}', values: "1x20"}
      - {series: 'runstate_raft_term{job="runstate", instance="b"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 20m
        alertname: RunstateCpuHigh
        exp_alerts:
          - exp_labels: {job: runstate, instance: a, severity: warning}
            exp_annotations: {summary: "a uses 80% of a core, which leaves little for a failover"}

  - name: a node is overloaded if it keeps shedding or queueing requests, but not after a burst
    interval: 30s
    input_series:
      - {series: 'runstate_requests_shed_total{job="runstate", instance="a"}', values: "0+100x40"}
      - {series: 'runstate_requests_queued{job="runstate", instance="b", priority="work"}', values: "900x40"}
      - {series: 'runstate_requests_shed_total{job="runstate", instance="c"}', values: "0x12 5000x28"}
      - {series: 'runstate_requests_queued{job="runstate", instance="c", priority="work"}', values: "0x12 900 0x27"}
    alert_rule_test:
      - eval_time: 12m
        alertname: RunstateOverloaded
        exp_alerts:
          - exp_labels: {job: runstate, instance: a, severity: warning}
            exp_annotations: {summary: "a is overloaded, and delays or rejects new work"}
          - exp_labels: {job: runstate, instance: b, severity: warning}
            exp_annotations: {summary: "b is overloaded, and delays or rejects new work"}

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

  - name: a cluster that has never stored a backup is not given an age
    interval: 1m
    input_series:
      - {series: 'runstate_raft_backup_seconds{job="runstate", instance="a"}', values: "0x20"}
      - {series: 'runstate_raft_backup_every_seconds{job="runstate", instance="a"}', values: "3600x20"}
    alert_rule_test:
      - {eval_time: 5m, alertname: RunstateBackupOld}
      - eval_time: 15m
        alertname: RunstateBackupOld
        exp_alerts:
          - exp_labels: {job: runstate, severity: warning}
            exp_annotations: {summary: "runstate has no backup"}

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

  - name: failed jobs and reached caps are remembered across a change of leader
    interval: 1m
    input_series:
      - {series: 'runstate_queue_failed{job="runstate", instance="a", queue="steps"}', values: "0x4 200x2 stale"}
      - {series: 'runstate_queue_failed{job="runstate", instance="b", queue="steps"}', values: "_x9 200x80"}
      - {series: 'runstate_budget_keys_at_cap{job="runstate", instance="a", budget="customers"}', values: "4x4 6x2 stale"}
      - {series: 'runstate_budget_keys_at_cap{job="runstate", instance="b", budget="customers"}', values: "_x9 6x80"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RunstateCapReached}
      - eval_time: 15m
        alertname: RunstateJobsFailed
        exp_alerts:
          - exp_labels: {job: runstate, queue: steps, severity: warning}
            exp_annotations: {summary: "200 more failed jobs in steps within an hour"}
      - eval_time: 15m
        alertname: RunstateCapReached
        exp_alerts:
          - exp_labels: {job: runstate, budget: customers, severity: info}
            exp_annotations: {summary: "2 more customers or runs reached their cap in customers within an hour"}
      - {eval_time: 75m, alertname: RunstateCapReached}

  - name: a series that starts with failures or caps raises an alert, unless Prometheus has only just started
    interval: 1m
    input_series:
      - {series: 'up{job="runstate", instance="a"}', values: "1x150"}
      - {series: 'runstate_queue_failed{job="runstate", instance="a", queue="old"}', values: "9x150"}
      - {series: 'runstate_queue_failed{job="runstate", instance="a", queue="new"}', values: "_x70 3x80"}
      - {series: 'runstate_budget_keys_at_cap{job="runstate", instance="a", budget="new"}', values: "_x70 1x80"}
    alert_rule_test:
      - {eval_time: 30m, alertname: RunstateJobsFailed}
      - eval_time: 80m
        alertname: RunstateJobsFailed
        exp_alerts:
          - exp_labels: {job: runstate, queue: new, severity: warning}
            exp_annotations: {summary: "3 more failed jobs in new within an hour"}
      - eval_time: 80m
        alertname: RunstateCapReached
        exp_alerts:
          - exp_labels: {job: runstate, budget: new, severity: info}
            exp_annotations: {summary: "1 more customers or runs reached their cap in new within an hour"}
      - {eval_time: 135m, alertname: RunstateJobsFailed}

  - name: absent workers raise an alert, and a restart does not
    interval: 1m
    input_series:
      - {series: 'runstate_queue_unpolled_seconds{job="runstate", instance="a", queue="absent"}', values: "0+60x30"}
      - {series: 'runstate_queue_unpolled_seconds{job="runstate", instance="a", queue="restarted"}', values: "0 0 60 120 0x30"}
    alert_rule_test:
      - eval_time: 3m45s
        alertname: RunstateNoWorker
        exp_alerts:
          - exp_labels: {job: runstate, queue: absent, severity: warning}
            exp_annotations:
              summary: "no worker has taken the ready jobs of absent for 3m 0s"
              description: "The queue has no workers, or they cannot replay its durable jobs. `runstate queues` says which. Start a worker, for durable jobs with durable=True and a current SDK."

  - name: declined jobs raise an alert that names their build, and a rollout does not
    interval: 1m
    input_series:
      - {series: 'runstate_queue_declined{job="runstate", instance="a", queue="refunds", build="3f2a"}', values: "4x30"}
      - {series: 'runstate_queue_declined{job="runstate", instance="a", queue="rolling", build="3f2a"}', values: "0 0 2 stale"}
    alert_rule_test:
      - eval_time: 5m
        alertname: RunstateJobsDeclined
        exp_alerts:
          - exp_labels: {job: runstate, queue: refunds, build: 3f2a, severity: warning}
            exp_annotations:
              summary: "4 jobs of refunds wait for build 3f2a"
              description: "The deployed code cannot replay them. Start the image or commit of that build with RUNSTATE_BUILD='3f2a' RUNSTATE_LEFTOVERS=1."

  - name: a build's name is quoted for the shell
    interval: 1m
    input_series:
      - {series: "runstate_queue_declined{job=\"runstate\", queue=\"refunds\", build=\"1.4 (Ann's; `77`)\"}", values: "4x30"}
    alert_rule_test:
      - eval_time: 5m
        alertname: RunstateJobsDeclined
        exp_alerts:
          - exp_labels: {job: runstate, queue: refunds, build: "1.4 (Ann's; `77`)", severity: warning}
            exp_annotations:
              summary: "4 jobs of refunds wait for build 1.4 (Ann's; `77`)"
              description: "The deployed code cannot replay them. Start the image or commit of that build with RUNSTATE_BUILD='1.4 (Ann'\\''s; `77`)' RUNSTATE_LEFTOVERS=1."

  - name: a space that is purged for low memory reports its retention until the purge ends
    interval: 1m
    input_series:
      - {series: 'runstate_space_shortened_retention_seconds{job="runstate", space="busy"}', values: "93600x5 0x3"}
    alert_rule_test:
      - eval_time: 3m
        alertname: RunstateRetentionShortened
        exp_alerts:
          - exp_labels: {job: runstate, space: busy, severity: warning}
            exp_annotations: {summary: "busy keeps ended runs for only 1d 2h 0m 0s, because the nodes are low on memory"}
      - {eval_time: 7m, alertname: RunstateRetentionShortened}

  - name: a space that keeps growing raises an alert across a leader change, unlike a burst or one that is held at 90%
    interval: 5m
    input_series:
      - {series: 'runstate_space_full_ratio{job="runstate", instance="a", space="grows"}', values: "0.2+0.002x29 stale"}
      - {series: 'runstate_space_full_ratio{job="runstate", instance="b", space="grows"}', values: "_x30 0.26+0.002x6"}
      - {series: 'runstate_space_full_ratio{job="runstate", instance="a", space="slow"}', values: "0.2+0.0005x36"}
      - {series: 'runstate_space_full_ratio{job="runstate", instance="a", space="burst"}', values: "0.1x15 0.6x20"}
      - {series: 'runstate_space_full_ratio{job="runstate", instance="a", space="held"}', values: "0.6+0.01x29 0.899 0.9 0.899 0.901 0.9 0.899 0.9"}
    alert_rule_test:
      - {eval_time: 30m, alertname: RunstateSpaceFills}
      - eval_time: 3h
        alertname: RunstateSpaceFills
        exp_alerts:
          - exp_labels: {job: runstate, space: grows, severity: warning}
            exp_annotations: {summary: "grows is 27.2% full and will reach its storage limit within 3 days; `runstate usage` shows what fills it"}
