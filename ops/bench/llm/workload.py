"""The calls that the agents make, and the limits that they share."""

import random
from decimal import ROUND_UP, Decimal

import msgspec

from chaos.testbed.llm_provider.billing import Usage, count_tokens

METER, PER_CUSTOMER, PER_REQUEST = "openai", "per-customer", "per-request"
CUSTOMERS = ("acme", "globex", "initech")
MODEL = "gpt-4o"

_VOCABULARY_TEXT = (
    "You are a research assistant. Read the following report about the company, and summarize what it says about "
    "revenue, customers and competitors in 2025. If a figure is missing or uncertain, say so instead of guessing."
)


class Call(msgspec.Struct, frozen=True):
    """A prompt, and the length of the output that the provider generates for it."""

    prompt: str
    output_tokens: int

    @property
    def messages(self) -> list[dict[str, str]]:
        return [{"role": "user", "content": self.prompt}]

    @property
    def usage(self) -> Usage:
        return Usage(count_tokens(self.messages), self.output_tokens, cached=0, cache_write=0)


class Workload(msgspec.Struct, frozen=True, rename="camel"):
    """The benchmark's settings. By default the job needs about three times `tpm`, which takes two minutes.

    Each agent handles one request of a customer.

    Attributes:
        prompt_words, output_tokens: The ranges of uniform distributions.
        tokens_per_second: The speed of each stream.
        budget_margin: The fraction by which the budget exceeds the cost of all calls. The cap per customer exceeds
            the cost of the most expensive one by the same fraction.
        request_cap: The limit of each request, in dollars.
    """

    agents: int = 200
    processes: int = 4
    calls_per_agent: int = 4
    prompt_words: tuple[int, int] = (50, 800)
    output_tokens: tuple[int, int] = (50, 350)
    max_tokens: int = 2_000
    tokens_per_second: int = 80
    rpm: int = 500
    tpm: int = 200_000
    budget_margin: Decimal = Decimal("0.05")
    request_cap: Decimal = Decimal("0.06")

    @property
    def calls(self) -> int:
        return self.agents * self.calls_per_agent

    def calls_of(self, agent: int) -> list[Call]:
        """Return an agent's calls, which are the same in every run."""
        draw, vocabulary = random.Random(agent), _VOCABULARY_TEXT.split()
        return [
            Call(
                " ".join(draw.choices(vocabulary, k=draw.randint(*self.prompt_words))),
                draw.randint(*self.output_tokens),
            )
            for _ in range(self.calls_per_agent)
        ]

    def budget(self) -> Decimal:
        """Return the cost of all calls plus the margin, rounded up to a cent."""
        return self._with_margin(range(self.agents))

    def customer_cap(self) -> Decimal:
        """Return the same for the customer whose calls cost the most."""
        return max(self._with_margin(range(first, self.agents, len(CUSTOMERS))) for first in range(len(CUSTOMERS)))

    def _with_margin(self, agents: range) -> Decimal:
        cost = sum(call.usage.cost(MODEL) for agent in agents for call in self.calls_of(agent))
        return (cost * (1 + self.budget_margin)).quantize(Decimal("0.01"), ROUND_UP)


def request_of(agent: int) -> tuple[str, str]:
    """Return the key of an agent's request, and its customer."""
    return f"request-{agent}", CUSTOMERS[agent % len(CUSTOMERS)]


class Assignment(msgspec.Struct, frozen=True):
    """The input of one agent process. Without a budget, its agents do not use the meter."""

    workload: Workload
    process: int
    provider_url: str
    budget: Decimal | None


class ProcessReport(msgspec.Struct, frozen=True):
    """The output of one agent process. `finished_at` is a `time.monotonic` value; `errors` counts calls by cause."""

    completed: int
    errors: dict[str, int]
    finished_at: float
