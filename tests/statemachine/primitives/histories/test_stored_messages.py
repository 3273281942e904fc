"""From feature level 7, a worker that cannot read the payload store cannot receive a reference into it."""

import pytest

from tests.statemachine.primitives.histories.test_questions import Askers

DIGEST = {"sha256": "ab" * 32, "bytes": 100_000}


@pytest.mark.parametrize(
    ("level", "format_", "data", "is_refused"),
    [
        (7, 3, {"$runstate.message": DIGEST}, True),
        (7, 4, {"$runstate.message": DIGEST}, False),
        (6, 3, {"$runstate.message": DIGEST}, False),
        (7, 3, {"$runstate.message": DIGEST, "more": 1}, False),
        (7, 3, {"$runstate.payload": DIGEST}, False),
    ],
)
def test_receipt_of_a_reference_needs_format_4(level, format_, data, is_refused):
    askers = Askers(feature_level=level)
    task = askers.start("chat", input=1)
    askers.append(task, 1, "wait", name="chat")
    askers.driver.do("tasks.send", task_id=task, topic="chat", data=data)
    receipt = {"number": 2, "kind": "outcome", "body": "", "ends": 1, "receives": 1}
    result = askers.driver.do("messages.append-steps", format=format_, records=[receipt], **askers.deliveries[task])
    assert (result.code or None) == ("CONFLICT" if is_refused else None)
