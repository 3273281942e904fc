"""The checker notices a wrong run. Otherwise the generated programs would pass whatever the SDKs did."""

import pytest

from tests.generator.checker import Trace, check_finished, check_sleeping
from tests.generator.programs import STYLES, mix
from tests.generator.provider import Call

ASK = f"ask.{mix('refund', '1')}"
PAY = f"pay.{mix(ASK, 'answer')}"
RESULT = mix(PAY)


def trace_of(runs):
    """Return the trace of a job that asks and then pays. A run has a tag, a key and a worker. Worker 1 was killed."""
    nodes = [{"kind": "ask", "id": "ask", "children": []}, {"kind": "effect", "id": "pay", "children": []}]
    program = {"kind": "sequence", "id": "all", "children": nodes}
    calls = [Call("refund", "effect", *run) for run in runs]
    return Trace("refund", STYLES["step-branches"], program, calls, lost_by={1})


@pytest.mark.parametrize(
    ("runs", "problems"),
    [
        ([(ASK, "a", 1), (PAY, "b", 1), (PAY, "b", 2)], []),
        ([(ASK, "a", 1)], [f"{PAY} never ran"]),
        ([(ASK, "a", 1), (PAY, "b", 1), ("pay.0", "c", 2)], ["pay.0 ran, but is not an effect of the program"]),
        ([(ASK, "a", 1), (PAY, "b", 1), (PAY, "b", 1)], [f"{PAY} ran again, although worker 1 could record it"]),
        ([(ASK, "a", 1), (PAY, "b", 2), (PAY, "b", 3)], [f"{PAY} ran again, although worker 2 could record it"]),
        ([(ASK, "a", 1), (PAY, "b", 1), (ASK, "a", 2)], [f"{ASK} ran again after its result was used"]),
        ([(ASK, "a", 1), (PAY, "b", 1), (PAY, "c", 2)], [f"{PAY} ran again with another key"]),
        ([(ASK, "a", 1), (PAY, "a", 1)], [f"{PAY} has the key of {ASK}"]),
    ],
)
def test_effects_may_differ_only_by_repeating_lost_work(runs, problems):
    assert list(check_finished(trace_of(runs), RESULT)) == problems


def test_a_wrong_result_is_reported():
    trace = trace_of([(ASK, "a", 1), (PAY, "b", 1)])
    assert list(check_finished(trace, "other")) == [f"the result is 'other', not {RESULT!r}"]


def test_a_job_may_sleep_only_until_it_is_answered():
    trace = trace_of([(ASK, "a", 1)])
    assert list(check_sleeping(trace)) == []
    trace.answered.add(ASK)
    assert list(check_sleeping(trace)) == [f"the job sleeps although {PAY} could run"]
