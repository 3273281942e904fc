"""A tool loop over LiteLLM as a durable job. A worker imports this module, and calls `runstate.serve()`.

pip install litellm
"""

import litellm
from pydantic import BaseModel, ValidationError

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()


@runstate.step
def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


class Refund(BaseModel):
    order: str
    amount: int


tools = [{"type": "function", "function": {"name": "refund", "parameters": Refund.model_json_schema()}}]


def call_tool(name: str, arguments: str) -> str:
    """Return the mistake of a malformed call to the model, because every replay would raise it again."""
    if name != "refund":
        return f"There is no tool {name}."
    try:
        checked = Refund.model_validate_json(arguments)
    except ValidationError as mistake:
        return str(mistake)
    return refund(checked.order, checked.amount)


def run_agent(question: str) -> str:
    messages = [{"role": "user", "content": question}]
    while (reply := litellm.completion("openai/gpt-4o-mini", messages, tools=tools).choices[0].message).tool_calls:
        messages.append(reply)
        for call in reply.tool_calls:
            result = call_tool(call.function.name, call.function.arguments)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
    return reply.content


solve = runstate.agent("tickets", run_agent)
