"""Conversion of floats, strings and Decimals to exact amounts."""

from decimal import Decimal, localcontext
from typing import Any

import pytest

from runstate import ConfigError
from runstate._runtime import money
from runstate.handles.budgets import budget_settings


@pytest.mark.parametrize(
    ("amount", "exact"),
    [
        (0.1 + 0.2, "0.3"),
        (1234 * 2.5e-6, "0.003085"),
        (100.3 - 100.1, "0.2"),
        (1.1 * 110_000, "121000"),
        (1234567.123456781, "1234567.123456781"),
        (0.0004000000001, "0.000400000001"),
        (1e-30, "0.000000000001"),
        ("0.30000000000000004", "0.300000000001"),
        (str(0.00004), "0.00004"),
        (Decimal(1) / 3, "0.333333333334"),
        (2**53 + 1, "9007199254740993"),
        (-0.0, "0"),
    ],
)
def test_noise_is_dropped_and_real_digits_round_up(amount: Any, exact: str) -> None:
    with localcontext() as context:
        context.prec = 3
        assert money.text(money.parse(amount, "cost")) == exact


def test_token_prices_are_exact_as_floats() -> None:
    for tokens in range(1, 20_000_000, 1999):
        assert money.parse(tokens * 3.75e-8 + tokens / 1e6 * 15, "cost") == tokens * 15_037_500


@pytest.mark.parametrize("amount", [-1e-30, "-1", "", None, True, float("nan"), float("inf"), Decimal("sNaN")])
def test_invalid_amounts_are_refused_by_name(amount: Any) -> None:
    with pytest.raises(ConfigError, match="cost: must be"):
        money.parse(amount, "cost")


def test_a_limit_that_is_rounded_up_warns():
    with pytest.warns(UserWarning, match=r"0\.005 is rounded up to 0\.01 at scale=2"):
        assert budget_settings("USD", 2, 0.005)["limitMinor"] == "1"
    assert budget_settings("USD", 3, 0.005)["limitMinor"] == "5"
    assert budget_settings("USD", 2, 0.1 + 0.7)["limitMinor"] == "80"
