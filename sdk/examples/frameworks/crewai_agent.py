"""A crew of CrewAI as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install crewai "CLONE/sdk[llm]"

CrewAI needs Python 3.13, on which the server does not run. So install only the SDK beside it, from your clone of this
repository, and install the server in another environment.
"""

from crewai import LLM, Agent, Crew, Task
from crewai.tools import tool

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
model = LLM("openai/gpt-4o-mini")


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


def run_agent(question: str) -> str:
    # An agent and a crew hold the state of their run, so jobs share only the model.
    clerk = Agent(role="Clerk", goal="Solve tickets", backstory="", llm=model, tools=[tool(refund)])
    task = Task(description=question, expected_output="The outcome", agent=clerk)
    return Crew(agents=[clerk], tasks=[task]).kickoff().raw


solve = runstate.agent("tickets", run_agent)
