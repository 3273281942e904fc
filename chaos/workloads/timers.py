"""Timer workload: workers share timers by name. Each must fire once, not early, and at the same time for all."""

from collections import Counter
from collections.abc import Iterator

from chaos.history import Observation, clock_step_ns
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

AFTER_SECONDS = 4
# The cluster's wall time may step forward by up to a second after clock skew.
STEP_SECONDS = 1


async def work(worker: Worker) -> None:
    name = f"wake-{worker.common_number()}"
    worker.record("timers.asked", name=name)
    timer = await worker.run.timers.create(name=name, after_seconds=AFTER_SECONDS)
    fired = await timer.wait(timeout_ms=20_000)
    worker.record("timers.fired", name=name, timer=timer.id, told=fired["fired_at"].isoformat())


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each name has one timer and firing time, that no timer fires early, and that none has two events."""
    asked: dict[str, Observation] = {}
    for fact in evidence.of("timers.asked"):
        asked.setdefault(fact["name"], fact)
    fired: dict[str, tuple[str, str]] = {}
    for fact in evidence.of("timers.fired"):
        name, told = fact["name"], (fact["timer"], fact["told"])
        if (first := fired.setdefault(name, told)) != told:
            yield f"{name} fired as {first} and as {told}"
        slept_s = (fact.at_ns - asked[name].at_ns + clock_step_ns(asked[name], fact)) / 1e9
        if slept_s < AFTER_SECONDS - STEP_SECONDS:
            yield f"{name} fired {slept_s:.3f} s after it was first requested, but its delay is {AFTER_SECONDS} s"
    firings = Counter(
        event["aggregate"]["id"]
        for event in evidence.events
        if event["type"] == "timer.fired" and "taskId" not in event.get("payload", ())  # a schedule fires repeatedly
    )
    for id_, times in firings.items():
        if times > 1:
            yield f"{id_} fired {times} times"
