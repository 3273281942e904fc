"""Scenarios of the order in which an agent has got the results of other jobs, which format 5 records."""

import asyncio
from contextlib import suppress

from children import followers
from modes import BLOCKING, call, sleep, step, together
from scenario import PHASE, POLL_SECONDS, Scenario, act, client, effect, queue, stop
from subagents import recorded_order, result_of

import runstate

REJECTED = set()  # names


@queue("bidders", client.agent)
async def bidders(name):
    if name.startswith("slow"):
        await stop()
    if name.startswith("flaky") and PHASE == "park" and name not in REJECTED:
        REJECTED.add(name)
        raise runstate.NonRetryableError(effect(f"reject {name}"))
    return effect(f"accept {name}")


async def invite(name):
    return await call(bidders.send, bidders.asend, name)


async def let_succeed(job):
    """The second worker replays the wait for a job only once that has a result."""
    while PHASE == "resume" and (await call(job.status, job.astatus)).state != "succeeded":
        await sleep(POLL_SECONDS)


async def open_race():
    """The loser has no record, and has ended before the replay."""
    jobs = [await invite("slow bid"), await invite("fast bid")]
    await let_succeed(jobs[0])
    order = []

    @step()
    async def weigh(bid):
        await stop()
        return effect(f"weigh: {bid}")

    async def follow(job):
        bid = await result_of(job)
        order.append(bid)
        await weigh(bid)

    await together(*map(follow, jobs))
    return order


async def parallel_fallbacks():
    """Each branch has gone on without a result. The first two results exist at the replay."""

    async def or_fallback(job, timeout=None):
        try:
            return await call(job.result, job.aresult, timeout)
        except (runstate.TaskFailedError, runstate.TimeoutError, runstate.NotFoundError) as error:
            return await act(f"go on after {type(error).__name__}")

    flaky = await invite("flaky courier")
    slow = await invite("slow courier")
    if PHASE == "resume":
        await call(flaky.retry, flaky.aretry)
    await let_succeed(flaky)
    await let_succeed(slow)
    return await together(or_fallback(flaky), or_fallback(slow, 0.05), or_fallback(bidders.job("tsk_unknown")))


async def missed_result():
    """The ending would also answer the waits that have missed it. Only an async caller can give up by itself."""
    job = await call(followers.send, followers.asend, "miss a result")
    seen = [await result_of(job, 0.05), await result_of(job, 0.05)]
    await act("stop polling")  # or the note would omit the second timeout after a stall
    if not BLOCKING:
        with suppress(TimeoutError):  # the first caller waits long enough to outlast a frozen process
            seen.append(await asyncio.wait_for(job.aresult(), 6 if PHASE == "park" else 0.25))
    if PHASE == "park":
        effect("miss a result")  # a step here would itself hold the ending back
    return [*seen, await result_of(job)]


def raced(before):
    return Scenario(before, in_step=False, queue="former agents")


SCENARIOS = {
    "agent's race": raced(lambda: recorded_order("racing ")),
    "agent's open race": Scenario(pause=open_race, queue="former agents"),
    "agent's parallel fallbacks": raced(parallel_fallbacks),
    "agent's missed result": raced(missed_result),
}
