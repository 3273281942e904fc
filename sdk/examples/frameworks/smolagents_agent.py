"""An agent of smolagents as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install "smolagents[openai]"

If the model's code exceeds `CodeAgent`'s time limit of 30 seconds, the model gets an error. A replay skips the slow
step and gets no such error, so it diverges. For slow tools, raise the limit, as in
`CodeAgent(..., executor_kwargs={"timeout_seconds": 600})`.
"""

from smolagents import CodeAgent, OpenAIModel, tool

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
model = OpenAIModel("gpt-4o-mini")


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


# The tool calls the step, because smolagents warns of a second decorator on a tool.
@tool
def refund_order(order: str, amount: int) -> str:
    """Refund an order, if a person approves.

    Args:
        order: The order's number.
        amount: The amount in dollars.
    """
    return refund(order, amount)


def run_agent(question: str) -> str:
    # An agent holds its conversation, so jobs share only the model.
    return str(CodeAgent([refund_order], model).run(question))


solve = runstate.agent("tickets", run_agent)
