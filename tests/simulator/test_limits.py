"""The simulator excuses a blocked retry only if the history shows the documented limit."""

from types import SimpleNamespace

import pytest

from tests.simulator.limits import without_blocked_clean_ups

ERROR = "the handler did not repeat step 'clean-up' (record 3), which had followed the failure"
SEND = {"kind": "step", "name": "send:tools"}
CLEAN_UP = {"kind": "step", "name": "clean-up"}
END_OF_SEND = {"kind": "result", "ends": 1}
FAILURE = {"kind": "note"}


@pytest.mark.parametrize(
    ("history", "remaining"),
    [
        ([SEND, FAILURE, CLEAN_UP, END_OF_SEND], ["another problem"]),
        ([SEND, END_OF_SEND, CLEAN_UP], [ERROR, "another problem"]),
    ],
)
def test_only_a_clean_up_that_began_before_a_send_had_ended_is_excused(history, remaining):
    trace = SimpleNamespace(tasks={"lead": {"id": "lead", "lastError": ERROR}})
    records = [{"number": number, **record} for number, record in enumerate(history, 1)]

    def call_api(method, path):
        return SimpleNamespace(body={"records": records})

    assert without_blocked_clean_ups([ERROR, "another problem"], trace, call_api) == remaining
