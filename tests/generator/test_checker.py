"""The checker notices a wrong run. Otherwise the generated programs would pass whatever the SDKs did."""

from collections import Counter
from types import SimpleNamespace

import pytest

from tests.generator.checker import check_abandoned, check_finished, check_running, check_sleeping
from tests.generator.language.programs import STYLES, mix
from tests.generator.language.trees import PLAIN_GATHER
from tests.generator.logs import check_log
from tests.generator.provider import Call
from tests.generator.streams import compare, expected_parts
from tests.generator.traces import Note, Trace

ASK = f"ask.{mix('refund', '1')}"
PAY = f"pay.{mix(ASK, 'answer')}"
RESULT = f"lead-{mix(PAY)}"


def node(kind, node_id, *children, **options):
    return {"kind": kind, "id": node_id, "children": list(children), **options}


def agent(agent_id, *children):
    return node("agent", agent_id, *children, queue="pausing", is_doomed=False, is_shared=False)


def trace_of(runs):
    """Return the trace of a job that asks and then pays. A run has a tag, a key and a worker. Worker 1 was killed."""
    program = agent("lead", node("receive", "ask"), node("effect", "pay"))
    calls = [Call("refund", "effect", *run, start=1, agent="lead") for run in runs]
    return Trace("refund", STYLES["step-branches"], program, calls, lost={("lead", 1)})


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


@pytest.mark.parametrize("is_used_again", [False, True])
def test_a_kill_may_repeat_an_effect_if_only_its_discarded_run_was_used(is_used_again):
    search = "search.q4"
    answer = f"answer.{mix(search, 'error')}"
    lead = agent("lead", node("failing-effect", "search"), node("flaky-model", "answer"))
    trace = Trace("q4", STYLES["trees"], lead, lost={("lead", 1)})
    trace.notes.append(Note("q4", "raised", answer, 1, 1, agent="lead"))
    for worker, start, has_answer in [(1, 1, True), (1, 2, is_used_again), (2, 1, True)]:
        trace.calls.append(Call("q4", "failing-effect", search, None, worker, start, "lead"))
        if has_answer:
            trace.calls.append(Call("q4", "flaky-model", answer, None, worker, start, "lead"))
    problems = [f"{search} ran again after its result was used"] if is_used_again else []
    assert list(check_finished(trace, f"lead-{mix(answer)}")) == problems


@pytest.mark.parametrize(("stream", "is_early"), [(ASK, True), ("another branch", False)])
def test_a_step_may_begin_only_beside_a_stream_that_has_not_asked_for_it(stream, is_early):
    trace = trace_of([(ASK, "a", 1), (PAY, "b", 1)])
    trace.calls[1].open_streams = frozenset([stream])
    problems = [f"{PAY} began before the stream {ASK} had ended"] if is_early else []
    assert list(check_finished(trace, RESULT)) == problems


@pytest.mark.parametrize(("routine", "key", "is_wrong"), [(1, "a", False), (1, "b", True), (2, "b", False)])
def test_all_tries_of_a_step_must_have_one_key(routine, key, is_wrong):
    trace = trace_of([(ASK, "a", 1), (PAY, "b", 1)])
    trace.notes.append(Note("refund", "entered", "pay", 1, 1, "a", routine=1))
    trace.notes.append(Note("refund", "entered", "pay", 1, 1, key, routine=routine))
    problems = ["the step pay was tried again with another key"] if is_wrong else []
    assert list(check_finished(trace, RESULT)) == problems


@pytest.mark.parametrize(("worker", "attempt", "is_wrong"), [(1, 1, False), (2, 1, True), (2, 2, False)])
def test_a_passing_error_may_be_raised_again_only_after_a_kill_or_in_the_same_attempt(worker, attempt, is_wrong):
    trace = trace_of([(ASK, "a", 1), (PAY, "b", 1)])
    error = f"the service is down once, for {PAY}"
    trace.notes.append(Note("refund", "raised", "lead", worker, 1, error, "lead", attempt=attempt))
    trace.notes.append(Note("refund", "raised", "lead", 2, 2, error, "lead", attempt=2))
    problems = [f"{PAY} has failed once, but 2 attempts have ended with that error"] if is_wrong else []
    assert list(check_finished(trace, RESULT)) == problems


def test_a_wrong_result_is_reported():
    trace = trace_of([(ASK, "a", 1), (PAY, "b", 1)])
    assert list(check_finished(trace, "other")) == [f"the result is 'other', not {RESULT!r}"]


def test_a_job_may_sleep_only_until_it_is_answered():
    trace = trace_of([(ASK, "a", 1)])
    assert list(check_sleeping(trace)) == []
    trace.answered.add(ASK)
    assert list(check_sleeping(trace)) == [f"the job sleeps although {PAY} could run"]


def asking_trace(seconds, accepted=None):
    program = agent("lead", node("ask", "pay", seconds=seconds, notify="flaky-notify"))
    return Trace("q4", STYLES["trees"], program, answers={"pay.q4": accepted} if accepted else {})


@pytest.mark.parametrize(
    ("seconds", "accepted", "legal", "illegal"),
    [(2, "yes", "yes", "late"), (2, None, "late", "refused"), (None, "yes", "yes", "no"), (None, None, None, "late")],
)
def test_a_question_must_return_the_accepted_answer_and_may_time_out_only_without_one(
    seconds, accepted, legal, illegal
):
    trace = asking_trace(seconds, accepted)
    assert trace.oracle().result == (legal and f"lead-{mix('pay.q4', legal)}")
    trace.notes += [Note("q4", "got", "pay.q4", 1, 1, got, "lead") for got in (legal, illegal) if got]
    assert list(check_running(trace)) == [f"pay.q4 got {illegal!r}, but its accepted answer is {accepted!r}"]


@pytest.mark.parametrize(
    ("status", "key", "question", "problem"),
    [
        (503, "a", "qst_1", None),
        (None, "a", "qst_1", "pay.q4.notify ran again, although worker 1 could record it"),
        (503, "b", "qst_1", "pay.q4.notify ran again with another key"),
        (503, "a", "qst_2", "questions and IDs do not pair up: [('qst_1', 'pay.q4'), ('qst_2', 'pay.q4')]"),
    ],
)
def test_a_failed_notification_may_be_repeated_with_its_key_and_its_id(status, key, question, problem):
    trace = asking_trace(None, "yes")
    trace.calls = [
        Call("q4", "flaky-notify", "pay.q4.notify", "a", 1, 1, "lead", question="qst_1", status=status),
        Call("q4", "flaky-notify", "pay.q4.notify", key, 1, 2, "lead", question=question),
    ]
    problems = [*check_running(trace), *check_finished(trace, f"lead-{mix('pay.q4', 'yes')}")]
    assert problems == ([problem] if problem else [])


@pytest.mark.parametrize(
    ("notes", "seen", "state", "is_lost"),
    [
        ([], 0, "SUCCEEDED", True),
        (["got"], 0, "SUCCEEDED", False),
        ([], 0, "CANCELLED", False),
        (["threw"], 0, "SUCCEEDED", False),  # the error may have come after the answer
        (["threw"], 1, "SUCCEEDED", True),
    ],
)
def test_an_accepted_answer_must_be_read_unless_an_error_or_a_cancellation_overtakes_it(notes, seen, state, is_lost):
    trace = asking_trace(None, "yes")
    trace.notes += [Note("q4", kind, "pay.q4", 1, 1, "yes", "lead") for kind in notes]
    trace.seen_before_answers["pay.q4"] = seen
    trace.tasks["tsk_1"] = {"label": "lead", "state": state}
    problems = ["pay.q4 has accepted an answer that nothing has read"] if is_lost else []
    assert list(check_finished(trace, f"lead-{mix('pay.q4', 'yes')}")) == problems


@pytest.mark.parametrize(("worker", "seen", "is_lost"), [(2, 1, False), (1, 1, True), (2, 2, True)])
def test_a_cancelled_question_may_take_an_answer_until_the_next_worker_goes_on(worker, seen, is_lost):
    trace = asking_trace(None, "yes")
    trace.notes += [
        Note("q4", "threw", "charge.q4", 1, 1, None, "lead"),
        Note("q4", "followed", "catch.q4", worker, 2, "failed", "lead"),
    ]
    trace.seen_before_answers["pay.q4"] = seen
    trace.tasks["tsk_1"] = {"label": "lead", "state": "SUCCEEDED"}
    problems = list(check_finished(trace, f"lead-{mix('pay.q4', 'yes')}"))
    assert ("pay.q4 has accepted an answer that nothing has read" in problems) == is_lost


def test_a_job_may_sleep_for_good_only_while_it_lists_a_wait():
    trace = asking_trace(None)
    trace.tasks["tsk_1"] = {"label": "lead", "state": "PENDING", "delayedUntil": "2999-01-01T00:00:00.000Z"}
    assert list(check_running(trace)) == ["lead sleeps for something that nobody can supply"]
    trace.tasks["tsk_1"]["waitsFor"] = {"messages": [{"topics": ["qst_1"]}]}
    assert list(check_running(trace)) == []


@pytest.mark.parametrize(("at", "cancelled", "is_late"), [(100, [], False), (110, [], True), (110, ["lead"], False)])
def test_a_replaced_handler_may_enter_a_step_only_until_it_can_know(at, cancelled, is_late):
    trace = asking_trace(None)
    trace.cancelled.update(cancelled)
    for kind, worker, seconds in [("started", 1, 0), ("started", 2, 100), ("entered", 1, at)]:
        trace.add_note(Note("q4", kind, "pay", worker, 1, agent="lead", owner="tsk_1", at=seconds))
    problems = ["worker 1 has entered the step pay after it had lost the job"] if is_late else []
    assert list(check_running(trace)) == problems


def test_a_cancelled_handler_that_starts_late_does_not_replace_the_one_of_its_retry():
    trace = asking_trace(None)
    for kind, start, task, seconds in [("started", 1, "tsk_2", 1), ("started", 2, "tsk_1", 2), ("entered", 1, "", 100)]:
        trace.add_note(Note("q4", kind, "pay", 7, start, agent="lead", owner="tsk_1", task=task, at=seconds))
    retry, cancelled, _ = trace.notes[-3:]
    assert trace.start_of(cancelled) < trace.start_of(retry)
    assert list(check_running(trace)) == []


def test_a_retry_from_the_draft_repeats_what_follows_it_and_nothing_before():
    program = agent("lead", node("effect", "load"), node("draft", "write"))
    trace = Trace("q4", STYLES["compositions"], program, edition=2, lost={("lead", 1)})
    first, second = (f"write.{mix('load.q4')}.{edition}" for edition in (1, 2))
    runs = [("load.q4", "a", 1, 1), (first, "b", 1, 1), (second, "c", 1, 2)]
    trace.calls = [Call("q4", "effect", *run, "lead") for run in runs]
    assert list(check_finished(trace, f"lead-{mix(second)}")) == []
    trace.calls.insert(2, Call("q4", "effect", "load.q4", "a", 1, 2, "lead"))
    assert list(check_finished(trace, f"lead-{mix(second)}")) == ["load.q4 ran again after its result was used"]


# ---------------------------------------------------------------------- trees

RACE = node("race", "pick", agent("a"), agent("b"), then="leave", follow="wait")


def tree_of(choice_node, notes=(), tasks=()):
    """Return the trace of a lead with one node. A note has a kind, the number of its start, and a choice."""
    notes = [Note("q4", kind, "pick.q4", 1, start, choice, "lead") for kind, start, choice in notes]
    lead = agent("lead", choice_node)
    return Trace("q4", STYLES["trees"], lead, notes=notes, tasks=dict(enumerate(tasks)))


def published(winner):
    return f"lead-{mix('pick.q4', winner, f'{winner}-q4')}"


@pytest.mark.parametrize(
    ("notes", "is_changed"),
    [
        ([("chose", 1, "a"), ("followed", 1, "a"), ("chose", 2, "a")], False),
        ([("chose", 1, "b"), ("chose", 2, "a"), ("followed", 2, "a")], False),
        ([("chose", 2, "a"), ("followed", 2, "a"), ("chose", 1, "b")], False),  # a cancelled handler was slow
        ([("chose", 1, "a"), ("followed", 1, "a"), ("chose", 2, "b")], True),
        ([("chose", 1, "a"), ("followed", 1, "a"), ("chose", 2, "b"), ("chose", 3, "a")], True),
    ],
)
def test_a_choice_may_change_only_until_a_step_or_a_wait_has_followed_it(notes, is_changed):
    problems = ["pick.q4 changed its choice from 'a' to 'b'"] if is_changed else []
    assert list(check_running(tree_of(RACE, notes))) == problems


@pytest.mark.parametrize(("winner", "loser"), [("a", "b"), ("b", "a")])
def test_either_agent_may_win_a_race_but_the_lead_must_publish_the_approved_one(winner, loser):
    trace = tree_of(RACE, [("followed", 1, winner)])
    assert list(check_finished(trace, published(winner))) == []
    assert list(check_finished(trace, published(loser))) == [
        f"the result is {published(loser)!r}, not {published(winner)!r}"
    ]


FAILED = {"label": "b", "state": "FAILED"}
CAPPED = FAILED | {"cause": {"budget": "requests"}}


@pytest.mark.parametrize(
    ("options", "tasks", "legal", "illegal"),
    [
        ({}, [], ["a+b+c"], ["a+c", "b+a+c", "a+b+b+c", "late", "failed"]),
        ({}, [FAILED], ["a+b+c", "failed"], ["a+c"]),
        ({"needs_all": True}, [FAILED], ["a+b+c", "a+c"], ["a+b", "failed"]),
        ({"accept": "plain"}, [FAILED], ["a+b+c", "a+c"], ["failed"]),
        ({"needs_all": True}, [CAPPED], ["a+b+c", "failed"], ["a+c"]),
        ({"need": 2}, [], ["a+b", "a+c", "b+c"], ["a", "a+b+c", "failed"]),
        ({"need": 2, "rejected": ["c"]}, [FAILED], ["a+b", "failed"], ["a+c"]),
        ({"returns_errors": True}, [FAILED], ["a+b+c", "a+error+c"], ["a+c", "error+b+c"]),
        ({"seconds": 2}, [], ["a+b+c", "late"], ["a"]),
    ],
)
def test_a_gather_may_return_only_what_its_options_and_failures_allow(options, tasks, legal, illegal):
    gather = node("sub-agents", "pick", agent("a"), agent("b"), agent("c"), follow="wait", **PLAIN_GATHER | options)
    for choice in legal + illegal:
        oracle = tree_of(gather, [("followed", 1, choice)], tasks).oracle()
        assert bool(oracle.problems) == (choice in illegal), choice


def test_a_failed_agent_may_not_repeat_a_model_call_that_a_step_has_used():
    trace = tree_of(node("sequence", "both", node("model", "draft"), node("paid", "pay")))
    trace.notes.append(Note("q4", "raised", "lead", 1, 1, agent="lead"))
    pay = f"pay.{mix('draft.q4')}"
    draft, again = (Call("q4", "model", "draft.q4", None, 1, start, "lead") for start in (1, 2))
    trace.calls = [draft, again, Call("q4", "paid", pay, "a", 1, 2, "lead")]
    assert list(check_finished(trace, f"lead-{mix(pay)}")) == []
    trace.calls = [draft, Call("q4", "paid", pay, "a", 1, 1, "lead"), again]
    assert list(check_finished(trace, f"lead-{mix(pay)}")) == ["draft.q4 ran again, although worker 1 could record it"]


@pytest.mark.parametrize(
    ("kind", "choice", "withdrawn"),
    [("followed", "failed", ["own.q4"]), ("chose", "failed", []), ("followed", "done", [])],
)
def test_a_job_that_goes_on_after_an_error_withdraws_only_its_own_questions(kind, choice, withdrawn):
    own, other = (node("ask", name, seconds=None, notify=None) for name in ("own", "other"))
    branches = node("parallel", "both", own, node("call", "delegate", agent("a", other)))
    trace = tree_of(node("catch", "pick", branches, follow="step"), [(kind, 1, choice)])
    assert list(filter(trace.is_withdrawn_question, ["own.q4", "other.q4"])) == withdrawn


@pytest.mark.parametrize(("retried", "is_wrong"), [("lead", True), ("a", False)])
def test_only_its_own_retry_may_let_a_sub_agent_go_on_after_its_lead_has_undone_the_work(retried, is_wrong):
    saga = node("saga", "pick", node("call", "delegate", agent("a", node("effect", "pay"))), follow="step")
    trace = tree_of(saga, [("followed", 1, "failed")], [{"label": "a", "state": "FAILED"}])
    trace.retried.add(retried)
    trace.calls.append(Call("q4", "effect", "pick.q4.shown", "b", 1, 1, "lead"))
    trace.calls.append(Call("q4", "effect", "pay.q4", "c", 1, 2, "a"))
    problems = ["pay.q4 began after pick.q4.shown, which had undone it"] if is_wrong else []
    assert list(check_finished(trace, f"lead-{mix('pick.q4', 'failed')}")) == problems


def test_a_job_may_not_restart_without_bound():
    trace = tree_of(RACE, [("started", start, None) for start in range(50)])
    assert list(check_running(trace)) == ["pick.q4 has started 50 times"]


def test_a_failure_may_be_reopened_only_for_a_retry():
    trace = tree_of(RACE, [("followed", 1, "a")], [FAILED | {"retriedAs": "tsk_2"}])
    assert list(check_finished(trace, published("a"))) == [
        "b was reopened, although its lead had neither failed nor been retried"
    ]
    trace.retried.add("lead")
    assert list(check_finished(trace, published("a"))) == []


def test_an_abandoned_tree_may_neither_survive_nor_spend():
    trace = tree_of(RACE, tasks=[{"label": "a", "state": "PENDING"}, {"label": "b", "state": "RUNNING"}])
    trace.calls += [Call("q4", "paid", f"pay.{worker}", None, worker, agent="a") for worker in (1, 2)]
    assert list(check_abandoned(trace, {"lead", "a"}, last_worker=1)) == [
        "a has survived the cancellation",
        "pay.2 began after the cancellation",
    ]


def test_only_a_lead_with_a_race_may_seem_to_have_left_a_wait():
    log = "runstate: job tsk_1 sleeps until its wait for 'other jobs' ends"
    assert list(check_log(log, [tree_of(RACE, tasks=[{"id": "tsk_1", "label": "lead"}])])) == []
    assert list(check_log(log, [tree_of(RACE, tasks=[{"id": "tsk_1", "label": "a"}])])) == [f"the worker warned: {log}"]


def test_a_worker_may_warn_only_of_the_failures_of_its_programs():
    failure = "runstate: job tsk_1 of queue 'pausing' failed on attempt 1 and will be retried: the service is down"
    restarts = "runstate: job tsk_1 has restarted 3 times without adding to its history: the service is down"
    limit = "runstate: job tsk_1 pauses for a message, so the timeout of its wait for another job does not fire."
    problems = check_log("\n".join([failure, restarts, limit]))
    assert list(problems) == [f"the worker warned: {restarts}", f"the worker warned: {limit}"]


# ---------------------------------------------------------------------- streams


def model_call(text, state):
    return SimpleNamespace(kind="model", state=state, content=SimpleNamespace(text=text))


def test_a_stream_must_have_the_last_pass_through_each_live_routine():
    def run(start, routine, *texts):
        entered = Note("q4", "entered" if routine else "started", "lead", 1, start, routine=routine)
        return [entered, *(Note("q4", "wrote", "status", 1, start, text, routine=routine) for text in texts)]

    notes = [*run(1, 0, "old"), *run(1, 2, "replayed"), *run(1, 4, "discarded"), *run(1, 6, "not repeated")]
    notes += [*run(2, 0, "new"), *run(2, 6)]
    steps = [SimpleNamespace(kind="step", number=number) for number in (2, 6)]
    steps.append(model_call("answer", "succeeded"))
    parts = [("text", "status", "new"), ("text", "status", "replayed"), ("model", None, "answer")]
    parts += [("reasoning", None, "on answer"), ("tool", "look_up", "answer")]
    assert expected_parts(notes, steps, Counter(), {"answer"}, "answer") == Counter(parts)


@pytest.mark.parametrize(("result", "kinds"), [("answer", ["tool", "model"]), ("published", ["tool"])])
def test_a_call_without_a_stream_shows_its_text_only_as_the_result(result, kinds):
    parts = expected_parts([], [model_call("answer", "succeeded")], Counter(), set(), result)
    assert [kind for kind, _, _ in parts] == kinds


@pytest.mark.parametrize(("found", "expected"), [([], []), (["first"], ["first"]), (["first", "last"], ["last"])])
def test_a_stream_may_have_one_call_that_was_cut_off(found, expected):
    steps = [model_call("first", "failed"), model_call("last", "failed")]
    parts = expected_parts([], steps, Counter(("model", None, text) for text in found), set(), None)
    assert [text for _, _, text in parts] == expected


ANSWER = ("model", None, "answer")
QUESTION = ("question", None, "{}")


@pytest.mark.parametrize(
    ("found", "wrong_after"),
    [
        ([ANSWER], []),
        ([], ["SUCCEEDED", "FAILED", "CANCELLED"]),
        ([ANSWER, ANSWER], ["SUCCEEDED"]),
        ([ANSWER, QUESTION], ["SUCCEEDED", "CANCELLED"]),
        ([ANSWER, ("incomplete", None, "[…]")], ["SUCCEEDED", "FAILED", "CANCELLED"]),
    ],
)
def test_only_an_unsuccessful_job_may_keep_other_text_and_only_a_failed_one_a_question(found, wrong_after):
    states = ["SUCCEEDED", "FAILED", "CANCELLED"]
    assert [state for state in states if any(compare(Counter(found), Counter([ANSWER]), state))] == wrong_after
