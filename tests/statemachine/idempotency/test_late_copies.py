"""A copy of a request cannot take effect after its client was told that the request had none."""

import pytest

from runstate_statemachine.idempotency import late_copies
from runstate_statemachine.idempotency.late_copies import FENCES
from runstate_statemachine.idempotency.state import RETENTION_MS
from runstate_statemachine.schema.log_entry import UNNUMBERED
from tests.statemachine.support.driver import Driver

HOLDER = {"holder": "b", "holder_session": "1"}


class Contended:
    """A request that has no effect until `make_room` is called. `code` is the error of its late copies."""

    def __init__(self, kind, feature_level=None):
        self.driver = driver = Driver(feature_level=feature_level)
        run = {"scope_id": driver.do("scopes.create")["id"]}
        if kind == "claim":
            self.name, self.request, self.code = "claims.acquire", {**run, **HOLDER, "key": "k"}, "CLAIM_HELD"
            token = driver.do(self.name, **self.request, lease_seconds=3600)["token"]
            self.make_room = lambda: driver.do("claims.release", key="k", token=token)
        elif kind == "once":
            self.name, self.request, self.code = "once.acquire", {**run, **HOLDER, "key": "k"}, "UNAVAILABLE"
            token = driver.do(self.name, **self.request)["token"]
            self.make_room = lambda: driver.do("once.release", **run, key="k", token=token)
        elif kind == "task":
            queue = {**run, "mailbox_id": driver.do("mailboxes.create", name="q", backlog_limit=1)["id"]}
            self.name, self.request, self.code = "tasks.submit", {**queue, "task_key": "second"}, "BACKLOG_FULL"
            first = driver.do(self.name, **queue, task_key="first")["taskId"]
            self.make_room = lambda: driver.do("tasks.cancel", task_id=first)
        else:
            budget = driver.do("budgets.create", name="llm", currency="USD", scale=2, limit_minor="100")["id"]
            self.name, self.code = "budgets.reserve", "INSUFFICIENT_BUDGET"
            self.request = {**run, "budget_id": budget, "holder": "a", "amount_minor": "100"}
            held = driver.do(self.name, **self.request)["reservationId"]
            self.make_room = lambda: driver.do("budgets.void", budget_id=budget, reservation_id=held, work_key="w")

    def send(self, attempt=UNNUMBERED, seen_entry=0, key="key", fingerprint=b"1"):
        return self.driver.do(
            self.name, **self.request, idempotency=(key, fingerprint), attempt=attempt, seen_entry=seen_entry
        )

    @property
    def fenced_keys(self):
        return sorted(fence.key for fence in self.driver.first.store.rows(FENCES).all())


@pytest.mark.parametrize("kind", ["claim", "once", "task", "budget"])
def test_an_attempt_fences_lower_numbers_only(kind):
    request = Contended(kind)
    request.send(attempt=3)
    request.make_room()
    late = [request.send(attempt, seen_entry=1_000).code for attempt in (2, 1, UNNUMBERED)]
    assert late == [request.code] * 3
    assert request.send(attempt=3).code == ""


@pytest.mark.parametrize("kind", ["claim", "once", "task"])
def test_an_unnumbered_retry_is_accepted_if_it_arrived_after_a_temporary_rejection(kind):
    request = Contended(kind)
    rejected_at = request.send().index
    assert request.send(seen_entry=rejected_at - 1).index > rejected_at  # a late copy does not move the fence
    request.make_room()
    assert request.send(seen_entry=rejected_at - 1).code == request.code
    assert request.send(seen_entry=rejected_at).code == ""


def test_an_error_that_invites_no_retry_is_final_for_unnumbered_copies():
    request = Contended("budget")
    assert "available" in request.send().body["error"]["details"]
    assert "available" in request.send(seen_entry=1_000).body["error"]["details"]
    request.make_room()
    again = request.send(seen_entry=1_000)
    assert again.code == "INSUFFICIENT_BUDGET"
    assert "use a new key" in again.message
    assert request.send(fingerprint=b"a corrected request").status == 201


def test_a_successful_attempt_fences_the_earlier_ones_of_an_idempotent_operation():
    driver = Driver()
    quota = driver.do("allowances.create", name="search", units_limit=5, window_seconds=60)["id"]

    def change(units, **envelope):
        return driver.do("allowances.change", allowance_id=quota, units_limit=units, **envelope).code

    assert [change(10, idempotency=("k", b"1"), attempt=2), change(3)] == ["", ""]
    assert change(10, idempotency=("k", b"1"), attempt=1) == "UNAVAILABLE"


def test_a_numbered_attempt_passes_an_unnumbered_rejection():
    request = Contended("budget")
    request.send()
    request.make_room()
    assert request.send(attempt=1).status == 201


def test_a_rejected_first_attempt_stores_nothing():
    request = Contended("claim")
    assert request.send(attempt=1).code == "CLAIM_HELD"
    assert request.driver.applied.touched == []


def test_a_caller_without_permission_leaves_no_fence():
    request = Contended("claim")
    request.driver.actor = request.driver.key("reader", "read")
    assert (request.send().code, request.fenced_keys) == ("FORBIDDEN", [])


def test_a_fence_expires_with_the_retention_period():
    request = Contended("claim")
    request.send()
    request.make_room()
    request.driver.advance(RETENTION_MS - 1)
    assert request.send().code == "CLAIM_HELD"
    request.driver.advance(1_000)
    assert (request.send().status, request.fenced_keys) == (201, [])


def test_unnumbered_rejections_evict_only_the_oldest_of_their_own_kind(monkeypatch):
    monkeypatch.setattr(late_copies, "FENCES_MAX", 2)
    request = Contended("claim")
    request.send(attempt=2, key="numbered")
    for key in "cba":
        request.driver.advance(1)
        request.send(key=key)
    assert request.fenced_keys == ["a", "b", "numbered"]


def test_feature_level_2_applies_a_late_copy():
    request = Contended("claim", feature_level=2)
    request.send(attempt=2)
    request.make_room()
    assert request.send(attempt=1).status == 201
