"""Clients that use claims, `once`, tasks and idempotent retries.

Each client checks its responses against the primitive's guarantees in real time order, without knowledge of the
implementation. `history` checks all responses against the log.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from runstate_statemachine.machine import Outcome
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.requester import Requester
from tests.cluster_simulation.workloads.queue_work import QueueWork

KEYS = ("a", "b", "c")  # claim keys
LEASES_S = (1, 1, 1, 2, 5)
SAFE = 0.98  # fraction of a lease that a client relies on, because a leader's clock may run fast
WORK_EVERY_S = 0.7  # interval between new `once` keys


@dataclass
class Hold:
    """One period of holding a claim.

    Attributes:
        told_at: When the holder received the grant.
        ends_at: When the holder stopped relying on the lease, or released it.
    """

    key: str
    generation: int
    token: str
    told_at: float
    ends_at: float


@dataclass
class Told:
    """The responses that all clients received, which are checked together."""

    holds: list[Hold] = field(default_factory=list)
    results: defaultdict[str, list[Any]] = field(default_factory=lambda: defaultdict(list))
    repeats: defaultdict[str, list[Outcome]] = field(default_factory=lambda: defaultdict(list))

    def judge(self) -> None:
        by_key: defaultdict[str, list[Hold]] = defaultdict(list)
        for hold in self.holds:
            by_key[hold.key].append(hold)
        for holds in by_key.values():
            holds.sort(key=lambda hold: hold.generation)
            for earlier, later in pairwise(holds):
                assert earlier.generation < later.generation, ("a generation given twice", earlier, later)
                assert later.told_at >= earlier.ends_at, ("two holders at once", earlier, later)
        for key, results in self.results.items():
            assert all(result == results[0] for result in results), ("two results", key, results)
        for key, outcomes in self.repeats.items():
            answers = {(outcome.index, outcome.position, outcome.body) for outcome in outcomes}
            assert len(answers) == 1, ("one key, two answers", key, answers)


class Workers(Requester):
    """Clients of the primitives on every node. They share one space and one run, which the first one creates."""

    def __init__(self, cluster: SimulatedCluster, ends_at: float, pause_s: float) -> None:
        super().__init__(cluster, ends_at)
        self.pause_s = pause_s
        self.told = Told()
        self._begun_at = cluster.loop.now
        self._queue = QueueWork(self)
        kinds = (self.own, self.run_once, self._queue.work, self.repeat)
        self._all = [
            asyncio.ensure_future(self._work(node_id, kinds[(place + 2 * turn) % 4]))
            for place, node_id in enumerate(cluster.client_homes)
            for turn in range(2)
        ]
        self._all.append(asyncio.ensure_future(self.prepare()))

    async def judge(self) -> None:
        """Wait for all clients and check their responses."""
        await asyncio.gather(*self._all)
        self.told.judge()
        seen = self.cluster.seen
        seen["claims granted"] += len(self.told.holds)
        seen["results of once keys told"] += sum(map(len, self.told.results.values()))
        seen["answers to requests that were repeated"] += sum(map(len, self.told.repeats.values()))

    async def prepare(self) -> None:
        await super().prepare()
        if self.scope:
            await self._queue.prepare(random.Random(f"{self.cluster.seed} queue"), self.cluster.ids[0])

    def judge_queue(self) -> None:
        """Check the queue clients' responses after all nodes have settled."""
        self._queue.judge(self.cluster[self.cluster.ids[0]].running.machine.store)

    async def _work(self, node_id: str, kind: Any) -> None:
        name = f"{node_id} {kind.__name__}"
        rng = random.Random(f"{self.cluster.seed} {name}")
        number = 0
        while self.on:
            await asyncio.sleep(self.pause_s * rng.choice((0.01, 0.1, 0.5)))
            if self.scope:
                number += 1
                await kind(rng, self.cluster.node_for(node_id, rng), f"{name} {number}")

    # ------------------------------------------------------------------ kinds of work

    async def own(self, rng: random.Random, node_id: str, name: str) -> None:
        """Hold a claim for a while, renewing it through any node, then release it or let it expire."""
        key, seconds, asked_at = rng.choice(KEYS), rng.choice(LEASES_S), self.cluster.loop.now
        owner = {"scopeId": self.scope, "holder": node_id, "holderSession": name, "leaseSeconds": seconds}
        got = await self.ask(rng, node_id, "claims.acquire", name, key=key, **owner)
        if got is None or got.status != 201:
            return
        answer, now = json.loads(got.body), self.cluster.loop.now
        hold = Hold(key, answer["generation"], answer["token"], now, asked_at + seconds * SAFE)
        self.told.holds.append(hold)
        token = {"key": key, "token": hold.token}
        while rng.random() < 0.7 and self.on:
            await asyncio.sleep(seconds * rng.choice((0.1, 0.3, 0.3, 0.6, 1.2)))
            asked_at = self.cluster.loop.now
            renewed = await self.ask(rng, rng.choice(self.cluster.ids), "claims.renew", **token)
            if renewed is None:
                continue
            if renewed.status != 200:
                self.cluster.seen["claims lost to their holder"] += 1
                return
            hold.ends_at = max(hold.ends_at, asked_at + seconds * SAFE)
        if rng.random() < 0.7:
            hold.ends_at = min(hold.ends_at, self.cluster.loop.now)
            await self.ask(rng, node_id, "claims.release", **token)

    async def run_once(self, rng: random.Random, node_id: str, name: str) -> None:
        """Run the current `once` key or read its result. Some clients report their result late."""
        key, seconds = f"work {int((self.cluster.loop.now - self._begun_at) / WORK_EVERY_S)}", rng.choice(LEASES_S)
        owner = {"scopeId": self.scope, "holder": node_id, "holderSession": name, "leaseSeconds": seconds}
        got = await self.ask(rng, node_id, "once.acquire", name, key=key, **owner)
        answer = {} if got is None else json.loads(got.body)
        if answer.get("state") == "DONE":
            self.told.results[key].append(answer["result"])
        elif answer.get("state") == "ACQUIRED":
            await asyncio.sleep(seconds * rng.choice((0.0, 0.1, 0.5, 1.5)))
            done = {"scopeId": self.scope, "token": answer["token"], "result": name}
            completed = await self.ask(rng, rng.choice(self.cluster.ids), "once.complete", key=key, **done)
            if completed is not None and completed.status == 200:
                self.told.results[key].append(name)

    async def repeat(self, rng: random.Random, node_id: str, name: str) -> None:
        """Send one request through several nodes, concurrently or sequentially, and check that it executes once."""
        times = rng.choice((1, 2, 2, 3))
        pause_s = rng.choice((0.0, 0.001, 0.05))

        async def once(delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            made = await self.ask(rng, rng.choice(self.cluster.ids), "scopes.create", name, parentId=self.scope)
            if made is not None:
                assert made.status < 300, made
                self.told.repeats[name].append(made)

        await asyncio.gather(*(once(place * pause_s) for place in range(times)))
