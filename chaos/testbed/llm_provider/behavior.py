"""The settings with which a test shapes one response."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

BEHAVIOR_HEADER = "X-Behavior"


@dataclass(frozen=True)
class Behavior:
    """How the provider responds to a request.

    Attributes:
        output_tokens: The length of the output. The request's output limit truncates it.
        text: The output. By default it is the last tool result, or else one word per token.
        tool: The tool to call if the request has tools and no tool result. By default it is the first.
        tool_arguments: The arguments of that call. By default each required parameter gets a sample value.
        repeat_tool: Call the tool even if the request has a tool result.
        message_fields: Further fields of the message in Chat Completions, such as `reasoning_content` or `tool_calls`.
            A stream has them in its first event.
        input_tokens: Replaces the provider's count of all input tokens, including cached ones.
        cached_tokens: How many of the input tokens are read from the prompt cache.
        cache_write_tokens: How many of the input tokens are written to the prompt cache (Anthropic only).
        tokens_per_chunk: The number of words in each text event of a stream.
        delay_seconds: The pause before the response headers. The call is billed before it.
        chunk_delay_seconds: The pause before each event of a stream.
        first_event_at: The `time.monotonic` value at which the first event is due. Each further one is then due
            `chunk_delay_seconds` later, so a stream that has fallen behind catches up.
        status: An error status to respond with. Errors are not billed.
        retry_after: The `Retry-After` header of that error.
        gzip: Compress the body, also of a stream.
        cut_after: Drop the connection after this many events, or halfway through a body that is not streamed.
            The call is billed in full.
        omit_usage: Report no usage, as some compatible servers do. The call is billed in full.
        split_bytes: Write the body in pieces of this size, which splits events and characters.
        payers: Names under which the provider also totals this request's cost, such as a customer.
    """

    output_tokens: int = 20
    text: str | None = None
    tool: str | None = None
    tool_arguments: dict[str, Any] | None = None
    repeat_tool: bool = False
    message_fields: dict[str, Any] | None = None
    input_tokens: int | None = None
    cached_tokens: int = 0
    cache_write_tokens: int = 0
    tokens_per_chunk: int = 8
    delay_seconds: float = 0.0
    chunk_delay_seconds: float = 0.0
    first_event_at: float | None = None
    status: int | None = None
    retry_after: str | None = None
    gzip: bool = False
    cut_after: int | None = None
    omit_usage: bool = False
    split_bytes: int | None = None
    payers: Sequence[str] = ()
