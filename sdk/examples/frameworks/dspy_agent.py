"""An agent of DSPy as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install dspy litellm

The retriever `dspy.Embeddings` batches the queries of all jobs in its own thread, so no job pays for their embeddings.
"""

import dspy

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
# The default engine has its own HTTP code, so the meter neither charges its calls nor warns of them, even under
# `strict`. The response cache would skip recorded calls, and the replay would diverge.
dspy.configure(lm=dspy.LM("openai/gpt-4o-mini", engine="litellm", cache=False))


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


agent = dspy.ReAct("question -> answer", tools=[refund])


def run_agent(question: str) -> str:
    return agent(question=question).answer


solve = runstate.agent("tickets", run_agent)
