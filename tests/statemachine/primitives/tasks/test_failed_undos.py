"""A failed undo keeps its run from a purge, until it is retried or given up."""

import pytest

from runstate_statemachine.primitives.tasks import hooks
from runstate_statemachine.runs.state import RUNS
from tests.statemachine.primitives.tasks.test_hooks import Bookings
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS


@pytest.fixture
def trips():
    """The request has ended, and the hook's job has failed."""
    trips = Bookings(Driver(reload_every=5), "UNDO")
    trips.request = trips.do("scopes.create", parent_id=trips.run)["id"]
    trips.fail(trips.reserve(scope_id=trips.request))
    trips.hook_job = trips.take_hook()
    trips.fail(trips.hook_job)
    trips.stop(trips.request)
    return trips


def test_purge_skips_only_the_runs_of_a_failed_undo_whose_retry_still_has_the_input(trips):
    other = trips.do("scopes.create", parent_id=trips.run)["id"]
    trips.stop(other)
    trips.stop()
    assert trips.purge(other)["purged"] == 1
    for run in (trips.request, trips.run):
        purge = trips.purge(run)
        assert (purge["purged"], purge["skipped"], purge["failedUndoQueue"]) == (0, 1, "agents.on_failure")
    trips.do("tasks.retry", task_id=trips.hook_job)
    job = trips.take_hook()
    assert trips.failure(job)["input"] == {"trip": "trip"}
    trips.complete(job)
    assert trips.purge(trips.run)["purged"] == 1


def test_full_space_keeps_a_failed_undo(trips):
    trips.driver.do("spaces.change", space_id=trips.driver.space, settings={"maxRecords": 1})
    trips.settle(DAY_MS)
    assert trips.request in trips.driver.first.store.rows(RUNS)


@pytest.mark.parametrize("how", ["cancel", "stop"])
def test_undo_that_was_given_up_keeps_nothing(trips, how):
    if how == "cancel":
        assert trips.do("tasks.cancel", task_id=trips.hook_job)["state"] == "FAILED"
    else:
        trips.stop(trips.do("runs.join", name=hooks.RUN_NAME)["id"])
    assert trips.purge(trips.request)["purged"] == 1


def test_erasure_gives_a_failed_undo_up_and_says_so(trips):
    started = trips.do("purges.create", scope_id=trips.request, erase=True)
    for _ in range(3):
        trips.settle()
    purge = trips.driver.ask("purges.get", purge_id=started["id"])
    assert (purge["purged"], purge["skipped"], purge["failedUndoQueue"]) == (1, 0, "agents.on_failure")
    assert trips.rows(hooks.HOOKS) == 0
