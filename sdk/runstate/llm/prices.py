"""Price usage exactly, with the user's `prices=` or the data that is bundled with genai-prices.

Whatever makes a price a guess has a name in `Price.unpriced`, beside those of tools and quantities. Most have the form
`what=value`, and `remedy_for` says how the user can make the price exact.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any

from runstate._core.values import money
from runstate.config.units import check_count
from runstate.errors import ConfigError
from runstate.llm.models import find_entry, largest_output, undated
from runstate.llm.requests import deployment_of
from runstate.llm.usage import Demand, Usage

if TYPE_CHECKING:
    from genai_prices.data_snapshot import DataSnapshot
    from genai_prices.types import ModelInfo, ModelPrice, Provider, TieredPrices

_OPTIONS = ("inference_geo", "service_tier", "speed")
_FIELDS = ("input", "output", "cache_read", "cache_write", "cache_write_1h", "cache_write_12h")
_EXAMPLE = '{"input": "0.15", "output": "0.60"}'
_OPTION = re.compile(f" (?=(?:{'|'.join(_OPTIONS)})=)")
_INSTALL = "install genai-prices (the `llm` extra)"
_FEES = {"web_searches": "web_searches_kcount", "storage_searches": "storage_searches_kcount"}
_PLAIN_COUNTS = {"input_tokens", "output_tokens", "cache_read_tokens", "cache_write_tokens"}
_REPORTS_COST = ("openrouter", "x-ai")
_REPORTS_COST_URL = re.compile(r"https://((api\.)?openrouter\.ai|api\.x\.ai)/")
# genai-prices has no rate for these writes. Others list 2.5 times the input price, or 2 for some models.
_CACHE_12H_FACTOR = Decimal("2.5")
# A stored prompt or agent names no model. Until the response does, it has the prices of an expensive one.
_UNNAMED_MODEL = {"input": 10, "output": 50, "cache_read": 1, "cache_write": "12.5"}

_STANDARD = ("default", "auto", "standard", "standard_only", "on_demand", "unspecified", "global", "not_available")
_OPENAI_REGION = re.compile(r"https://([^./]+)\.api\.openai\.com/")
_VERTEX_LOCATION = re.compile(r"/locations/([^/]+)/")
_VERTEX = re.compile(r"aiplatform\.|/locations/|/publishers/")


@dataclass(frozen=True)
class Price:
    """The price of some usage.

    Attributes:
        amount: The price, as in `runstate._core.values.money`.
        unpriced: What the amount leaves out or only approximates. See `remedy_for`.
        price_list: The name and version of the price list, if one priced any of it.
    """

    amount: int
    unpriced: tuple[str, ...] = ()
    price_list: str | None = None


Pricing = Callable[[Usage], Price]


@dataclass(frozen=True)
class Rates:
    """An entry of `prices=`. A call with more than `above` input tokens has the rates `long`, if there are any."""

    base: Mapping[str, int]
    long: Mapping[str, int] | None = None
    above: int = 0


@dataclass(frozen=True)
class _Listing:
    """A model in the price list. `inferred` says that neither the user nor the URL named its provider."""

    provider: Provider
    model: ModelInfo
    inferred: bool

    @property
    def has_variants(self) -> bool:
        """genai-prices ignores the variants of a model that it found under another provider."""
        return bool(self.model.price_variants) and any(self.model is each for each in self.provider.models)


class Prices:
    """The prices of one meter. Amounts are integers, as in `runstate._core.values.money`."""

    def __init__(
        self, prices: Mapping[str, Mapping[str, Any]] | None, provider: str | None, name: str = "", *, load: bool = True
    ) -> None:
        """Validate the arguments of `Meter`. With `load`, load the data before any call. Raises ConfigError."""
        if prices is not None and not isinstance(prices, Mapping):
            raise ConfigError(f"prices: must be a dict that maps each model to its prices, not {prices!r:.80}")
        self._rates: dict[str, dict[str, Rates]] = {"": {}}  # by `_options_of`, and then by model
        self._outputs: dict[str, int] = {}  # by model
        for entry, given in (prices or {}).items():
            model, *options = _OPTION.split(str(entry))
            what = f"prices[{entry!r}]"
            rates = given
            if isinstance(given, Mapping) and "max_output_tokens" in given:
                rates = dict(given)
                self._outputs[model] = check_count(rates.pop("max_output_tokens"), f"{what}['max_output_tokens']")
                if not rates:  # the model keeps the list's prices
                    continue
            self._rates.setdefault(" ".join(sorted(options)), {})[model] = _parse(rates, what)
        self._provider = provider
        self._name = name
        if not load:
            return
        bundled = _bundled()
        if bundled is None and not prices:
            raise ConfigError(f"budget: the meter has no prices; {_INSTALL}, or pass prices=")
        if bundled is not None and provider is not None:
            known = sorted(each.id for each in bundled.providers)
            if provider not in known:
                raise ConfigError(f"provider: genai-prices has no {provider!r}; use one of {', '.join(known)}")

    def output_bound(self, demand: Demand) -> int:
        """Return the most output tokens of all choices of a call."""
        limit = demand.output_limit
        if limit is None:
            limit = find_entry(self._outputs, demand.model) or largest_output(demand.model)
        return demand.choices * limit

    def bound(self, demand: Demand, input_tokens: int) -> Price:
        """Return the most that a call with this input can cost. Raises ConfigError if the model has no price."""
        first = self.worst(demand, input_tokens, self.output_bound(demand), demand.searches)
        amount = first.amount
        for model in demand.fallbacks:  # a model that declines may be billed too
            # A router reports its cost, so a model without a price needs only that of an unnamed one.
            fallback = replace(demand, model=model if demand.api != "chat" or self._of_model(demand, model) else "")
            amount += self.worst(fallback, input_tokens, self.output_bound(fallback), demand.searches).amount
        return replace(first, amount=amount)

    def worst(self, demand: Demand, input_tokens: int, output_tokens: int, searches: int = 0) -> Price:
        """Return the most that these tokens and searches can cost. Raises ConfigError if the model has no price."""
        price = self._find(demand, None)
        plain = Usage(
            input_tokens,
            output_tokens,
            web_searches=searches if "web_searches" in demand.tools else 0,
            storage_searches=searches if "storage_searches" in demand.tools else 0,
            variant=demand.variant,
        )
        long = input_tokens if demand.long_cache else 0
        cases = [plain, replace(plain, cache_write_tokens=input_tokens, cache_write_1h_tokens=long)]
        if demand.cache_12h:
            cases.append(replace(plain, cache_write_tokens=input_tokens, cache_write_12h_tokens=input_tokens))
        if demand.api in ("gemini", "interactions"):  # images and speech are output tokens with a higher price
            cases += [
                replace(plain, output_image_tokens=output_tokens),
                replace(plain, output_audio_tokens=output_tokens),
            ]
        if demand.api == "interactions":
            cases.append(replace(plain, output_video_tokens=output_tokens))
        if demand.api == "chat" and demand.opaque:  # which a request for speech is
            cases.append(replace(plain, output_audio_tokens=output_tokens))
        if demand.files:  # audio is the most expensive input
            cases += [replace(case, input_audio_tokens=input_tokens) for case in cases if not case.cache_write_tokens]
        if demand.variant:  # the provider can fall back to the standard tier
            cases += [replace(case, variant={}) for case in cases]
        return max(map(price, cases), key=lambda priced: priced.amount)

    def price_of(self, demand: Demand, usage: Usage, reported: int | None = None) -> Price:
        """Return what the provider bills: its `reported` cost, or else the usage at the prices of the billed model.

        A part whose model has no price is charged at the prices of the call's model.
        """
        if reported is not None:
            return Price(reported)
        price = self._find(demand, usage.model)
        unpriced = [*demand.unreported, *usage.unpriced]
        unconfirmed = {name: value for name, value in demand.variant.items() if name not in usage.variant}
        if _options_of(unconfirmed):
            # The response does not say whether the provider granted the options. Only the user's price settles that.
            usage = replace(usage, variant={**demand.variant, **usage.variant})
            if self._own(usage.variant, usage.model or demand.model, demand.model) is None:
                unpriced.append(_options_of(usage.variant))
        prices = [price(usage)]
        for part in usage.parts:
            own = self._of_model(demand, part.model) if part.model else None
            prices.append(own(part) if own else price(replace(part, variant=usage.variant)))
            unpriced += [*part.unpriced, *([f"model={part.model}"] if part.model and not own else [])]
        unpriced += [name for priced in prices for name in priced.unpriced]
        return Price(
            sum(priced.amount for priced in prices),
            tuple(sorted({*unpriced})),
            next((priced.price_list for priced in prices if priced.price_list), None),
        )

    def unpriced(self, demand: Demand) -> list[str]:
        """Return what is known before a call to make its charge an estimate."""
        if self._provider in _REPORTS_COST or _REPORTS_COST_URL.match(demand.url or ""):
            return []
        trial = Usage(
            web_searches=demand.tools.count("web_searches"),
            storage_searches=demand.tools.count("storage_searches"),
            variant=demand.variant,
            parts=tuple(Usage(model=model) for model in demand.tool_models),
            unpriced=tuple(tool for tool in demand.tools if tool not in _FEES),
        )
        return list(self.price_of(demand, trial).unpriced)

    def _of_model(self, demand: Demand, model: str) -> Pricing | None:
        with suppress(ConfigError):
            return self._find(replace(demand, model=model), None)
        return None

    def _own(self, variant: Mapping[str, str], *models: str) -> Rates | None:
        """Return the user's rates for exactly these options."""
        return find_entry(self._rates.get(_options_of(variant), {}), *models)

    def _listed(self, demand: Demand, model: str) -> _Listing | None:
        listing = _look_up(self._provider, demand.url, demand.cloud, demand.api, model) if _bundled() else None
        if listing and demand.url is None and listing.provider.id == self._name:
            return replace(listing, inferred=False)  # a call by hand has no URL that could contradict the meter's name
        return listing

    def _find(self, demand: Demand, billed_model: str | None) -> Pricing:
        # Bedrock's responses omit the prefix of the model, which selects global or regional prices.
        billed = billed_model if billed_model and demand.cloud != "aws" else demand.model
        standard, substituted = self._find_standard(demand, billed)
        if not substituted and len(self._rates) == 1:
            return standard

        def price(usage: Usage) -> Price:
            rates = self._own(usage.variant, *_entry_names(billed, demand.model))
            if rates is None:
                priced = standard(usage)
            else:
                priced = self._own_cost(rates, demand, billed, replace(usage, variant={}))
            return replace(priced, unpriced=(*priced.unpriced, f"model={billed}")) if substituted else priced

        return price

    def _find_standard(self, demand: Demand, billed: str) -> tuple[Pricing, bool]:
        """Return the price of the billed model, or else of the requested one, and whether that is another model."""
        own = self._rates[""]
        requested = demand.model
        renamed = billed != requested and undated(billed) != undated(requested)
        if (rates := find_entry(own, *_entry_names(billed, requested))) is not None:
            price = partial(self._own_cost, rates, demand, billed)
            # An entry may be for an alias, such as a deployment. Only the list can show that the models differ.
            if renamed and find_entry(own, billed) is None:
                first = self._listed(demand, requested)
                second = self._listed(demand, billed)
                return price, bool(first and second and first.model is not second.model)
            return price, False
        if listing := self._listed(demand, billed):
            return partial(_bundled_cost, listing, demand.url), False
        if listing := self._listed(demand, requested):
            return partial(_bundled_cost, listing, demand.url), renamed
        if not requested and demand.api in ("responses", "chat"):
            return partial(_custom_cost, _parse_rates(_UNNAMED_MODEL, "prices")), True
        raise _unknown_price(demand, self._provider)

    def _own_cost(self, rates: Rates, demand: Demand, billed: str, usage: Usage) -> Price:
        """Price usage with the user's entry. That is a guess if only the list has other rates for so long an input."""
        if rates.long is not None:
            return _custom_cost(rates.long if usage.input_tokens > rates.above else rates.base, usage)
        priced = _custom_cost(rates.base, usage)
        listing = self._listed(demand, billed)
        if listing is not None and _input_rate(listing, usage) != _input_rate(listing, replace(usage, input_tokens=0)):
            return replace(priced, unpriced=(*priced.unpriced, "long_context"))
        return priced


def _entry_names(billed: str, requested: str) -> tuple[str, ...]:
    """Return the names whose entries can price a call. That for a request without a model is a last resort."""
    return (billed, requested) if requested else (billed, undated(billed), "")


def _unknown_price(demand: Demand, provider: str | None) -> ConfigError:
    if not demand.model:
        return ConfigError(
            f"the request to {demand.url} names no model, so it has no price and was not sent. If it is for another "
            "service on that server, pass instrument() a base URL that does not include it."
        )
    own = f"Pass {_own_prices(demand.model)}"
    if demand.model == deployment_of(demand.url or ""):
        return ConfigError(
            f"{demand.model!r} is the name of a deployment and has no known price, so the call was not sent. {own}."
        )
    other = "name the provider with provider=" if provider is None else f"check that provider={provider!r} offers it"
    remedy = _INSTALL if _bundled() is None else f"upgrade genai-prices, or {other}"
    return ConfigError(f"model {demand.model!r} has no known price, so the call was not sent. {own}, or {remedy}.")


# ------------------------------------------------------------------ the user's prices


def _parse(entry: object, what: str) -> Rates:
    if not isinstance(entry, Mapping) or "long_context" not in entry:
        return Rates(_parse_rates(entry, what))
    base = dict(entry)
    long = base.pop("long_context")
    where = f"{what}['long_context']"
    if not isinstance(long, Mapping) or "above" not in long:
        raise ConfigError(
            f"{where}: must be a dict with the rates for a long input, and the input tokens that it is `above`, not "
            f"{long!r:.80}"
        )
    rates = {name: rate for name, rate in long.items() if name != "above"}
    return Rates(_parse_rates(base, what), _parse_rates(rates, where), check_count(long["above"], f"{where}['above']"))


def _parse_rates(rates: object, what: str) -> dict[str, int]:
    if not isinstance(rates, Mapping) or not {"input", "output"} <= set(rates) <= set(_FIELDS):
        raise ConfigError(
            f"{what}: must be a dict such as {_EXAMPLE}, in dollars per million tokens, not {rates!r:.80}; "
            f"it can also have {', '.join(_FIELDS[2:])}"
        )
    return {name: money.parse(rate, f"{what}[{name!r}]") for name, rate in rates.items()}


def _custom_cost(given: Mapping[str, int], usage: Usage) -> Price:
    tokens = {
        "input": usage.input_tokens + usage.input_characters - usage.cache_read_tokens - usage.cache_write_tokens,
        "output": usage.output_tokens,
        "cache_read": usage.cache_read_tokens,
        "cache_write": usage.cache_write_tokens - usage.cache_write_1h_tokens - usage.cache_write_12h_tokens,
        "cache_write_1h": usage.cache_write_1h_tokens,
        "cache_write_12h": usage.cache_write_12h_tokens,
    }
    plain = given["input"]
    rates = {
        "cache_read": plain,
        "cache_write": plain,
        "cache_write_1h": given.get("cache_write", plain),
        "cache_write_12h": int(plain * _CACHE_12H_FACTOR),
        **given,
    }
    amount = -(-sum(count * rates[name] for name, count in tokens.items()) // 1_000_000)
    unpriced = [name for name, count in tokens.items() if count and name not in given and rates[name]]  # else free
    for name, count in usage.counts().items():
        # One rate cannot be right for both text and pictures.
        mixed = name in ("output_image_tokens", "output_video_tokens") and count < usage.output_tokens
        if mixed or name in _FEES or "audio" in name:
            unpriced.append(name)
    if options := _options_of(usage.variant):
        unpriced.append(options)
    return Price(amount, tuple(unpriced))


# ------------------------------------------------------------------ the price list


@cache
def _bundled() -> DataSnapshot | None:
    """Return the bundled data, whatever other code has downloaded, or None if genai-prices is not installed."""
    try:
        from genai_prices.data import providers
        from genai_prices.data_snapshot import DataSnapshot
    except ImportError:
        return None
    return DataSnapshot(providers=providers, from_auto_update=False)


@lru_cache(maxsize=1024)
def _look_up(given: str | None, url: str | None, cloud: str | None, api: str | None, model: str) -> _Listing | None:
    """Find a model under the `given` provider, or else under the first that the other arguments suggest."""
    bundled = _bundled()
    assert bundled is not None

    def find(model: str | None = None, name: str | None = None, url: str | None = None) -> Provider | None:
        with suppress(LookupError):
            return bundled.find_provider(model, name, url)
        return None

    named = find(name=given) if given else find(url=url)
    default = "anthropic" if api == "messages" else "openai"
    provider = named or find(name=cloud) or find(model.lower()) or find(name=default)
    with suppress(LookupError):
        return _Listing(*bundled.find_provider_model(model, provider, None, None), inferred=named is None)
    return None


def _bundled_cost(listing: _Listing, url: str | None, usage: Usage) -> Price:
    import genai_prices

    provider = listing.provider
    model = listing.model
    counts = {"input_tokens": 0, "output_tokens": 0, **usage.counts()}
    if written_12h := counts.pop("cache_write_12h_tokens", 0):  # these count as plain input, and get a surcharge
        counts["cache_write_tokens"] -= written_12h
    rates = _current_rates(listing, usage)
    if counts.keys() <= _PLAIN_COUNTS and usage.cache_read_tokens + usage.cache_write_tokens <= usage.input_tokens:
        total = _plain_cost(rates, counts)
    else:
        total = model.calc_price(genai_prices.Usage(**counts), provider, price_context=usage.variant).total_price
    unpriced = [name for name, rate in _FEES.items() if name in counts and getattr(rates, rate) is None]
    if options := _options_of(usage.variant):
        variants = (model.price_variants or ()) if listing.has_variants else ()
        lacking = {
            name: value
            for name, value in usage.variant.items()
            if not any(variant.when.get(name) == value for variant in variants)
        }
        if _options_of(lacking):
            unpriced.append(options)
    surcharges = _surcharges(url or "", provider.id, model.id, audio="input_audio_tokens" in counts)
    unpriced += surcharges or ([_host_of(url)] if listing.inferred else [])
    if written_12h:
        total += (_CACHE_12H_FACTOR - 1) * _input_rate(listing, usage) * written_12h / 1_000_000
        unpriced.append("cache_write_12h")
    return Price(money.parse(total, "price"), tuple(unpriced), f"genai-prices {genai_prices.__version__[:40]} (PyPI)")


def _input_rate(listing: _Listing, usage: Usage) -> Decimal:
    """Return the list's price of a million input tokens, in a call with this input and these options."""
    return _tier_of(_current_rates(listing, usage).input_mtok or Decimal(0), usage.input_tokens)


def _current_rates(listing: _Listing, usage: Usage) -> ModelPrice:
    """Return the list's rates for a call with these options. Some depend on the date or the time of day."""
    return listing.model.get_prices(datetime.now(UTC), usage.variant if listing.has_variants else None)


def _tier_of(rate: Decimal | TieredPrices, input_tokens: int) -> Decimal:
    if isinstance(rate, Decimal):
        return rate
    reached = [tier for tier in rate.tiers if input_tokens > tier.start]
    return max(reached, key=lambda tier: tier.start).price if reached else rate.base


def _plain_cost(rates: ModelPrice, counts: Mapping[str, int]) -> Decimal:
    """Multiply counts by cached prices, because genai-prices validates a model's rates in every calculation."""
    tier = ((name, _tier_of(rate, counts["input_tokens"])) for name, rate in vars(rates).items() if rate is not None)
    fee, each = _unit_prices(tuple(tier))
    return fee + sum(count * each[name] for name, count in counts.items())


@lru_cache(maxsize=1024)
def _unit_prices(rates: tuple[tuple[str, Decimal], ...]) -> tuple[Decimal, dict[str, Decimal]]:
    """Return the fee for a request, and what one more of each of `_PLAIN_COUNTS` adds to its price."""
    from genai_prices import types

    def cost(**counts: int) -> Decimal:
        return types.ModelPrice(**dict(rates)).calc_price(types.Usage(**counts))["total_price"]

    base = {"input_tokens": 1, "output_tokens": 0}  # cached tokens are a part of the input
    each = {name: cost(**{**base, name: base.get(name, 0) + 1}) - cost(**base) for name in _PLAIN_COUNTS}
    return cost(input_tokens=0, output_tokens=0), each


# ------------------------------------------------------------------ guesses


def remedy_for(name: str, model: str) -> str | None:
    """Return the sentence that says how to price `name` in a call of `model`, or None if no option can."""
    what, _, value = name.partition("=")
    if what in ("cache_read", "cache_write", "cache_write_1h", "cache_write_12h", "long_context"):
        return f'Add "{what}" to the model\'s entry in prices='
    entry = value if what == "model" else f"{model} {name}" if what in _OPTIONS else model
    own = _own_prices(entry)
    if what == "host":
        return f"If the call is billed at a listed provider's prices, name it with provider=. Otherwise pass {own}"
    return f"Pass {own}" if value else None


def _own_prices(entry: str) -> str:
    """Return the words that ask for an entry in `prices=`. With its rates filled in, it is both Python and JSON."""
    rates = '{"input": ..., "output": ..., "cache_read": ...}'
    return f"prices={{{json.dumps(entry, ensure_ascii=False)}: {rates}}} to the meter, in dollars per million tokens"


def _options_of(variant: Mapping[str, str]) -> str:
    """Return the options that are not standard, as they follow a model's name in `prices=`, or "" if all are."""
    if not variant:
        return ""
    return " ".join(sorted(f"{name}={value}" for name, value in variant.items() if value not in _STANDARD))


def _host_of(url: str | None) -> str:
    """Return the name for a provider that is only inferred. A call that is metered by hand has no URL."""
    # An IPv6 address has no brackets here, so it is not parsed as a URL.
    return f"host={url.split('/')[2].strip('[]') if url else 'unknown'}"


def _surcharges(url: str, provider: str, model: str, *, audio: bool) -> list[str]:
    """Return why the list's price of a model does not hold at this URL. `provider` and `model` are the list's IDs."""
    if region := _OPENAI_REGION.match(url):
        return [f"region={region[1]}"]
    if provider != "google" or not _VERTEX.search(url):
        return []
    # Claude costs more in every region, and other models in a multi-region, such as `eu`.
    location = found[1] if (found := _VERTEX_LOCATION.search(url)) else "global"
    if location != "global" and ("claude" in model or "-" not in location):
        return [f"region={location}"]
    # Gemini's own API serves these with newer models, whose rates the list has for both.
    return ["platform=vertex"] if model == "gemini-2.5-pro" or (audio and model == "gemini-2.5-flash") else []
