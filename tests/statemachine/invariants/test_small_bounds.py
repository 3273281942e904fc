"""What must hold whatever is asked of the machine, when every bounded step does one or two things at once.

What is left for the next entry is where random runs find nothing otherwise: they never have a hundred waiters.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from statemachine import (
    allowances,
    barriers,
    events,
    groups,
    lines,
    machine,
    permits,
    pools,
    reservations,
    scopes,
    selection,
    space_deletion,
    subscriptions,
    tasks,
    work_limits,
)
from tests.statemachine.test_properties import happen

STEPS = [
    (allowances, "SERVED_AT_ONCE", 2),
    (barriers, "STEP_RECORDS", 2),
    (events, "TRIM", 2),
    (groups, "STEP_RECORDS", 2),
    (lines, "PASSED_MAX", 1),
    (machine, "SWEPT_MAX", 16),
    (permits, "LAPSED_MAX", 1),
    (pools, "CHANGES_MAX", 3),
    (pools, "UNDONE_MAX", 1),
    (reservations, "ENDED_MAX", 4),
    (reservations, "OVERDUE_MAX", 1),
    (reservations, "STEP_RECORDS", 2),
    (scopes, "STEP_RECORDS", 2),
    (selection, "PASSED_MAX", 1),
    (space_deletion, "STEP_RECORDS", 2),
    (subscriptions, "STEP_RECORDS", 2),
    (tasks, "LOOKED_AT_MAX", 3),
    (tasks, "SWEPT_MAX", 1),
    (work_limits, "ENDED_MAX", 1),
]


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, most in STEPS:
        assert getattr(module, name) > most, (module, name)
        monkeypatch.setattr(module, name, most)


@pytest.mark.usefixtures("small_steps")
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(0, 2**32 - 1))
def test_whatever_happens_in_small_steps(seed: int) -> None:
    happen(seed, steps=40)
