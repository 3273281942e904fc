"""Claims workload: the owner of a claim writes to a fenced resource.

Owners are killed, or paused past their lease and resumed. The resource rejects generations lower than the highest that
it has seen, so it must never accept two owners of a key at once.
"""

import asyncio
from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

KEYS = 3
LEASE_SECONDS = 3
WRITES = 3
MAX_THINK_SECONDS = 0.3  # before each write


async def work(worker: Worker) -> None:
    key = f"file-{worker.rng.randrange(KEYS)}"
    lease = await worker.run.claim(key).acquire(wait=True, lease_seconds=LEASE_SECONDS, timeout_ms=20_000)
    owner = worker.unique()
    worker.record("claims.owned", key=key, generation=lease.generation, owner=owner)
    for _ in range(WRITES):
        await asyncio.sleep(worker.rng.uniform(0.0, MAX_THINK_SECONDS))
        accepted = await worker.write_fenced(key, lease.generation, owner)
        if not accepted:
            # Read is_lost after the rejection: a replaced owner must have detected the loss by then.
            worker.record(
                "claims.refused", key=key, generation=lease.generation, owner=owner, believes=not lease.is_lost
            )
            break
    await lease.release()


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each generation has one owner and one writer, and that no valid lease is taken over."""
    owners: dict[tuple[str, int], str] = {}
    for fact in evidence.of("claims.owned"):
        first = owners.setdefault((fact["key"], fact["generation"]), fact["owner"])
        if first != fact["owner"]:
            yield f"generation {fact['generation']} of {fact['key']} was issued to both {first} and {fact['owner']}"
    writers: dict[str, tuple[int, str]] = {}
    for fact in evidence.of("guard.write"):
        if not fact["accepted"]:
            continue
        generation, owner = writers.get(fact["key"], (0, ""))
        if fact["generation"] < generation:
            yield f"{fact['key']} accepted generation {fact['generation']} after {generation}"
        elif fact["generation"] == generation and fact["owner"] != owner:
            yield f"{fact['key']} accepted writes from {owner} and {fact['owner']} with generation {generation}"
        writers[fact["key"]] = fact["generation"], fact["owner"]
    for fact in evidence.of("claims.refused"):
        if fact["believes"]:
            yield f"{fact['owner']} was replaced as the owner of {fact['key']} while its lease was valid"
