"""Fall back to another provider with pydantic-ai, both after a 429 and during the pause that it starts."""

from pydantic_ai import Agent, ModelAPIError
from pydantic_ai.models import infer_model
from pydantic_ai.models.fallback import FallbackModel

import runstate

primary = infer_model("anthropic:claude-haiku-4-5")
primary.client.max_retries = 0  # the client would otherwise wait out the 429 itself
spare = infer_model("openai-responses:gpt-4o-mini")
budgets = {"models": "50"}
runstate.llm.Meter("anthropic", rpm=50, budgets=budgets, timeout="1s").instrument(primary.base_url)
runstate.llm.Meter("openai", rpm=500, budgets=budgets).instrument(spare.base_url)
model = FallbackModel(primary, spare, fallback_on=(ModelAPIError, runstate.TimeoutError))


async def answer(question: str) -> str:
    return (await Agent(model).run(question, model_settings={"max_tokens": 200})).output
