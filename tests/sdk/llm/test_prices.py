"""Prices are exact, reservations are upper bounds, and bad options are rejected before any request."""

import json
import random
import re
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import genai_prices
import pytest

from runstate import ConfigError
from runstate._core.values import money
from runstate.llm import Meter, prices
from runstate.llm.accounts.limits import Limits
from runstate.llm.prices import Prices, remedy_for
from runstate.llm.usage import Demand, Usage
from tests.sdk.support.fixtures import cases
from tests.tiers import seeds


def demand(model, **fields):
    return Demand(model, 0, 0, None, **{"api": "chat", "url": "http://127.0.0.1/v1/chat/completions", **fields})


def cost(request, usage, custom=None, provider=None):
    return money.text(Prices(custom, provider).price_of(request, usage).amount)


@pytest.mark.parametrize(("rates", "usage", "dollars"), cases("llm", "costs"))
def test_custom_prices_are_exact(rates, usage, dollars):
    assert cost(demand("m"), Usage(**usage), {"m": rates}) == dollars


@pytest.mark.parametrize(("rate", "unpriced"), [(0, ()), (1, ("cache_read", "cache_write"))])
def test_the_cache_of_a_free_model_is_no_guess(rate, unpriced):
    usage = Usage(13, 3, cache_read_tokens=10, cache_write_tokens=2)
    assert Prices({"m": {"input": rate, "output": 0}}, None).price_of(demand("m"), usage).unpriced == unpriced


def test_the_model_and_tier_of_the_response_are_billed():
    million = Usage(1_000_000, model="gpt-4o-mini-2024-07-18")
    assert cost(demand("gpt-4o"), million) == "0.15"
    assert cost(demand("gpt-4o"), replace(million, variant={"service_tier": "priority"})) == "0.25"
    assert cost(demand("gpt-4o"), replace(million, model="internal-name")) == "2.5"
    assert cost(demand("gpt-4o-mini"), million, {"gpt-4o-mini": {"input": "0.1", "output": 1}}) == "0.1"


@seeds(range(20), fast=1)
def test_cached_prices_equal_those_of_the_library(seed, monkeypatch):
    """The seeds share out all listed models. Each is priced for several tiers, options and times."""
    rng = random.Random(seed)
    providers = prices._bundled().providers
    for owner, model in [(each, model) for each in providers for model in each.models][seed::20]:
        for variant in [{}, {"service_tier": "default"}, *(each.when for each in model.price_variants or ())] * 2:
            provider = rng.choice([owner, owner, providers[0]])
            now = datetime(2025, 1, 1, tzinfo=UTC) + timedelta(days=rng.uniform(0, 1_000))
            monkeypatch.setattr(prices, "datetime", SimpleNamespace(now=lambda _, now=now: now))
            inputs = rng.choice([0, rng.randrange(5_000), 200_000, 200_001, rng.randrange(2_000_000)])
            read = rng.choice([0, inputs, rng.randint(0, inputs)])
            counts = {
                "input_tokens": inputs,
                "output_tokens": rng.choice([0, rng.randrange(50_000)]),
                "cache_read_tokens": read,
                "cache_write_tokens": rng.choice([0, rng.randint(0, inputs - read)]),
            }
            usage = genai_prices.Usage(**counts)
            expected = model.calc_price(usage, provider, genai_request_timestamp=now, price_context=variant)
            listing = prices._Listing(provider, model, inferred=False)
            priced = prices._bundled_cost(listing, None, Usage(**counts, variant=variant))
            assert priced.amount == money.parse(expected.total_price, "price"), (model.id, counts, variant, now)


@pytest.mark.parametrize(("names", "model", "entry"), cases("llm", "entries"))
def test_an_entry_covers_the_dated_snapshots_of_its_model(names, model, entry):
    limits = Limits("m", {"rpm": 9}, {name: {"rpm": 1} for name in names})
    assert limits.of(model)[0].name == (f"m:{entry}:rpm" if entry else "m:rpm")
    own = {name: {"input": 777 if name == entry else 888, "output": 0} for name in names}
    if entry:
        assert cost(demand(model), Usage(1_000_000), own) == "777"


def test_the_price_of_the_requested_name_precedes_that_of_the_billed_models_family():
    own = {"prod": {"input": 1, "output": 0}, "gpt-4o": {"input": 2, "output": 0}}
    million = Usage(1_000_000, model="gpt-4o-2024-08-06")
    assert [cost(demand(model), million, own) for model in ("prod", "gpt-4o-mini")] == ["1", "2"]


def test_missing_price_error_identifies_a_deployment():
    request = demand("prod", url="http://127.0.0.1/openai/deployments/prod/chat/completions")
    with pytest.raises(
        ConfigError, match=r"'prod' is the name of a deployment .* prices=\{.prod.: .*cache_read.: \.\.\.\}"
    ):
        Prices(None, None).worst(request, 1, 1)


@pytest.mark.parametrize(("budget", "cents"), cases("llm", "budgets"))
def test_a_budget_is_whole_cents(budget, cents):
    if cents:
        assert Limits("m", {"budget": budget}, None).of("any")[0].settings["limitMinor"] == cents
    else:
        with pytest.raises(ConfigError, match=r"^budget: must be at least 0\.01 dollars, in whole cents"):
            Meter("m", budget=budget)


def test_the_url_or_the_option_selects_the_provider():
    model, million = "llama-3.3-70b-versatile", Usage(1_000_000)
    by_url = cost(demand(model, url="https://api.groq.com/openai/v1/chat/completions"), million)
    assert by_url == cost(demand(model), million, provider="groq") == "0.59"
    assert cost(demand("text-embedding-3-small", api="embeddings"), million) == "0.02"


def test_the_provider_option_confirms_a_gateway_or_a_call_by_hand_but_no_region():
    urls = "https://llm.example/v1/responses", None, "https://eu.api.openai.com/v1/responses"
    for provider, unpriced in ((None, [["host=llm.example"], ["host=unknown"]]), ("openai", [[], []])):
        found = [Prices(None, provider).unpriced(demand("gpt-5.4", url=url)) for url in urls]
        assert found == [*unpriced, ["region=eu"]]


def test_a_meters_name_confirms_the_provider_only_of_a_call_by_hand():
    named = Prices(None, None, "openai")
    requests = demand("gpt-4o", url=None), demand("claude-haiku-4-5", url=None), demand("gpt-4o")
    assert list(map(named.unpriced, requests)) == [[], ["host=unknown"], ["host=127.0.0.1"]]


@pytest.mark.parametrize(
    ("host", "usage"),
    [
        ("llm.example", Usage(1000)),
        ("eu.api.openai.com", Usage(1000, model="gpt-4o-2024-08-06")),
        ("api.openai.com", Usage(1000, model="internal-name")),
        ("api.openai.com", Usage(1000, variant={"service_tier": "priority", "speed": "fast"})),
        ("api.openai.com", Usage(1000, parts=(Usage(1000, model="advisor"),))),
    ],
)
def test_the_prices_that_a_warning_asks_for_make_the_charge_exact(host, usage):
    request = demand("gpt-4o", url=f"https://{host}/v1/chat/completions")
    (name,) = Prices(None, None).price_of(request, usage).unpriced
    pasted = re.search(r"prices=(\{.*\})", remedy_for(name, request.model))[1]
    assert Prices(json.loads(pasted.replace("...", "3")), None).price_of(request, usage).unpriced == ()


def test_the_reservation_covers_the_own_price_of_a_tier():
    own = {"prod": {"input": "2.50", "output": 15}, "prod service_tier=priority": {"input": 5, "output": 30}}
    worst = Prices(own, None).worst(demand("prod", variant={"service_tier": "priority"}), 100_000, 10_000)
    assert money.text(worst.amount) == "0.8"


@pytest.mark.parametrize("long_cache", [False, True])
def test_reservation_covers_the_highest_cache_price(long_cache):
    worst = Prices(None, None).worst(demand("claude-sonnet-4-5", long_cache=long_cache), 1000, 100).amount
    assert money.text(worst) == ("0.0075" if long_cache else "0.00525")


def test_the_reservation_covers_a_fallback_from_a_cheaper_tier():
    worst = Prices(None, None).worst(demand("gpt-5", variant={"service_tier": "flex"}), 0, 1_000_000).amount
    assert money.text(worst) == "10"


def test_only_a_budget_needs_genai_prices(monkeypatch):
    monkeypatch.setattr(prices, "_bundled", lambda: None)
    Meter("m", rpm=1).call("unknown", input_tokens=1)
    with pytest.raises(ConfigError, match=r"install genai-prices .* or pass prices="):
        Meter("m", budget=1)
    meter = Meter("m", budget=1, prices={"a": {"input": 1, "output": 1}})
    with pytest.raises(ConfigError, match=r"model 'b' has no known price.*install genai-prices"):
        meter.call("b", input_tokens=1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rpm": 0}, "rpm: must be a whole number"),
        ({"tpm": 2e5}, "tpm: must be a whole number"),
        ({"models": {"a": {"budget": 0.015}}}, r"models\['a'\]: budget: must be at least 0.01 dollars, in whole cents"),
        ({"models": {"a": {"tmp": 5}}}, r"models\['a'\]: must be a dict with any of rpm, tpm"),
        ({"models": {"a": {"concurrency": True}}}, r"models\['a'\]: concurrency: must be a whole number"),
        ({"budget": 1, "prices": {"a": {"input": 1}}}, r"prices\['a'\]: must be a dict such as"),
        ({"budget": 1, "prices": {"a": {"input": -1, "output": 1}}}, r"prices\['a'\]\['input'\]: must be an amount"),
        ({"budget": 1, "provider": "opnai"}, "provider: genai-prices has no 'opnai'; use one of .*openai"),
        ({"estimate": 500}, "estimate: must be a function"),
        ({"refund": "no"}, "refund: must be True or False"),
        ({"reserve": "loose"}, 'reserve: must be "strict" or "estimate"'),
        ({"budgets": ["a"]}, "budgets: must be a dict"),
        ({"budgets": {"a": "0.005"}}, r"budgets\['a'\]: must be at least 0.01 dollars"),
        ({"budgets": {"a": {"limit": 1, "currency": "EUR"}}}, r"budgets\['a'\]: unknown setting 'currency'"),
        ({"budgets": {"m": 1}, "budget": 1}, "'m' is also the name of the budget"),
        ({"budgets": dict.fromkeys("abcd", 1), "models": {"x": {"budget": 1}}}, "at most 4 budgets, but would have 5"),
        ({"unmetered": "ignore"}, 'unmetered: must be "warn" or "error"'),
        ({"timeout": "soon"}, "timeout: 'soon' is not a duration"),
        ({"runstate": "client"}, "runstate: must be a Runstate client"),
    ],
)
def test_an_invalid_option_is_named(options, message):
    with pytest.raises(ConfigError, match=message):
        Meter("m", **options)


@pytest.mark.slow
def test_optional_packages_are_imported_only_when_they_are_needed():
    program = "import runstate, sys; runstate.llm.Meter('m', rpm=1); print({'httpx2', 'genai_prices'} & {*sys.modules})"
    assert (
        subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout == "set()\n"
    )
