"""Scenarios of failure hooks, and of the retries that follow them."""

import threading

from modes import call, native, sleep, step, together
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
    FAILURES[failure.input] = [*describe(failure), failure.reason, failure.step]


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
    wait_until(lambda: "pending hook" in FAILURES)
    retried = job.retry()
    retried.send("approval", "approved")
    return [FAILURES["pending hook"], retried.result(HANG_SECONDS)]


@step()
async def check_visa():
    raise runstate.NonRetryableError(effect("no visa"))


def read_failure(_):
    wait_until(lambda: "hook after a step's error" in FAILURES)
    return FAILURES["hook after a step's error"][-1]


@client.once
@native
async def fare(trip):
    return effect(f"fare to {trip} in {PHASE}")


async def book(trip):
    """The retry runs both steps again, with new keys, and the `once` function too."""

    @step()
    async def reserve(what):
        return [effect(f"reserve {what} to {trip} in {PHASE}"), runstate.context().key]

    await call(fare, fare, trip)
    reserved = await together(reserve("a seat"), reserve("a room"))
    if PHASE == "resume":
        return [[text, key in REPORT["jobs"][f"keys to {trip}"]] for text, key in reserved]
    REPORT["jobs"][f"keys to {trip}"] = [key for _, key in reserved]
    raise runstate.NonRetryableError("sold out")


@step(name="rent a car" if PHASE == "park" else "hire a car")
async def rent():
    return effect("rent a car")


async def rent_and_wait():
    return [await rent(), await approval()]


def cancel_without_undo(job):
    """The history says that this step was defined outside the job, so the second worker knows that it lacks it."""
    cancel(job)
    wait_until(lambda: get(f"/tasks/{job.id}").get("hook", {}).get("failed"))
    return "is not undone"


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
    "hook after a step's error": Scenario(
        pause=check_visa,
        in_step=False,
        queue="notified",
        park=lambda job: wait_state(job, "failed"),
        finish=read_failure,
    ),
    "renamed step": Scenario(
        pause=rent_and_wait, in_step=False, queue="undone", park=wait_delayed, finish=cancel_without_undo
    ),
}
