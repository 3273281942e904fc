"""A fork is a new job with a copy of the history before a step, and an export has all content of an ended job."""

import pytest

from runstate_statemachine.diagnostics.tasks import export
from runstate_statemachine.primitives.tasks import forks, history_query
from tests.statemachine.diagnostics.test_task_views import pages
from tests.statemachine.primitives.tasks.test_hooks import Bookings
from tests.statemachine.support.driver import PERMISSIONS, Driver
from tests.statemachine.support.family import DAY_MS

ORDER = {"order": 17}
RECORDS = [
    {"kind": "model", "name": "claude", "cost": "0.0004", "inputTokens": 90},
    {"kind": "step", "name": "reserve"},
    {"kind": "outcome", "ends": 2},
    {"kind": "wait", "name": "qst_1", "question": "Refund $40?"},
    {"kind": "outcome", "ends": 4, "receives": 2},
    {"kind": "step", "name": "agent"},
    {"kind": "step", "name": "refund", "parent": 6},
    {"kind": "outcome", "ends": 7},
    {"kind": "outcome", "ends": 6},
]


class Refunds(Bookings):
    history_format = forks.FORK_FORMAT

    def append(self, task, records, first=1, **fields):
        numbered = [{"number": at, "body": f"body {at}", **each} for at, each in enumerate(records, first)]
        self.do("messages.append-steps", format=5, records=numbered, **self.deliveries[task], **fields)

    def work(self, keep_ms=7 * DAY_MS, **fields):
        """Return a running task that has all of RECORDS, and a message that it has not received."""
        task = self.start("refund", input=ORDER, **fields)
        self.append(task, RECORDS[:4])
        self.do("tasks.send", task_id=task, topic="chat", data="Hello?")
        self.do("tasks.send", task_id=task, topic="qst_1", step=4, data=True, by="ann")
        self.append(task, RECORDS[4:], first=5, keep_ms=keep_ms)
        return task

    def succeeded(self, **fields):
        task = self.work(**fields)
        self.complete(task)
        self.settle()
        return task

    def fork(self, task, step, **fields):
        return self.driver.do("tasks.fork", task_id=task, from_step=step, **fields)

    def steps(self, task, **fields):
        return self.driver.ask("tasks.steps", task_id=task, bodies=True, **fields)


@pytest.fixture
def jobs():
    driver = Driver(reload_every=5)
    driver.actor = driver.key("support", "content", *PERMISSIONS)
    return Refunds(driver, "UNDO")


def test_fork_has_the_input_and_the_records_before_its_step_and_leaves_the_original(jobs):
    original = jobs.succeeded(label="Order 17", partition="acme", parent_id=jobs.start("lead"))
    before = jobs.read(original).body, jobs.steps(original).body
    fork = jobs.fork(original, 9, keep_answers=True)
    assert [fork[name] for name in ("forkOf", "label", "partition")] == [original, "Order 17", "acme"]
    assert "parentId" not in fork.body
    assert jobs.admit() == fork["id"]
    history = jobs.steps(fork["id"])
    assert [(row["body"], row.get("state")) for row in history["records"][5:]] == [
        ("body 6", "started"),
        ("body 7", "succeeded"),
        ("body 8", None),
    ]
    assert [(row["number"], row["data"]) for row in history["messages"]] == [(history["records"][4]["receives"], True)]
    assert (history["inherited"], history["format"]) == (8, forks.FORK_FORMAT)
    assert history["historyId"] != before[1]["historyId"]
    jobs.append(fork["id"], RECORDS[8:], first=9)
    jobs.fail(fork["id"])
    assert jobs.driver.ask("messages.failure", **jobs.deliveries[jobs.take_hook()])["input"] == ORDER
    assert (jobs.read(original).body, jobs.steps(original).body) == before
    assert jobs.driver.ask("questions.get", question_id="qst_1")["taskId"] == original


def test_fork_is_not_charged_for_the_copied_calls(jobs):
    fork = jobs.fork(jobs.succeeded(), 2)["id"]
    assert "cost" not in jobs.steps(fork)["records"][0]
    assert jobs.driver.ask("tasks.cost", task_id=fork)["cost"] == "0"


def test_repeated_request_gets_the_same_fork_and_a_new_one_another(jobs):
    original = jobs.succeeded()
    first, repeated, other = (jobs.fork(original, 1, idempotency=(key, b"")) for key in ("a", "a", "b"))
    assert first["id"] == repeated["id"] != other["id"]


def test_fork_keeps_an_answer_only_if_the_caller_says_so(jobs):
    original = jobs.succeeded()
    assert jobs.fork(original, 6).details == {"reason": "keeps_answer", "step": 4}
    assert "fork from step 4" in jobs.fork(original, 5, keep_answers=True).message  # the question was open
    assert jobs.fork(original, 4).status == jobs.fork(original, 6, keep_answers=True).status == 201


def test_hook_of_a_fork_gets_only_the_steps_that_the_fork_has_run(jobs):
    fork = jobs.fork(jobs.succeeded(), 9, keep_answers=True)["id"]
    jobs.fail(jobs.admit())
    hook = jobs.take_hook()
    rows = jobs.steps(fork, token=jobs.deliveries[hook]["token"])["records"]
    assert [row["name"] for row in rows if row["kind"] == "step"] == ["agent"]
    jobs.complete(hook)
    jobs.settle()
    assert "fork the original again" in jobs.driver.do("tasks.retry", task_id=fork).message


@pytest.mark.parametrize("ends_root", [False, True])
def test_fork_of_an_ended_request_works_in_a_run_that_looks_the_same(jobs, ends_root):
    jobs.run = jobs.do("runs.join", name="service")["id"]
    chat = jobs.do("scopes.create", parent_id=jobs.run, key="chat", tags={"customer": "acme"})["id"]
    request = jobs.do("scopes.create", parent_id=chat, name="research", key="r1", tags={"plan": "free"})["id"]
    original = jobs.succeeded(scope_id=request, use_run=True)
    jobs.stop(jobs.run if ends_root else request)
    if ends_root:
        assert "top-level run has ended" in jobs.fork(original, 2).message
        jobs.run = jobs.do("runs.join", name="service")["id"]
    fork = jobs.fork(original, 2)
    run = jobs.driver.ask("scopes.get", scope_id=fork["scopeId"])
    assert (run["name"], run["key"], run["tags"]) == ("research", "r1", {"customer": "acme", "plan": "free"})
    assert jobs.driver.ask("scopes.get", scope_id=run["parentId"])["parentId"] == (jobs.run if ends_root else chat)
    assert (fork["useRun"], jobs.admit()) == (True, fork["id"])
    jobs.settle(forks.RUN_LIFETIME_MS)
    assert jobs.driver.ask("scopes.get", scope_id=run["id"])["effective"] == "EXPIRED"


def undone(jobs):
    jobs.fail(task := jobs.work())
    return task


def with_running_child(jobs):
    jobs.start("child", parent_id=(task := jobs.succeeded()))
    return task


def failure_hook(jobs):
    undone(jobs)
    jobs.fail(hook := jobs.take_hook())
    return hook


def retried(jobs):
    task = undone(jobs)
    jobs.complete(jobs.take_hook())
    jobs.settle()
    jobs.retry(task)
    return task


WITHOUT_CONTENT = [
    (Refunds.work, "has not ended"),
    (lambda jobs: jobs.succeeded(keep_ms=None), "keep_history"),
    (retried, "next generation"),
]


@pytest.mark.parametrize(
    ("make", "cause"),
    [*WITHOUT_CONTENT, (undone, "undoes its steps"), (with_running_child, "sub-agent"), (failure_hook, "is a failure")],
)
def test_fork_is_refused_with_the_cause(jobs, make, cause):
    refusal = jobs.fork(make(jobs), 1)
    assert (refusal.code, cause in refusal.message) == ("CONFLICT", True)


def test_fork_needs_a_step_within_the_history_and_the_limit(jobs, monkeypatch):
    monkeypatch.setattr(forks, "COPIED_MAX", 2)
    original = jobs.succeeded()
    assert [jobs.fork(original, step).code for step in (3, 4)] == ["", "CONFLICT"]
    assert "no such step" in jobs.fork(original, 10).message


def test_key_without_content_can_neither_fork_nor_export(jobs):
    original = jobs.succeeded()
    actor = jobs.driver.key("worker", "work", "read")
    assert jobs.fork(original, 2, actor=actor).code == "FORBIDDEN"
    assert jobs.driver.ask("tasks.export", task_id=original, actor=actor).code == "FORBIDDEN"


@pytest.mark.parametrize(("rows", "children"), [(4, 500), (1_000, 2)])
def test_pages_of_an_export_have_each_row_once(jobs, monkeypatch, rows, children):
    task = jobs.succeeded()
    for number in range(3):
        child = jobs.start(f"child {number}", parent_id=task)
        jobs.do("messages.complete", result={"payload": number}, **jobs.deliveries[child])
    history = jobs.steps(task)
    monkeypatch.setattr(history_query, "PAGE_ROWS", rows)
    monkeypatch.setattr(export, "SUB_AGENTS_MAX", children)
    found = pages(jobs, "tasks.export", task_id=task)
    assert (len(found) > 1, found[0]["exportedJob"], found[0]["input"]) == (True, 1, ORDER)
    for name in ("records", "messages"):
        assert [row for page in found for row in page[name]] == history[name]
    assert [child["outcome"] for page in found for child in page["subAgents"]] == [0, 1, 2]


@pytest.mark.parametrize(("make", "cause"), WITHOUT_CONTENT)
def test_export_is_refused_with_the_cause(jobs, make, cause):
    refusal = jobs.driver.ask("tasks.export", task_id=make(jobs))
    assert (refusal.code, cause in refusal.message) == ("CONFLICT", True)
