"""The soak traffic passes on a correct server and reports totals that are not exact."""

from decimal import Decimal

import pytest

import runstate.testing
from chaos.soak import REQUIRED_OPERATIONS, check_operations
from chaos.soak_streams import send_streams
from chaos.soak_traffic import repeat_calls, send_traffic
from runstate.streams.subscriptions import Subscription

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


def test_streams_are_exact_and_leave_no_reader_behind(monkeypatch):
    monkeypatch.setattr("runstate._core.transport.http.IDLE_SECONDS", 0.5)
    with runstate.testing.server():
        totals = send_streams({}, 1)
    assert totals.problems == []
    assert totals.retained_until


def test_a_reader_that_is_never_released_is_reported(monkeypatch):
    leaked = []
    leave = Subscription.__exit__
    monkeypatch.setattr(Subscription, "__exit__", lambda reader, *_: leaked.append(reader) or leave(reader))
    monkeypatch.setattr("chaos.soak_streams.RELEASE_SECONDS", 0)
    with runstate.testing.server():
        (problem,) = send_streams({}, 0.1).problems
    leaked.clear()
    assert problem.startswith("the client still holds")
    assert "Subscription" in problem


def test_a_fallback_to_single_requests_is_reported():
    used = dict.fromkeys(REQUIRED_OPERATIONS, 1)
    assert list(check_operations(used)) == []
    assert list(check_operations(used | {"calls.end": 0})) == ["no calls.end request succeeded"]
    assert len(list(check_operations(used | {"tasks.get": 50}))) == 1
    assert list(check_operations(used | {"tasks.get": 50}, single_jobs=50)) == []
