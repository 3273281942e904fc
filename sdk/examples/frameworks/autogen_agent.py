"""An agent of AutoGen as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install autogen-agentchat "autogen-ext[openai]"

If a tool calls `ask` or `receive`, an AutoGen team keeps waiting for the tool, so the job pauses only after
`replay_timeout`.
"""

from autogen_agentchat.agents import AssistantAgent
from autogen_ext.models.openai import OpenAIChatCompletionClient

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
model = OpenAIChatCompletionClient(model="gpt-4o-mini")


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


async def run_agent(question: str) -> str:
    # An agent holds its conversation, so jobs share only the model.
    agent = AssistantAgent("clerk", model, tools=[refund], max_tool_iterations=10)
    return (await agent.run(task=question)).messages[-1].to_text()


solve = runstate.agent("tickets", run_agent)
