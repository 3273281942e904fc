"""Durations and money: what is accepted, and that values which the released client accepts keep their meaning."""

import random
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest

from runstate import ConfigError
from runstate.config.units import from_minor, parse_duration, parse_per, to_minor
from tests.sdk.support.fixtures import cases
from tests.sdk.support.released import answers, ours

DURATIONS: list[Any] = [
    0, 1, 0.5, 30, "500ms", "30s", "10m", "2h", "1d", " 1.5 h ", "0s", "007s", "1e3s", "30", "s", "", "-1s", "1 s x",
    -1, -0.0, float("inf"), float("nan"), 10**400, True, None, [], "٣s", "1.s", ".5s", "1,5s", "30S",
]  # fmt: skip
PERS: list[Any] = [
    *DURATIONS,
    "second",
    "minute",
    "hour",
    "day",
    "week",
    "Minute",
    86_400,
    86_401,
    0.4,
    59.9999999999,
    "90s",
]
AMOUNTS: list[Any] = [
    0, 1, 0.4, "0.40", "0.4", " 2 ", 2.5, 0.1 + 0.2, 0.005, 0.015, 1.005, 2.675, "0.005", "1.000", "1.0000000", 1e-7,
    1e21, 1e300, 5e-324, 10**15, 2**53, 2**53 + 1, 10**400, "9" * 40, "0" * 30 + "1", "", "-1", -1, -0.0, "1e3", "1.",
    ".5", True, None, float("inf"), float("nan"), "1_000", "٣", "12345678901234567890.12",
]  # fmt: skip


def compare(module_function: str, function: Any, calls: list[list[Any]]) -> None:
    theirs = answers("0.3.0", [("runstate.units", module_function, call) for call in calls])
    for call, said in zip(calls, theirs, strict=True):
        assert ours(function, call) == said, call


def compare_accepted(module_function: str, function: Any, values: list[Any]) -> None:
    theirs = answers("0.3.0", [("runstate.units", module_function, [value]) for value in values])
    refused = ours(function, [None])
    accepted = [(value, said) for value, said in zip(values, theirs, strict=True) if said != refused]
    assert len(accepted) > 10
    for value, said in accepted:
        assert ours(function, [value]) == said, value


@pytest.mark.slow
def test_durations_match_the_released_client() -> None:
    compare_accepted("parse_duration", parse_duration, DURATIONS)


@pytest.mark.slow
def test_windows_match_the_released_client() -> None:
    compare_accepted("parse_per", parse_per, PERS)


@pytest.mark.slow
def test_to_minor_matches_the_released_client() -> None:
    rng = random.Random(3)
    amounts = AMOUNTS + [rng.randrange(10**9) / 10 ** rng.randrange(9) for _ in range(500)]
    amounts += [rng.random() * 10 ** rng.randrange(-12, 18) for _ in range(500)]
    compare("to_minor", to_minor, [[amount, scale] for amount in amounts for scale in (0, 2, 4, 9)])


def test_money_may_be_a_decimal() -> None:
    """Users get a Decimal when they multiply tokens by a price."""
    amounts = [
        ("0.31", "31"),
        ("0.314999", "31"),
        ("0.315", "32"),
        ("0", "0"),
        ("1E+2", "10000"),
        ("9" * 40, "9" * 40 + "00"),
    ]
    assert [to_minor(Decimal(amount), 2) for amount, _ in amounts] == [minor for _, minor in amounts]
    for wrong in ("-1", "NaN", "Infinity"):
        with pytest.raises(ConfigError, match="cost"):
            to_minor(Decimal(wrong), 2, "cost")


@pytest.mark.slow
def test_from_minor_matches_the_released_client() -> None:
    calls = [[minor, scale] for minor in ("0", "5", "250", "123456789012345678901", "-5") for scale in (0, 2, 9)]
    compare("from_minor", from_minor, calls)


def test_durations_and_windows_match_the_fixtures() -> None:
    for duration, milliseconds in cases("durations", "milliseconds"):
        assert parse_duration(duration) * 1000 == pytest.approx(milliseconds), duration
    for per, seconds in cases("durations", "windows"):
        assert parse_per(per) == seconds, per
    for duration in cases("durations", "invalid"):
        with pytest.raises(ConfigError, match=r"^lease: "):
            parse_duration(duration, "lease")
    for per in cases("durations", "invalidWindows"):
        with pytest.raises(ConfigError, match=r"^per: "):
            parse_per(per)


def test_months_and_years_are_not_guessed() -> None:
    for duration in cases("durations", "ambiguous"):
        with pytest.raises(ConfigError, match=r"^lease: .* is ambiguous"):
            parse_duration(duration, "lease")


def test_a_duration_may_be_a_timedelta() -> None:
    assert parse_duration(timedelta(days=2, milliseconds=500)) == 172_800.5
    assert parse_per(timedelta(minutes=5)) == 300
    with pytest.raises(ConfigError, match="0 seconds or more"):
        parse_duration(timedelta(seconds=-1))


def test_minor_units_match_the_fixtures() -> None:
    for amount, scale, minor in cases("money", "toMinor"):
        assert to_minor(amount, scale) == minor, amount
    for minor, scale, decimal in cases("money", "fromMinor"):
        assert from_minor(minor, scale) == decimal
    for amount, scale in cases("money", "tooPrecise") + [[amount, 2] for amount in cases("money", "invalid")]:
        with pytest.raises(ConfigError, match=r"^limit: "):
            to_minor(amount, scale, "limit")


def test_errors_name_the_invalid_option() -> None:
    with pytest.raises(ConfigError, match="lease: 'soon' is not a duration"):
        parse_duration("soon", "lease")
    with pytest.raises(ConfigError, match=r"per: 'minuet' is not a duration; .* hour \(h\), minute \(min, m\)"):
        parse_per("minuet")
    with pytest.raises(ConfigError, match=r"reserve: '0\.005' has more than 2 decimal places"):
        to_minor("0.005", 2, "reserve")
