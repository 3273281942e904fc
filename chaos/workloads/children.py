"""Children workload: all workers open the same keyed child runs, and must get the same run even after it has ended."""

from collections import defaultdict
from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker


async def work(worker: Worker) -> None:
    number = worker.common_number()
    key, tags = f"request-{number}", {"customer": f"customer-{number % 5}"}
    child = await worker.post("/scopes", {"parentId": worker.run.id, "key": key, "tags": tags})
    worker.record("children.opened", key=key, run=child["id"])
    if worker.rng.random() < 0.5:
        await worker.post(f"/scopes/{child['id']}/{worker.rng.choice(['complete', 'cancel'])}", {})


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each key led to one run, counting runs whose creator received no response."""
    runs: defaultdict[str, set[str]] = defaultdict(set)
    for fact in evidence.of("children.opened"):
        runs[fact["key"]].add(fact["run"])
    for event in evidence.events:
        if event["type"] == "scope.created" and "key" in event["payload"]:
            runs[event["payload"]["key"]].add(event["aggregate"]["id"])
    for key, found in runs.items():
        if len(found) > 1:
            yield f"the key {key} has {len(found)} child runs: {', '.join(sorted(found))}"
