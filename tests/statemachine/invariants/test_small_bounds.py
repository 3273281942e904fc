"""The invariants hold when every bounded step is limited to one or two items.

Random runs are too small to reach the real limits, so they would otherwise never continue work in a later entry.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from runstate_statemachine import machine
from runstate_statemachine.core import cleanup_hooks, context, events
from runstate_statemachine.leasing import keyed, wait_queue
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.budgets import keys, reservations
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import backlog
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.tasks import subscriptions
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import purging, space_deletion
from runstate_statemachine.runs import state as runs
from tests.statemachine.invariants.test_properties import happen

STEPS = [
    (quotas, "SERVE_BATCH_MAX", 2),
    (barriers, "STEP_RECORDS", 2),
    (cleanup_hooks, "BYTES_PER_RECORD", 8),
    (events, "TRIM", 2),
    (groups, "STEP_RECORDS", 2),
    (histories, "STEP_RECORDS", 2),
    (holds, "CHANGES_MAX", 2),
    (keys, "STEP_RECORDS", 2),
    (keyed, "CHANGES_MAX", 1),
    (wait_queue, "PASSED_MAX", 1),
    (machine, "CHANGED_BYTES_MAX", 64),
    (machine, "BUSY_WORK", 1),
    (context, "BUSY_SEARCH_MAX", 1),
    (context, "BUSY_STEP_MAX", 1),
    (machine, "SWEPT_MAX", 16),
    (pools, "EXPIRED_SCAN_MAX", 1),
    (pools, "CHANGES_MAX", 3),
    (pools, "CANCEL_BATCH_MAX", 1),
    (reservations, "ENDED_MAX", 4),
    (reservations, "OVERDUE_MAX", 1),
    (reservations, "STEP_RECORDS", 2),
    (runs, "STEP_RECORDS", 2),
    (purging, "STEP_RECORDS", 2),
    (dispatch, "SKIPPED_MAX", 1),
    (space_deletion, "STEP_RECORDS", 2),
    (subscriptions, "STEP_RECORDS", 2),
    (backlog, "SCAN_MAX", 3),
    (backlog, "SWEPT_MAX", 1),
    (work_limits, "ENDED_MAX", 1),
]


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, most in STEPS:
        assert getattr(module, name) > most, (module, name)
        monkeypatch.setattr(module, name, most)


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps")
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(0, 2**32 - 1))
def test_invariants_hold_with_small_step_limits(seed: int) -> None:
    happen(seed, steps=40)
