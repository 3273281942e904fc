"""A client with one quota, pool and budget, each named "x", and functions that read their state."""

from collections.abc import Iterator

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import Runstate
from runstate.testing import server


@pytest.fixture
def rs() -> Iterator[Runstate]:
    with server() as made:
        client = made.client()
        client.setup(limits={"x": {"max": 10, "per": "day"}}, slots={"x": {"max": 1}}, budgets={"x": {"limit": 10}})
        yield client


def taken(rs: Runstate) -> int:
    return rs.scope(rs.run_id()).quota("x").status()["consumed"]


def held(rs: Runstate) -> int:
    return rs.scope(rs.run_id()).pool("x").status()["unitsInUse"]


def money(rs: Runstate, name: str = "x") -> tuple[str, str]:
    """Return the spent and reserved amounts."""
    status = rs.scope(rs.run_id()).budget(name).status()
    return status["spent"], status["reserved"]


def until_released(rs: Runstate) -> None:
    eventually(
        lambda: not held(rs) and money(rs)[1] == "0.00",
        within_seconds=BEFORE_EXPIRY_SECONDS,
        what="everything is released",
    )
