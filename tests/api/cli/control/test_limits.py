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
        ("new --kind limit --max 1", "to create it, pass exactly --max and --per"),
        ("gpu --per minute", "slots 'gpu' takes only --max"),
        ("llm --max 100", "budget 'llm' takes only --limit"),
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
    "flag", ["--limit=0", "--limit=00", "--limit=1,000", "--limit=-5", "--per=week", "--max=0", f"--max={2**53}"]
)
def test_invalid_values_are_usage_errors(flag, capsys):
    with pytest.raises(SystemExit, match="64"):
        parser().parse_args(["limits", "set", "x", flag])
    assert f"argument {flag.partition('=')[0]}: '" in capsys.readouterr().err


def test_flags_before_the_action_are_kept():
    arguments = parser().parse_args(["limits", "--data", "other", "--kind", "slots", "--json", "delete", "gpu"])
    assert (arguments.data, arguments.kind, arguments.json, arguments.yes) == ("other", "slots", True, False)


def test_a_shared_name_needs_a_kind_unless_the_flags_decide(space, limits):
    space.do("PUT", "/permits/by-name/search", {"units": 1})
    assert "pass --kind limit or --kind slots" in limits("set", "search", "--max", "5").err
    assert limits("set", "search", "--max", "5", "--per", "1s").out.startswith("limit 'search' is now 5 per second")
    assert limits("set", "search", "--max", "5", "--kind", "slots").out.startswith("slots 'search' is now 5 at once")


def test_delete_needs_confirmation_and_an_unused_limit(limits):
    assert limits("delete", "gpu").status == 64
    assert limits("delete", "gpu", "--yes").out == "deleted slots 'gpu'\n"
    assert "it has 1 active reservation" in limits("delete", "llm", "--yes").err
    assert [row["name"] for row in json.loads(limits("--json").out)] == ["search", "llm", "yen"]
