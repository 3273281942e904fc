"""The checkers of streams detect a reader whose text differs from the histories, and a run that misses a case."""

import pytest

from chaos.workloads import streams
from tests.chaos.test_generations import expect
from tests.chaos.test_workloads import evidence, fact

TITLE = ["lead", "title", "Q4"]
ANSWER = ["helper", "model", "whole/w1-2/0 whole/w1-2/1"]
RECORDED = fact(2, "streams.recorded", task="lead", parts=[TITLE, ANSWER])
CUT = ["model", "cut/w1-1/0"]
FROZEN = ["model", "frozen/w2-1/0"]
WAKE = [
    {"aggregate": {"id": "lead"}, "type": kind, "payload": {"delayMs": 20_000}}
    for kind in ("task.postponed", "question.answered", "task.woken")
]


def read(*parts, task="lead", reader="late", withdrawn=(CUT, FROZEN), connections=2):
    return fact(3, "streams.read", task=task, reader=reader, parts=parts, withdrawn=withdrawn, connections=connections)


@pytest.mark.parametrize(
    ("reader", "violation"),
    [
        pytest.param(read(ANSWER, TITLE), None, id="the recorded text"),
        pytest.param(read(TITLE, task="other"), None, id="its sender was killed before it read the histories"),
        pytest.param(read(TITLE), "lacks text", id="a lost call"),
        pytest.param(read(TITLE, ANSWER, ANSWER), "the histories lack", id="a replayed call"),
        pytest.param(read(TITLE, ANSWER, ["helper", *FROZEN]), "the histories lack", id="a repeated call"),
        pytest.param(read(TITLE, ANSWER, ["lead", "question", "1"]), "the histories lack", id="an open question"),
        pytest.param(read(TITLE, ANSWER, withdrawn=[["title", "Q4"]]), "never changes", id="a wake resends"),
        pytest.param(
            read(TITLE, ANSWER, withdrawn=[["model", "PRIVATE/w1"]]), "hidden text", id="a leak that is reset"
        ),
    ],
)
def test_a_reader_ends_with_exactly_the_recorded_text(reader, violation):
    expect(streams.check(evidence(RECORDED, reader)), violation)


@pytest.mark.parametrize(
    ("reader", "events", "violation"),
    [
        (read(), WAKE, None),
        (read(reader="live"), WAKE, "after its job's end"),
        (read(connections=1), WAKE, "from a cursor"),
        (read(withdrawn=[FROZEN]), WAKE, "the provider cut"),
        (read(withdrawn=[CUT]), WAKE, "a replaced delivery"),
        (read(), WAKE[1:], "no lead was woken"),
    ],
)
def test_a_run_must_have_each_case(reader, events, violation):
    expect(streams.check_coverage(evidence(RECORDED, reader, events=events)), violation)
