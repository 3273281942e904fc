"""New features become available only after the operator raises the feature level."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema import log_entry
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.log_entry import FormatError, decode_entry, encode_entry
from runstate_statemachine.schema.types import Request
from tests.statemachine.support.driver import Driver

ALL = {"n1": 2, "n2": 2, "n3": 2}


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """A cluster of builds that know only level 1."""
    monkeypatch.setattr(log_entry, "FEATURE_LEVEL", 1)
    return Driver()


@pytest.fixture
def newer(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """A cluster at level 1 whose builds support level 2, which adds an operation and a field."""
    monkeypatch.setitem(
        OPERATIONS, "runs.rejoin", replace(OPERATIONS["runs.join"], name="runs.rejoin", since=2, errors=(NOT_FOUND,))
    )
    acquire = replace(OPERATIONS["claims.acquire"], later_fields={"lease_seconds": 2})
    monkeypatch.setitem(OPERATIONS, "claims.acquire", acquire)
    return Driver(feature_level=1)


def raised(driver: Driver, level: int, spoken: dict[str, int] = ALL) -> tuple[int, str]:
    answer = driver.do("cluster.raise-feature-level", feature_level=level, spoken=spoken)
    return answer.status, answer.code or answer["featureLevel"]


def test_raising_to_the_current_level_changes_nothing(driver: Driver) -> None:
    before = driver.first.store.dump()
    assert raised(driver, 1, {}) == (200, 1)
    assert driver.first.store.dump() == before


@pytest.mark.parametrize(
    ("spoken", "said"),
    [
        ({"n1": 2, "n2": 2}, "release of n3: not connected"),
        ({"n1": 1, "n2": 2, "n3": 1}, "not all nodes support feature level 2: n1 up to 1, n3 up to 1"),
    ],
)
def test_raise_is_rejected_unless_every_member_supports_the_level(
    driver: Driver, spoken: dict[str, int], said: str
) -> None:
    refused = driver.do("cluster.raise-feature-level", feature_level=2, spoken=spoken)
    assert refused.code == "CONFLICT"
    assert said in refused.message
    assert driver.first.feature_level == 1


def test_raise_is_rejected_unless_learners_support_the_level(driver: Driver) -> None:
    driver.do("cluster.admit-node", node_id="n2", incarnation=7)
    assert raised(driver, 2, {"n1": 2, "n3": 2}) == (409, "CONFLICT")


def test_build_stops_at_a_raise_to_an_unknown_level(driver: Driver) -> None:
    with pytest.raises(FormatError, match=r"raised to feature level 2, .* start a newer build"):
        raised(driver, 2)


def test_a_build_stops_at_the_genesis_entry_of_a_later_level() -> None:
    with pytest.raises(FormatError, match=r"started at feature level \d+, .* start a newer build"):
        Driver(feature_level=log_entry.FEATURE_LEVEL + 1)


def test_level_cannot_be_lowered(newer: Driver) -> None:
    assert raised(newer, 2) == (200, 2)
    assert newer.first.feature_level == 2
    assert raised(newer, 1) == (409, "CONFLICT")


def test_gated_operation_is_available_from_its_level(newer: Driver) -> None:
    assert newer.do("runs.rejoin", name="a").code == "NOT_FOUND"
    raised(newer, 2)
    assert newer.do("runs.rejoin", name="a").status == 201


def test_gated_field_is_accepted_from_its_level(newer: Driver) -> None:
    run = newer.do("runs.join", name="a")["id"]
    acquire: dict[str, Any] = {"key": "k", "scope_id": run, "holder": "a", "holder_session": "s"}
    refused = newer.do("claims.acquire", **acquire, lease_seconds=60)
    assert refused.code == "VALIDATION_FAILED"
    assert refused.message.startswith("leaseSeconds requires a higher feature level")
    raised(newer, 2)
    assert newer.do("claims.acquire", **acquire, lease_seconds=60).status == 201


class OlderAcquire(Request, frozen=True):
    """The acquire request of an older build that has no lease field."""

    key: str
    scope_id: str
    holder: str
    holder_session: str


def test_builds_agree_on_operations_and_fields_unknown_to_the_older_one(
    newer: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The chain digest covers the error code but not the message. Only the newer build can state the remedy."""
    run = newer.do("runs.join", name="a")["id"]
    acquire = {"key": "k", "scope_id": run, "holder": "a", "holder_session": "s", "lease_seconds": 60}
    operations = [newer.operation("runs.rejoin", name="b"), newer.operation("claims.acquire", **acquire)]
    log = [data for _, data in newer.log]
    log.append(encode_entry(1, 1, bytes(16), operations, [("n1", 1, 1), ("n1", 1, 2)]))

    later = applied(log)
    monkeypatch.delitem(OPERATIONS, "runs.rejoin")
    monkeypatch.setitem(OPERATIONS, "claims.acquire", replace(OPERATIONS["claims.acquire"], request=OlderAcquire))
    earlier = applied(log)
    assert (earlier.chain, earlier.store.dump()) == (later.chain, later.store.dump())


def applied(log: list[bytes]) -> Machine:
    machine = Machine()
    for index, data in enumerate(log, start=1):
        outcomes = machine.apply(index, decode_entry(data)).outcomes
    assert [outcome.code for outcome in outcomes] == ["NOT_FOUND", "VALIDATION_FAILED"]
    return machine
