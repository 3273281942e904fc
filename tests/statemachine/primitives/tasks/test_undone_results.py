"""An undo forgets the `once` results and the named groups that its job has produced, and no others."""

import pytest

from runstate_statemachine.primitives.groups import undoing
from tests.statemachine.primitives.tasks.test_hooks import Bookings
from tests.statemachine.support.driver import Driver


class Seats(Bookings):
    def acquire(self, key, task=None):
        owner = {} if task is None else {"owner_key": self.read(task)["taskKey"], "owner_id": task}
        holder = {"holder": "ann", "holder_session": "s", "lease_seconds": 600}
        return self.do("once.acquire", scope_id=self.run, key=key, **holder, **owner)

    def produce(self, key, task=None):
        self.do("once.complete", scope_id=self.run, key=key, token=self.acquire(key, task)["token"], result="14A")

    def states(self, *keys):
        return [self.driver.ask("once.get", scope_id=self.run, key=key)["state"] for key in keys]

    def undo(self, task):
        self.fail(task)
        self.complete(self.take_hook())
        self.settle()


@pytest.fixture
def seats():
    return Seats(Driver(reload_every=5), "UNDO")


def test_undo_forgets_the_results_that_its_job_has_produced_but_not_those_that_it_has_read(seats):
    acme, globex = seats.reserve("acme"), seats.reserve("globex")
    seats.produce("own", acme)
    seats.produce("of another job", globex)
    seats.produce("of a script")
    seats.do("once.release", scope_id=seats.run, key="taken over", token=seats.acquire("taken over", acme)["token"])
    seats.produce("taken over")
    assert seats.acquire("of another job", acme)["state"] == "DONE"
    seats.fail(acme)
    hook = seats.take_hook()
    assert seats.states("own") == ["DONE"]  # the hook may need it
    seats.complete(hook)
    seats.settle()
    assert seats.states("own", "of another job", "of a script", "taken over") == ["OPEN", "DONE", "DONE", "DONE"]


def test_undo_reaches_a_job_without_a_history_and_a_call_that_still_runs(seats):
    task = seats.start("trip", input=1)
    held = seats.acquire("seat", task)
    seats.undo(task)
    late = seats.driver.do("once.complete", scope_id=seats.run, key="seat", token=held["token"], result="14A")
    assert late.code == "STALE_CLAIM"
    assert seats.acquire("seat")["workId"] != held["workId"]


@pytest.mark.parametrize("hook", ["notifies", "never starts"])
def test_results_stay_if_no_hook_has_undone_anything(hook):
    seats = Seats(Driver(), "NOTIFY" if hook == "notifies" else "UNDO")
    task = seats.reserve()
    seats.produce("seat", task)
    if hook == "notifies":
        seats.undo(task)
    else:
        seats.fail(task)
        seats.settle()
        seats.stop(seats.do("runs.join", name="runstate.hooks")["id"])
    assert seats.states("seat") == ["DONE"]


def test_retry_is_refused_until_the_last_result_is_forgotten(seats, monkeypatch):
    monkeypatch.setattr(undoing, "STEP_RECORDS", 1)
    task = seats.reserve()
    for key in "abc":
        seats.produce(key, task)
    seats.fail(task)
    seats.complete(seats.take_hook())
    assert seats.refusal(task) == "undoing"
    seats.settle()
    seats.retry(task)
    assert (seats.states(*"abc"), seats.rows(undoing.UNDONE)) == (["OPEN"] * 3, 0)


def test_undo_cancels_the_members_of_a_named_group_and_frees_its_name(seats):
    acme, globex = seats.reserve("acme"), seats.reserve("globex")
    named = {"name": "seats", "owner_only": True}
    undone, (member,) = seats.gather(acme, ["14A"], **named)
    kept = seats.create_group(globex, 1, **named)
    seats.pause(member)
    seats.fail(acme)
    assert seats.state(member) == "CANCELLED"
    for _ in ("lead", "member"):
        seats.complete(seats.take_hook(1_000))
    seats.settle()
    assert seats.create_group(acme, 1, **named) not in (undone, kept)
    assert seats.create_group(globex, 1, **named) == kept
