"""`runstate spending`."""

import json

import pytest

from ops.docgen.pages import DOCS
from runstate_api.cli.client import space_reader
from tests.api.support.cli_space import Space
from tests.integration.support.doc_examples import blocks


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


def bill(space, customers):
    """Charge each customer of a daily budget 1.0004, and return their runs."""
    settings = {"currency": "USD", "scale": 2, "limitMinor": "1000", "resetEvery": "DAY", "byTag": "customer"}
    space.do("POST", "/budgets", {"name": "openai", **settings})
    service = space.scope("service")
    found = [space.child(service, str(number), customer=f"c{number}") for number in range(customers)]
    for run in found:
        charge(space, run, "1.0004")
    return found


def test_lists_all_130_customers_of_the_current_and_the_previous_period(space, monkeypatch):
    monkeypatch.setattr(space_reader, "PAGE_ROWS", 50)
    bill(space, 130)
    arguments = ("spending", "--by", "tag:customer", "--budget", "openai", "--json")
    current = space.run(*arguments)
    rows = json.loads(current.out)
    assert (len(rows), current.err) == (130, "")
    assert space.run(*arguments, "--limit", "100").err == "showing the first 100; raise --limit to see more\n"
    missing = space.run(*arguments, "--period", "previous")
    assert (missing.status, missing.out) == (70, "")

    space.server.advance(86_400)
    previous = space.run(*arguments, "--period", "previous")
    assert json.loads(previous.out) == rows
    start, end = rows[0]["periodStart"], rows[0]["periodEnd"]
    assert previous.err == f"total of budget 'openai' from {start} to {end}: 130.0520 USD\n"
    space.server.advance(86_400)
    assert f"from {end} to " in space.run(*arguments, "--period", "previous").err


def test_the_manuals_command_prints_the_bill(space):
    (block,) = (block for block in blocks(DOCS / "budgets.md") if block.note and "test_spending.py" in block.note)
    bill(space, 2)
    space.server.advance(86_400)
    _, *arguments = block.text.replace("monthly-cap", "openai").partition(">")[0].split()
    assert [row["amount"] for row in json.loads(space.run(*arguments).out)] == ["1.0004"] * 2


def test_warns_of_spending_that_belongs_to_no_listed_customer(space):
    bill(space, 1)
    (budget,) = space.do("GET", "/budgets")["budgets"]
    space.do(
        "POST", f"/budgets/{budget['id']}/charge", {"scopeId": "scp_0", "holder": "w", "amount": "2", "workKey": "k"}
    )
    for form in ((), ("--json",)):
        assert (
            "warning: budget 'openai' does not list every" in space.run("spending", "--by", "tag:customer", *form).err
        )


def test_warns_of_a_misspelt_tag(space):
    bill(space, 1)
    assert "has the tag 'custmer'" in space.run("spending", "--by", "tag:custmer", "--budget", "openai", "--json").err


@pytest.mark.parametrize("period", ["current", "previous"])
def test_starts_again_if_the_period_ends_or_a_run_is_purged_between_pages(space, monkeypatch, period):
    monkeypatch.setattr(space_reader, "PAGE_ROWS", 1)
    *_, newest = bill(space, 2)
    space.server.advance(86_400 * (period == "previous"))
    get, pending = space_reader.SpaceReader.get, [True]

    def get_after_a_change(reader, path, **query):
        if query.get("cursor") and pending and pending.pop():
            space.do("POST", f"/scopes/{newest}/complete", {})
            space.do("POST", "/purges", {"scopeId": newest})
            for seconds in (1, 1, 86_400 * (period == "current")):
                space.server.advance(seconds)
        return get(reader, path, **query)

    monkeypatch.setattr(space_reader.SpaceReader, "get", get_after_a_change)
    rows = json.loads(space.run("spending", "--period", period, "--json").out)
    assert sorted(row["name"] for row in rows) == (["research", "service"] if period == "previous" else [])
