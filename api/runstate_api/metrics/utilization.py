"""Utilization metrics for queues, quotas, pools, budgets, spaces and organizations.

A cluster may have very many of these objects, and a scrape may need no key, so both output and work are bounded. The
NAMED_MAX most notable objects of each kind get their own series, and the rest are aggregated. The scan runs in small
slices, at most every ten seconds, and concurrent scrapes share it.

Only the leader exports these metrics. A sum over all nodes is then correct, and a partitioned follower reports no stale
values.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from heapq import heappush, heappushpop
from itertools import islice

from prometheus_client.core import GaugeMetricFamily, Metric

from runstate_api.core.replica import Replica
from runstate_api.core.unsafe_text import escape_label
from runstate_api.metrics.state_machine import SPACE_LABELS
from runstate_statemachine.diagnostics import utilization
from runstate_statemachine.diagnostics.utilization import Utilization
from runstate_statemachine.schema.log_entry import SYSTEM
from runstate_statemachine.tenancy.spaces import SPACES

ORGANIZATION_LABELS = ("organization_id", "organization")
NAMED_MAX = 50
OBJECTS_MAX = 10_000  # per scan; `runstate_levels_left_out` counts the rest
SLICE = 50  # objects and their records examined between pauses, which takes about a millisecond
PAUSE_S = 0.004
REFRESH_INTERVAL_S = 10.0


@dataclass(frozen=True, slots=True)
class Family:
    """One metric family.

    Attributes:
        kind: The kind of object, as in `runstate_statemachine.diagnostics.utilization`.
        amount: The name of the measured value there.
        scale: The divisor that converts the value to the metric's unit.
        others: How objects without their own series are aggregated: "sum", "highest", "lowest" (other than 0),
            or None to omit them.
    """

    name: str
    kind: str
    amount: str
    description: str
    scale: int = 1
    others: str | None = "sum"


FAMILIES = (
    Family(
        "organization_operations", "organization", "operations", "Operations this month in the organization's spaces."
    ),
    Family(
        "organization_operations_used_ratio",
        "organization",
        "permille",
        "Fraction of the plan's monthly operations that is used.",
        1000,
        "highest",
    ),
    Family("organization_agents", "organization", "agents", "Agents that hold a lease in the organization's spaces."),
    Family("space_records", "space", "records", "Records stored in the space."),
    Family(
        "space_full_ratio",
        "space",
        "permille",
        "Fraction of the space's record or byte limit that is used.",
        1000,
        "highest",
    ),
    Family(
        "space_shortened_retention_seconds",
        "space",
        "retention_ms",
        "How long the space keeps its ended runs while low memory shortens that, and otherwise 0.",
        1000,
        "lowest",
    ),
    Family("queue_ready", "queue", "ready", "Messages and tasks that are ready for delivery."),
    Family("queue_ready_paused", "queue", "paused", "Ready messages and tasks of a queue that is paused."),
    Family("queue_delayed", "queue", "delayed", "Messages and tasks that are delayed until a later time."),
    Family("queue_leased", "queue", "leased", "Messages and tasks that are leased to a worker."),
    Family("queue_dead", "queue", "dead", "Dead letters kept in the queue."),
    Family("queue_failed", "queue", "failed", "Failed tasks that have not been retried."),
    Family("queue_pending_hooks", "queue", "pending_hooks", "Endings for which a failure hook has no job yet."),
    Family(
        "queue_oldest_seconds",
        "queue",
        "oldest_ms",
        "How long the oldest ready message or task has waited.",
        1000,
        "highest",
    ),
    Family(
        "queue_unpolled_seconds",
        "queue",
        "unpolled_ms",
        "How long work could have started while no worker that can take it has taken or run any of the queue's work.",
        1000,
        "highest",
    ),
    Family("quota_units", "quota", "units", "The quota's limit in units per window."),
    Family("quota_units_used", "quota", "used", "Units that currently count against the quota."),
    Family("quota_used_ratio", "quota", "permille", "Fraction of the quota's units that is used.", 1000, "highest"),
    Family("quota_waiting", "quota", "waiting", "Waiters for the quota and its keys."),
    Family("quota_keys", "quota", "keys", "Keys of the quota in recent use. Its units do not include them."),
    Family("pool_units", "pool", "units", "The pool's capacity in units."),
    Family("pool_units_used", "pool", "used", "Units of the pool that are held."),
    Family("pool_used_ratio", "pool", "permille", "Fraction of the pool's units that is held.", 1000, "highest"),
    Family("pool_waiting", "pool", "waiting", "Waiters for the pool and its keys."),
    Family("pool_keys", "pool", "keys", "Keys of the pool in recent use. Its units do not include them."),
    Family("budget_waiting", "budget", "waiting", "Holds that wait for reserved money of the budget."),
    Family(
        "budget_keys_at_cap", "budget", "keys_at_cap", "Keys of the budget that have spent their limit or were refused."
    ),
    Family("budget_limit", "budget", "limit", "The limit of the budget or of each key, in its currency.", others=None),
    Family("budget_spent", "budget", "spent", "Spending of the budget and all its keys in this period.", others=None),
    Family(
        "budget_left", "budget", "left", "The amount neither spent nor reserved, in the budget's currency.", others=None
    ),
    Family(
        "budget_used_ratio", "budget", "permille", "Fraction of the budget that is spent or reserved.", 1000, "highest"
    ),
)


class TopObjects:
    """Keeps the `most` highest-ranked objects of one kind, and aggregates the others."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._heap: list[tuple[tuple[int, int], int, Utilization]] = []  # a min-heap by rank; the counter breaks ties
        self._added = 0
        self.sums: dict[str, int] = {}  # of the aggregated objects, by amount
        self.highest: dict[str, int] = {}
        self.lowest: dict[str, int] = {}

    def add(self, level: Utilization) -> None:
        self._added += 1
        item = (level.rank, self._added, level)
        if len(self._heap) < self._most:
            heappush(self._heap, item)
            return
        _, _, other = heappushpop(self._heap, item)
        for name, amount in other.amounts.items():
            self.sums[name] = self.sums.get(name, 0) + amount
            self.highest[name] = max(self.highest.get(name, 0), amount)
            self.lowest[name] = min(filter(None, (self.lowest.get(name), amount)), default=0)

    def named(self) -> list[Utilization]:
        return [level for _, _, level in sorted(self._heap, reverse=True)]


class UtilizationMetrics:
    """Collects the utilization metrics. Unless `names` is set, each kind is aggregated into one series."""

    def __init__(self, replica: Replica, names: bool) -> None:
        self._replica = replica
        self._named_max = NAMED_MAX if names else 0
        self._lock = asyncio.Lock()
        self._fresh_until = float("-inf")
        self._found: dict[str, TopObjects] = {}
        self._left_out = 0

    async def refresh(self) -> None:
        """On the leader, scan again if the last scan is more than REFRESH_INTERVAL_S old."""
        async with self._lock:
            now = asyncio.get_running_loop().time
            if self._replica.metrics.is_leader and now() >= self._fresh_until:
                await self._measure()
                self._fresh_until = now() + REFRESH_INTERVAL_S

    async def _measure(self) -> None:
        seen, examined, now = 0, 0, partial(self._replica.machine.view, "", SYSTEM)
        found = {
            kind: TopObjects(self._named_max)
            for kind in (utilization.ORGANIZATION, utilization.SPACE, *(kind.name for kind in utilization.KINDS))
        }
        for kind, level in islice(utilization.scan(now), OBJECTS_MAX):
            found[kind].add(level)
            seen += 1
            examined += level.scanned
            if examined >= SLICE:
                examined = 0
                await asyncio.sleep(PAUSE_S)
        self._found, self._left_out = found, 0 if seen < OBJECTS_MAX else max(0, utilization.count(now()) - seen)

    def collect(self) -> Iterator[Metric]:
        if not self._found or not self._replica.metrics.is_leader:
            return
        for family in FAMILIES:
            yield self._gauge(family, self._found[family.kind])
        yield self._declined_gauge(self._found["queue"])
        yield GaugeMetricFamily(
            "runstate_levels_left_out",
            "Objects omitted from the utilization metrics because the scan reached its limit.",
            value=self._left_out,
        )

    def _declined_gauge(self, queues: TopObjects) -> Metric:
        labels = (*SPACE_LABELS, "queue", "build")
        description = "Ready tasks that a build has declined, by the build that can finish them."
        gauge = GaugeMetricFamily("runstate_queue_declined", description, labels=labels)
        for level in queues.named():
            space = self._replica.machine.store.rows(SPACES).get(level.space)
            for build, count in level.by_build.items():
                values = (level.space, "" if space is None else space.name, level.name, build)
                gauge.add_metric([*map(escape_label, values)], count)
        gauge.add_metric([""] * len(labels), queues.sums.get("declined", 0))
        return gauge

    def _gauge(self, family: Family, found: TopObjects) -> Metric:
        money, spaces = family.others is None, self._replica.machine.store.rows(SPACES)
        labels = (*SPACE_LABELS, *([] if family.kind == "space" else [family.kind]), *(["currency"] if money else []))
        if family.kind == utilization.ORGANIZATION:
            labels = ORGANIZATION_LABELS
        gauge = GaugeMetricFamily(f"runstate_{family.name}", family.description, labels=labels)
        for level in found.named():
            if family.amount not in level.amounts:
                continue
            space = spaces.get(level.space)
            values = (level.space, "" if space is None else space.name, level.name, level.currency)
            if family.kind == utilization.ORGANIZATION:
                values = (level.space, level.name, "", "")
            scale = 10**level.digits if money else family.scale
            gauge.add_metric([*map(escape_label, values[: len(labels)])], level.amounts[family.amount] / scale)
        others = {"highest": found.highest, "lowest": found.lowest}.get(family.others or "", found.sums)
        if not money and family.amount in others:
            gauge.add_metric([""] * len(labels), others[family.amount] / family.scale)
        return gauge
