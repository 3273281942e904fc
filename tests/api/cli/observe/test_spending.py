"""`runstate spending`."""

import json

import pytest

from runstate_api.cli.client import space_reader
from tests.api.support.cli_space import Space


def charge(space, run, amount, model=None, budget="openai", **usage):
    body = {"scopeId": run, "holder": "ann", "holderSession": "s", **({"model": model} if model else {})}
    held = space.do("POST", "/holds", body | {"requirements": {"budgets": [{"name": budget, "reserve": "0"}]}})
    settle = {"token": held["token"], "budgets": [{"name": budget, "amount": amount}], **usage}
    space.do("POST", f"/holds/{held['holdId']}/settle", settle)


@pytest.fixture
def runs(space: Space) -> dict[str, str]:
    for name, currency in (("openai", "USD"), ("search", "EUR")):
        space.do("POST", "/budgets", {"name": name, "currency": currency, "scale": 2, "limitMinor": "5000"})
    found = {name: space.scope(name) for name in ("nightly", "adhoc")}
    found["crawl"] = space.do("POST", "/scopes", {"name": "crawl", "parentId": found["nightly"]})["id"]
    charge(space, found["nightly"], "0.0004", "small", inputTokens=900, outputTokens=40)
    charge(space, found["crawl"], "10.5", "small", inputTokens=100, outputTokens=2)
    charge(space, found["adhoc"], "9")
    charge(space, found["adhoc"], "1", budget="search")
    return found


def test_lists_runs_by_amount_with_each_budgets_total(space, runs):
    result = space.run("spending")
    assert [" ".join(line.split()) for line in result.out.splitlines()] == [
        "BUDGET RUN SPENT CALLS INPUT TOKENS OUTPUT TOKENS ID",
        f"openai nightly / crawl 10.50 USD 1 100 2 {runs['crawl']}",
        f"openai adhoc 9.00 USD 1 - - {runs['adhoc']}",
        f"openai nightly 0.0004 USD 1 900 40 {runs['nightly']}",
        f"search adhoc 1.00 EUR 1 - - {runs['adhoc']}",
    ]
    assert result.err == "total of budget 'openai': 19.5004 USD\ntotal of budget 'search': 1.00 EUR\n"


def test_adds_up_a_runs_models_across_pages(space, runs, monkeypatch):
    monkeypatch.setattr(space_reader, "PAGE_ROWS", 1)
    (row,) = json.loads(space.run("spending", "--by", "model", "--run", "nightly", "--json").out)
    assert (row["name"], row["amount"], row["calls"], row["inputTokens"]) == ("small", "10.5004", 2, 1000)


def test_shows_estimates_and_price_lists_also_across_pages(space, runs, monkeypatch):
    monkeypatch.setattr(space_reader, "PAGE_ROWS", 1)
    charge(space, runs["nightly"], "0.25", "small", estimated=True, priceList="prices 2 (npm)")
    charge(space, runs["crawl"], "0.0003", "small", estimated=True, priceList="prices 1 (PyPI)")
    charge(space, runs["crawl"], "1", "large", priceList="prices 1 (PyPI)")
    arguments = ("spending", "--by", "model", "--run", "nightly")
    result = space.run(*arguments)
    assert [" ".join(line.split()) for line in result.out.splitlines()] == [
        "BUDGET MODEL SPENT CALLS INPUT TOKENS OUTPUT TOKENS ESTIMATED PRICE LISTS",
        "openai small 10.7507 USD 4 1000 42 0.2503 USD prices 1 (PyPI), prices 2 (npm)",
        "openai large 1.00 USD 1 - - - prices 1 (PyPI)",
    ]
    assert result.err.endswith("of which 0.2503 USD is estimated; priced with prices 1 (PyPI), prices 2 (npm)\n")
    assert [(row.get("estimated"), row["priceLists"]) for row in json.loads(space.run(*arguments, "--json").out)] == [
        ("0.2503", ["prices 1 (PyPI)", "prices 2 (npm)"]),
        (None, ["prices 1 (PyPI)"]),
    ]


def test_filters_by_budget(space, runs):
    assert "search  (no model)  1.00 EUR" in space.run("spending", "--by", "model", "--budget", "search").out
    assert "budgets include: 'openai', 'search'" in space.run("spending", "--budget", "opnai").err


def test_says_when_nothing_was_spent(space):
    assert space.run("spending", "--period", "all").err == "no spending found\n"


def test_groups_by_tag_and_shows_the_keys_of_requests(space, runs):
    for key, customer, amount in (("a", "acme", "2"), ("b", "acme", "3"), ("c", "initech", "30")):
        charge(space, space.child(runs["adhoc"], key, Customer=customer), amount)
    by_tag = space.run("spending", "--by", "tag:Customer", "--budget", "openai").out
    assert [" ".join(line.split()) for line in by_tag.splitlines()] == [
        "BUDGET CUSTOMER SPENT CALLS INPUT TOKENS OUTPUT TOKENS",
        "openai initech 30.00 USD 1 - -",
        "openai (no tag) 19.5004 USD 3 1000 42",
        "openai acme 5.00 USD 2 - -",
    ]
    assert "adhoc / research  c    30.00 USD" in space.run("spending").out
    assert "omit --run" in space.run("spending", "--by", "tag:Customer", "--run", "adhoc").err
