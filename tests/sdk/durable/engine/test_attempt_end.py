"""How an attempt ends, with the cases of the TypeScript SDK."""

import pytest

from runstate import RetryLater
from runstate.durable.state.attempt_end import AttemptEnd, Pause
from runstate.durable.state.restarts import Restart
from tests.sdk.support.fixtures import cases

NOW = 100


def report(end, event, value=None):
    match event:
        case "pause":
            end.note_pause(Pause(resumes_at=value, closes_at=NOW))
        case "withdraw":
            end.withdraw(end.pauses)
        case "job ended":
            end.note_job_ended()
        case "deadline":
            end.note_deadline(object(), value)
        case "awaited":
            end.note_awaited(value)
        case "keep":
            end.keep_group(value)
        case "restart":
            end.note_restart(Restart("it has a message to receive"))
        case "stop":
            end.stop(RuntimeError() if value == "error" else RetryLater(value))
        case "handler":
            end.note_handler_end(value)
        case _:
            raise ValueError(event)


def summarize(end, error):
    if error is None:
        return {"kind": "succeed" if end.has_succeeded else "raise"}
    if isinstance(error, RetryLater):
        return {"kind": "restart" if isinstance(error, Restart) else "pause", "seconds": error.seconds}
    return {"kind": "fail"}


@pytest.mark.parametrize("case", cases("attempt-ends", "attempts"), ids=lambda case: case["name"])
def test_the_events_of_an_attempt_decide_its_end(case):
    end = AttemptEnd(may_restart="mayRestart" in case)
    for event in case["events"]:
        report(end, *event)
    decision = end.decide(
        NOW, is_overdue="isOverdue" in case, has_appended="hasAppended" in case, has_written="hasWritten" in case
    )
    targets = {} if decision.targets is None else {"targets": decision.targets}
    assert summarize(end, decision.error) | targets == case["decision"]
