"""An agent of Agno as a durable job. A worker imports this module, and calls `runstate.serve()`.

pip install agno openai
"""

from agno.agent import Agent
from agno.models.openai import OpenAIChat

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


agent = Agent(model=OpenAIChat(id="gpt-4o-mini"), tools=[refund])


def run_agent(question: str) -> str:
    return agent.run(question).content


solve = runstate.agent("tickets", run_agent)
