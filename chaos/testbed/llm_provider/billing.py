"""Token counts, prices, rate limits and the bill. They share no code or data with the meter that they check."""

import re
import time
from dataclasses import asdict, dataclass
from decimal import Decimal
from typing import Any

# Dollars per million tokens: input, output, cache read, cache write.
PRICES = {
    "gpt-4o": ("2.5", "10", "1.25", "0"),
    "gpt-4o-mini": ("0.15", "0.6", "0.075", "0"),
    "gpt-4.1": ("2", "8", "0.5", "0"),
    "gpt-5-mini": ("0.25", "2", "0.025", "0"),
    "text-embedding-3-small": ("0.02", "0", "0", "0"),
    "claude-sonnet-4-5": ("3", "15", "0.3", "3.75"),  # up to 200,000 input tokens
    "claude-haiku-4-5": ("1", "5", "0.1", "1.25"),
    "gemini-2.5-flash": ("0.3", "2.5", "0.03", "0"),
    "local-model": ("1", "2", "0.5", "0"),  # in no public price list
}

_TOKEN = re.compile(r"[A-Za-z]{1,7}|\d{1,3}|\S")
_TOKENS_PER_OBJECT = 3


def count_tokens(value: object) -> int:
    """Count the tokens in a JSON value: one per short word, group of digits or other character, and some per object."""
    if isinstance(value, str):
        return len(_TOKEN.findall(value))
    if isinstance(value, list):
        return sum(map(count_tokens, value))
    if isinstance(value, dict):
        return _TOKENS_PER_OBJECT + sum(map(count_tokens, value.values()))
    return 0 if value is None else 1


@dataclass(frozen=True)
class Usage:
    """The tokens of one call. `input` includes the tokens read from and written to the cache."""

    input: int
    output: int
    cached: int
    cache_write: int

    @property
    def uncached(self) -> int:
        return self.input - self.cached - self.cache_write

    @property
    def total(self) -> int:
        return self.input + self.output

    def cost(self, model: str) -> Decimal:
        counts = (self.uncached, self.output, self.cached, self.cache_write)
        return (
            sum((count * Decimal(price) for count, price in zip(counts, PRICES[model], strict=True)), Decimal(0))
            / 10**6
        )


@dataclass
class Account:
    """Totals of all requests, or of those for one model. `calls` counts the billed requests."""

    requests: int = 0
    calls: int = 0
    rate_limited: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    bill: Decimal = Decimal(0)

    def charge(self, model: str, usage: Usage) -> None:
        self.calls += 1
        self.input_tokens += usage.input
        self.output_tokens += usage.output
        self.bill += usage.cost(model)

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"bill": f"{self.bill:f}"}


class TokenBucket:
    """A bucket that starts full and refills its capacity once per window."""

    def __init__(self, capacity: int, window_seconds: float) -> None:
        self.capacity = capacity
        self._per_second = capacity / window_seconds
        self._level = float(capacity)
        self._updated_at = time.monotonic()

    def seconds_until(self, units: int) -> float:
        """Return how long it takes until the bucket holds `units`, or 0 if it does now."""
        now = time.monotonic()
        self._level = min(self.capacity, self._level + (now - self._updated_at) * self._per_second)
        self._updated_at = now
        return max(0.0, (units - self._level) / self._per_second)

    def take(self, units: int) -> None:
        self._level -= units
