"""`budget(timeout=, on_expiry=)`. The rules for what a call is charged are tested in test_charges.py."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import BudgetExceededError, ConfigError, TimeoutError, Waiting
from runstate._core.runtime.loop import run_sync
from runstate._core.work import charges
from runstate.testing import server
from tests.sdk.limits.capacity.support import money
from tests.sdk.limits.capacity.support import rs as rs


def test_call_waits_for_reserved_money_but_not_for_spent_money(rs):
    ask = rs.budget("x", lambda: "0.0004", reserve=6, cost=str, timeout=BEFORE_EXPIRY_SECONDS)
    with ThreadPoolExecutor() as pool:
        with rs.budget("x", reserve=6) as call:
            with pytest.raises(TimeoutError, match="other calls have reserved the rest of budget 'x'; retry"):
                rs.budget("x", lambda: None, reserve=6, timeout=0)()
            with pytest.raises(BudgetExceededError, match="pass timeout="):
                rs.budget("x", lambda: None, reserve=6, on_expiry="charge")()
            waiter = pool.submit(ask)
            eventually(
                lambda: rs.status().waiting == [Waiting("budget", "x", 1)],
                within_seconds=BEFORE_EXPIRY_SECONDS,
                what="it waits",
            )
            call.report_cost(4)
        waiter.result(BEFORE_EXPIRY_SECONDS)
    assert money(rs) == ("4.0004", "0.00")
    with pytest.raises(BudgetExceededError):
        ask()


@pytest.mark.parametrize("outage", ["5m", "3d"])
@pytest.mark.parametrize("stopped", [False, True])
@pytest.mark.parametrize(("on_expiry", "expired"), [("release", "0.00"), ("charge", "6.00")])
def test_call_that_outlasts_its_lease_corrects_the_expiry(outage, stopped, on_expiry, expired):
    with server() as memory:
        rs = memory.client()
        with rs.budget("x", reserve=6, limit=10, timeout=1, on_expiry=on_expiry) as call:
            if stopped:
                rs.stop()
            memory.advance(outage)
            budget = rs.scopes.create().budget("x")
            assert budget.status()["spent"] == expired
            call.report_cost(0.25)
        assert (budget.status()["spent"], budget.status()["reserved"]) == ("0.25", "0.00")


def test_cost_above_what_a_stopped_worker_paid_is_added(rs):
    with rs.budget("x", reserve=1, timeout=1) as call:
        run_sync(charges.pay_unfinished({call._bill}))
        assert money(rs) == ("1.00", "0.00")
        call.report_cost(1.5)
    assert money(rs) == ("1.50", "0.00")


def test_invalid_options_are_rejected(client):
    with pytest.raises(ConfigError, match='on_expiry: must be "release" or "charge"'):
        client.budget("x", reserve=1, on_expiry=True)
    with pytest.raises(ConfigError, match="timeout: "):
        client.budget("x", reserve=1, timeout=-1)
