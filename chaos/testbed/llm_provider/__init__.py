"""A loopback LLM provider for tests and benchmarks, with its own rate limits, token count and bill.

It serves OpenAI's chat completions, responses and embeddings, Anthropic's messages, and Gemini's `generateContent`:

    with Provider(tpm=200_000) as provider:
        client = OpenAI(base_url=provider.url + "/v1", api_key="test")  # Anthropic takes `provider.url`
        provider.enqueue(status=429, retry_after="2")
        ...
        assert provider.bill == Decimal("0.0012")

`python -m chaos.testbed.llm_provider` runs it as a process and prints its URL. These routes control it:

| Route | Effect |
| --- | --- |
| `GET /stats` | The bill, requests, 429 responses and tokens, in total and by model |
| `GET /requests` | The path, headers and body of the last 100 requests |
| `POST /reset` | Clear everything; the body can set `rpm`, `tpm` and `window_seconds` |
| `POST /configure` | Set fields of the default `Behavior` |
| `POST /enqueue` | Set fields of the `Behavior` of one future request |

A request can also set fields of its own `Behavior`, as JSON in the `X-Behavior` header.
"""

from chaos.testbed.llm_provider.behavior import BEHAVIOR_HEADER, Behavior
from chaos.testbed.llm_provider.server import Provider

__all__ = ["BEHAVIOR_HEADER", "Behavior", "Provider"]
