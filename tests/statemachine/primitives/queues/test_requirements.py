"""Task requirements: resolving resource names, and rejecting requirements that cannot be met."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.schema.types import MINOR_MAX
from tests.statemachine.support.driver import Driver


class Space:
    """A driver with a run, a queue, and two resources of each kind that a task can require."""

    def __init__(self) -> None:
        self.driver = driver = Driver()
        self.run = str(driver.do("scopes.create")["id"])
        self.box = str(driver.do("mailboxes.create", name="jobs")["id"])
        self.ids: dict[str, str] = {}
        for name in ("b", "a"):
            self.ids[f"pool {name}"] = str(driver.do("permits.create", name=name, units=4)["id"])
            quota = driver.do("allowances.create", name=name, units_limit=3, window_seconds=60)
            self.ids[f"quota {name}"] = str(quota["id"])
            money = {"name": name, "currency": "USD", "scale": 2, "limit_minor": "100"}
            self.ids[f"budget {name}"] = str(driver.do("budgets.create", **money)["id"])

    def submit(self, requirements: Any, key: str = "k") -> Any:
        given = {"scope_id": self.run, "mailbox_id": self.box, "task_key": key, "requirements": requirements}
        return self.driver.do("tasks.submit", **given)

    def needs(self, requirements: Any, key: str = "k") -> ResourceRequirements | None:
        assert self.submit(requirements, key).status == 201
        records: Any = self.driver.first.store.rows(MESSAGES).all()
        (found,) = [message for message in records if message.key == key]
        assert isinstance(found, Message)
        return found.needs


@pytest.fixture
def space() -> Space:
    return Space()


def test_order_of_requirements_is_irrelevant(space: Space) -> None:
    one = {
        "pools": [{"name": "a", "units": 2}, {"name": "b"}],
        "quotas": [{"name": "b", "units": 3}, {"name": "a"}],
        "budgets": [{"name": "a", "reserveMinor": "007"}, {"name": "b", "reserveMinor": "0"}],
    }
    other = {kind: list(reversed(named)) for kind, named in reversed(one.items())}
    found = space.needs(one)
    assert found == space.needs(other, "other")
    ids = space.ids
    assert found == ResourceRequirements(
        pools=((ids["pool b"], 1), (ids["pool a"], 2)),
        quotas=((ids["quota b"], 3), (ids["quota a"], 1)),
        budgets=((ids["budget b"], 0), (ids["budget a"], 7)),
    )


def test_empty_requirements_differ_from_the_queue_default(space: Space) -> None:
    assert space.needs({}) == ResourceRequirements()
    assert space.needs(None, "other") is None


@pytest.mark.parametrize(
    ("requirements", "code", "text"),
    [
        (
            {"pools": [{"name": "c"}]},
            "NOT_FOUND",
            "requirements.pools: pool 'c' not found in this space; create it first",
        ),
        (
            {"quotas": [{"name": "c"}]},
            "NOT_FOUND",
            "requirements.quotas: quota 'c' not found in this space; create it first",
        ),
        (
            {"budgets": [{"name": "c", "reserveMinor": "1"}]},
            "NOT_FOUND",
            "requirements.budgets: budget 'c' not found in this space; create it first",
        ),
        (
            {"pools": [{"name": "a", "units": 5}]},
            "VALIDATION_FAILED",
            "requirements.pools: 5 units of 'a' requested, but it has only 4 in total",
        ),
        (
            {"quotas": [{"name": "a", "units": 4}]},
            "VALIDATION_FAILED",
            "requirements.quotas: 4 units of 'a' requested, but it has only 3 per window",
        ),
        (
            {"quotas": [{"name": "a"}, {"name": "a"}]},
            "VALIDATION_FAILED",
            "requirements.quotas: 'a' is listed more than once",
        ),
        (
            {"budgets": [{"name": "a", "reserveMinor": str(MINOR_MAX + 1)}]},
            "VALIDATION_FAILED",
            f"requirements.budgets.reserveMinor: must be at most {MINOR_MAX}",
        ),
        ({"budgets": [{"name": "a"}]}, "VALIDATION_FAILED", "Object missing required field `reserveMinor`"),
        ({"pools": [{"name": str(n)} for n in range(5)]}, "VALIDATION_FAILED", "length <= 4"),
        ({"budgets": [{"name": str(n), "reserveMinor": "1"} for n in range(3)]}, "VALIDATION_FAILED", "length <= 2"),
        ({"pools": [{"name": "a", "units": 0}]}, "VALIDATION_FAILED", ">= 1"),
        ({"pools": [{"name": "a", "units": True}]}, "VALIDATION_FAILED", "Expected `int`, got `bool`"),
        ({"permits": [{"name": "a"}]}, "VALIDATION_FAILED", "unknown field `permits`"),
    ],
)
def test_error_names_the_invalid_or_unsatisfiable_requirement(
    space: Space, requirements: Any, code: str, text: str
) -> None:
    refused = space.submit(requirements)
    assert refused.code == code
    assert text in refused.message
    declared = space.driver.do("mailboxes.declare", name="other", requirements=requirements)
    assert (declared.code, declared.message) == (refused.code, refused.message), "a queue is rejected in the same way"


def test_budget_requirement_may_exceed_the_current_limit(space: Space) -> None:
    wanted = {"budgets": [{"name": "a", "reserveMinor": "101"}]}
    assert space.needs(wanted) == ResourceRequirements(budgets=((space.ids["budget a"], 101),))
