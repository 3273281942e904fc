"""Writers work on many drafts, and the rest are cancelled once an editor has accepted three.

    runstate up                            # in one shell; paste its export lines into the others
    python sdk/examples/fan_out.py         # in two or more other shells: the writers
    python sdk/examples/fan_out.py pick    # in one more shell: the editor, which finishes the run

The `accept` callback runs in the process that calls `agather`. No new draft starts after the third is accepted. A
writer with a draft in progress learns of the cancellation within two seconds.
"""

import asyncio
import os
import random
import sys
from typing import Any

import runstate

ANGLES = ["history", "money", "people", "risks", "rivals", "technology", "law", "climate", "culture", "rumours"]


@runstate.queue("drafts", concurrency=2, lease="5s")
async def draft(angle: str) -> dict[str, Any]:
    """Simulate an agent that takes a few seconds to write a draft."""
    try:
        await asyncio.sleep(random.uniform(0.5, 4))
    except asyncio.CancelledError:
        print(f"{angle}: cancelled", flush=True)
        raise
    print(f"{angle}: written", flush=True)
    return {"text": f"On {angle}, by writer {os.getpid()}", "quality": random.random()}


async def write() -> None:
    print(f"writer {os.getpid()} started in run {await runstate.arun_id()}", flush=True)
    await runstate.aserve()


async def pick() -> None:
    best = await draft.agather(ANGLES, need=3, accept=lambda result, angle: result["quality"] > 0.1)
    for result in best:
        print(f"accepted: {result['text']}")
    await runstate.afinish()


if __name__ == "__main__":
    asyncio.run(pick() if "pick" in sys.argv else write())
