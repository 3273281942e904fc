"""The agent as a Temporal workflow, through Pydantic AI's own integration. A `Replayer` replays its history."""

import sys
import uuid

from pydantic_ai.durable_exec.temporal import AgentPlugin, PydanticAIPlugin, TemporalDurability
from temporalio import workflow
from temporalio.client import Client
from temporalio.worker import Replayer, Worker

from ops.bench.jobs.programs.agent import Workload

_QUEUE = "bench"

workload = Workload()
agent = workload.build(capabilities=[TemporalDurability()])


@workflow.defn(sandboxed=False)
class Ask:
    @workflow.run  # type: ignore[untyped-decorator]
    async def run(self, turns: int) -> None:
        await workload.ask(agent, turns)


def worker(address: str) -> None:
    client, ids = workload.submit(Client.connect(address, plugins=[PydanticAIPlugin()])).result(), list[str]()

    async def serve() -> None:
        await Worker(client, task_queue=_QUEUE, workflows=[Ask], plugins=[AgentPlugin(agent)]).run()

    async def start(turns: int) -> None:
        ids.append(uuid.uuid4().hex)
        await client.execute_workflow(Ask.run, turns, id=ids[-1], task_queue=_QUEUE)

    async def resume() -> None:
        history = await client.get_workflow_handle(ids[-1]).fetch_history()
        await Replayer(workflows=[Ask], plugins=[PydanticAIPlugin()]).replay_workflow(history)

    workload.submit(serve())
    workload.serve(start, resume)


if __name__ == "__main__":
    worker(*sys.argv[2:])
