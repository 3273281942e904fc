"""Conversion of floats, strings and Decimals to exact amounts."""

from decimal import Decimal, localcontext
from typing import Any

import pytest

from runstate import ConfigError
from runstate._core.values import money
from runstate.limits.budget_settings import budget_settings
from tests.sdk.support.fixtures import cases


@pytest.mark.parametrize(("amount", "exact"), [*cases("money", "exact"), (Decimal(1) / 3, "0.333333333334")])
def test_noise_is_dropped_and_real_digits_round_up(amount: Any, exact: str) -> None:
    with localcontext() as context:
        context.prec = 3
        assert money.text(money.parse(amount, "cost")) == exact


def test_token_prices_are_exact_as_floats() -> None:
    for tokens in range(1, 20_000_000, 1999):
        assert money.parse(tokens * 3.75e-8 + tokens / 1e6 * 15, "cost") == tokens * 15_037_500


@pytest.mark.parametrize("amount", [*cases("money", "invalid"), float("nan"), float("inf"), Decimal("sNaN")])
def test_invalid_amounts_are_refused_by_name(amount: Any) -> None:
    with pytest.raises(ConfigError, match="cost: must be"):
        money.parse(amount, "cost")


def test_a_limit_is_rounded_down():
    assert budget_settings("USD", 2, 0.015)["limitMinor"] == "1"
    assert budget_settings("USD", 3, 0.005)["limitMinor"] == "5"
    assert budget_settings("USD", 2, 0.1 + 0.7)["limitMinor"] == "80"
