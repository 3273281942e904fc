"""A DBOS workflow on PostgreSQL that calls steps one after another. `steps_with_runstate.py` describes the commands."""

import asyncio
import sys
import time

from dbos import DBOS

from ops.bench.jobs.programs import dbos_setup
from ops.bench.jobs.programs.protocol import aecho, echo, serve_commands

Timed = tuple[float, list[int], str]  # the last is the workflow's ID

step, async_step = DBOS.step(name="echo")(echo), DBOS.step(name="aecho")(aecho)


def run_steps(count: int) -> Timed:
    began, results = time.perf_counter(), [step(number) for number in range(count)]
    return time.perf_counter() - began, results, DBOS.workflow_id


async def run_async_steps(count: int) -> Timed:
    began, results = time.perf_counter(), [await async_step(number) for number in range(count)]
    return time.perf_counter() - began, results, DBOS.workflow_id


def _reply(seconds: float, results: list[int], workflow_id: str) -> tuple[float, list[int], int]:
    return seconds, results, len(DBOS.list_workflow_steps(workflow_id))


def worker(url: str) -> None:
    dbos_setup.configure(url)
    workflow, async_workflow = DBOS.workflow(name="steps")(run_steps), DBOS.workflow(name="asteps")(run_async_steps)
    DBOS.launch()
    with asyncio.Runner() as runner:
        serve_commands(
            steps=lambda count: _reply(*workflow(count)),
            async_steps=lambda count: _reply(*runner.run(async_workflow(count))),
        )


if __name__ == "__main__":
    worker(*sys.argv[2:])
