"""Measure the apply throughput of one replica on one core, with operations as clients send them."""

import gc
import statistics
from collections.abc import Callable
from itertools import count
from typing import Any

from ops.bench.figures import Figure, Given
from ops.bench.replica import AT_ONCE, Replica

ROUNDS = 400
FROZEN_EVERY = 50  # rounds between freezes, similar to a node's snapshot interval
_WARM = 100
_MIXED, _HEAVIEST = 80_000.0, 30_000.0
_LEASE = {"leaseSeconds": 60}


class Work:
    """A run and its resources. Each method performs one action AT_ONCE times and returns the CPU time."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._rounds = count()
        self._run = {"scopeId": replica.one("scopes.create", name="bench")["id"]}
        self._queue = {"mailboxId": replica.one("mailboxes.declare", name="plain")["id"]}
        self._needy = {"mailboxId": replica.one("mailboxes.declare", name="needy")["id"]}
        replica.one("permits.create", name="pool", units=1_000_000)
        replica.one("allowances.create", name="quota", unitsLimit=1_000_000_000, windowSeconds=60)
        budget = {"name": "budget", "currency": "USD", "scale": 2, "limitMinor": "1000000000"}
        replica.one("budgets.create", **budget)

    def mixed(self) -> list[float]:
        """Return the seconds per operation for a mix of claims, `once` results and tasks."""
        number = next(self._rounds)
        keys = [{"key": f"{number}-{place}"} for place in range(AT_ONCE)]
        claims = self._do(
            "claims.acquire", [{**self._run, **self._who(place), **key} for place, key in enumerate(keys)]
        )
        held = [{"key": claim["key"], "token": claim["token"]} for claim in claims[0]]
        renewed = self._do("claims.renew", [{**one, **_LEASE} for one in held])
        released = self._do("claims.release", held)
        once = self._do("once.acquire", [{**self._run, **self._who(place), **key} for place, key in enumerate(keys)])
        results = [
            {**self._run, **key, "token": one["token"], "result": {"ok": True}}
            for key, one in zip(keys, once[0], strict=True)
        ]
        done = self._do("once.complete", results)
        queued, admitted, completed = self._tasks(self._queue, {})
        steps = (claims, renewed, released, once, done)
        return [*(seconds for _, seconds in steps), queued, admitted, completed]

    def admitted(self) -> float:
        """Return the seconds to admit a task that requires a pool unit, a quota unit and a budget reservation."""
        units = [{"units": 1}]
        needs = {
            "pools": [{"name": "pool", **units[0]}],
            "quotas": [{"name": "quota", **units[0]}],
            "budgets": [{"name": "budget", "reserveMinor": "1"}],
        }
        return self._tasks(self._needy, {"requirements": needs})[1]

    def _tasks(self, queue: dict[str, str], more: dict[str, Any]) -> tuple[float, float, float]:
        number, place = next(self._rounds), {**self._run, **queue}
        tasks = [
            {**place, "taskKey": f"{number}-{task}", "input": {"text": "x" * 100}, **more} for task in range(AT_ONCE)
        ]
        _, queued = self._do("tasks.submit", tasks)
        taken, admitted = self._do("tasks.admit", [{**place, **self._who(worker)} for worker in range(AT_ONCE)])
        ended = [
            {"messageId": one["messageId"], "token": one["token"], "result": {"payload": {"ok": True}}} for one in taken
        ]
        return queued, admitted, self._do("messages.complete", ended)[1]

    def _do(self, name: str, requests: list[dict[str, Any]]) -> tuple[list[Any], float]:
        return self.replica.apply(name, requests), self.replica.seconds / len(requests)

    def _who(self, place: int) -> dict[str, Any]:
        return {"holder": f"worker-{place}", "holderSession": f"worker-{place}", **_LEASE}


def figures(_: Given) -> list[Figure]:
    """Measure operations per CPU second, using the median round."""
    work = Work(Replica(eventCount=1_000))
    gc.freeze()
    mixed = _median(work, lambda: statistics.fmean(work.mixed()))
    heaviest = _median(work, work.admitted)
    return [
        Figure("a replica alone, mixed operations on one core", "/s", 1 / mixed, _MIXED),
        Figure("the same, tasks admitted that need a pool, a quota and a budget", "/s", 1 / heaviest, _HEAVIEST),
    ]


def _median(work: Work, round_: Callable[[], float]) -> float:
    found = []
    for number in range(_WARM + ROUNDS):
        found.append(round_())
        if number % FROZEN_EVERY == 0:
            work.replica.machine.freeze()
    return statistics.median(found[_WARM:])
