"""The soak traffic passes on a correct server and reports totals that are not exact."""

from decimal import Decimal

import pytest

import runstate.testing
from chaos.soak import REQUIRED_OPERATIONS, check_operations
from chaos.soak_traffic import repeat_calls, send_traffic

pytestmark = pytest.mark.slow


def test_totals_are_exact():
    with runstate.testing.server():
        totals = send_traffic({}, 1)
        assert totals.first_questions
        assert repeat_calls({}, totals.first_questions) == []
        assert repeat_calls({}, [7]) == ["executions of repeated calls: expected 0, found 1"]
    assert totals.problems == []
    assert set(totals.executed) == {"jobs", "calls", "claims", "quotes"}
    assert totals.requests
    assert totals.spent == Decimal("0.0004") * (totals.requested["jobs"] + totals.requested["calls"])


def test_a_stray_charge_is_reported():
    with runstate.testing.server() as server:
        server.client().budget("llm", lambda: None, reserve="0.000000001", limit=1_000_000)()
        (problem,) = send_traffic({}, 0.1).problems
    assert problem.startswith("money spent: expected")


def test_a_charge_to_the_wrong_customer_is_reported():
    with runstate.testing.server() as server:
        stray = server.client().child(tags={"customer": "hooli"})
        stray.budget("llm", lambda: None, reserve="0.0004", limit=1_000_000)()
        assert send_traffic({}, 0.1).problems[0].startswith("money by customer: expected")


def test_an_expired_result_that_is_still_stored_is_reported(monkeypatch):
    monkeypatch.setattr("chaos.soak_traffic.DELETED_SECONDS", -1)
    with runstate.testing.server():
        assert send_traffic({}, 1).problems[0].startswith("state of the expired quote:")


def test_a_fallback_to_single_requests_is_reported():
    used = dict.fromkeys(REQUIRED_OPERATIONS, 1)
    assert list(check_operations(used)) == []
    assert list(check_operations(used | {"calls.end": 0})) == ["no calls.end request succeeded"]
    assert len(list(check_operations(used | {"tasks.get": 50}))) == 1
    assert list(check_operations(used | {"tasks.get": 50}, single_jobs=50)) == []
