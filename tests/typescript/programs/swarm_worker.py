"""One worker of a swarm in two languages. Its twin is sdk/typescript/test/programs/swarm-worker.js.

A `victim` starts one `once` call and one job of the other language's queue, and hangs in both until it is killed.

A `survivor` serves its own language's queue. It requests the same `once` keys and jobs as the other survivor until it
has taken over the work of the other language's victim. It then reports `finished`, and serves until the run ends.
"""

import asyncio
import json
import os
import sys
from functools import partial

import runstate

LANGUAGE, OTHER = "python", "node"
FIRST_ID = 1234567890123456789  # consecutive IDs of this size round to the same float
TEXT = "Zoë 東京 🚀\u2028"
IS_VICTIM = sys.argv[1:] == ["victim"]
LEASE = "5s" if IS_VICTIM else "1m"


def report(kind, **fields):
    os.write(1, json.dumps({"kind": kind, **fields}).encode() + b"\n")


async def execute(what, item):
    report("ran", what=what, item=item, attempt=runstate.context().attempt)
    await asyncio.sleep(3600 if IS_VICTIM else 0.02)
    return {"item": item, "by": LANGUAGE, "usd": 0.0007}


def queue(language, served):
    name = f"{language}-jobs"
    budget = {"name": "llm", "reserve": 0.002, "cost": lambda result: result["usd"]}
    handler = partial(execute, name) if served else None
    return runstate.queue(name, handler, limit="search", budget=budget, lease=LEASE, concurrency=1 if IS_VICTIM else 4)


@runstate.once(lease=LEASE)
async def research(item):
    return await execute("research", item)


@runstate.limit("search", units=3)
@runstate.budget("llm", reserve=0.002, cost=lambda _: 0.0004)
async def ask():
    report("asked")


own_jobs = queue(LANGUAGE, not IS_VICTIM)
other_jobs = queue(OTHER, IS_VICTIM)


def abandoned(language):
    return {"id": FIRST_ID, "text": f"abandoned by {language}"}


async def see_research(item):
    report("saw", what="research", item=item, result=await research(item))


async def see_job(jobs, item):
    report("saw", what=jobs.name, item=item, result=await jobs.acall(item))


async def survive():
    takeover = asyncio.gather(see_research(abandoned(OTHER)), see_job(own_jobs, abandoned(OTHER)))
    await runstate.atogether("started", 2)
    item = {"id": FIRST_ID, "text": TEXT}
    while not takeover.done():
        await asyncio.gather(see_research(item), see_job(own_jobs, item), see_job(other_jobs, item), ask())
        item = {**item, "id": item["id"] + 1}
    await takeover
    await runstate.atogether("took over", 2)
    await asyncio.gather(see_research(abandoned(LANGUAGE)), see_job(other_jobs, abandoned(LANGUAGE)))
    report("finished")


async def fall_victim():
    await asyncio.gather(research(abandoned(LANGUAGE)), other_jobs.asend(abandoned(LANGUAGE)))


async def main():
    await asyncio.gather(runstate.aserve(), fall_victim() if IS_VICTIM else survive())


if __name__ == "__main__":
    asyncio.run(main())
