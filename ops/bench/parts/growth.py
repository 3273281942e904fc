"""Compare the cost of an operation with a million records of its kind and with a hundred, on a standalone replica.

Client operations fill the replica, and a few more are timed at each size in thread CPU time. The rest of a request's
cost is constant, so its latency grows by a smaller factor.
"""

import gc
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import count
from typing import Any

from ops.bench.figures import Figure, Given
from ops.bench.replica import AT_ONCE, Replica
from runstate_cluster.runtime.gc_tuning import tune_gc

FEW, MANY = 100, 1_000_000
RATIO_MOST = 1.3
ROUNDS = 300
AT_A_TIME = 2  # kinds measured concurrently
FILLING_SECONDS = 50.0  # a slow machine creates fewer records; the table shows how many
_FILLED_AT_ONCE = 10_000
_WAITS_S = 3_600
_SETTINGS = {"eventCount": 1_000, "maxRecords": 50_000_000, "maxBytes": 1 << 40}

Fill = Callable[[range], None]
Time = Callable[[], float]


class Kind:
    """A replica with one kind of record. Each method returns a function that adds records and one that times them."""

    def __init__(self) -> None:
        self.replica = Replica(**_SETTINGS)
        self._numbers = count()
        self._run = {"scopeId": self.replica.one("scopes.create", name="bench")["id"]}
        self._me = {**self._run, "holder": "b", "holderSession": "b", "leaseSeconds": 3_600}

    def claims(self) -> tuple[Fill, Time]:
        def fill(numbers: range) -> None:
            self._apply("claims.acquire", [{**self._me, "key": f"held-{number}"} for number in numbers])

        def round_() -> float:
            keys = [{**self._me, "key": f"k-{next(self._numbers)}"} for _ in range(AT_ONCE)]
            taken, seconds = self._timed("claims.acquire", keys)
            held = [{"key": one["key"], "token": one["token"]} for one in taken]
            return seconds + self._timed("claims.release", held)[1]

        return fill, round_

    def tasks(self, needs: dict[str, Any] | None = None) -> tuple[Fill, Time]:
        """Measure tasks. `needs` gives the unsatisfiable requirements of the waiting tasks."""
        queue = {**self._run, "mailboxId": self.replica.one("mailboxes.declare", name="bench")["id"]}
        more = {} if needs is None else {"requirements": needs}

        def fill(numbers: range) -> None:
            self._apply("tasks.submit", [{**queue, **more, "taskKey": f"t-{n}", "input": "x" * 100} for n in numbers])

        def round_() -> float:
            tasks = [{**queue, "taskKey": f"k-{next(self._numbers)}", "input": "x" * 100} for _ in range(AT_ONCE)]
            _, submitted = self._timed("tasks.submit", tasks)
            taken, admitted = self._timed("tasks.admit", [{**queue, **self._me}] * AT_ONCE)
            ended = [{"messageId": one["messageId"], "token": one["token"]} for one in taken]
            return submitted + admitted + self._timed("messages.complete", ended)[1]

        return fill, round_

    def blocked(self) -> tuple[Fill, Time]:
        pool = self.replica.one("permits.create", name="pool", units=1)["id"]
        self.replica.one("permits.acquire", permitId=pool, **self._me)
        return self.tasks({"pools": [{"name": "pool", "units": 1}]})

    def waiters(self) -> tuple[Fill, Time]:
        quota = self.replica.one("allowances.create", name="quota", unitsLimit=1, windowSeconds=86_400)["id"]
        self.replica.one("allowances.consume", allowanceId=quota, holder="b", **self._run)
        wait = {**self._run, "allowanceId": quota, "units": 1, "ttlSeconds": _WAITS_S}

        def fill(numbers: range) -> None:
            self._apply("allowances.wait", [{**wait, "holder": f"w-{number}"} for number in numbers])

        def round_() -> float:
            waits = [{**wait, "holder": f"k-{next(self._numbers)}"} for _ in range(AT_ONCE)]
            waiting, seconds = self._timed("allowances.wait", waits)
            left = [{"waiterId": one["waiterId"]} for one in waiting]
            return seconds + self._timed("allowances.cancel-waiter", left)[1]

        return fill, round_

    def _apply(self, name: str, requests: list[dict[str, Any]]) -> None:
        self.replica.apply(name, requests, keyed=False)

    def _timed(self, name: str, requests: list[dict[str, Any]]) -> tuple[list[Any], float]:
        return self.replica.apply(name, requests), self.replica.seconds / len(requests)


KINDS = {
    "tasks": "tasks that are queued",
    "claims": "claims that are held",
    "blocked": "tasks that wait for a pool, and one that does not",
    "waiters": "in line for a quota",
}


def figures(_: Given) -> list[Figure]:
    """Measure the ratio of the two times for each kind."""
    with ProcessPoolExecutor(AT_A_TIME, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        found = list(pool.map(grown, KINDS))
    return [
        Figure(
            f"{number:,} {KINDS[kind]}: processor time of an operation",
            "µs",
            1e6 * many,
            RATIO_MOST,
            True,
            f"with {FEW}",
            1e6 * few,
            many / few,
        )
        for kind, (number, many, few) in zip(KINDS, found, strict=True)
    ]


def grown(kind: str) -> tuple[int, float, float]:
    """Return the record count reached, and the seconds per operation with that count and with FEW."""
    work = Kind()
    fill, round_ = getattr(work, kind)()
    fill(range(FEW))
    few = _median(work, round_)
    number, ends_at = FEW, time.monotonic() + FILLING_SECONDS
    while number < MANY and time.monotonic() < ends_at:
        more = range(number, min(number + _FILLED_AT_ONCE, MANY))
        fill(more)
        number = more.stop
        work.replica.machine.freeze()
    many = _median(work, round_)
    print(f"  {kind}, {number:,}: {1e6 * few:.0f} and {1e6 * many:.0f} µs", file=sys.stderr)
    return number, many, few


def _median(work: Kind, round_: Time) -> float:
    gc.collect()
    tune_gc()
    for _ in range(ROUNDS // 10):
        round_()
    work.replica.machine.freeze()
    return statistics.median(round_() for _ in range(ROUNDS))
