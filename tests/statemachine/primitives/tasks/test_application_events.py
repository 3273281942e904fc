"""The limits of application events. `scripts/events_application.txt` shows their behaviour."""

from runstate_statemachine.core.declarations import EVENT_TYPES
from runstate_statemachine.core.events import declared_type


def test_no_type_of_the_cluster_is_a_valid_application_type():
    assert all(declared_type(type_) == type_ for type_ in EVENT_TYPES)


def test_data_above_4096_bytes_is_rejected(driver):
    run = driver.do("scopes.create")["id"]
    replies = [driver.do("events.emit", scope_id=run, type="progress", payload={"a": "x" * n}) for n in (4088, 4089)]
    assert [reply.code for reply in replies] == ["", "VALIDATION_FAILED"]
