"""The Grafana dashboards for cluster health and for workloads. `make generate` writes their JSON next to this file.

The first row of each dashboard is an overview. The other rows include the history of metrics that alerts use.
"""

from __future__ import annotations

import json

from ops.grafana.panels import Dashboard, Panel

RATE = "[$__rate_interval]"
EACH = "{{instance}}"
ENDS = '{type=~"task[.](succeeded|failed|cancelled|expired)"}'


def _quantile(part: str, metric: str, by: str = "instance") -> str:
    return f"histogram_quantile({part}, sum by ({by}, le) (rate({metric}_bucket{RATE})))"


def _largest(metric: str) -> str:
    """Return a query for the 15 largest series of a metric that may have many."""
    return f"topk(15, {metric})"


CLUSTER = Dashboard(
    "runstate-cluster",
    "Runstate: cluster",
    "Health of the nodes. The first row shows whether there is a problem, and the other rows help to locate it.",
    {
        "Overview": [
            Panel(
                "Requests by error code",
                "Responses per second by error code. The series without a code is successful responses. Rejections "
                "such as CLAIM_HELD are normal. UNAVAILABLE, INTERNAL and RESOURCE_EXHAUSTED indicate a problem.",
                {"{{code}}": f"sum by (code) (rate(runstate_requests_total{RATE}))"},
                "reqps",
                stacked=True,
            ),
            Panel(
                "Write latency",
                "Time from proposing a write to its result, on the node that received the request. It rises with "
                "fsync latency, network latency and load.",
                {
                    "p50": _quantile("0.5", "runstate_commit_seconds", "job"),
                    "p99": _quantile("0.99", "runstate_commit_seconds", "job"),
                },
                "s",
            ),
            Panel(
                "Leader",
                "The leader is at 1 and the other nodes are at 0. A gap means that there was no leader.",
                {EACH: "runstate_raft_is_leader"},
                highest=1,
            ),
        ],
        "Raft": [
            Panel(
                "Follower lag",
                "Log entries that each follower has not yet received, as reported by the leader. It should be near "
                "0, except after a restart.",
                {"{{node}}": "runstate_raft_follower_lag"},
            ),
            Panel(
                "Raft latency (p99)",
                "Commit: replicating an entry to a quorum's disks. Apply: applying one entry to the state machine. "
                "Fsync: syncing this node's WAL. Loop: one iteration of the Raft loop, during which the node serves "
                "nothing else.",
                {
                    "commit": _quantile("0.99", "runstate_raft_commit_seconds", "job"),
                    "apply {{instance}}": _quantile("0.99", "runstate_raft_apply_seconds"),
                    "fsync {{instance}}": _quantile("0.99", "runstate_raft_sync_seconds"),
                    "loop {{instance}}": _quantile("0.99", "runstate_raft_turn_seconds"),
                },
                "s",
            ),
            Panel(
                "Elections",
                "Elections started and won in the last 5 minutes. One election after a leader failure is normal. "
                "Repeated elections mean that the network or a disk stalls for longer than the election timeout.",
                {
                    "started {{instance}}": "increase(runstate_raft_elections_total[5m])",
                    "won {{instance}}": "increase(runstate_raft_leaderships_total[5m])",
                },
            ),
            Panel(
                "Unverified entries",
                "Applied entries whose results a follower has not yet compared with the leader's. It should be near "
                "0. A node that diverges stops immediately.",
                {
                    EACH: "(runstate_raft_applied_index - runstate_raft_digest_index) "
                    "and on (instance) runstate_raft_is_leader == 0"
                },
            ),
            Panel(
                "Entries since last snapshot",
                "Log entries that the node would replay after a restart. It drops with each snapshot.",
                {EACH: "runstate_raft_applied_index - runstate_raft_image_index"},
            ),
            Panel(
                "Clock skew",
                "Absolute difference between each member's clock and the cluster's time. More than one second "
                "raises an alert.",
                {"{{node}}": "abs(runstate_raft_member_clock_offset_seconds)"},
                "s",
            ),
        ],
        "Nodes": [
            Panel(
                "Free disk space",
                "Below the `disk_low_mib` threshold, the cluster rejects new work.",
                {EACH: "runstate_raft_disk_free_bytes", "threshold": "max(runstate_raft_disk_low_mark_bytes)"},
                "bytes",
            ),
            Panel(
                "CPU",
                "CPU cores used by the process. A node does most of its work on one thread, so it is saturated near 1.",
                {EACH: f"rate(process_cpu_seconds_total{RATE})"},
            ),
            Panel(
                "Memory",
                "Resident memory of the process. It grows with the number of records.",
                {EACH: "process_resident_memory_bytes"},
                "bytes",
            ),
            Panel(
                "Memory until new work is rejected",
                "Each node's own memory, without page cache, as a share of its high mark. An alert fires at 80%. When "
                "a voter reaches 100%, the cluster rejects new work.",
                {EACH: "runstate_raft_memory_used_bytes / runstate_raft_memory_high_mark_bytes"},
                "percentunit",
            ),
            Panel(
                "Requests in flight",
                "Long polls, and other requests that are waiting for their result.",
                {
                    "long polls {{instance}}": "runstate_long_polls",
                    "others {{instance}}": "runstate_requests_in_flight - runstate_long_polls",
                },
            ),
            Panel(
                "Overload",
                "Queued: requests that wait for their turn. Shed: requests per second that got 429 instead.",
                {
                    "queued {{priority}} {{instance}}": "runstate_requests_queued",
                    "shed {{instance}}": f"rate(runstate_requests_shed_total{RATE})",
                },
            ),
            Panel(
                "Forwarded and abandoned requests",
                "Per second. Forwarded: a follower sent the operation to the leader. Outcome unknown: the node "
                "closed the connection without a response. Client disconnected: the client left before the "
                "response.",
                {
                    "forwarded": f"sum(rate(runstate_operations_forwarded_total{RATE}))",
                    "outcome unknown": f"sum(rate(runstate_requests_unanswered_total{RATE}))",
                    "client disconnected": f"sum(rate(runstate_requests_gone_total{RATE}))",
                },
                "ops",
            ),
            Panel(
                "Slowest operations (p99)",
                "Request latency by operation, excluding long polls.",
                {"{{operation}}": f"topk(8, {_quantile('0.99', 'runstate_request_seconds', 'operation')})"},
                "s",
            ),
        ],
        "State": [
            Panel(
                "Records",
                "Records in the state machine, by table.",
                {"{{table}}": "topk(10, max by (table) (runstate_machine_records))"},
                stacked=True,
            ),
            Panel(
                "Rejected operations",
                "Operations per second that the state machine rejected, by error code.",
                {"{{code}}": f'topk(10, sum by (code) (rate(runstate_machine_operations_total{{code!=""}}{RATE})))'},
                "ops",
            ),
            Panel(
                "Overdue expiries and timers",
                "How far lease expiries and timers are behind schedule. It is normally 0, but can reach several "
                "seconds after a large burst or while there is no leader.",
                {"{{clock}} time": "min by (clock) (runstate_machine_due_late_seconds)"},
                "s",
            ),
        ],
    },
)


def _legend(kind: str) -> str:
    """Return the legend format for a resource of this kind, such as a queue or a budget."""
    return "{{space}} {{" + kind + "}}"


WORK = Dashboard(
    "runstate-work",
    "Runstate: work and capacity",
    "Progress of work and remaining capacity. With `metrics_key_file`, the top resources of each kind are labelled by "
    "name. All others are aggregated into one series.",
    {
        "Overview": [
            Panel(
                "Oldest ready message",
                "How long the oldest ready message or job has waited for a worker. A steadily rising line means "
                "that the queue is stuck. `runstate explain` shows why.",
                {_legend("queue"): _largest("runstate_queue_oldest_seconds")},
                "s",
            ),
            Panel(
                "Finished jobs",
                "Jobs finished per second, by outcome.",
                {"{{type}}": f"sum by (type) (rate(runstate_events_total{ENDS}{RATE}))"},
                "ops",
                stacked=True,
            ),
            Panel(
                "Expired leases",
                "Leases that expired in the last 5 minutes because their holder did not renew them. Another worker "
                "can then take over.",
                {"{{type}}": 'sum by (type) (increase(runstate_events_total{type=~".+[.]lapsed"}[5m]))'},
            ),
        ],
        "Queues": [
            Panel(
                "Ready",
                "Messages and jobs that are ready for delivery, and those of them whose queue is paused.",
                {
                    _legend("queue"): _largest("runstate_queue_ready"),
                    "paused " + _legend("queue"): _largest("runstate_queue_ready_paused"),
                },
            ),
            Panel(
                "Time without a worker",
                "How long work could have started while no worker has taken or run any. It is 0 while workers are "
                "busy.",
                {_legend("queue"): _largest("runstate_queue_unpolled_seconds")},
                "s",
            ),
            Panel(
                "Declined jobs",
                "Jobs that a build could not replay, by the build that can finish them.",
                {_legend("queue") + " {{build}}": _largest("runstate_queue_declined")},
            ),
            Panel(
                "In progress",
                "Messages and jobs that are leased to a worker.",
                {_legend("queue"): _largest("runstate_queue_leased")},
            ),
            Panel(
                "Failed jobs",
                "Failed jobs that have not been retried. List them with `runstate failed`.",
                {_legend("queue"): _largest("runstate_queue_failed")},
            ),
            Panel(
                "Pending failure hooks",
                "Jobs that have ended, and whose failure hook has no job yet.",
                {_legend("queue"): _largest("runstate_queue_pending_hooks")},
            ),
            Panel(
                "Dead letters",
                "Messages that failed permanently. Requeue or discard them.",
                {_legend("queue"): _largest("runstate_queue_dead")},
            ),
        ],
        "Quotas and pools": [
            Panel(
                "Quota utilization",
                "Share of each quota's units that is used in the current window.",
                {_legend("quota"): _largest("runstate_quota_used_ratio")},
                "percentunit",
                highest=1,
            ),
            Panel(
                "Pool utilization",
                "Share of each pool's units that is held.",
                {_legend("pool"): _largest("runstate_pool_used_ratio")},
                "percentunit",
                highest=1,
            ),
            Panel(
                "Waiters",
                "Clients waiting for a quota, pool or budget. If there are both waiters and free units, the first "
                "waiter needs more units than are free, or also waits for another resource.",
                {
                    "quota " + _legend("quota"): _largest("runstate_quota_waiting"),
                    "pool " + _legend("pool"): _largest("runstate_pool_waiting"),
                    "budget " + _legend("budget"): _largest("runstate_budget_waiting"),
                },
            ),
        ],
        "Budgets and spaces": [
            Panel(
                "Budget utilization",
                "Share of each budget that is spent or reserved. For split budgets, see Keys at their cap.",
                {_legend("budget"): _largest("runstate_budget_used_ratio")},
                "percentunit",
                highest=1,
            ),
            Panel(
                "Remaining budget",
                "Amount that is neither spent nor reserved, in the budget's currency. Shown only for budgets that "
                "have their own series and are not split.",
                {_legend("budget") + " {{currency}}": _largest("runstate_budget_left")},
            ),
            Panel(
                "Spending",
                "Amount spent in the current period, by all keys of a split budget together. Shown only for budgets "
                "that have their own series.",
                {_legend("budget") + " {{currency}}": _largest("runstate_budget_spent")},
            ),
            Panel(
                "Keys at their cap",
                "Customers or runs that have spent their limit in a split budget, or were refused. "
                "`runstate limits keys NAME --at-cap` lists them.",
                {_legend("budget"): _largest("runstate_budget_keys_at_cap")},
            ),
            Panel(
                "Space storage utilization",
                "Share of each space's record or byte limit that is used. At 100%, the space rejects new work.",
                {"{{space}}": _largest("runstate_space_full_ratio")},
                "percentunit",
                highest=1,
            ),
        ],
    },
)


def written(dashboard: Dashboard) -> str:
    return json.dumps(dashboard.json(), indent=2, ensure_ascii=False) + "\n"
