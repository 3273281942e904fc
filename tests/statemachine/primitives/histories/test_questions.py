"""A wait takes one answer while it is open, and then has to receive it. Open questions are listed."""

import pytest

from runstate_statemachine.diagnostics.tasks import questions
from runstate_statemachine.primitives.histories.records import RECORDS
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, Family

DRAFT = {"text": "Publish this draft?", "draft": "word " * 6_000}


class Askers(Family):
    def __init__(self, **options):
        super().__init__(Driver(reload_every=3, **options))
        self.driver.actor = self.driver.key("all", "admin", "read", "resource_config", "work")

    def append(self, task, number, kind, **fields):
        record = {"number": number, "kind": kind, "body": "", **fields}
        return self.driver.do("messages.append-steps", format=1, records=[record], **self.deliveries[task])

    def asker(self, name, **fields):
        """Start a task that asks a question whose ID is its key."""
        task = self.start(name, input=1, **fields)
        self.ask_for(task, name, question=f"{name}?")
        return task

    def answer(self, task, topic="q", step=1, data=True, **fields):
        return self.driver.do("tasks.send", task_id=task, topic=topic, step=step, data=data, **fields)

    def question(self, id_="q", **fields):
        return self.driver.ask("questions.get", question_id=id_, **fields)

    def pages(self, **filters):
        while True:
            page = self.driver.ask("questions.list", **filters)
            yield [each["id"] for each in page["questions"]]
            if page["nextCursor"] is None:
                return
            filters["cursor"] = page["nextCursor"]

    def listed(self, **filters):
        return [id_ for page in self.pages(**filters) for id_ in page]

    def emitted(self):
        return [(event[1], event[5]) for _, event in self.driver.applied.events if event[1].startswith("question.")]


@pytest.fixture
def askers():
    return Askers()


def refusal(result):
    assert result.code == "CONFLICT", result.body
    return result.body["error"]["details"]["reason"]


# ---------------------------------------------------------------------- answers


def test_question_takes_one_answer_and_its_events_have_no_content(askers):
    task = askers.start("lead", input=1)
    askers.ask_for(task, "q", question=DRAFT)
    events = askers.emitted()
    askers.pause(task)
    assert (askers.question()["data"], askers.question()["state"]) == (DRAFT, "open")
    assert askers.read(task)["waitsFor"]["messages"][0]["questionId"] == "q"
    assert "the answer to a question" in askers.driver.ask("ops.explain", id=task)["reasons"][0]["message"]
    assert not askers.answer(task, data="secret", by="ann").code
    events += askers.emitted()
    assert [type_ for type_, _ in events] == ["question.asked", "question.answered"]
    assert not any(b"draft" in payload or b"secret" in payload for _, payload in events)
    assert askers.state(task) == "PENDING"
    second = askers.answer(task, data=False)
    assert refusal(second) == "answered"
    assert "already has an answer, by 'ann'" in second.body["error"]["message"]
    assert (askers.listed(), askers.question()["answeredBy"]) == ([], "ann")
    assert not askers.append(askers.admit(), 2, "outcome", ends=1, receives=1).code
    askers.complete(task)
    assert (refusal(askers.answer(task)), "data" in askers.question().body) == ("answered", False)
    assert askers.driver.ask("tasks.steps", task_id=task)["records"][0]["answeredBy"] == "ann"


@pytest.mark.parametrize("repeat", [{"key": "click"}, {"idempotency": ("request", b"same")}])
def test_repeated_request_succeeds(askers, repeat):
    task = askers.asker("q")
    assert [askers.answer(task, **repeat)["number"] for _ in range(2)] == [1, 1]


def test_plain_message_on_the_topic_of_a_question_is_its_one_answer(askers):
    task = askers.asker("q")
    assert not askers.answer(task, step=None).code
    assert refusal(askers.answer(task, step=None)) == "answered"


@pytest.mark.parametrize(("after_ms", "state"), [(DAY_MS - 1, "answered"), (DAY_MS, "expired")])
def test_deadline_closes_a_question_without_a_worker(askers, after_ms, state):
    task = askers.start("lead", input=1)
    until_ms = askers.driver.wall_ms + DAY_MS
    askers.ask_for(task, "q", question="Pay 5?", until=time_text(until_ms))
    askers.pause(task)
    operation = askers.driver.operation("tasks.send", task_id=task, topic="q", step=1, data=True)
    (result,) = askers.driver.apply([operation], advance_ms=until_ms - DAY_MS + after_ms - askers.driver.wall_ms)
    assert (askers.question()["state"], bool(result.code), askers.listed()) == (state, state == "expired", [])


def test_answer_and_timeout_exclude_each_other(askers):
    first, second = askers.asker("q"), askers.asker("r")
    askers.answer(first)
    assert askers.append(first, 2, "outcome", ends=1).body["error"]["details"] == {"missedAnswer": 2}
    assert not askers.append(second, 2, "outcome", ends=1).code
    assert refusal(askers.answer(second, "r")) == "expired"


@pytest.mark.parametrize("first_topic", ["approval", None])
def test_answer_reaches_only_the_wait_that_it_names(askers, first_topic):
    task = askers.start("lead")
    askers.ask_for(task, first_topic, 1)
    askers.ask_for(task, "approval", 2)
    askers.answer(task, "approval", step=2)
    assert [wait["step"] for wait in askers.read(task)["waitsFor"]["messages"]] == [1]
    assert askers.append(task, 3, "outcome", ends=1, receives=1).code == "CONFLICT"
    askers.answer(task, "approval", step=None)
    assert refusal(askers.answer(task, "approval", step=1)) == "answered"
    assert askers.append(task, 3, "outcome", ends=2, receives=2).code == "CONFLICT"
    assert not askers.append(task, 3, "outcome", ends=2, receives=1).code


@pytest.mark.parametrize(("topic", "step"), [("other", 2), ("q", 1), ("q", 3)])
def test_answer_needs_a_wait_on_its_topic(askers, topic, step):
    task = askers.start("lead")
    askers.append(task, 1, "step", name="q")
    askers.ask_for(task, "q", 2, question="Pay 5?")
    assert refusal(askers.answer(task, topic, step)) == "withdrawn"


def test_question_is_withdrawn_while_its_step_has_an_outcome(askers):
    task = askers.start("lead")
    askers.append(task, 1, "step")
    askers.ask_for(task, "q", 2, question="Pay 5?", parent=1)
    askers.append(task, 3, "outcome", ends=1, failed=True)
    assert (refusal(askers.answer(task, step=2)), askers.listed()) == ("withdrawn", [])
    askers.do("messages.append-steps", format=1, discard=[3], **askers.deliveries[task])
    assert askers.listed() == ["q"]


@pytest.mark.parametrize(("level", "state", "step_state"), [(7, "expired", "failed"), (8, "withdrawn", "withdrawn")])
def test_failed_outcome_withdraws_a_question_from_level_8_until_it_is_discarded(level, state, step_state):
    askers = Askers(feature_level=level)
    task = askers.asker("q")
    askers.append(task, 2, "outcome", ends=1, failed=True)
    assert (askers.question()["state"], refusal(askers.answer(task)), askers.listed()) == (state, state, [])
    assert askers.driver.ask("tasks.steps", task_id=task)["records"][0]["state"] == step_state
    askers.do("messages.append-steps", format=1, discard=[2], **askers.deliveries[task])
    assert askers.listed() == ["q"]
    assert not askers.answer(task).code
    assert askers.append(task, 3, "outcome", ends=1, failed=True).code == "CONFLICT"


@pytest.mark.parametrize(("end", "state"), [("fail", "open"), ("cancel", "ended"), ("complete", "ended")])
def test_questions_of_a_tree_stay_open_only_after_a_failure(askers, end, state):
    lead = askers.asker("q")
    _, (member,) = askers.gather(lead, "a", cancel_with_owner=True)
    askers.ask_for(member, "r", question="Pay 5?")
    askers.pause(member)
    getattr(askers, end)(lead)
    askers.settle()
    askers.driver.do("tasks.cancel", task_id=member, by_group=True)
    assert [askers.question(id_)["state"] for id_ in "qr"] == [state, state]
    assert askers.listed(task_id=lead) == (["q", "r"] if state == "open" else [])
    assert [askers.answer(*each).code for each in ((lead, "q"), (member, "r"))] == ["CONFLICT" * (state != "open")] * 2


def test_retry_of_a_cancelled_task_reopens_its_question(askers):
    task = askers.asker("q")
    askers.cancel(task)
    successor = askers.retry(task)
    assert (askers.listed(task_id=task), askers.question()["taskId"]) == (["q"], successor)
    assert not askers.answer(task).code


@pytest.mark.parametrize("is_received", [False, True])
@pytest.mark.parametrize(("from_step", "state"), [(1, "withdrawn"), (2, "open")])
def test_retry_from_a_step_discards_the_answer(askers, from_step, state, is_received):
    task = askers.asker("q")
    askers.answer(task, by="ann")
    askers.append(task, 2, **({"kind": "outcome", "ends": 1, "receives": 1} if is_received else {"kind": "step"}))
    askers.fail(task)
    askers.do("tasks.retry", task_id=task, from_step=from_step)
    assert (askers.question()["state"], "answeredBy" in askers.question().body) == (state, False)
    askers.settle()
    assert askers.listed() == (["q"] if state == "open" else [])
    assert askers.answer(task).code == ("" if state == "open" else "CONFLICT")


@pytest.mark.parametrize(
    "fields", [{"kind": "step"}, {"name": "a/b"}, {"name": None}, {"topics": ["a", "b"]}, {"question": "x" * 32_767}]
)
def test_invalid_question_is_rejected(askers, fields):
    task = askers.start("lead")
    assert askers.append(task, 1, **{"kind": "wait", "name": "q", "question": 1} | fields).code == "VALIDATION_FAILED"


def test_id_is_unique_and_an_answer_is_not_null(askers):
    task = askers.asker("q")
    assert askers.append(askers.start("other"), 1, "wait", name="q", question=1).code == "CONFLICT"
    assert askers.answer(task, data=None).code == "VALIDATION_FAILED"
    assert askers.answer(task, "chat", step=None, by="ann").code == "VALIDATION_FAILED"


def test_level_6_has_neither_questions_nor_answers():
    askers = Askers(feature_level=6)
    task = askers.start("lead")
    assert askers.append(task, 1, "wait", name="q", question=1).code == "VALIDATION_FAILED"
    askers.ask_for(task, "q")
    assert askers.answer(task).code == "VALIDATION_FAILED"


# ---------------------------------------------------------------------- reads


@pytest.mark.parametrize("merged_max", [0, questions.MERGED_HISTORIES_MAX])
def test_list_is_filtered_by_run_queue_and_tree(askers, monkeypatch, merged_max):
    monkeypatch.setattr(questions, "MERGED_HISTORIES_MAX", merged_max)
    acme = askers.do("scopes.create", parent_id=askers.run)["id"]
    lead = askers.asker("lead", scope_id=acme)
    askers.asker("stranger")
    middle = askers.start("middle", scope_id=acme, parent_id=lead)
    leaf = askers.asker("leaf", scope_id=acme, parent_id=middle)
    askers.complete(middle)
    agents = askers.queue
    askers.queue = askers.do("mailboxes.create", name="clerks")["id"]
    askers.asker("clerk", parent_id=leaf)
    askers.ask_for(lead, "later", 2, question=DRAFT)
    assert list(askers.pages(limit=2)) == [["lead", "later"], ["stranger", "leaf"], ["clerk"]]
    assert askers.listed(scope_id=acme, limit=1) == ["lead", "later", "leaf"]
    assert askers.listed(scope_id=askers.run, mailbox_id=agents) == ["lead", "later", "stranger", "leaf"]
    assert askers.listed(task_id=lead, limit=1) == ["lead", "later", "leaf", "clerk"]
    assert askers.listed(task_id=middle, scope_id=acme) == ["leaf"]


def test_another_run_or_a_key_without_read_sees_no_question(askers):
    task = askers.asker("q")
    other = askers.do("scopes.create", parent_id=askers.run)["id"]
    assert askers.question(scope_id=other).code == "NOT_FOUND"
    assert askers.driver.ask("questions.list", scope_id=other, task_id=task).code == "NOT_FOUND"
    askers.driver.actor = askers.driver.key("worker", "work")
    assert [askers.question().code, askers.driver.ask("questions.list").code] == ["FORBIDDEN"] * 2
    assert "question" not in askers.driver.ask("tasks.steps", task_id=task)["records"][0]
    assert not askers.answer(task).code


def test_large_questions_shorten_a_page_and_leave_memory(askers, monkeypatch):
    monkeypatch.setattr(questions, "READS_MAX", 10)
    task = askers.start("lead")
    for number in (1, 2, 3):
        askers.ask_for(task, f"q{number}", number, question=DRAFT)
    assert list(askers.pages()) == [["q1", "q2"], ["q3"]]
    rows = askers.driver.first.store.rows(RECORDS)
    assert all(rows.is_settled((record.history_id, record.number)) for record in rows.all())


def test_stopping_its_run_closes_the_question_of_a_running_task_and_a_purge_deletes_it(askers):
    task = askers.asker("q")
    askers.do("scopes.cancel", scope_id=askers.run)
    assert (refusal(askers.answer(task)), askers.listed()) == ("ended", [])
    askers.settle(DAY_MS)
    askers.do("purges.create", older_than_seconds=0)
    askers.settle()
    assert (askers.question().code, askers.listed()) == ("NOT_FOUND", [])
