"""Scenarios of which job a send, a named gather or a fork belongs to."""

from contextlib import suppress

from facts import once
from modes import call, sleep, step
from scenario import (
    HANG_SECONDS,
    PHASE,
    REPORT,
    STOPPED,
    Scenario,
    act,
    client,
    effect,
    queue,
    stop,
    wait_stopped,
    wait_until,
)
from subagents import delegate, paused

import runstate


@queue("couriers", client.agent)
async def couriers(parcel: str) -> str:
    return effect(f"deliver {parcel} in {PHASE}")


async def deliver(parcel: str, **options: str) -> str:
    job = await call(couriers.send, couriers.asend, parcel, **options)
    return await call(job.result, job.aresult)


async def equal_inputs() -> list:
    """After the pause, only the send with a key finds an earlier job."""
    first = [await deliver("a box"), await deliver("a box"), await deliver("a crate", key="order-18")]
    await stop()
    return [first, await deliver("a box"), await deliver("a crate", key="order-18")]


async def dispatch(parcel: str) -> str:
    """Without a history, this runs again, and must find the job that it has sent."""
    result = await deliver(parcel)
    REPORT["saw"][f"dispatch of {parcel}"] = result
    while PHASE == "park":
        await sleep(60)
    return result


dispatchers = queue("dispatchers")(dispatch)


async def senders_without_history() -> list:
    job = await call(dispatchers.send, dispatchers.asend, "a letter")
    return [await once(dispatch, lease="10m")("a card"), await call(job.result, job.aresult)]


def wait_dispatches(_: runstate.Job) -> None:
    wait_until(lambda: {"dispatch of a letter", "dispatch of a card"} <= REPORT["saw"].keys())


@queue("drafts", client.agent, keep_history="7d")
async def drafts(_: str) -> list:
    @step()
    async def polish() -> str:
        if PHASE == "park" and "polish the original" not in REPORT["effects"]:
            return effect("polish the original")
        REPORT["keys"]["step of a fork"] = runstate.context().key
        REPORT["saw"]["handler of a fork"] = seen
        await stop()
        return effect("polish the fork")

    child = client.child("sources")
    seen = [runstate.context().job_id, await call(child.run_id, child.arun_id)]
    return [await act("outline the draft"), await polish()]


async def fork() -> list:
    """The call is a step. The fork has its own ID and child run, and is parked in its first own step."""
    original = await call(drafts.send, drafts.asend, "tides")
    first = await call(original.result, original.aresult)
    last = (await call(original.steps, original.asteps))[-1]
    forked = await call(original.fork, original.afork, from_step=last.number)
    REPORT["saw"]["ID of a fork"] = forked.id
    return [first, await call(forked.result, forked.aresult)]


def wait_fork(_: runstate.Job) -> None:
    wait_until(lambda: REPORT["saw"].get("ID of a fork") in STOPPED)


def offer(job: runstate.Job) -> None:
    wait_stopped(job)
    assert job.offer("follow-up", "one more thing")


def ending(job: runstate.Job) -> dict:
    with suppress(runstate.TaskFailedError):
        job.result(HANG_SECONDS)
    return {"state": job.status().state}


SCENARIOS = {
    "equal inputs": Scenario(pause=equal_inputs, in_step=False),
    "senders without a history": Scenario(pause=senders_without_history, in_step=False, park=wait_dispatches),
    "named gather": paused(lambda: delegate("named", name="sources"), 2),
    "gather of the same name": paused(lambda: delegate("namesake", name="sources"), 2),
    "fork": Scenario(pause=fork, in_step=False, park=wait_fork),
    "unread offer": Scenario(park=offer, finish=ending),
}
