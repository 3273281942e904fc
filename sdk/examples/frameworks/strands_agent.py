"""An agent of Strands as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install "strands-agents[openai]"

By default, Strands calls Bedrock through boto3. `instrument` warns of those calls, but does not charge them. To meter
Bedrock, create `model = BedrockModel()`, and call `meter.attach(model.client, record=True)`.
"""

from strands import Agent, tool
from strands.models.openai import OpenAIModel

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
model = OpenAIModel(model_id="gpt-4o-mini")


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


async def run_agent(question: str) -> str:
    # An agent holds its conversation, so jobs share only the model.
    return str(await Agent(model=model, tools=[tool(refund)]).invoke_async(question))


solve = runstate.agent("tickets", run_agent)
