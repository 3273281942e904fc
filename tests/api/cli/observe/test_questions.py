"""`runstate questions` and `runstate answer`, and questions in the output of the other commands."""

import io
import json
import re
import shlex
from datetime import UTC, datetime, timedelta

import pytest

from runstate_api.core.unsafe_text import UNSAFE_CHARACTERS
from tests.api.support.durable_job import DurableJob

UNSAFE = "a\x1b[2J\x9b\u202e\x7f\r\nforged"


@pytest.fixture
def job(space):
    return DurableJob(space.do).start()


def in_three_days():
    return (datetime.now(UTC) + timedelta(days=3, hours=1)).strftime("%Y-%m-%dT%H:%M:%SZ")


def listed(space, *flags):
    return [question["id"] for question in json.loads(space.run("questions", "--json", *flags).out)]


def test_lists_the_open_questions_of_a_run_a_queue_or_a_tree(space, job):
    assert space.run("questions").err == "no open questions found\n"
    child, other = DurableJob(space.do, "acme", parentId=job.id).start(), DurableJob(space.do, "globex").start()
    first, second, third = job.ask("Refund 5?", until=in_three_days()), child.ask({"amount": 9}), other.ask(False)
    space.run("answer", other.ask("Closed?"), "true")
    assert [re.sub(r" +\d+s | +", " ", line).split() for line in space.run("questions").out.splitlines()[1:]] == [
        [first, "ticket-17", "in", "3d", "Refund", "5?"],
        [second, "acme", "-", '{"amount":', "9}"],
        [third, "globex", "-", "false"],
    ]
    assert listed(space, "--job", "ticket-17") == listed(space, "--limit", "2") == [first, second]
    assert listed(space, "--queue", "acme", "--run", "support") == [second]
    assert listed(space, "--run", space.scope("sales")) == []
    assert space.run("questions", first, "--run", "sales").status == 64


def test_the_list_shortens_a_draft_and_leads_to_all_of_it(space, job):
    lines = [f"Paragraph {number} of the draft." for number in range(1_000)]
    id_ = job.ask({"to": 9007199254740993, "text": "\n".join(lines)})
    result = space.run("questions")
    assert re.search(r"  Paragraph 0 of the draft\. Paragraph 1 .{150,200}…\n", result.out)
    assert "ends with … is shortened; `runstate questions ID` shows all of a question" in result.err
    shown = space.run("questions", id_).out.splitlines()
    assert [line[6:] for line in shown if line.startswith("    |")] == [
        *lines,
        "",
        "{",
        '  "to": 9007199254740993',
        "}",
    ]
    assert shown[-1] == f"  runstate answer {id_} VALUE"


def test_a_question_takes_one_answer_and_then_says_whose(space, job, monkeypatch):
    id_ = job.ask("Refund 5?")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO('{"note": "Grüße"}\n'.encode())))
    first, second = space.run("answer", id_, "-", "--by", "ada"), space.run("answer", id_, "false")
    assert first.out == f"answered question {id_} of job 'ticket-17' ({job.id})\n"
    assert (second.status, second.out) == (70, "")
    assert "it already has an answer, by 'ada'; nothing was sent" in second.err
    assert [(message["step"], message["data"]) for message in job.messages()] == [(1, {"note": "Grüße"})]
    job.append("outcome", ends=1, receives=1)
    job.settle("complete")
    shown = space.run("questions", id_).out.splitlines()
    assert (shown[0], shown[-1]) == (f"The question {id_} was answered by 'ada'", "Its content has been deleted")


@pytest.mark.parametrize(
    ("close", "state", "error"),
    [
        (lambda space, job: space.server.advance("4d"), "has expired", "it has expired at"),
        (lambda space, job: job.append("outcome", ends=1), "was withdrawn", "the job no longer waits for it"),
        (lambda space, job: space.run("cancel", job.id), "takes no answer", "the job has ended"),
    ],
    ids=["expired", "withdrawn", "ended"],
)
def test_a_closed_question_says_why_it_takes_no_answer(space, job, close, state, error):
    id_ = job.ask("Refund 5?", until=in_three_days(), parent=job.append("step", name="refund"))
    close(space, job)
    shown, answered = space.run("questions", id_).out, space.run("answer", id_, "true")
    assert shown.startswith(f"The question {id_} {state}")
    assert "runstate answer" not in shown
    assert (answered.status, error in answered.err, job.messages()) == (70, True, [])


def test_a_failed_job_keeps_its_answer_for_a_retry(space, job):
    id_ = job.ask("Refund 5?")
    job.fail()
    assert "The job has ended (failed), but keeps an answer for its retry" in space.run("questions", id_).out
    assert space.run("answer", id_, "false").out.endswith("keeps the answer for `runstate retry`\n")


@pytest.mark.parametrize(("value", "error"), [("yes", "Pass JSON, such as true, false"), ("null", "must not be null")])
def test_an_invalid_answer_is_a_usage_error(space, job, value, error):
    result = space.run("answer", job.ask("Refund 5?"), value)
    assert (result.status, error in result.err, job.messages()) == (64, True, [])


@pytest.mark.parametrize("argument", ["-", '\ufeff"Grüße"'], ids=["standard input", "argument"])
def test_an_answer_can_begin_with_a_byte_order_mark(space, job, monkeypatch, argument):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO('"Grüße"\r\n'.encode("utf-8-sig"))))
    space.run("answer", job.ask("Which greeting?"), argument)
    assert [message["data"] for message in job.messages()] == ["Grüße"]


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_an_answer_in_another_encoding_is_refused_with_the_cause(space, job, monkeypatch, encoding):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO('"Grüße"'.encode(encoding))))
    result = space.run("answer", job.ask("Which greeting?"), "-")
    assert (result.status, "standard input is not UTF-8 text" in result.err, job.messages()) == (64, True, [])


@pytest.mark.parametrize("command", [("questions", "qst_1"), ("answer", "qst_1", "true")])
def test_an_unknown_id_is_an_error(space, command):
    unknown = space.run(*command)
    assert (unknown.status, "question 'qst_1' not found" in unknown.err) == (70, True)


def test_a_question_its_label_and_its_answerer_cannot_control_the_terminal(space):
    job = DurableJob(space.do, shown_as=UNSAFE).start()
    ids = [job.ask(data) for data in (UNSAFE, {"text": UNSAFE, UNSAFE: UNSAFE}, [UNSAFE])]
    commands = [("questions",), ("questions", "--json"), *[("answer", ids[0], "true", "--by", UNSAFE)] * 2]
    commands += [*(("questions", id_) for id_ in ids), ("explain", job.id, "--content"), ("events",)]
    for command in commands:
        result = space.run(*command)
        lines = (result.out + result.err).split("\n")
        assert any("forged" in line for line in lines), command
        assert [line for line in lines if UNSAFE_CHARACTERS.search(line) or line.startswith("forged")] == [], command


def test_commands_spell_out_the_invisible_characters_of_a_question(space, job):
    id_ = job.ask({"text": "Pay 1\u200b5", "to": "ada\U000e0041"})
    for command in (("questions",), ("questions", id_), ("explain", job.id, "--content")):
        shown = space.run(*command).out
        assert r"Pay 1\u200b5" in shown, command
        assert r'"to": "ada\udb40\udc41"' in shown, command


def test_other_commands_describe_a_question_and_lead_to_its_answer(space, job):
    id_ = job.ask({"text": "Refund 5?"}, until=in_three_days())
    job.settle("postpone", delayMs=86_400_000)
    assert f"waiting for an answer to question {id_} (deadline in 3d)" in space.run("jobs").out
    waiting, events = space.run("jobs", "--waiting"), space.run("events")
    assert f"question {id_}" in waiting.out
    assert re.search(f"question.asked +ticket-17 .*questionId={id_}", events.out)
    assert "`runstate answer ID VALUE`" in waiting.err
    assert events.err == waiting.err
    out = space.run("explain", job.id).out
    assert out.startswith("The job 'ticket-17' is paused and waits for an answer\n")
    assert re.search(f"paused until an answer.*\n1 +question +{id_} +started", out, re.DOTALL)
    assert "Refund 5?" not in out
    read, answer = (shlex.split(line)[1:] for line in out.splitlines()[-2:])
    assert "Refund 5?" in space.run(*read).out
    space.run(*answer[:-1], "true", "--by", "ada")
    assert f"Pending messages: 1 answer to question {id_}" in space.run("explain", job.id).out
    job.start().record("outcome", {}, ends=1, receives=1)
    assert re.findall(r"    \| (.*)", space.run("explain", job.id, "--content").out) == [
        "answered by 'ada'",
        'question: {"text": "Refund 5?"}',
        "answer: true",
    ]
