"""Tests for the async and blocking budget and reservation handles."""

import asyncio
import contextlib
import pickle  # noqa: TID251  users hand handles to other processes
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import eventually
from runstate import (
    AsyncRunstate,
    BudgetExceededError,
    ConfigError,
    ConflictError,
    Runstate,
    ScopeCancelledError,
    ScopeHandle,
    decimal_to_minor,
    minor_to_decimal,
)
from runstate.testing import Server
from tests.clients.lookups import row
from tests.clients.program import ClientProgram
from tests.sdk.support.released import answers
from tests.sdk.support.settings import empty_space, in_a_run, options

_names = count()


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        yield client


@pytest.fixture
def name(blocking: Runstate) -> str:
    """A new budget with a limit of 10.00."""
    made = blocking.budgets.ensure(f"geld/ü {next(_names)}", currency="usd", scale=2, limit="10.00")
    assert (made["currency"], made["scale"], made["limitMinor"]) == ("USD", 2, "1000")
    return made["name"]


def sums(space: Space, name: str) -> tuple[int, int]:
    """Spent and reserved, in minor units."""
    found = row(space, space.cluster.nodes[0], "budgets", name)
    return int(found["spentMinor"]), int(found["reservedMinor"])


def test_reservation_lifecycle(shared_space: Space, name: str) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        budget = run.budget(name)
        held = await budget.reserve(amount="0.60")
        assert (held.reserved, held.state) == ("0.60", "ACTIVE")
        part = await held.settle(amount="0.25", usage_key="a")
        assert (part["chargedMinor"], held.reserved, held.state) == ("25", "0.35", "ACTIVE")
        assert await held.settle(amount="0.25", usage_key="a") == part
        with pytest.raises(ConflictError):
            await held.settle(amount="0.36", usage_key="b")
        over = await held.settle(amount="0.36", usage_key="b", allow_overrun=True)
        assert (over["chargedMinor"], held.reserved, held.state) == ("36", "0.00", "SETTLED")
        other = await budget.reserve(amount=1.5, settle_by=datetime.now(UTC) + timedelta(minutes=5))
        assert (await other.void(usage_key="c"))["releasedMinor"] == "150"
        assert (other.reserved, other.state) == ("0.00", "VOIDED")
        with pytest.raises(BudgetExceededError) as caught:
            await budget.reserve(amount="9.40")
        assert caught.value.details["availableMinor"] == "939"
        status = await budget.status()
        assert (status["spentMinor"], status["reservedMinor"], status["availableMinor"]) == ("61", "0", "939")
        assert {row["state"] for row in status["reservations"]} == {"SETTLED", "VOIDED"}

    in_a_run(shared_space, work)


def test_blocking_reservation_lifecycle(shared_space: Space, blocking: Runstate, name: str) -> None:
    run = blocking.scopes.create()
    budget = pickle.loads(pickle.dumps(run.budget(name)))
    held = pickle.loads(pickle.dumps(budget.reserve(amount="2.00")))
    assert held.settle(amount="0.50", usage_key="a")["remainingMinor"] == "150"
    run.cancel()
    with pytest.raises(ScopeCancelledError):
        budget.reserve(amount="0.01")
    assert held.void(usage_key="a")["releasedMinor"] == "150"  # a reservation can be voided after the run ends
    assert budget.status()["spentMinor"] == "50"


def test_rejects_invalid_amounts_and_settings(blocking: Runstate, name: str) -> None:
    budget = blocking.scopes.create().budget(name)
    for wrong in ("-1", "much", float("nan")):
        with pytest.raises(ConfigError, match="amount"):
            budget.reserve(amount=wrong)
    with pytest.raises(ConfigError, match="settle_by"):
        budget.reserve(amount="1", settle_by=datetime.now())
    for field, settings in {
        "currency": {"currency": "dollars"},
        "scale": {"scale": 10},
        "limit": {"limit": "0.123"},
    }.items():
        with pytest.raises(ConfigError, match=field):
            blocking.budgets.ensure("x", **{"currency": "USD", "scale": 2, "limit": "1", **settings})
    with pytest.raises(ConflictError) as caught:
        blocking.budgets.ensure(name, currency="EUR", scale=2, limit="10")
    assert caught.value.details["differs"] == ["currency"]


@pytest.mark.usefixtures("long_close")
def test_a_cancelled_reserve_leaves_nothing_reserved(shared_space: Space, name: str) -> None:
    """Cancel at many points around the moment of the reservation."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(40):
            asking = asyncio.ensure_future(run.budget(name).reserve(amount="0.10"))
            await asyncio.sleep(step * 0.0003)
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await asking).void(usage_key="came in time")

    in_a_run(shared_space, work)
    eventually(lambda: sums(shared_space, name) == (0, 0), what="all is free again")


@pytest.mark.usefixtures("long_close")
def test_settlement_is_sent_even_if_its_caller_is_cancelled(shared_space: Space, name: str) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(20):
            held = await run.budget(name).reserve(amount="0.10")
            settling = asyncio.ensure_future(held.settle(amount="0.10", usage_key="all"))
            await asyncio.sleep(step * 0.0003)
            settling.cancel()
            await asyncio.wait([settling])

    in_a_run(shared_space, work)
    eventually(lambda: sums(shared_space, name) == (200, 0), what="all are settled")


def test_reservation_is_released_at_its_deadline(
    memory_server: Server, shared_space: Space, blocking: Runstate, name: str
) -> None:
    run = blocking.scopes.create()
    soon = datetime.now(UTC) + timedelta(seconds=600)
    held = run.budget(name).reserve(amount="10", settle_by=soon)
    with pytest.raises(BudgetExceededError):
        run.budget(name).reserve(amount="0.01")
    memory_server.advance(601)
    assert sums(shared_space, name) == (0, 0)
    with pytest.raises(ConflictError, match="RELEASED"):
        held.settle(amount="1", usage_key="late")


@pytest.mark.slow
def test_budget_program_matches_the_released_client(tmp_path: Path) -> None:
    seen: list[dict[str, Any]] = []
    for version in ("0.2.0", "ours"):
        with (
            empty_space() as (space, node),
            ClientProgram(version, "money_life.py", space, node, tmp_path, node.url, node.url) as program,
        ):
            seen.append(program.finish())
    assert seen[0] == seen[1]


@pytest.mark.slow
def test_amounts_are_converted_as_by_the_released_client() -> None:
    amounts = [["0.25", 2], ["3", 0], ["1.500", 1], ["0.001", 2], ["", 2], ["1e3", 2], ["12345678901234567890.12", 9]]
    said = answers("0.2.0", [("runstate", "decimal_to_minor", amount) for amount in amounts])
    for amount, (outcome, value) in zip(amounts, said, strict=True):
        if outcome == "is":
            assert decimal_to_minor(*amount) == value
            assert answers("0.2.0", [("runstate", "minor_to_decimal", [value, amount[1]])]) == [
                ["is", minor_to_decimal(value, amount[1])]
            ]
        else:
            with pytest.raises(ConfigError):
                decimal_to_minor(*amount)
