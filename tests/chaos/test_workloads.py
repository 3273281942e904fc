"""The workload checkers accept valid histories and detect each kind of violation."""

from typing import Any

import pytest

from chaos.history import History, Observation
from chaos.workloads import budget, cancel, claims, node_worker, once, pool, queue, quota, watch
from chaos.workloads.evidence import Evidence
from chaos.workloads.registry import ROUNDS, check_expected_errors, check_liveness

SECOND = 10**9


def fact(at: float, kind: str, /, **told: Any) -> Observation:
    """Return an observation made at `at` seconds."""
    return Observation(int(at * SECOND), "w1", kind, told)


def evidence(*facts: Observation, **more: Any) -> Evidence:
    return Evidence(History(facts), **more)


# ---------------------------------------------------------------------- claims


def owned(at: float, owner: str, generation: int) -> Observation:
    return fact(at, "claims.owned", key="k", owner=owner, generation=generation)


def wrote(at: float, owner: str, generation: int, accepted: bool = True) -> Observation:
    return fact(at, "guard.write", key="k", owner=owner, generation=generation, accepted=accepted)


def refused(at: float, owner: str, believes: bool) -> Observation:
    return fact(at, "claims.refused", key="k", owner=owner, generation=1, believes=believes)


TAKEN_OVER = [owned(1, "a", 1), wrote(2, "a", 1), owned(5, "b", 2), wrote(6, "b", 2), wrote(7, "a", 1, accepted=False)]


def test_accepts_a_fenced_former_owner() -> None:
    assert not list(claims.check(evidence(*TAKEN_OVER, refused(7, "a", believes=False))))


@pytest.mark.parametrize(
    "facts",
    [
        pytest.param([owned(1, "a", 1), owned(2, "b", 1)], id="a generation given to two"),
        pytest.param([wrote(1, "a", 1), wrote(2, "b", 1)], id="two writers under one generation"),
        pytest.param([wrote(1, "a", 1), wrote(2, "b", 1), wrote(3, "a", 1)], id="two writers in turns"),
        pytest.param([wrote(1, "b", 2), wrote(2, "a", 1)], id="a generation that falls"),
        pytest.param([*TAKEN_OVER, refused(7, "a", believes=True)], id="taken from a living owner"),
    ],
)
def test_detects_two_owners_of_a_claim(facts: list[Observation]) -> None:
    assert list(claims.check(evidence(*facts)))


# ---------------------------------------------------------------------- one result


def did(at: float, kind: str, who: str, attempt: int = 1) -> Observation:
    return fact(at, f"{kind}.did", number=7, did=who, attempt=attempt)


def result(at: float, kind: str, who: str) -> Observation:
    return fact(at, f"{kind}.result", number=7, did=who, asked_ns=int((at - 0.5) * SECOND))


@pytest.mark.parametrize(("kind", "check"), [("once", once.check), ("queue", queue.check)])
def test_allows_reexecution_but_only_one_result(kind: str, check: Any) -> None:
    again = [did(1, kind, "dies"), did(2, kind, "b", 2), result(3, kind, "b"), result(9, kind, "b")]
    assert not list(check(evidence(*again)))
    assert list(check(evidence(*again, result(10, kind, "dies")))), "two results"
    assert list(check(evidence(did(1, kind, "a"), result(2, kind, "x")))), "a result without an execution"


def test_detects_an_attempt_delivered_twice() -> None:
    assert list(queue.check(evidence(did(1, "queue", "a"), did(2, "queue", "b"))))


def test_detects_delivery_after_an_acknowledged_cancellation() -> None:
    told = fact(2, "cancel.told", task="t")
    assert not list(cancel.check(evidence(told, fact(3, "cancel.given", task="t", asked_ns=int(1.9 * SECOND)))))
    assert not list(cancel.check(evidence(told, fact(3, "cancel.given", task="other", asked_ns=3 * SECOND))))
    assert list(cancel.check(evidence(told, fact(3, "cancel.given", task="t", asked_ns=int(2.1 * SECOND)))))


# ---------------------------------------------------------------------- limits


def took(at: float, hold: str, units: int) -> Observation:
    return fact(at, "pool.took", hold=hold, units=units, asked_ns=int((at - 0.5) * SECOND))


def gave(at: float, hold: str) -> Observation:
    return fact(at, "pool.gave", hold=hold)


def test_detects_an_exceeded_pool_capacity() -> None:
    full = [took(1, "a", 2), took(1, "b", 1)]
    assert not list(pool.check(evidence(*full, gave(2, "a"), took(2.1, "c", 2))))
    assert list(pool.check(evidence(*full, took(1.5, "c", 1), gave(2, "a"))))


def test_the_slots_of_a_dead_worker_stay_taken_until_its_lease_ends() -> None:
    dies = took(1, "a", 3)
    assert list(pool.check(evidence(dies, took(4, "b", 1))))
    assert not list(pool.check(evidence(dies, took(4.6, "b", 1))))


def units(number: int, asked: float, at: float) -> list[Observation]:
    return [fact(at, "quota.took", asked_ns=int(asked * SECOND)) for _ in range(number)]


def test_detects_an_exceeded_quota() -> None:
    window = units(quota.UNITS, 1, 1.1)
    assert not list(quota.check(evidence(*window, *units(quota.UNITS, 1.2, 5.2))))
    assert list(quota.check(evidence(*window, *units(1, 1.2, 2))))


def spends(use: str, at: float, minor: int | None, known: bool = True) -> list[Observation]:
    """Return the observations of one charge of `minor` cents. None means that the worker died before settling."""
    about = {"budget": "b", "use": use}
    facts = [fact(at, "budget.reserved", minor=40, limit=budget.LIMIT_MINOR, **about)]
    if minor is not None:
        facts.append(fact(at + 0.1, "budget.charging", minor=minor, **about))
        facts += [fact(at + 0.2, "budget.charged", minor=minor, **about)] if known else []
    return facts


@pytest.mark.parametrize(
    ("spent", "facts", "held"),
    [
        pytest.param(50, [*spends("a", 1, 30), *spends("b", 2, 20)], True, id="to the cent"),
        pytest.param(51, [*spends("a", 1, 30), *spends("b", 2, 20)], False, id="money made"),
        pytest.param(20, [*spends("a", 1, 30), *spends("b", 2, 20)], False, id="money lost"),
        pytest.param(80, [*spends("a", 1, 30), *spends("b", 2, 20)], False, id="charged twice"),
        pytest.param(30, [*spends("a", 1, 30), *spends("b", 2, 20, known=False)], True, id="died, not charged"),
        pytest.param(50, [*spends("a", 1, 30), *spends("b", 2, 20, known=False)], True, id="died, charged"),
        pytest.param(40, [*spends("a", 1, 30), *spends("b", 2, 20, known=False)], False, id="died, charged in part"),
    ],
)
def test_budget_spending_must_match_the_charges(spent: int, facts: list[Observation], held: bool) -> None:
    found = list(budget.check(evidence(*facts, budgets={"b": {"spentMinor": str(spent)}})))
    assert (not found) == held, found


def test_detects_an_exceeded_budget() -> None:
    def found(facts: list[Observation], spent: int) -> list[str]:
        return list(budget.check(evidence(*facts, budgets={"b": {"spentMinor": str(spent)}})))

    reserved = [one for number in range(12) for one in spends(f"dies {number}", number, None)]
    assert not found(reserved, 0)
    assert found([*reserved, *spends("too much", 13, None)], 0)
    assert found([one for number in range(14) for one in spends(f"pays {number}", number, 39)], 14 * 39)


def test_detects_a_lost_budget() -> None:
    assert list(budget.check(evidence(*spends("a", 1, 30))))


# ---------------------------------------------------------------------- watch

EVENTS = [{"eventId": f"evt_{number}", "type": "claim.acquired"} for number in range(1, 6)]
EVENTS.insert(3, {"eventId": "evt_3x", "type": "task.started"})  # outside the watch filter


@pytest.mark.parametrize(
    ("seen", "held"),
    [
        ("2345", True),
        ("245", False),  # lost
        ("23345", False),  # duplicated
        ("2435", False),  # out of order
        ("23", True),  # its worker died
    ],
)
def test_detects_lost_duplicated_or_reordered_events(seen: str, held: bool) -> None:
    facts = [fact(at, "watch.saw", event=f"evt_{number}") for at, number in enumerate(seen)]
    found = list(watch.check(evidence(*facts, events=EVENTS)))
    assert (not found) == held, found


def test_detects_an_invented_event() -> None:
    facts = [fact(at, "watch.saw", event=event) for at, event in enumerate(["evt_2", "evt_2x", "evt_3"])]
    assert list(watch.check(evidence(*facts, events=EVENTS)))


# ---------------------------------------------------------------------- all workloads


def ended(kind: str, began: float, at: float, trouble: str = "") -> Observation:
    return fact(at, "round.ended", kind=kind, lane=0, began_ns=int(began * SECOND), trouble=trouble)


def test_detects_a_workload_stalled_after_the_faults() -> None:
    well, healed_ns = [ended(kind, 11, 12) for kind in ROUNDS], 10 * SECOND
    assert list(check_liveness(evidence(*well, healed_ns=healed_ns))), "no events"
    well.append(fact(11, "watch.saw", event="evt_1"))
    early = [ended("claims", 1, 9, "TimeoutError"), ended("claims", 2, 19)]
    assert not list(check_liveness(evidence(*well, *early, healed_ns=healed_ns)))
    assert list(check_liveness(evidence(*well[1:], healed_ns=healed_ns))), "one workload never recovered"
    assert list(check_liveness(evidence(*well[1:], ended("claims", 11, 12, "TimeoutError"), healed_ns=healed_ns)))
    assert list(check_liveness(evidence(*well, ended("pool", 11, 31), healed_ns=healed_ns))), "a lost wake-up"


def test_a_stall_in_one_language_is_not_hidden_by_the_other() -> None:
    python = [fact(11, "watch.saw", event="evt_1"), *(ended(kind, 11, 12) for kind in ROUNDS)]
    node = [ended(kind, 11, 12) for kind in node_worker.ROUNDS]

    def stalls(*facts: Observation) -> list[str]:
        return list(check_liveness(evidence(*facts, healed_ns=10 * SECOND, with_node=True)))

    assert stalls(*python, *node) == []
    assert stalls(*python, *node[1:]) == ["queue in Node: no round succeeded after the last fault"]
    assert stalls(*(one for one in python if one.told.get("kind") != "queue"), *node) == [
        "queue: no round succeeded after the last fault"
    ]


@pytest.mark.parametrize(
    ("results", "violations"),
    [
        pytest.param([("w1", "node4-1"), ("node4", "w1-1")], 0, id="both directions"),
        pytest.param([("w1", "w1-1"), ("node4", "w1-1")], 1, id="Node ran no job"),
        pytest.param([("w1", "node4-1")], 1, id="Node received no result"),
        pytest.param([("w1", "w1-1"), ("node4", "node4-1")], 2, id="the languages share no job"),
    ],
)
def test_results_must_cross_languages_in_both_directions(results: list[tuple[str, str]], violations: int) -> None:
    facts = [Observation(SECOND, worker, "queue.result", {"number": 1, "did": did}) for worker, did in results]
    assert len(list(node_worker.check(evidence(*facts)))) == violations


def test_detects_an_unexpected_error() -> None:
    assert list(check_expected_errors(evidence(fact(1, "round.surprise", kind="once", error="InternalError()"))))
