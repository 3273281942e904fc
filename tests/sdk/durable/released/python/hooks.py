"""Scenarios of failure hooks, and of the retries that follow them."""

import threading

from modes import native, sleep, step, together
from scenario import (
    HANG_SECONDS,
    OPTIONS,
    PHASE,
    POLL_SECONDS,
    REPLAY,
    REPORT,
    Scenario,
    act,
    approval,
    client,
    effect,
    get,
    stop,
    wait_delayed,
    wait_state,
    wait_until,
)

import runstate

MIDWAY = "undo hook in progress"
FAILURES = {}  # by input
REFUSED = threading.Event()


def describe(failure):
    steps = [[each.name, each.state, each.key, each.content.result] for each in failure.steps]
    return [failure.job_id, failure.state, failure.input, steps]


async def notify(failure):
    await act(f"apologize for {failure.input}")
    FAILURES[failure.input] = [*describe(failure), failure.reason]


async def undo(failure):
    @step()
    async def refund():
        if failure.input == MIDWAY:
            REPORT["keys"]["refund of a hook"] = runstate.context().key
            await stop()
            while not REFUSED.is_set():
                await sleep(POLL_SECONDS)
        return effect(f"refund {failure.input}")

    released = await together(*(act(f"release {each.key}") for each in failure.steps if each.name == "reserve"))
    if failure.input == MIDWAY:
        REPORT["saw"]["undo hook"] = [describe(failure), released]
    await refund()


def define(notified, undone):
    """The first worker lacks the code of one hook, whose job therefore waits."""
    undone.on_failure(native(undo), undo=True, **OPTIONS, **REPLAY)
    if PHASE == "park":
        client.setup(queues={notified.name: {"attempts": OPTIONS["attempts"], "on_failure": "notify"}})
    else:
        notified.on_failure(native(notify), undo=False, **OPTIONS)


def cancel(job):
    wait_delayed(job)
    job.cancel()
    wait_state(job, "cancelled")


def retry_after_notification(job):
    """This hook has undone nothing, so the retry keeps the history."""
    wait_until(lambda: FAILURES)
    retried = job.retry()
    retried.send("approval", "approved")
    return [FAILURES, retried.result(HANG_SECONDS)]


async def book(trip):
    """The retry runs both steps again, with new keys."""

    @step()
    async def reserve(what):
        return [effect(f"reserve {what} to {trip} in {PHASE}"), runstate.context().key]

    reserved = await together(reserve("a seat"), reserve("a room"))
    if PHASE == "resume":
        return [[text, key in REPORT["jobs"][f"keys to {trip}"]] for text, key in reserved]
    REPORT["jobs"][f"keys to {trip}"] = [key for _, key in reserved]
    raise runstate.NonRetryableError("sold out")


def wait_undone(job):
    wait_until(lambda: get(f"/tasks/{job.id}/steps").get("undone"))


def wait_refunding(_):
    wait_until(lambda: "refund of a hook" in REPORT["keys"])


def start_over(job):
    wait_undone(job)
    return job.retry().result(HANG_SECONDS)


def start_over_after_refusal(job):
    refusal = None
    try:
        job.retry()
    except runstate.ConflictError as error:
        refusal = error.details["reason"]
    REFUSED.set()
    return [refusal, start_over(job)]


def undone(trip, park, finish):
    return Scenario(pause=lambda: book(trip), in_step=False, queue="undone", park=park, finish=finish)


SCENARIOS = {
    "pending hook": Scenario(pause=approval, queue="notified", park=cancel, finish=retry_after_notification),
    MIDWAY: undone("Oslo", wait_refunding, start_over_after_refusal),
    "finished undo hook": undone("Lima", wait_undone, start_over),
}
