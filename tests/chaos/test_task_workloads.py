"""The admission, group and timer checkers accept valid histories and detect each kind of violation."""

import pytest
from msgspec.structs import replace

from chaos.history import Observation
from chaos.workloads import admission, groups, timers
from tests.chaos.test_workloads import SECOND, evidence, fact

ALL = {"grants": 1, "consumptions": 1, "reservations": 1}


def began(at: float, task: str, asked: float | None = None, came_with: dict[str, int] = ALL) -> Observation:
    """Return an admission whose hold is named after the task."""
    asked_ns = int((at if asked is None else asked) * SECOND)
    return fact(at, "admission.took", task=task, hold=task, asked_ns=asked_ns, units=1, came_with=came_with)


def ended(at: float, task: str) -> Observation:
    return fact(at, "admission.gave", task=task, hold=task)


def test_accepts_sequential_admissions() -> None:
    facts = [one for number in range(5) for one in (began(number, f"t{number}"), ended(number + 0.9, f"t{number}"))]
    assert not list(admission.check(evidence(*facts)))


@pytest.mark.parametrize(
    ("said", "facts"),
    [
        pytest.param("needs one", [began(1, "t", came_with={**ALL, "consumptions": 0})], id="begun without a unit"),
        pytest.param("slot", [began(1, name) for name in "abc"], id="more slots than there are"),
        pytest.param(
            "quota",
            [one for number in range(21) for one in (began(1, f"t{number}"), ended(1, f"t{number}"))],
            id="more units than a window has",
        ),
        pytest.param(
            "work limit",
            # Each task has two attempts. Between them it holds no slot, but it is still outstanding.
            [one for number in range(4) for one in (began(number, f"t{number}"), ended(number, f"t{number}"))]
            + [
                one for number in range(4) for one in (began(number + 9, f"t{number}"), ended(number + 9, f"t{number}"))
            ],
            id="more begun than may be",
        ),
    ],
)
def test_detects_admission_beyond_a_limit(said: str, facts: list[Observation]) -> None:
    found = list(admission.check(evidence(*facts)))
    assert any(said in one for one in found), found


# ---------------------------------------------------------------------- groups


MEMBERS = [fact(0, "groups.member", group="g", task=task) for task in "abc"]
ENOUGH = [fact(1, "groups.accepting", task="a"), fact(2, "groups.accepting", task="b")]


def decided(at: float, outcome: str = "SUCCEEDED") -> Observation:
    return fact(at, "groups.decided", group="g", outcome=outcome)


def given(at: float, asked: float) -> Observation:
    return fact(at, "groups.given", task="c", asked_ns=int(asked * SECOND))


def test_accepts_a_group_decided_at_its_threshold() -> None:
    assert not list(groups.check(evidence(*MEMBERS, *ENOUGH, decided(3), decided(4), given(3.1, asked=2.9))))


@pytest.mark.parametrize(
    "facts",
    [
        pytest.param([*ENOUGH, decided(3), decided(4, "FAILED")], id="decided twice"),
        pytest.param([ENOUGH[0], decided(3)], id="too few"),
        pytest.param([*ENOUGH, decided(1.5)], id="too early"),
        pytest.param([ENOUGH[0], fact(2, "groups.accepting", task="a"), decided(3)], id="one counted twice"),
        pytest.param([*ENOUGH, decided(3, "FAILED")], id="failed with enough"),
        pytest.param([*ENOUGH, decided(3), given(5, asked=4)], id="handed out after the end"),
    ],
)
def test_detects_a_wrong_group_decision(facts: list[Observation]) -> None:
    assert list(groups.check(evidence(*MEMBERS, *facts)))


# ---------------------------------------------------------------------- timers


def fired(at: float, timer: str = "t", told: str = "noon") -> Observation:
    return fact(at, "timers.fired", name="wake", timer=timer, told=told)


ASKED = fact(1, "timers.asked", name="wake")


@pytest.mark.parametrize(
    ("facts", "held"),
    [
        pytest.param([fired(5), fired(5.1), fired(9)], True, id="once, for all"),
        pytest.param([fired(3.9)], False, id="too early"),
        pytest.param([fired(5), fired(6, told="one")], False, id="at two times"),
        pytest.param([fired(5), fired(5, timer="u")], False, id="two timers of one name"),
    ],
)
def test_detects_early_or_inconsistent_timer_firings(facts: list[Observation], held: bool) -> None:
    found = list(timers.check(evidence(ASKED, *facts)))
    assert (not found) == held, found


def test_accepts_an_early_firing_after_a_forward_clock_step() -> None:
    early = fired(3)
    stepped = replace(early, wall_ahead_ns=2 * SECOND)
    assert list(timers.check(evidence(ASKED, early)))
    assert not list(timers.check(evidence(ASKED, stepped)))


def test_detects_a_duplicate_timer_event() -> None:
    event = {"type": "timer.fired", "aggregate": {"id": "t"}}
    assert not list(timers.check(evidence(events=[event])))
    assert list(timers.check(evidence(events=[event, event])))
