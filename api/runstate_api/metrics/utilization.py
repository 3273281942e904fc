"""How full things are, for `/metrics`: queues, quotas, pools, budgets, spaces, plans, the most notable ones by name.

A cluster may have very many of them, and who asks needs no key. So what is told has a bound, whatever there is: of each
kind NAMED_MAX by name, the others as one. And so has the work: it is done in small slices with the loop free in
between, for all who ask at once, at most every ten seconds. The state is the same at every node, so the one that leads
tells it: a sum over all nodes is right, and no node that was cut off tells what was.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from heapq import heappush, heappushpop
from itertools import islice

from prometheus_client.core import GaugeMetricFamily, Metric

from runstate_api.core.replica import Replica
from runstate_api.metrics.state_machine import SPACE_LABELS
from runstate_statemachine.diagnostics import utilization
from runstate_statemachine.diagnostics.utilization import Utilization
from runstate_statemachine.schema.log_entry import SYSTEM
from runstate_statemachine.tenancy.spaces import SPACES

ORGANIZATION_LABELS = ("organization_id", "organization")
NAMED_MAX = 50
OBJECTS_MAX = 10_000  # that one look goes through; how many are left out is told
SLICE = 50  # things measured at a stretch, which takes about a millisecond
PAUSE_S = 0.004
REFRESH_INTERVAL_S = 10.0


@dataclass(frozen=True, slots=True)
class Family:
    """One metric. kind, amount: of `runstate_statemachine.diagnostics.utilization`. scale: what the amount is divided by.

    others: "sum" or "highest", how those that are not named are told as one; None for not at all.
    """

    name: str
    kind: str
    amount: str
    description: str
    scale: int = 1
    others: str | None = "sum"


FAMILIES = (
    Family("organization_operations", "organization", "operations", "operations of its spaces this month"),
    Family(
        "organization_operations_used_ratio",
        "organization",
        "permille",
        "part of the operations that its plan allows this month",
        1000,
        "highest",
    ),
    Family("organization_agents", "organization", "agents", "agents that hold something in its spaces"),
    Family("space_records", "space", "records", "records that the space keeps"),
    Family("space_full_ratio", "space", "permille", "part of the records or bytes that it may keep", 1000, "highest"),
    Family("queue_ready", "queue", "ready", "messages and tasks that can be handed out"),
    Family("queue_delayed", "queue", "delayed", "messages and tasks that will be ready by themselves"),
    Family("queue_leased", "queue", "leased", "messages and tasks that somebody works on"),
    Family("queue_dead", "queue", "dead", "messages that could not be handled and are kept"),
    Family("queue_oldest_seconds", "queue", "oldest_ms", "how long the oldest has been ready", 1000, "highest"),
    Family("quota_units", "quota", "units", "units that may be taken a window"),
    Family("quota_units_used", "quota", "used", "units taken that count now"),
    Family("quota_waiting", "quota", "waiting", "how many wait in its line"),
    Family("pool_units", "pool", "units", "units that there are"),
    Family("pool_units_used", "pool", "used", "units that somebody holds"),
    Family("pool_waiting", "pool", "waiting", "how many wait in its line"),
    Family("budget_limit", "budget", "limit", "the limit, in its currency", others=None),
    Family("budget_left", "budget", "left", "neither spent nor reserved, in its currency", others=None),
    Family("budget_used_ratio", "budget", "permille", "part that is spent or reserved", 1000, "highest"),
)


class TopObjects:
    """Things of one kind as they are measured: the most notable ones, and the others as one."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._heap: list[
            tuple[tuple[int, int], int, Utilization]
        ] = []  # the least notable first; the number parts equals
        self._added = 0
        self.sums: dict[str, int] = {}  # over the others, by amount
        self.highest: dict[str, int] = {}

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

    def named(self) -> list[Utilization]:
        return [level for _, _, level in sorted(self._heap, reverse=True)]


class UtilizationMetrics:
    """names: whether anything is named; else each kind is told as one."""

    def __init__(self, replica: Replica, names: bool) -> None:
        self._replica = replica
        self._named_max = NAMED_MAX if names else 0
        self._lock = asyncio.Lock()
        self._fresh_until = float("-inf")
        self._found: dict[str, TopObjects] = {}
        self._left_out = 0

    async def refresh(self) -> None:
        """Have something to collect that is at most EVERY_S old."""
        async with self._lock:
            now = asyncio.get_running_loop().time
            if self._replica.metrics.is_leader and now() >= self._fresh_until:
                await self._measure()
                self._fresh_until = now() + REFRESH_INTERVAL_S

    async def _measure(self) -> None:
        seen, now = 0, partial(self._replica.machine.view, "", SYSTEM)
        found = {
            kind: TopObjects(self._named_max)
            for kind in (utilization.ORGANIZATION, utilization.SPACE, *(kind.name for kind in utilization.KINDS))
        }
        for kind, level in islice(utilization.scan(now), OBJECTS_MAX):
            found[kind].add(level)
            seen += 1
            if seen % SLICE == 0:
                await asyncio.sleep(PAUSE_S)
        self._found, self._left_out = found, max(0, utilization.count(now()) - seen)

    def collect(self) -> Iterator[Metric]:
        if not self._found or not self._replica.metrics.is_leader:
            return
        for family in FAMILIES:
            yield self._gauge(family, self._found[family.kind])
        yield GaugeMetricFamily(
            "runstate_levels_left_out",
            "things that are in none of these, for there are too many",
            value=self._left_out,
        )

    def _gauge(self, family: Family, found: TopObjects) -> Metric:
        money, spaces = family.others is None, self._replica.machine.store.rows(SPACES)
        labels = (*SPACE_LABELS, *([] if family.kind == "space" else [family.kind]), *(["currency"] if money else []))
        if family.kind == utilization.ORGANIZATION:
            labels = ORGANIZATION_LABELS
        gauge = GaugeMetricFamily(f"runstate_{family.name}", family.description, labels=labels)
        for level in found.named():
            space = spaces.get(level.space)
            values = (level.space, "" if space is None else space.name, level.name, level.currency)
            if family.kind == utilization.ORGANIZATION:
                values = (level.space, level.name, "", "")
            scale = 10**level.digits if money else family.scale
            gauge.add_metric(values[: len(labels)], level.amounts[family.amount] / scale)
        others = found.highest if family.others == "highest" else found.sums
        if not money and family.amount in others:
            gauge.add_metric([""] * len(labels), others[family.amount] / family.scale)
        return gauge
