"""Queue clients that submit tasks, receive them while a pool has capacity, and ack, nack or abandon them.

Responses are checked in real time order: a task has one holder at a time, rising attempt numbers, one result and one
final state. A key identifies one task, and the pool never exceeds its capacity.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from chaos.harness.events import all_events
from runstate_statemachine.primitives.queues.records import TASK_EVENTS
from runstate_statemachine.store.tables import Store
from tests.cluster_simulation.harness.requester import Requester

UNITS = 2  # pool capacity; each task needs one unit
LEASES_S = (1, 1, 2, 5)
SAFE = 0.98  # fraction of a lease that a client relies on, because a leader's clock may run fast
TASK_EVERY_S = 0.3  # interval between new task keys
ENDS = {TASK_EVENTS[state] for state in ("SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED")}


@dataclass
class Delivery:
    """One delivery of a task.

    Attributes:
        told_at: When the holder received it.
        ends_at: When the holder stopped relying on the lease, or sent its ack or nack.
    """

    task_id: str
    attempt: int
    token: str
    told_at: float
    ends_at: float


@dataclass
class QueueWork:
    """The queue clients' workload and the responses that they received."""

    asking: Requester
    mailbox_id: str = ""
    deliveries: list[Delivery] = field(default_factory=list)
    results: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    cancelled: dict[str, float] = field(default_factory=dict)
    tasks: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))

    async def prepare(self, rng: random.Random, node_id: str) -> None:
        """Create the pool and the queue whose tasks require it."""
        pool = await self.asking.ask(rng, node_id, "permits.create", "pool", name="pool", units=UNITS)
        wanted = {"pools": [{"name": "pool", "units": 1}]}
        settings = {"mode": "WORK", "maxAttempts": 4, "requirements": wanted}
        made = await self.asking.ask(rng, node_id, "mailboxes.create", "mailbox", name="work", **settings)
        if made is not None:
            assert pool is not None
            assert made.status == 201, made
            self.mailbox_id = json.loads(made.body)["id"]

    async def work(self, rng: random.Random, node_id: str, name: str) -> None:
        """Submit the current task, then work on whichever task is admitted."""
        if not self.mailbox_id:
            return
        if rng.random() < 0.7:
            await self._submit(rng, node_id)
        seconds, asked_at = rng.choice(LEASES_S), self._now
        place = {"scopeId": self.asking.scope, "mailboxId": self.mailbox_id}
        holder = {"holder": node_id, "holderSession": name, "leaseSeconds": seconds}
        got = await self.asking.ask(rng, node_id, "tasks.admit", name, **place, **holder)
        if got is None or got.status != 200:
            return
        answer = json.loads(got.body)
        ends_at = min(asked_at + seconds * SAFE, self.cancelled.get(answer["taskId"], float("inf")))
        delivery = Delivery(answer["taskId"], answer["attempt"], answer["token"], self._now, ends_at)
        self.deliveries.append(delivery)
        message = {"messageId": answer["messageId"], "token": delivery.token}
        while rng.random() < 0.5 and self.asking.on:
            await asyncio.sleep(seconds * rng.choice((0.1, 0.3, 0.6, 1.2)))
            asked_at = self._now
            renewed = await self._hand(rng, "messages.renew", **message)
            if renewed and delivery.task_id not in self.cancelled:
                delivery.ends_at = max(delivery.ends_at, asked_at + seconds * SAFE)
            elif renewed is False:
                self._seen["deliveries lost to their holder"] += 1
                break
        await self._hand_back(rng, delivery, message, name)

    async def _submit(self, rng: random.Random, node_id: str) -> None:
        key = f"task {int(self._now / TASK_EVERY_S)}"
        more: dict[str, Any] = {"delaySeconds": 1} if rng.random() < 0.1 else {}
        place = {"scopeId": self.asking.scope, "mailboxId": self.mailbox_id}
        made = await self.asking.ask(rng, node_id, "tasks.submit", taskKey=key, input=key, **place, **more)
        if made is None:
            return
        assert made.status in (200, 201), made
        task_id = json.loads(made.body)["taskId"]
        self.tasks[key].add(task_id)
        if rng.random() < 0.05:
            for delivery in self.deliveries:
                if delivery.task_id == task_id:  # its worker has lost the delivery and finds out later
                    delivery.ends_at = min(delivery.ends_at, self._now)
            self.cancelled.setdefault(task_id, self._now)
            await self.asking.ask(rng, rng.choice(self.asking.cluster.ids), "tasks.cancel", taskId=task_id)

    async def _hand_back(self, rng: random.Random, delivery: Delivery, message: dict[str, Any], name: str) -> None:
        what = rng.random()
        if what < 0.2:
            return  # the worker crashes
        delivery.ends_at = min(delivery.ends_at, self._now)
        if what < 0.4:
            delay: dict[str, Any] = {"delaySeconds": 1} if rng.random() < 0.3 else {}
            await self._hand(rng, "messages.nack", retry=rng.random() < 0.9, error=name, **message, **delay)
        elif await self._hand(rng, "messages.complete", result={"payload": name}, **message):
            self.results[delivery.task_id].add(name)

    async def _hand(self, rng: random.Random, operation: str, **arguments: Any) -> bool | None:
        """Return whether the ack or nack was accepted, or None if the outcome is unknown."""
        outcome = await self.asking.ask(rng, rng.choice(self.asking.cluster.ids), operation, **arguments)
        return None if outcome is None else outcome.status == 200

    @property
    def _now(self) -> float:
        return self.asking.cluster.loop.now

    @property
    def _seen(self) -> Counter[str]:
        return self.asking.cluster.seen

    # ------------------------------------------------------------------ invariants

    def judge(self, store: Store) -> None:
        """Check all responses against `store`, a node's state after the cluster has settled."""
        by_task: defaultdict[str, list[Delivery]] = defaultdict(list)
        for delivery in self.deliveries:
            by_task[delivery.task_id].append(delivery)
        for deliveries in by_task.values():
            deliveries.sort(key=lambda delivery: delivery.attempt)
            for earlier, later in pairwise(deliveries):
                assert earlier.attempt < later.attempt, ("an attempt counted twice", earlier, later)
                assert later.told_at >= earlier.ends_at, ("one task in two hands", earlier, later)
        for task_id, results in self.results.items():
            assert len(results) == 1, ("two results", task_id, results)
        for key, ids in self.tasks.items():
            assert len(ids) == 1, ("two tasks of one key", key, ids)
        self._judge_pool()
        ended = Counter(event.aggregate_id for event in all_events(store) if event.type in ENDS)
        assert all(count == 1 for count in ended.values()), ("a task ended twice", ended)
        assert set(self.results) <= set(ended), "a result was acknowledged, but no event reports it"
        self._seen["tasks submitted"] += len(self.tasks)
        self._seen["deliveries"] += len(self.deliveries)
        self._seen["results of tasks told"] += len(self.results)

    def _judge_pool(self) -> None:
        """Check that concurrent holders never exceed the pool's capacity."""
        moments = [(d.told_at, 1) for d in self.deliveries if d.ends_at > d.told_at]
        moments += [(d.ends_at, -1) for d in self.deliveries if d.ends_at > d.told_at]
        held = 0
        for at, change in sorted(moments):
            held += change
            assert held <= UNITS, ("more units are held than there are", at, held)
