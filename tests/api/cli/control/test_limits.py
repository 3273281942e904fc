"""`runstate limits`."""

import json
import re

import pytest

from runstate_api.cli import parser


@pytest.fixture
def limits(space):
    space.do("PUT", "/allowances/by-name/search", {"unitsLimit": 60, "windowSeconds": 60})
    space.do("PUT", "/permits/by-name/gpu", {"units": 2})
    budget = space.do("PUT", "/budgets/by-name/llm", {"currency": "USD", "scale": 2, "limitMinor": "5000"})["id"]
    space.do("POST", f"/budgets/{budget}/reserve", {"scopeId": space.scope(), "holder": "w", "amount": "12.5004"})
    space.do("PUT", "/budgets/by-name/yen", {"currency": "JPY", "scale": 0, "limitMinor": "5000"})
    return lambda *arguments: space.run("limits", *arguments)


@pytest.mark.parametrize("command", ["limits", "top"])
def test_a_meters_cooldown_quota_is_listed_only_during_a_pause(space, command):
    space.scope()
    quota = space.do("PUT", "/allowances/by-name/llm:cooldown", {"unitsLimit": 1_000_000, "windowSeconds": 1})
    assert "llm:cooldown" not in space.run(command).out
    space.do("POST", f"/allowances/{quota['id']}/cooldown", {"seconds": 600})
    assert "llm:cooldown" in space.run(command).out


def test_lists_every_kind_with_money_in_major_units(limits):
    assert [re.split(r"  +", line) for line in limits().out.splitlines()[1:]] == [
        ["search", "limit", "60 per minute", "0", "60", "0"],
        ["gpu", "slots", "2 at once", "0", "2", "0"],
        ["llm", "budget", "50.00 USD", "0.00 + 12.5004 reserved", "37.4996", "-"],
        ["yen", "budget", "5000 JPY", "0", "5000", "-"],
    ]
    assert [(row["kind"], row["name"]) for row in json.loads(limits("list", "--kind", "pool", "--json").out)] == [
        ("slots", "gpu")
    ]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("search --max 120", "limit 'search' is now 120 per minute (was 60 per minute)"),
        ("search --per 1h30m", "limit 'search' is now 60 per 90 minutes (was 60 per minute)"),
        ("search --per Minute", "limit 'search' is already 60 per minute"),
        ("search --per day", "limit 'search' is now 60 per day (was 60 per minute)"),
        ("gpu --max 4", "slots 'gpu' is now 4 at once (was 2 at once)"),
        ("llm --limit $99.5", "budget 'llm' is now 99.50 USD (was 50.00 USD)"),
        ("llm --limit 12.51", "budget 'llm' is now 12.51 USD (was 50.00 USD)"),
        ("yen --limit 7000", "budget 'yen' is now 7000 JPY (was 5000 JPY)"),
        ("new --kind budget --limit 5", "created budget 'new': 5.00 USD"),
        ("new --kind limit --max 5 --per 10", "created limit 'new': 5 per 10 seconds"),
    ],
)
def test_set(limits, flags, expected):
    assert limits("set", *flags.split()).out == expected + "\n"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("search", "pass --max or --per for a rate limit"),
        ("search --max 1 --limit 1", "pass --max or --per for a rate limit"),
        (
            "serach --max 1",
            "'serach' not found; limits include: 'search', 'gpu', 'llm', 'yen'. To create it, pass --kind",
        ),
        ("new --kind limit --max 1", "to create it, pass --max and --per"),
        ("gpu --per minute", "slots 'gpu' takes only --max"),
        ("llm --max 100", "budget 'llm' takes only --limit, --per, --warn-at"),
        ("llm --limit 60.001", "at most 2 decimal places"),
        ("llm --limit 12.50", "12.51 USD is already spent or reserved; pass at least that amount"),
        ("yen --limit $50", "the budget is in JPY"),
    ],
)
def test_set_rejects_with_the_cause_and_changes_nothing(limits, flags, expected):
    before = limits().out
    result = limits("set", *flags.split())
    assert (result.status != 0, result.out) == (True, "")
    assert expected in result.err
    assert limits().out == before


@pytest.mark.parametrize(
    "flag", ["--key=", "--limit=00", "--limit=1,000", "--warn-at=-5", "--per=2d", "--max=0", f"--max={2**53}"]
)
def test_invalid_values_are_usage_errors(flag, capsys):
    with pytest.raises(SystemExit, match="64"):
        parser().parse_args(["limits", "set", "x", flag])
    assert f"argument {flag.partition('=')[0]}: '" in capsys.readouterr().err


def test_flags_before_the_action_are_kept():
    arguments = parser().parse_args(["limits", "--data", "other", "--kind", "slots", "--json", "delete", "gpu"])
    assert (arguments.data, arguments.kind, arguments.json, arguments.yes) == ("other", "slots", True, False)


def test_sets_and_removes_the_period_and_warning_level_of_a_budget(limits):
    for flags, expected in (
        ("llm --per Month --warn-at 40", "now 50.00 USD per month, warns at 40.00 (was 50.00 USD)"),
        ("llm --limit 30", "the warning level, 40.00 USD, would be above the limit, 30.00; pass a lower --warn-at"),
        ("llm --limit 30 --warn-at 20 --per day", "now 30.00 USD per day, warns at 20.00 (was"),
        ("llm --per never --warn-at 0", "now 30.00 USD (was"),
        ("llm --limit 0", "not a positive amount"),
        ("llm --per 24h", "takes --per day, week, month, never or run, not a duration"),
        ("search --per week", "takes a window from 1 second to 1 day"),
        ("llm --per run", "how a budget is split cannot change"),
        ("llm --by customer", "how a budget is split cannot change"),
        ("llm --key acme --limit 5", "budget 'llm' has no keys"),
        ("llm --key acme --warn-at 5", "pass --key with only --limit"),
        ("llm --limit default", "pass --key, or an amount"),
        ("new --kind budget --limit 1 --per run --by customer", "either by run or by tag"),
    ):
        result = limits("set", *flags.split())
        assert expected in (result.out if expected.startswith("now") else result.err), flags
        assert (result.status == 0) == expected.startswith("now"), flags


@pytest.fixture
def shown(space):
    """Run a command line, and return what it printed, with single spaces."""

    def run(line):
        result = space.run(*line.split())
        return [" ".join(text.split()) for text in (result.out + result.err).splitlines()]

    return run


def charge(space, run, amount):
    (budget,) = space.do("GET", "/budgets")["budgets"]
    body = {"scopeId": run, "holder": "w", "amount": amount, "workKey": run}
    space.do("POST", f"/budgets/{budget['id']}/charge", body)


def test_a_budget_by_tag_lists_and_overrides_keys_and_their_sum_is_no_overdraft(space, shown):
    terms = "100.00 USD per month by customer, warns at 80.00"
    create = "limits set llm --kind budget --limit 100 --per month --by customer --warn-at 80"
    assert shown(create) + shown(create) == [f"created budget 'llm': {terms}", f"budget 'llm' is already {terms}"]
    for customer, amount in (("acme", "60.0004"), ("hooli", "70")):
        charge(space, space.child(space.scope(), customer=customer), amount)
    assert shown("limits")[1:] == [f"llm (2 keys) budget {terms} 130.0004 - -"]
    assert json.loads(space.run("limits", "--json").out)[0]["available"] is None
    assert f"budget llm (2 keys) 130.0004 spent, 0.00 reserved - limit {terms}" in shown("top")

    assert shown("limits set llm --key acme --limit 500") == [
        "key 'acme' of budget 'llm' is now 500.00 USD (overridden); it was 100.00 USD"
    ]
    assert "is now 65.00 USD per month" in shown("limits set llm --limit 65 --warn-at 0")[0]
    assert shown("limits keys llm")[1:] == [
        "hooli 65.00 USD 70.00 0.00",
        "acme 500.00 USD (overridden) 60.0004 439.9996",
    ]
    assert shown("limits keys llm --at-cap") == ["no key of budget 'llm' is at its cap"]
    shown("limits set llm --key hooli --limit 70")
    assert shown("limits keys llm --at-cap") == [
        "KEY LIMIT USED LEFT AT CAP",
        "hooli 70.00 USD (overridden) 70.00 0.00 yes",
    ]
    assert shown("limits")[1].startswith("llm (2 keys, 1 at cap) ")
    shown("limits set llm --key hooli --limit default")
    assert shown("limits keys llm --limit 1")[2:] == ["showing the largest 1; raise --limit to see more"]
    assert shown("limits keys llm unused")[1:] == ["unused 65.00 USD 0.00 65.00"]
    listed, one = (json.loads(space.run("limits", "keys", "llm", *key, "--json").out) for key in ((), ("acme",)))
    assert listed[1:] == one
    assert shown("limits set llm --key acme --limit 0")[0].endswith("It has nothing left to spend")
    assert "is now 65.00 USD; it was 0.00 USD (overridden)" in shown("limits set llm --key acme --limit default")[0]
    assert shown("events --limit 1")[1].endswith("budget.key-limit-changed llm[acme] limit=default")


def test_a_key_of_a_budget_per_run_is_a_run_with_its_own_total(space, shown):
    assert shown("limits set llm --kind budget --limit 0.50 --per run") == ["created budget 'llm': 0.50 USD per run"]
    request = space.child(space.scope(), "req-1")
    step = space.child(request, name="step")
    charge(space, step, "0.0004")
    assert "is now 2.00 USD (overridden)" in shown("limits set llm --key req-1 --limit 2")[0]
    expected = ["KEY RUN LIMIT USED LEFT", f"{request} req-1 2.00 USD (overridden) 0.0004 1.9996"]
    assert shown("limits keys llm") == shown(f"limits keys llm {request}") == expected
    assert f"its charges count for run {request}" in shown(f"limits keys llm {step}")[0]
    assert "is 0.50 USD per run, and how a budget is split cannot change" in shown("limits set llm --per day")[0]


def test_a_shared_name_needs_a_kind_unless_the_flags_decide(space, limits):
    space.do("PUT", "/permits/by-name/search", {"units": 1})
    assert "pass --kind limit or --kind slots" in limits("set", "search", "--max", "5").err
    assert limits("set", "search", "--max", "5", "--per", "1s").out.startswith("limit 'search' is now 5 per second")
    assert limits("set", "search", "--max", "5", "--kind", "slots").out.startswith("slots 'search' is now 5 at once")
    space.do("PUT", "/budgets/by-name/search", {"currency": "USD", "scale": 2, "limitMinor": "100"})
    assert limits("set", "search", "--per", "day").out.startswith("limit 'search' is now 5 per day")


def test_delete_needs_confirmation_and_an_unused_limit(limits):
    assert limits("delete", "gpu").status == 64
    assert limits("delete", "gpu", "--yes").out == "deleted slots 'gpu'\n"
    assert "it has 1 active reservation" in limits("delete", "llm", "--yes").err
    assert [row["name"] for row in json.loads(limits("--json").out)] == ["search", "llm", "yen"]
