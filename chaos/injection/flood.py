"""Overload one node with claims until SIGTERM, while holding leases. The exit status is 0 if every check passes.

The SDK's variables name the space, and RUNSTATE_BASE_URL the node to overload. The process prints a line when the
node first sheds a request. At the end it checks that no lease was lost, and that no shed request took effect.
"""

import asyncio
import os
import secrets
import signal
from itertools import count

import aiohttp

import runstate

CLIENTS, BATCH_OPERATIONS, QUEUE_MS = 100, 32, 200
LEASES, LEASE_SECONDS = 20, 6
CHECKED_KEYS = 200
SHEDDING = "the node is shedding requests"


async def _send_claims(session: aiohttp.ClientSession, run_id: str, shed: list[str], stop: asyncio.Event) -> None:
    """Keep one batch of new claims in flight, and ignore `Retry-After`."""
    name, numbers = secrets.token_hex(8), count()
    url = f"{os.environ['RUNSTATE_BASE_URL']}/v1/spaces/{os.environ['RUNSTATE_SPACE_ID']}/batch"
    claim = {"scopeId": run_id, "holder": name, "holderSession": name, "leaseSeconds": 1}
    while not stop.is_set():
        keys = [f"{name}:{next(numbers)}" for _ in range(BATCH_OPERATIONS)]
        items = [{"method": "POST", "path": "/claims", "body": {**claim, "key": k}, "idempotencyKey": k} for k in keys]
        async with session.post(url, json={"operations": items}, raise_for_status=True) as response:
            results = (await response.json())["results"]
        for key, result in zip(keys, results, strict=True):
            assert result["status"] in (201, 429), result
            if result["status"] == 429:
                if not shed:
                    print(SHEDDING, flush=True)
                shed.append(key)


async def _main() -> None:
    stop, shed = asyncio.Event(), list[str]()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    headers = {"Authorization": f"Bearer {os.environ['RUNSTATE_API_KEY']}", "X-Max-Queue-Ms": str(QUEUE_MS)}
    async with runstate.AsyncRunstate() as client, aiohttp.ClientSession(headers=headers) as session:
        run = await client.scopes.join("flood")
        leases = [await run.claim(f"held-{number}").acquire(lease_seconds=LEASE_SECONDS) for number in range(LEASES)]
        await asyncio.gather(*(_send_claims(session, run.id, shed, stop) for _ in range(CLIENTS)))
        await asyncio.gather(*(lease.release() for lease in leases))
        assert not any(lease.is_lost for lease in leases), "a lease was lost during the overload"
        fresh = await asyncio.gather(*(run.claim(key).acquire() for key in shed[-CHECKED_KEYS:]))
        assert {lease.generation for lease in fresh} == {1}, "a shed request took effect"


if __name__ == "__main__":
    asyncio.run(_main())
