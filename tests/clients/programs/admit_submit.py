"""0.1.1, 0.2.0: submit tasks with requirements, wait until they finish, and print their outcomes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate

name, scope_id, jobs, needs = sys.argv[1], sys.argv[2], json.loads(sys.argv[3]), json.loads(sys.argv[4])


async def main() -> None:
    async with AsyncRunstate(holder="producer") as client:
        box = client.scope(scope_id).mailbox(name)
        tickets = [await box.submit(job, key=f"page:{job['number']}", **needs) for job in jobs]
        print(json.dumps({"submitted": [ticket.id for ticket in tickets]}))
        first = await tickets[0].await_admission(timeout_ms=50_000)
        print(json.dumps({"admitted": first["state"]}))
        results = await asyncio.gather(*(ticket.result(timeout_ms=55_000) for ticket in tickets))
    print(json.dumps({"results": results}))


asyncio.run(main())
