"""Watch workload: a watcher receives every event once and in order, whichever node it reads from."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

TYPES = "claim."


async def watch(worker: Worker) -> None:
    """Record events until the task is cancelled."""
    async for event in worker.client.events.watch(types=f"{TYPES}*", limit=50):
        worker.record("watch.saw", event=event["eventId"])


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each watcher received exactly the cluster's events between its first and its last, in order."""
    seen: defaultdict[str, list[str]] = defaultdict(list)
    for fact in evidence.of("watch.saw"):
        seen[fact.worker].append(fact["event"])
    happened = [event["eventId"] for event in evidence.events if event["type"].startswith(TYPES)]
    for watcher, ids in seen.items():
        for earlier, later in pairwise(ids):
            if later == earlier:
                yield f"{watcher} saw {later} twice"
            elif later < earlier:
                yield f"{watcher} saw {later} after {earlier}"
        expected = {one for one in happened if min(ids) <= one <= max(ids)}
        if missed := sorted(expected - set(ids)):
            yield f"{watcher} missed {len(missed)} events, starting with {missed[0]}"
        if invented := sorted(set(ids) - expected):
            yield f"{watcher} saw {len(invented)} events that the cluster does not have, starting with {invented[0]}"
