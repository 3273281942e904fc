"""The checkers of the gather and stacks workloads accept valid histories and detect each kind of violation."""

from typing import Any

import pytest

from chaos.history import Observation
from chaos.workloads import gather, stacks
from tests.chaos.test_workloads import SECOND, evidence, fact

A, B = {"page": "a", "did": "1"}, {"page": "b", "did": "2"}


@pytest.mark.parametrize(
    ("results", "valid"),
    [
        pytest.param([A, B], True, id="in order"),
        pytest.param([B, A], False, id="swapped"),
        pytest.param([A, A], False, id="repeated"),
        pytest.param([A], False, id="missing"),
        pytest.param([A, None], False, id="empty"),
        pytest.param([A, {"page": "b", "did": "1"}], False, id="invented"),
    ],
)
def test_gather_accepts_only_each_result_in_its_position(results: list[Any], valid: bool) -> None:
    did = [fact(1, "gather.did", **result) for result in (A, B)]
    found = list(gather.check(evidence(*did, fact(2, "gather.results", pages=["a", "b"], results=results))))
    assert (not found) == valid


COST, RESERVE = "0.000417", str(stacks.RESERVE)
SURVIVED = fact(20, "round.began")
ACQUIRED = {"type": "once.acquired", "aggregate": {"id": "summary:k"}}


def took(did: str, at: float = 1) -> Observation:
    return fact(at, "stacks.took", key="k", hold=did, units=1, asked_ns=int(at * SECOND))


def result(did: str) -> Observation:
    return fact(3, "stacks.result", key="k", did=did)


RUNNING = [fact(0, "stacks.asked", key="k"), took("1")]
CALL = [*RUNNING, fact(2, "stacks.gave", hold="1"), fact(2, "stacks.returned", hold="1", cost=COST), result("1")]


def violations(facts: list[Observation], spent: str = COST, reserved: str = "0", slots: int = 0, **more: Any) -> str:
    budgets, pools = {"summary-w1": {"spent": spent, "reserved": reserved}}, {stacks.POOL: {"unitsInUse": slots}}
    return "\n".join(stacks.check(evidence(*facts, budgets=budgets, pools=pools, healed_ns=10 * SECOND, **more)))


@pytest.mark.parametrize(
    ("facts", "allowed"),
    [
        pytest.param([*CALL, SURVIVED], {COST}, id="returned"),
        pytest.param([*RUNNING, SURVIVED], {RESERVE}, id="interrupted"),
        pytest.param(CALL, {"0", COST}, id="killed"),
    ],
)
def test_stacks_accept_only_the_spending_that_the_calls_explain(facts: list[Observation], allowed: set[str]) -> None:
    assert {spent for spent in ("0", COST, "0.000834", RESERVE) if not violations(facts, spent)} == allowed


def test_a_second_or_invented_result_is_detected() -> None:
    assert "two results" in violations([*CALL, took("2"), result("2")])
    assert "none of its executions" in violations([*RUNNING, result("9")])


def test_exceeded_limits_are_detected() -> None:
    assert "capacity" in violations([took(str(number)) for number in range(stacks.SLOTS + 1)])
    assert "quota" in violations([took(str(number)) for number in range(stacks.CALLS + 1)])


def test_anything_left_held_is_detected_unless_a_killed_worker_explains_it() -> None:
    assert "0.01 reserved" in violations([*CALL, SURVIVED], reserved=RESERVE)
    assert "slots are still held" in violations([*CALL, SURVIVED], slots=1)
    assert "summary:k is still held" in violations([*CALL, SURVIVED], events=[ACQUIRED])
    assert not violations([*CALL, SURVIVED], events=[ACQUIRED, {**ACQUIRED, "type": "once.completed"}])
    assert not violations(RUNNING, "0", reserved=RESERVE, events=[ACQUIRED])
