"""The agent as a DBOS workflow, through Pydantic AI's own integration. A fork after its last step replays it."""

import sys
import time

from dbos import DBOS
from pydantic_ai.durable_exec.dbos import DBOSDurability

from ops.bench.jobs.programs import dbos_setup
from ops.bench.jobs.programs.agent import Workload


def worker(url: str) -> None:
    dbos_setup.configure(url)
    workload, ids = Workload(), list[str]()
    agent = workload.build(DBOS.step(), [DBOSDurability()])

    async def handle(turns: int) -> None:
        workload.began = time.perf_counter()  # a real recovery neither copies the steps nor waits in a queue
        ids.append(DBOS.workflow_id)
        await workload.ask(agent, turns)

    async def resume() -> None:
        await DBOS.fork_workflow_async(ids[-1], len(await DBOS.list_workflow_steps_async(ids[-1])) + 1)

    workflow = DBOS.workflow(name="agent")(handle)
    DBOS.launch()
    workload.serve(workflow, resume)


if __name__ == "__main__":
    worker(*sys.argv[2:])
