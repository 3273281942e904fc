"""A bulk retry leaves out the tasks whose failure a lead has received."""

import pytest

from tests.statemachine.support.family import Family


@pytest.fixture
def trips(driver):
    return Family(driver)


def retry_all(trips, **fields):
    response = trips.do("tasks.retry-many", **fields).body
    return response["changed"], response.get("leftOut", 0)


def gather(trips, lead, *keys):
    group = trips.create_group(lead, len(keys))
    tasks = [{"taskKey": key, "input": 1, "parentId": lead} for key in keys]
    trips.do("groups.submit-many", group_id=group, tasks=tasks)
    return [trips.admit() for _ in keys]


def test_job_that_its_lead_has_only_sent_is_retried_and_a_received_one_only_by_choice(trips):
    lead = trips.start("trip")
    flight, receipt = (trips.start(key, parent_id=lead) for key in ("flight", "receipt"))
    trips.fail(flight)
    trips.fail(receipt)
    assert trips.do("tasks.receive-failure", task_id=flight).body == {}
    trips.complete(lead)
    assert [task["received"] for task in trips.driver.ask("tasks.list-failed")["tasks"]] == [True, False]
    assert retry_all(trips, skip_sub_agents=True) == (0, 2)
    assert retry_all(trips) == (1, 1)
    assert retry_all(trips, skip_sub_agents=False) == (1, 0)


def test_lead_that_comes_after_a_retry_learns_of_the_successor_whose_failure_is_new(trips):
    flight = trips.start("flight", parent_id=trips.start("trip"))
    trips.fail(flight)
    successor = trips.retry(flight)
    assert trips.do("tasks.receive-failure", task_id=flight)["retriedAs"] == successor
    trips.do("tasks.receive-failure", task_id=successor)  # which has not failed yet
    trips.fail(successor)
    assert retry_all(trips) == (1, 0)


@pytest.mark.parametrize("ended", ["group", "lead"])
def test_member_is_retried_only_while_its_lead_waits_for_the_group(trips, ended):
    lead = trips.start("trip")
    flight, hotel = gather(trips, lead, "flight", "hotel")
    trips.fail(flight)
    assert retry_all(trips) == (1, 0)
    trips.fail(trips.admit())
    trips.complete(hotel if ended == "group" else lead)
    assert retry_all(trips) == (0, 1)
