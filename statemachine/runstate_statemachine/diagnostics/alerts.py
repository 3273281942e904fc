"""What in a space needs a person: one judgement for the console, the command line and alerts.

Worst first: lost or stuck, then starved, then budgets, dead messages, cooldowns and barriers; of one kind the oldest
first. Success is not told. It is judged by now, from indexes, and nothing is decided by it. The cluster's own troubles
are in no state: the node that answers adds them (`runstate_api.endpoints.cluster_health`).

    DISK       new work is refused, for the disks of the cluster are nearly full
    NODE       a node of the cluster is not reached, or does not count
    STUCK      an attempt takes over 10 times as long as is usual in its queue, and over 10 minutes
    LOST       somebody lost a lease in the last 5 minutes, holds nothing and has not been seen since
    STARVED    the first in line for a pool or quota has waited for a minute; or nothing has started in a queue for 3
    NO_WORKER  what could start has not been asked for within 30 seconds, and nobody works in that queue
    BUDGET     over 90 % of a budget is spent or reserved
    DEAD       messages that could not be handled
    COOLDOWN   a quota gives nothing to anybody
    BARRIER    somebody waits at a barrier, and nobody has come for 3 minutes
"""

from __future__ import annotations

from heapq import nsmallest
from itertools import chain
from typing import get_args

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics import alert_rules
from runstate_statemachine.diagnostics.alert_rules import QueueScanner, RecentEvents
from runstate_statemachine.diagnostics.alert_types import Finding, Kind, Trouble
from runstate_statemachine.schema.types import Request, Response, time_text

ALERTS_PER_KIND_MAX = 20  # of each kind
KINDS: tuple[Kind, ...] = get_args(Kind)


class ListAlerts(Request, frozen=True):
    pass


class Attention(Response, frozen=True):
    """attention: at most 20 of each kind. counts: how many there are of each kind that was found. partial: there was
    too much to look at all of it.
    """

    now: str
    attention: list[Trouble]
    counts: dict[str, int]
    partial: bool


@query("ops.attention", "GET /ops/attention", permissions=READ)
def list_alerts(view: View, request: ListAlerts) -> Attention:
    """What needs a person in the space, worst first; nothing if all goes as it should."""
    past, queues = RecentEvents(view), QueueScanner(view)
    found: dict[str, list[Finding]] = {}
    for trouble in chain(queues.scan(), past.lost_holders(), alert_rules.scan_resources(view, past)):
        found.setdefault(trouble.kind, []).append(trouble)
    told = [one.render() for kind in KINDS for one in nsmallest(ALERTS_PER_KIND_MAX, found.get(kind, ()), key=_age)]
    counts: dict[str, int] = {kind: len(found[kind]) for kind in KINDS if kind in found}
    return Attention(time_text(view.read_now_ms), told, counts, queues.partial)


def _age(found: Finding) -> tuple[bool, int, str]:
    """Orders the oldest first; what nobody knows the beginning of comes last."""
    return found.since_ms is None, found.since_ms or 0, found.id
