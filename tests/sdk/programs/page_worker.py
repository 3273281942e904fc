"""The worker from the released client's admission guide."""

import asyncio
import os

from runstate import AsyncRunstate


async def render_page(url: str) -> str:
    if url == "stuck":
        print("stuck", flush=True)
        await asyncio.sleep(3600)
    return "x" * len(url)


async def main() -> None:
    rs = AsyncRunstate(holder="page-worker-1")
    queue = rs.scope(os.environ["RUNSTATE_SCOPE_ID"]).mailbox("pages")
    while True:
        work = await queue.admit(lease_seconds=int(os.environ.get("LEASE_SECONDS", "60")))
        if work is None:
            await asyncio.sleep(0.5)  # nothing can start right now
            continue
        try:
            html = await render_page(work.delivery.data["url"])
            await work.delivery.complete(result={"payload": {"bytes": len(html)}})
        except Exception as err:
            print(f"attempt {work.attempt} failed: {err}")
            await work.delivery.retry()


asyncio.run(main())
