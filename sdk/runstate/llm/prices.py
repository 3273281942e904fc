"""Price usage exactly, with the user's `prices=` or the data that is bundled with genai-prices."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING

from runstate._runtime import money
from runstate.errors import ConfigError
from runstate.llm.model_names import find_entry
from runstate.llm.requests import deployment_of
from runstate.llm.usage import Demand, Usage
from runstate.units import Amount

if TYPE_CHECKING:
    from genai_prices.data_snapshot import DataSnapshot
    from genai_prices.types import ModelInfo, Provider

_FIELDS = ("input", "output", "cache_read", "cache_write", "cache_write_1h")
_EXAMPLE = '{"input": "0.15", "output": "0.60"}'
_INSTALL = "install genai-prices (the `llm` extra, which needs Python 3.11)"
_STANDARD = ("default", "auto", "standard", "standard_only", "on_demand", "unspecified", "global", "not_available")
_FEES = {"web_searches": "web_searches_kcount", "storage_searches": "storage_searches_kcount"}
_REPORTS_COST = ("openrouter", "x-ai")
_REPORTS_COST_URL = re.compile(r"https://((api\.)?openrouter\.ai|api\.x\.ai)/")


@dataclass(frozen=True)
class Bill:
    """The price of some usage.

    Attributes:
        amount: The price, as in `runstate._runtime.money`.
        unpriced: What the amount leaves out or only approximates.
        price_list: The name and version of the price list, if one priced any of it.
    """

    amount: int
    unpriced: tuple[str, ...] = ()
    price_list: str | None = None


Price = Callable[[Usage], Bill]


@cache
def _bundled() -> DataSnapshot | None:
    """Return the bundled data, whatever other code has downloaded, or None if genai-prices is not installed."""
    try:
        from genai_prices.data import providers
        from genai_prices.data_snapshot import DataSnapshot
    except ImportError:
        return None
    return DataSnapshot(providers=providers, from_auto_update=False)


class Prices:
    """The prices of one meter. Amounts are integers, as in `runstate._runtime.money`."""

    def __init__(self, prices: Mapping[str, Mapping[str, Amount]] | None, provider: str | None) -> None:
        """Validate the arguments of `Meter`, and load the data now so that no call has to. Raises ConfigError."""
        if prices is not None and not isinstance(prices, Mapping):
            raise ConfigError(f"prices: must be a dict that maps each model to its prices, not {prices!r:.80}")
        self._rates = {model: _parse(rates, f"prices[{model!r}]") for model, rates in (prices or {}).items()}
        self._provider = provider
        bundled = _bundled()
        if bundled is None and not self._rates:
            raise ConfigError(f"budget: the meter has no prices; {_INSTALL}, or pass prices=")
        if bundled is not None and provider is not None:
            known = sorted(each.id for each in bundled.providers)
            if provider not in known:
                raise ConfigError(f"provider: genai-prices has no {provider!r}; use one of {', '.join(known)}")

    def worst(self, demand: Demand, input_tokens: int, output_tokens: int) -> Bill:
        """Return the most that these tokens can cost. Raises ConfigError if the model has no price."""
        price = self._find(demand, None)
        plain = Usage(input_tokens, output_tokens, variant=demand.variant)
        written = replace(plain, cache_write_tokens=input_tokens)
        cases = [plain, replace(written, cache_write_1h_tokens=input_tokens if demand.long_cache else 0)]
        if demand.api in ("gemini", "interactions"):  # images and speech are output tokens with a higher price
            cases += [
                replace(plain, output_image_tokens=output_tokens),
                replace(plain, output_audio_tokens=output_tokens),
            ]
        if demand.api == "interactions":
            cases.append(replace(plain, output_video_tokens=output_tokens))
        if demand.variant:  # the provider can fall back to the standard tier
            cases += [replace(case, variant={}) for case in cases]
        return max(map(price, cases), key=lambda bill: bill.amount)

    def bill(self, demand: Demand, usage: Usage, reported: int | None = None) -> Bill:
        """Return what the provider bills: its `reported` cost, or else the usage at the prices of the billed model.

        A part whose model has no price is charged at the prices of the call's model.
        """
        if reported is not None:
            return Bill(reported)
        price = self._find(demand, usage.model)
        bills = [price(usage)]
        unpriced = [*demand.unreported, *usage.unpriced]
        for part in usage.parts:
            own = self._of_tool(demand, part.model) if part.model else None
            bills.append(own(part) if own else price(replace(part, variant=usage.variant)))
            unpriced += [*part.unpriced, *([part.model] if part.model and not own else [])]
        unpriced += [name for bill in bills for name in bill.unpriced]
        return Bill(
            sum(bill.amount for bill in bills),
            tuple(sorted({*unpriced})),
            next((bill.price_list for bill in bills if bill.price_list), None),
        )

    def unpriced(self, demand: Demand) -> list[str]:
        """Return the tools and options of a request that would make its charge an estimate."""
        if self._provider in _REPORTS_COST or _REPORTS_COST_URL.match(demand.url or ""):
            return []
        trial = Usage(
            web_searches=demand.tools.count("web_searches"),
            storage_searches=demand.tools.count("storage_searches"),
            variant=demand.variant,
            parts=tuple(Usage(model=model) for model in demand.tool_models),
            unpriced=tuple(tool for tool in demand.tools if tool not in _FEES),
        )
        return list(self.bill(demand, trial).unpriced)

    def _of_tool(self, demand: Demand, model: str) -> Price | None:
        with suppress(ConfigError):
            return self._find(replace(demand, model=model), None)
        return None

    def _find(self, demand: Demand, billed_model: str | None) -> Price:
        # Bedrock's responses omit the prefix of the model, which selects global or regional prices.
        models = [billed_model, demand.model] if billed_model and demand.cloud != "aws" else [demand.model]
        if (rates := find_entry(self._rates, *models)) is not None:
            return partial(_custom_cost, rates)
        bundled = _bundled()
        if bundled is not None:
            for model in models:
                with suppress(LookupError):
                    provider = self._find_provider(bundled, demand, model)
                    return partial(_bundled_cost, *bundled.find_provider_model(model, provider, None, None))
        own = f"Pass prices={{{demand.model!r}: {_EXAMPLE}}} to the meter, in dollars per million tokens"
        if demand.model == deployment_of(demand.url or ""):
            raise ConfigError(
                f"{demand.model!r} is the name of a deployment and has no known price, so the call was not sent. {own}."
            )
        remedy = _INSTALL if bundled is None else "upgrade genai-prices, or name the provider with provider="
        raise ConfigError(f"model {demand.model!r} has no known price, so the call was not sent. {own}, or {remedy}.")

    def _find_provider(self, bundled: DataSnapshot, demand: Demand, model: str) -> Provider:
        if self._provider is not None:
            return bundled.find_provider(None, self._provider, None)
        with suppress(LookupError):
            return bundled.find_provider(None, None, demand.url)
        if demand.cloud is not None:
            return bundled.find_provider(None, demand.cloud, None)
        with suppress(LookupError):
            return bundled.find_provider(model.lower(), None, None)
        return bundled.find_provider(None, "anthropic" if demand.api == "messages" else "openai", None)


def _parse(rates: object, what: str) -> dict[str, int]:
    if not isinstance(rates, Mapping) or not {"input", "output"} <= set(rates) <= set(_FIELDS):
        raise ConfigError(
            f"{what}: must be a dict such as {_EXAMPLE}, in dollars per million tokens, not {rates!r:.80}; "
            f"it can also have {', '.join(_FIELDS[2:])}"
        )
    parsed = {name: money.parse(rate, f"{what}[{name!r}]") for name, rate in rates.items()}
    parsed.setdefault("cache_read", parsed["input"])
    parsed.setdefault("cache_write_1h", parsed.setdefault("cache_write", parsed["input"]))
    return parsed


def _custom_cost(rates: Mapping[str, int], usage: Usage) -> Bill:
    tokens = {
        "input": usage.input_tokens - usage.cache_read_tokens - usage.cache_write_tokens,
        "output": usage.output_tokens,
        "cache_read": usage.cache_read_tokens,
        "cache_write": usage.cache_write_tokens - usage.cache_write_1h_tokens,
        "cache_write_1h": usage.cache_write_1h_tokens,
    }
    amount = -(-sum(count * rates[name] for name, count in tokens.items()) // 1_000_000)
    return Bill(amount, tuple(name for name in usage.counts() if name in _FEES or "audio" in name))


def _bundled_cost(provider: Provider, model: ModelInfo, usage: Usage) -> Bill:
    import genai_prices

    counts = {"input_tokens": 0, "output_tokens": 0, **usage.counts()}
    found = model.calc_price(genai_prices.Usage(**counts), provider, price_context=usage.variant)
    unpriced = [name for name, rate in _FEES.items() if name in counts and getattr(found.model_price, rate) is None]
    # genai-prices ignores the variants of a model that it found under another provider.
    variants = (model.price_variants or ()) if any(model is each for each in provider.models) else ()
    for name, value in usage.variant.items():
        if value not in _STANDARD and not any(variant.when.get(name) == value for variant in variants):
            unpriced.append(f"{name}={value}")
    return Bill(
        money.parse(found.total_price, "price"), tuple(unpriced), f"genai-prices {genai_prices.__version__[:40]} (PyPI)"
    )
