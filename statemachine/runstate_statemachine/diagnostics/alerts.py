"""The query that lists the active alerts of a space, for the console and the CLI.

Alerts are computed from indexes on each request. They are sorted by severity, then by kind in the order below, then
oldest first. DISK, MEMORY and NODE do not come from the replicated state: the node that serves the request adds them
(`runstate_api.endpoints.cluster_health`).

    DISK       New work is rejected because the cluster's disks are nearly full.
    MEMORY     New work is rejected for lack of memory, or a node's memory is low.
    NODE       A node is unreachable or is not a voter.
    STORAGE    The space is full, or will be within 7 days at the rate of the last day. `until` is that time.
    RETENTION  Ended runs are purged before their retention period is over, because memory is short.
    FAILED     A queue has failed tasks that can be retried.
    DECLINED   A task that a build has declined has been ready for 30 seconds. `builds` can finish such tasks.
    STUCK      An attempt has run for 10 minutes and for 10 times the queue's median duration.
    LOST       A holder lost a lease in the last 5 minutes, holds no other and has been inactive since. It is only a
               warning once other holders have taken the work over.
    STARVED    The first waiter of a pool, quota or budget has waited 1 minute, or a queue has been blocked for 3.
    NO_WORKER  A queue has had work that can start for 30 seconds, but no poll and no running attempt by a worker that
               can take it. `missingFormat` is the history format that its other workers cannot replay.
    BUDGET     Over 90% of a budget is spent or reserved.
    DEAD       A queue has dead letters.
    COOLDOWN   A quota is in cooldown.
    BARRIER    A barrier has waiting participants and no new arrival for 3 minutes.

All keys of a pool or quota share one alert of each kind. It describes the oldest case, and `count` counts the keys.
"""

from heapq import nsmallest
from itertools import chain
from typing import get_args

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics import alert_rules, storage
from runstate_statemachine.diagnostics.alert_rules import QueueScanner, RecentEvents
from runstate_statemachine.diagnostics.alert_types import Finding, Kind, Trouble
from runstate_statemachine.diagnostics.failure_alerts import FailureScanner
from runstate_statemachine.diagnostics.key_alerts import KeyScanner
from runstate_statemachine.schema.types import Request, Response, time_text

ALERTS_PER_KIND_MAX = 20
KINDS: tuple[Kind, ...] = get_args(Kind)


class ListAlerts(Request, frozen=True):
    pass


class Attention(Response, frozen=True):
    """The active alerts of a space.

    `attention` lists at most 20 alerts of each kind. `counts` has the total for each kind found. `partial` is true if
    the space was too large to check completely.
    """

    now: str
    attention: list[Trouble]
    counts: dict[str, int]
    partial: bool


@query("ops.attention", "GET /ops/attention", permissions=READ)
def list_alerts(view: View, request: ListAlerts) -> Attention:
    """List the active alerts of the space, most severe first.

    The list is empty if no problem is detected.
    """
    recent, queues, failures = RecentEvents(view), QueueScanner(view), FailureScanner(view)
    keys = KeyScanner(view, recent)
    found: dict[str, list[Finding]] = {}
    for finding in chain(
        storage.scan(view),
        storage.scan_retention(view),
        failures.scan(),
        queues.scan(),
        recent.lost_holders(),
        alert_rules.scan_resources(view, recent),
        keys.scan(),
    ):
        found.setdefault(finding.kind, []).append(finding)
    alerts = [one.render() for kind in KINDS for one in nsmallest(ALERTS_PER_KIND_MAX, found.get(kind, ()), key=_age)]
    alerts.sort(key=lambda alert: alert.severity != "bad")
    counts: dict[str, int] = {kind: len(found[kind]) for kind in KINDS if kind in found}
    return Attention(time_text(view.read_now_ms), alerts, counts, queues.partial or failures.partial or keys.partial)


def _age(found: Finding) -> tuple[bool, int, str]:
    """Return a sort key that puts the oldest finding first, and those with an unknown start time last."""
    return found.since_ms is None, found.since_ms or 0, found.id
