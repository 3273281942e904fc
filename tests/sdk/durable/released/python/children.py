"""Scenarios of jobs that wait for other jobs."""

from contextlib import suppress
from decimal import Decimal

from modes import call, receive, sleep, step, together
from scenario import (
    HANG_SECONDS,
    PHASE,
    POLL_SECONDS,
    REPORT,
    STOPPED,
    Scenario,
    act,
    effect,
    queue,
    stop,
    wait_stopped,
    wait_until,
)
from steps import Declined, Refund

import runstate

CHILD_IDS = {}  # by order
DECLINED = {0, 10, 20, 30}  # these orders fail
UNFINISHED = {96, 97, 98, 99}  # these end only under the second worker


@queue("refunds", non_retryable=[Declined])
async def refunds(order: int) -> Refund:
    CHILD_IDS[order] = runstate.context().job_id
    if order in UNFINISHED:
        await stop()
    note = effect(f"child {order}")
    if order in DECLINED:
        raise Declined(note, 51)
    return Refund(order, Decimal("0.0004"), note)


@queue("inbox", durable=True)
async def inbox(_):
    return [await receive("note"), await receive("note")]


@queue("lookups", ttl="10m")  # which passes between the workers
async def lookups(topic):
    return effect(f"look up {topic}")


@queue("followers")
async def followers(label):
    while label not in REPORT["effects"]:
        await sleep(POLL_SECONDS)
    return effect(f"after {label}")


def wait_children(*orders):
    """Wait until each child has stopped or ended."""

    def has_settled(order):
        job_id = CHILD_IDS.get(order)
        return job_id and (job_id in STOPPED or refunds.job(job_id).status().state in ("succeeded", "failed"))

    wait_until(lambda: all(map(has_settled, orders)))


async def children():
    job = await call(inbox.send, inbox.asend, "mail")
    await call(job.send, job.asend, "note", {"order": 2**63})
    await call(job.send, job.asend, "note", "bye", key="last")
    done, failed = await call(refunds.gather, refunds.agather, [2, 0], return_exceptions=True)
    return [
        [job.id, await call(job.result, job.aresult)],
        repr(await call(refunds, refunds.acall, 1)),
        repr(done),
        [type(failed).__name__, failed.input, failed.job.id, str(failed)],
    ]


async def purged_child():
    job = await call(lookups.send, lookups.asend, "tides")
    with suppress(runstate.NotFoundError):
        while PHASE == "resume":  # until the child is gone
            await call(job.status, job.astatus)
            await sleep(POLL_SECONDS)
    return await call(job.result, job.aresult)


async def failed_child():
    try:
        return repr(await call(refunds, refunds.acall, 10))
    except runstate.TaskFailedError as error:
        return await act(f"escalate {error.input}")


def repair_child(job):
    """The parent has acted on the failure, so its replay must not see this success."""
    wait_stopped(job)
    DECLINED.remove(10)
    refunds.job(CHILD_IDS[10]).retry().result(HANG_SECONDS)


async def book(job, label):
    return [repr(await call(job.result, job.aresult, HANG_SECONDS)), await act(label)]


async def overlapping_children():
    """They end in the opposite order of their starts."""
    slow = await call(followers.send, followers.asend, "book fast")
    fast = await call(refunds.send, refunds.asend, 4)
    return await together(book(slow, "book slow"), book(fast, "book fast"))


async def open_result():
    """The downtime is longer than the timeout, which starts again with the next attempt."""
    unfinished = await call(refunds.send, refunds.asend, 96)
    finished = await call(refunds.send, refunds.asend, 5)

    async def book_and_stop():
        return [await book(finished, "book finished"), await stop()]

    return await together(book(unfinished, "book unfinished"), book_and_stop())


def wait_open_result(job):
    wait_stopped(job)
    wait_children(96)


async def timed_out_result():
    """The child ends only after the pause, so the replay times out whether or not that was recorded."""
    job = await call(inbox.send, inbox.asend, "late mail")
    try:
        return await call(job.result, job.aresult, 0.05)
    except runstate.TimeoutError:
        reminder = await act("remind")
    await stop()
    for note in ("sorry", "done"):
        await call(job.send, job.asend, "note", note)
    return [reminder, await call(job.result, job.aresult, HANG_SECONDS)]


async def statuses():
    """Only a step records a status. The handler's own call sees the cancellation in a replay."""
    job = await call(refunds.send, refunds.asend, 6, delay="3d")

    async def read_state():
        return (await call(job.status, job.astatus)).state

    states = [await read_state(), await step()(read_state)()]
    await call(job.cancel, job.acancel)
    await act("give up")
    await stop()
    return states


def open_gather(orders, *, in_step=False, **options):
    async def gather():
        results = await call(refunds.gather, refunds.agather, orders, **options)
        return [type(each).__name__ if isinstance(each, Exception) else repr(each) for each in results]

    return Scenario(pause=gather, in_step=in_step, park=lambda _: wait_children(*orders))


SCENARIOS = {
    "children": Scenario(children),
    "purged child": Scenario(purged_child, in_step=False),
    "repaired child": Scenario(failed_child, in_step=False, park=repair_child),
    "overlapping children": Scenario(overlapping_children, in_step=False),
    "open result": Scenario(pause=open_result, in_step=False, park=wait_open_result),
    "timed-out result": Scenario(pause=timed_out_result, in_step=False),
    "statuses": Scenario(pause=statuses, in_step=False),
    "gather in a step": open_gather([3, 99], in_step=True),
    "gather with a failure": open_gather([98, 20, 7], return_exceptions=True),
    "gather of two": open_gather([8, 30, 97], need=2),
}
