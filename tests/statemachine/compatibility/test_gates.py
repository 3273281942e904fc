"""The command that removes gates runs only at a release, so this checks that it still works."""

import pytest

from tests.statemachine import gates

pytestmark = pytest.mark.slow


def test_a_log_detects_the_removal_of_its_own_gate_but_not_that_of_a_query():
    found = {gate.name: gate for gate in gates.find_gates()}
    assert gates.EXEMPT.keys() <= found.keys()
    own, query = (
        found["primitives/queues/operations/stored_payloads.py: keep, level 2"],
        found["diagnostics/queue_stats.py: last_served_ms, level 5"],
    )
    (log,) = gates.logs_of(1, "gates").values()
    assert list(gates.detected_by(log, [own, query])) == [own]
