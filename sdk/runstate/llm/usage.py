"""What a call may use and what it did use, in terms that do not depend on the provider."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

Api = Literal[
    "chat",
    "responses",
    "embeddings",
    "messages",
    "gemini",
    "gemini_embeddings",
    "interactions",
    "converse",
    "images",
    "audio",
]


@dataclass(frozen=True)
class Demand:
    """The size of a call, as far as it is known before the call.

    Attributes:
        model: The model that the request names.
        input_tokens: The expected size of the visible input.
        input_bound: The most tokens that the visible input can have.
        output_limit: The most output tokens per choice, or None if the request sets no limit.
        choices: The number of completions requested.
        opaque: The provider adds input of unknown size, such as an image or a stored conversation.
        long_cache: The request may write to the one-hour prompt cache, which costs more.
        cache_12h: The same for OpenAI's 12-hour cache.
        variant: The fields that select other prices, such as `service_tier`.
        tools: The tools with a fee, whose use the response shows. Searches have the names of their counts in `Usage`.
        tool_models: The models that tools may call.
        unreported: What the provider may bill without showing it in the response.
        api: The API, or None for a call that is metered by hand.
        url: The provider's URL, which selects its prices.
        cloud: The genai-prices ID of the cloud whose kind of path the URL has, whatever its host.
        marks_cache: The request marks a part of its input for the prompt cache.
        server: The host and any port of its URL, or None for a call that is metered by hand.
        ceiling: The most that a call for an image or for audio can use. It replaces the bounds on tokens.
        credential: What identifies the caller to that server. Only a salted hash of it leaves the process.
        files: The number of images, documents and recordings in the input.
        searches: The most searches that the request allows, or 1 if it sets no limit.
        fallbacks: The further models that the provider may try.
    """

    model: str
    input_tokens: int
    input_bound: int
    output_limit: int | None
    choices: int = 1
    opaque: bool = False
    long_cache: bool = False
    cache_12h: bool = False
    variant: Mapping[str, str] = field(default_factory=dict)
    tools: tuple[str, ...] = ()
    tool_models: tuple[str, ...] = ()
    unreported: tuple[str, ...] = ()
    api: Api | None = None
    url: str | None = None
    cloud: str | None = None
    marks_cache: bool = False
    server: str | None = None
    ceiling: Usage | None = None
    credential: str = field(default="", repr=False)
    files: int = 0
    searches: int = 1
    fallbacks: tuple[str, ...] = ()

    def counted_input(self, usage: Usage) -> int:
        """Return the input tokens that count against the provider's limits. Anthropic and Bedrock omit cache reads."""
        return usage.input_tokens - (usage.cache_read_tokens if self.api in ("messages", "converse") else 0)


@dataclass(frozen=True)
class Usage:
    """The billed amounts of a call. `input_tokens` and `output_tokens` include the other token counts.

    The counts have the names that genai-prices uses, and overlap as they do there: cached audio is part of both
    `cache_read_tokens` and `input_audio_tokens`. It lacks `cache_write_12h_tokens`, which are part of
    `cache_write_tokens`.

    Attributes:
        model: As in `Demand`, but from the response.
        variant: The same.
        parts: Further passes of a model, which the counts do not include. One without a model has that of the call.
        unpriced: The quantities and tools in the response that the meter does not know how to price.
        reference: What a later request names to continue the response, or "".
    """

    input_tokens: int = 0
    output_tokens: int = 0
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    cache_write_1h_tokens: int = 0
    cache_write_12h_tokens: int = 0
    input_audio_tokens: int = 0
    input_image_tokens: int = 0
    input_video_tokens: int = 0
    cache_audio_read_tokens: int = 0
    cache_image_read_tokens: int = 0
    cache_video_read_tokens: int = 0
    output_audio_tokens: int = 0
    output_image_tokens: int = 0
    output_video_tokens: int = 0
    web_searches: int = 0
    storage_searches: int = 0
    audio_seconds: int = 0
    input_characters: int = 0
    model: str | None = None
    variant: Mapping[str, str] = field(default_factory=dict)
    parts: tuple[Usage, ...] = ()
    unpriced: tuple[str, ...] = ()
    reference: str = field(default="", compare=False)

    def counts(self) -> dict[str, int]:
        """Return the counts that are not 0, by name."""
        return {name: value for name, value in vars(self).items() if isinstance(value, int) and value}

    def total(self) -> Usage:
        """Return the counts of the call and its parts together."""
        parts = [part.counts() for part in (self, *self.parts)]
        totals = {name: sum(part.get(name, 0) for part in parts) for part in parts for name in part}
        return Usage(**totals, reference=self.reference)  # type: ignore[arg-type]


@dataclass(frozen=True)
class Outcome:
    """How a call ended. Without `usage` or `cooldown_seconds`, it is charged everything that it acquired.

    Attributes:
        usage: What the provider bills.
        cost: The exact price, if the provider or the caller reports it.
        cooldown_seconds: The provider rejected the call for its rate limit, and asks for this pause.
        input_limit: With a cooldown, the provider's lowest limit that counts input tokens, if it names one.
        tokens_left: With a cooldown, what the provider says remains, by the name of the option, such as `tpm`.
        sent: False if the request never reached the provider.
    """

    usage: Usage | None = None
    cost: int | None = None
    cooldown_seconds: float | None = None
    input_limit: int | None = None
    tokens_left: Mapping[str, int] = field(default_factory=dict)
    sent: bool = True


@dataclass(frozen=True)
class PartialUsage:
    """What a stream showed before it ended early.

    Attributes:
        reported: The usage that it had reported so far, if any.
        output_tokens: The approximate size of the output that passed.
    """

    reported: Usage | None
    output_tokens: int


UNKNOWN = Outcome()
REJECTED = Outcome(Usage())
NOT_SENT = Outcome(sent=False)
