"""Scenarios of leads that pause for their sub-agents, and of what a history records about such waits."""

import base64
import hashlib
import itertools
import random

from modes import call, receive, step, together
from scenario import (
    HANG_SECONDS,
    POLL_SECONDS,
    Scenario,
    act,
    approval,
    approved,
    effect,
    queue,
    stop,
    wait_delayed,
    wait_stopped,
    wait_until,
)

import runstate

COPIES = 300  # of a 60 KB result, which together exceed a history
POLLS = itertools.count(1)


@queue("analysts", durable=True)
async def analysts(name):
    return [await act(f"{name}: draft"), await approval()]


@queue("downloads")
async def downloads(name):
    effect(name)
    return base64.b64encode(random.randbytes(45_000)).decode()


def waiting_children(lead):
    return [each.job for each in analysts.waiting() if each.job.status().parent_id == lead.id]


def approve_children(lead):
    for child in waiting_children(lead):
        child.send("approval", "approved")
    return lead.result(HANG_SECONDS)


def cancel_and_retry(lead):
    children = waiting_children(lead)
    lead.cancel()
    wait_until(lambda: all(child.status().state == "cancelled" for child in children))
    lead.retry()
    for child in children:
        wait_delayed(child)
        child.send("approval", "approved")
    return lead.result(HANG_SECONDS)


def paused(pause, children, **fields):
    """Return a scenario whose lead has paused while this many of its sub-agents wait for an approval."""

    def park(lead):
        wait_until(lambda: len(waiting_children(lead)) == children)
        wait_delayed(lead)

    defaults = {"queue": "leads", "in_step": False, "finish": approve_children}
    return Scenario(pause=pause, park=park, **(defaults | fields))


async def delegate(name, /, **options):
    return await call(analysts.gather, analysts.agather, [f"{name} 1", f"{name} 2"], **options)


async def send(name):
    return await call(analysts.send, analysts.asend, name)


async def result_of(job, timeout=None):
    try:
        return await call(job.result, job.aresult, timeout)
    except runstate.TimeoutError:
        return "timed out"


async def result_within(timeout):
    return await result_of(await send(f"within {timeout}"), timeout)


async def question_beside_gather():
    return await together(delegate("asking"), receive("question"))


async def recorded_timeout():
    """The child has ended before the replay, which must time out nevertheless."""
    job = await send("late")
    first = await result_of(job, 0.05)
    await call(job.send, job.asend, "approval", "approved")
    return [first, await result_of(job)]


async def recorded_order(prefix=""):
    """Both children have ended before the replay, in which the first branch must still return last."""
    slow = await send(f"{prefix}slow")
    fast = await send(f"{prefix}fast")
    order = []

    async def follow_slow():
        await result_of(slow)
        order.append("slow")

    async def follow_fast():
        await call(fast.send, fast.asend, "approval", "approved")
        await result_of(fast)
        order.append("fast")
        await call(slow.send, slow.asend, "approval", "approved")

    await together(follow_slow(), follow_fast())
    return order


async def polled_result():
    """No step follows the timeout, so each pass waits again. The first worker dies in the third."""
    await act("note the poll")
    result = await result_of(await send("polled"), 0.05)
    if result != "timed out":
        return result
    if next(POLLS) == 3:
        await stop()
    raise runstate.RetryLater(POLL_SECONDS)


def wait_polling(lead):
    wait_stopped(lead)
    wait_until(lambda: waiting_children(lead))


async def timeout_before_failed_step():
    """A finished step has followed the timeout, so the error of a later step is not taken for polling."""

    @step()
    async def publish():
        await stop()
        if runstate.context().attempt < 3:  # the first worker's death has used one
            raise ConnectionError("outage")

    job = await send("overdue")
    first = await result_of(job, 0.05)
    await call(job.send, job.asend, "approval", "approved")
    await result_of(job)
    await publish()
    return first


async def offers():
    """The child has ended before the replay, in which it must still take the first offer."""
    job = await send("offered")
    taken = await call(job.offer, job.aoffer, "approval", "approved")
    return [taken, await result_of(job), await call(job.offer, job.aoffer, "approval", "too late", key="last")]


async def large_gather():
    """Without a payload store, the history refers to the group. Equal inputs share one job, to save space."""
    results = await call(downloads.gather, downloads.agather, ["large result"] * COPIES)
    return [len(results), hashlib.sha256(results[-1].encode()).hexdigest()]


SCENARIOS = {
    "paused gather": paused(lambda: delegate("all", priority=5), 2),
    "paused gather in a step": paused(lambda: delegate("needed", need=2), 2, in_step=True),
    "cancelled lead": paused(lambda: delegate("cancelled"), 2, finish=cancel_and_retry),
    "question beside a gather": paused(question_beside_gather, 2, answers=[("question", "Which year?")]),
    "paused result": paused(lambda: result_within("3d"), 1),
    # This deadline passes between the workers.
    "expired result": paused(lambda: result_within("30m"), 1, finish=lambda lead: lead.result(HANG_SECONDS)),
    "recorded timeout": Scenario(recorded_timeout, in_step=False),
    "recorded order": Scenario(recorded_order, in_step=False),
    "polled result": Scenario(pause=polled_result, in_step=False, park=wait_polling, finish=approve_children),
    "timeout before a failed step": Scenario(pause=timeout_before_failed_step, in_step=False),
    "offers": Scenario(offers, in_step=False),
    "large gather": approved(before=large_gather, in_step=False, queue="storeless"),
}
