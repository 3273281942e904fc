"""From feature level 8, a stream has further kinds for readers that ask, and a reserve for own text and questions."""

import pytest

from runstate_statemachine.primitives.streams import state
from tests.statemachine.primitives.streams.test_streams import MARKER, Writers

DETAILS = [
    {"key": "a.1", "kind": "reasoning", "text": "Hm", "end": True},
    {"key": "a", "text": "Hi", "step": "write", "stepNumber": 3},
    {"key": "a.2", "kind": "tool", "name": "refund", "text": "call", "end": True},
    {"key": "a", "end": True, "step": "write", "stepNumber": 3},
    {"key": "a.2.result", "kind": "tool-result", "name": "refund", "text": "result", "end": True},
]


@pytest.fixture
def jobs():
    return Writers()


@pytest.fixture
def small(monkeypatch):
    monkeypatch.setattr(state, "BYTES_MAX", 25_000)


@pytest.mark.parametrize(
    ("include", "expected"),
    [
        ([], [("Hi", None)]),
        (["reasoning"], [("Hm", None), ("Hi", None)]),
        (["tools"], [("Hi", None), ("call", None), ("result", None)]),
        (["ends"], [("Hi", None), ("", True)]),
    ],
)
def test_reader_gets_only_the_extras_that_it_asks_for(jobs, include, expected):
    lead = jobs.start("lead")
    jobs.write(jobs.start("member", parent_id=lead), *DETAILS)
    assert [(piece["text"], piece.get("end")) for piece in jobs.pieces(lead, include=include)] == expected
    assert jobs.page(lead, jobs.page(lead)["cursor"], include=["reasoning", "tools", "ends"]) is None


def test_piece_names_its_step_and_the_call_of_that_step(jobs):
    task = jobs.start("lead")
    jobs.write(task, *DETAILS)
    [piece] = jobs.pieces(task)
    assert (piece["step"], piece["stepId"]) == ("write", f"{task}.3")


@pytest.mark.parametrize("field", [{"kind": "reasoning"}, {"kind": "tool-result"}, {"end": True}, {"step": "write"}])
def test_level_7_refuses_the_new_kinds_and_fields(field):
    jobs = Writers(feature_level=7)
    task = jobs.start("lead")
    piece = {"key": "a", "text": "Hi", **field}
    assert jobs.driver.do("streams.append", writes=[jobs.fenced(task, piece)]).code == "VALIDATION_FAILED"
    assert jobs.record(task, {"number": 1, "kind": "model"}, piece).code == "VALIDATION_FAILED"


def test_copies_stop_at_the_limit_and_leave_room_for_the_leads_own_text(jobs, small):
    lead = jobs.start("lead")
    members = [jobs.start(str(n), parent_id=lead) for n in range(3)]
    for member in members:
        jobs.write(member, "x" * 10_000)
    jobs.write(members[-1], "would fit, but follows a gap")
    assert jobs.write(lead, "y" * 24_000) == "written"
    assert jobs.write(lead, "y" * 2_000) == "full"
    assert jobs.texts(lead) == ["x" * 10_000, "x" * 10_000, MARKER, "y" * 24_000]


@pytest.mark.parametrize("kind", ["reasoning", "tool", "tool-result"])
def test_reasoning_and_tools_leave_room_for_the_answer_and_can_still_be_reset(jobs, small, kind):
    lead = jobs.start("lead")
    member = jobs.start("member", parent_id=lead)
    for number in range(5):
        assert jobs.write(member, {"key": f"a.{number}", "kind": kind, "text": str(number) * 10_000}) == "written"
    jobs.write(member, {"key": "a.0", "kind": kind, "text": "new", "reset": True}, "The answer")
    for task in (lead, member):
        assert jobs.texts(task, include=["reasoning", "tools"]) == ["1" * 10_000, MARKER, "The answer"]


def test_level_8_lets_tools_fill_a_stream(small):
    jobs = Writers(feature_level=8)
    task = jobs.start("lead")
    outcomes = [jobs.write(task, {"key": "a.1", "kind": "tool", "text": "x" * 10_000}) for _ in range(3)]
    assert outcomes == ["written", "written", "full"]


def test_questions_open_and_close_in_full_streams(jobs, small):
    lead = jobs.start("lead")
    member = jobs.start("member", parent_id=lead)
    assert [jobs.write(each, "x" * 30_000) for each in (lead, member)] == ["full", "full"]
    jobs.ask(lead, "qst_lead")
    jobs.ask(member, "qst_member")
    assert jobs.texts(lead) == [MARKER, '"qst_lead"', '"qst_member"']
    jobs.cancel(member)
    assert jobs.texts(lead) == [MARKER, '"qst_lead"']


def test_questions_have_a_limit_too(jobs, monkeypatch):
    monkeypatch.setattr(state, "BYTES_WITH_QUESTIONS_MAX", 10)
    task = jobs.start("lead")
    jobs.ask(task, "qst_1")
    assert jobs.texts(task) == [MARKER]


def test_streams_show_only_the_questions_of_an_unstreamed_job_and_of_those_below_it(jobs):
    lead = jobs.start("lead")
    hidden = jobs.start("hidden", parent_id=lead, input=1, unstreamed=True)
    jobs.fail(hidden)
    hidden = jobs.retry(hidden)
    below = jobs.start("below", parent_id=hidden)
    for task in (hidden, below):
        assert jobs.write(task, "PRIVATE", *DETAILS) == "written"
    jobs.ask(below, "qst_1")
    assert [jobs.texts(task, include=["reasoning", "tools"]) for task in (lead, hidden, below)] == [['"qst_1"']] * 3
