"""`spent` returns what a run and its descendants have been charged."""

import asyncio
from decimal import Decimal

import pytest

from runstate import NotFoundError, ValidationError, use
from runstate.llm import Meter
from runstate.testing import server


@pytest.fixture
def memory():
    with server() as made:
        yield made


def test_total_outlasts_periods_and_children_until_the_run_is_deleted(memory):
    rs = memory.client()
    pay = rs.budget("daily", lambda: None, reserve="0.0004", limit=5, per="day")
    chat = rs.child("chat", key="trip")
    purged = chat.child("turn", key=1)
    expired = chat.child("turn", key=2)
    for run in (rs, chat, purged, expired):
        with use(run):
            pay()
    purged.finish()
    purged.purge()
    expired.finish()
    memory.advance("40d")
    for deleted in (purged, expired):
        with pytest.raises(NotFoundError):
            deleted.spent("daily")
    chat.finish()
    assert chat.spent("daily") == asyncio.run(rs.run(id=chat.run_id()).aspent("daily")) == Decimal("0.0012")
    chat.purge()
    assert rs.child("chat", key="trip").spent("daily") == 0
    with pytest.raises(ValidationError, match="has no name"):
        rs.child().spent("daily")
    rs.finish()
    assert rs.spent("daily") == Decimal("0.0016")


def test_missing_budget_has_no_charges_only_if_this_process_declares_it(memory):
    rs = memory.client()
    rs.budget("unused", reserve=1, limit=5)
    rs.budget("only named", reserve=1)
    budgets = {"unused cap": 5, "only listed": {}}
    Meter("unused meter", budget=5, budgets=budgets, models={"o3": {"budget": 1}}, runstate=rs)
    assert [rs.spent(name) for name in ("unused", "unused meter", "unused cap", "unused meter:o3")] == [0] * 4
    for name in ("only named", "only listed", "misspelled"):
        with pytest.raises(NotFoundError, match=name):
            rs.spent(name)
