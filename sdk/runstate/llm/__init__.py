"""Share an LLM provider's request limit, token limit and a dollar budget among all workers.

    meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
    client = AsyncOpenAI(http_client=meter.async_client())

The meter runs in the calling process. The cluster never receives prompts or provider keys.
"""

from runstate.llm.calls import MeteredCall
from runstate.llm.meter import Meter
from runstate.llm.refusals import refusal_of

__all__ = ["Meter", "MeteredCall", "refusal_of"]
