"""The agent as a durable job, with a meter and a budget. The command `spent` returns what that has been charged."""

import runstate
from ops.bench.jobs.programs.agent import Workload


def worker() -> None:
    workload, jobs = Workload(), list[runstate.Job[None]]()
    meter = runstate.llm.Meter("openai", provider="openai", budget="100000")
    agent = workload.build(runstate.step, connect=meter.async_client)

    @runstate.queue("agent", durable=True)
    async def handle(turns: int) -> None:
        await workload.ask(agent, turns)
        await runstate.areceive("never")

    async def start(turns: int) -> None:
        jobs.append(await handle.asend(turns))

    def spent() -> str:
        return str(runstate.Runstate().scopes.create().budget("openai").status()["spent"])

    workload.submit(runstate.aserve())
    workload.serve(start, lambda: jobs[-1].awake(), spent=spent)


if __name__ == "__main__":
    worker()
