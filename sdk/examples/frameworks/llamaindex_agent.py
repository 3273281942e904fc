"""An agent of LlamaIndex as a durable job. A worker imports this module, and calls `runstate.serve()`.

pip install llama-index-core llama-index-llms-openai
"""

from llama_index.core.agent.workflow import FunctionAgent
from llama_index.llms.openai import OpenAI

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


agent = FunctionAgent(llm=OpenAI("gpt-4o-mini"), tools=[refund])


async def run_agent(question: str) -> str:
    return str(await agent.run(question))


solve = runstate.agent("tickets", run_agent)
