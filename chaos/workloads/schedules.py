"""Schedule workload: all workers keep declaring the same schedules, and each scheduled time submits one job.

A time may pass without a job for two reasons: the previous job is unfinished, or an outage has delayed an earlier time.
The checker follows the events, because the cluster's clock decides.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any

import runstate
from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.worker import Worker

NAME = "reports"
PERIODS_MS = {"quick": 1_000, "slow": 1_000, "cron": 60_000}
SLOW_SECONDS = 1.5  # longer than the period, so that times are skipped
OVERDUE_SECONDS_MAX = 3  # in which the cluster may emit other events while a time is due


def declare_queues(worker: Worker) -> None:
    async def do(input: str) -> None:
        context = runstate.context()
        assert context is not None
        worker.record("schedules.ran", task=context.job_id, input=input)
        await asyncio.sleep(SLOW_SECONDS if input.startswith("slow") else 0)

    worker.queues[NAME] = worker.verbs.queue(NAME, do, lease="3s", attempts=50, concurrency=3, backoff=BACKOFF)


async def work(worker: Worker) -> None:
    queue = worker.queues[NAME]
    await queue.aschedule("quick", every="1s")
    await queue.aschedule("slow", every="1s", input=f"slow {worker.name}")  # an update, which keeps the next time
    await queue.aschedule("cron", cron="* * * * *")
    await asyncio.sleep(1)


# ---------------------------------------------------------------------- checker


def _ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


class _Schedule:
    """The expected state of one schedule."""

    def __init__(self, name: str, first_ms: int) -> None:
        self._name, self._first_ms = name, first_ms
        self._next_ms: int | None = first_ms  # None from a skipped time until the unfinished job ends
        self._unfinished: str | None = None
        self._overdue_seconds: set[int] = set()

    def observe(self, event: Mapping[str, Any], now_ms: int) -> Iterator[str]:
        """Apply any event of the space, and yield its violations."""
        kind = event["type"]
        if kind in ("timer.fired", "timer.skipped") and event["payload"]["name"] == self._name:
            yield from self._fire(event["payload"], now_ms, skipped=kind == "timer.skipped")
        elif kind in ("task.succeeded", "task.failed") and event["aggregate"]["id"] == self._unfinished:
            self._unfinished = None
            self._next_ms = self._next_ms or self._time_after(now_ms)
        elif self._next_ms is not None and self._next_ms <= now_ms:
            self._overdue_seconds.add(now_ms // 1000)
            if len(self._overdue_seconds) > OVERDUE_SECONDS_MAX:
                self._overdue_seconds.clear()
                yield f"{self._name} was overdue at {event['createdAt']}, although the cluster was available"

    def _fire(self, payload: Mapping[str, Any], now_ms: int, *, skipped: bool) -> Iterator[str]:
        what = f"{self._name} {'skipped' if skipped else 'fired for'} {payload['fireAt']}"
        if _ms(payload["fireAt"]) != self._next_ms:
            yield f"{what}, which was not its next time"
        if _ms(payload["fireAt"]) > now_ms:
            yield f"{what} early"
        if skipped != (self._unfinished is not None):
            yield f"{what}, although its previous job {'had ended' if skipped else 'was unfinished'}"
        self._unfinished, self._next_ms = payload["taskId"], None if skipped else self._time_after(now_ms)
        self._overdue_seconds.clear()

    def _time_after(self, now_ms: int) -> int:
        period_ms = PERIODS_MS[self._name]
        return now_ms + period_ms - (now_ms - self._first_ms) % period_ms


def _payloads(evidence: Evidence, kind: str) -> list[Mapping[str, Any]]:
    return [one["payload"] for one in evidence.events if one["type"] == kind and one["payload"]["name"] in PERIODS_MS]


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each time fires once or has a reason not to, and that each firing has one job with its time."""
    schedules: dict[str, _Schedule] = {}
    submitted: set[str] = set()
    for event in evidence.events:
        payload, now_ms = event["payload"], _ms(event["createdAt"])
        if event["type"] == "timer.created" and (name := payload["name"]) in PERIODS_MS:
            if name in schedules:
                yield f"{name} was created twice"
            schedules[name] = _Schedule(name, _ms(payload["fireAt"]))
        elif event["type"] == "task.submitted" and payload["taskKey"].startswith("schedule:"):
            submitted.add(event["aggregate"]["id"])
        for schedule in schedules.values():
            yield from schedule.observe(event, now_ms)
    yield from _check_jobs(evidence, submitted)


def _check_jobs(evidence: Evidence, submitted: set[str]) -> Iterator[str]:
    firings = _payloads(evidence, "timer.fired")
    counts = Counter(firing["taskId"] for firing in firings)
    for task in sorted(submitted | counts.keys()):
        if task not in submitted:
            yield f"{task} has a firing, but was never submitted"
        elif counts[task] != 1:
            yield f"{task} is the job of {counts[task]} firings"
    times = {firing["taskId"]: firing["fireAt"] for firing in firings if firing["name"] != "slow"}
    for fact in evidence.of("schedules.ran"):
        if fact["task"] not in submitted or times.get(fact["task"], fact["input"]) != fact["input"]:
            yield f"{fact['task']} ran for {fact['input']}, which is not the time of its firing"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that schedules skipped times, were updated and outlived the faults. A short run may have no cron time."""
    for kind in ("timer.skipped", "timer.changed"):
        if not _payloads(evidence, kind):
            yield f"no schedule had a {kind} event"
    recent = {fact["task"] for fact in evidence.of("schedules.ran") if fact.at_ns >= evidence.healed_ns}
    alive = {firing["name"] for firing in _payloads(evidence, "timer.fired") if firing["taskId"] in recent}
    for name in sorted({"quick", "slow"} - alive):
        yield f"no job of the schedule {name} ran after the last fault"
