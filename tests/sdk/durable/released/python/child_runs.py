"""Scenarios of jobs that are sent in a child run without a key."""

from agents import checks, failed
from modes import call
from scenario import Scenario, client, stop
from subagents import delegate, paused

import runstate

OUTSIDE = client.child("outside")  # no history has its key, so each worker has another


async def open_gather():
    with runstate.use(client.child("research").child("search", key="web")):
        return await delegate("keyless")


async def repeated_send():
    """The second worker's call shares the job of the first, because it goes to the same run."""
    with runstate.use(client.child("review")):
        first = await call(checks, checks.acall, "keyless draft")
        await stop()
        return [first, await call(checks, checks.acall, "keyless draft")]


async def failed_gather():
    """The retry returns to the same run."""
    with runstate.use(client.child("audit")):
        results = await call(checks.gather, checks.agather, ["bad keyless ledger"], need=1)
    return [results, runstate.context().attempt]


async def gather_outside():
    with runstate.use(OUTSIDE):
        return await delegate("outside")


SCENARIOS = {
    "gather in a run from outside the job": paused(gather_outside, 2, queue="agents"),
    "gather in a run without a key": paused(open_gather, 2, queue="agents"),
    "send in a run without a key": Scenario(pause=repeated_send, in_step=False),
    "failed gather in a run without a key": failed(failed_gather, "agents"),
}
