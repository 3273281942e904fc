"""Reading and answering questions, and answering one plain wait. This uses the in-memory server."""

import re
import secrets
from datetime import datetime, timedelta

import pytest
from playwright.sync_api import expect

import runstate.testing
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, screen
from tests.console.swarm import HOSTILE, empty_swarm
from tests.console.test_history import open_row, rows

DAY_MS = 86_400_000
BIG = 2**63 + 1
DRAFT = "Dear Ms. Okafor,\n\n" + 'We have read your "complaint" and are sorry.\n' * 640 + "Regards"


@pytest.fixture
def server():
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def job(server):
    return DurableJob(empty_swarm(server, run="service", queue="reports").do).start()


@pytest.fixture
def console(browser, server):
    with screen(browser, server.url) as shown:
        shown.sign_in(server.api_key)
        yield shown


def in_an_hour(job):
    return (datetime.fromisoformat(job.do("GET", f"/tasks/{job.id}")["createdAt"]) + timedelta(minutes=59)).isoformat()


def ask(job, data, **fields):
    question_id = f"qst_{secrets.token_hex(16)}"
    job.append("wait", name=question_id, question=data, **fields)
    return question_id


def listed(console):
    return console.main.locator(".questions tbody tr")


def review(console, text):
    listed(console).filter(has_text=text).get_by_role("button").click()
    expect(console.dialog_button("Close")).to_be_visible()


def answers(job):
    return [(message.get("step"), message["data"]) for message in job.messages()]


def test_a_long_draft_is_read_and_approved_on_a_phone_while_the_list_changes(console, job):
    first = ask(job, "Refund 5?")
    ask(job, {"mail": {"body": DRAFT, "cc": []}, "order": BIG, "text": "Send this reply?"}, until=in_an_hour(job))
    console.page.set_viewport_size(PHONE)
    expect(listed(console).last).to_contain_text(re.compile(rf"Send this reply\?order: {BIG}, .*ticket-17.*in 5\d m"))
    assert console.overflow() <= 0
    review(console, "Send this reply?")
    assert console.dialog.locator("dt").all_inner_texts() == ["order", "mail", "body", "cc"]
    assert console.dialog.locator(".value").all_inner_texts() == ["Send this reply?", str(BIG), DRAFT, "[]"]
    reading = console.dialog.locator(".reading")
    assert reading.evaluate("(e) => e.scrollWidth <= e.clientWidth")
    reading.evaluate("(e) => e.scrollTo(0, 5000)")
    console.dialog.get_by_text("Other answer").click()
    console.dialog.get_by_label("Answer, as JSON").fill('{"amou')

    job.send(first, False)
    job.fail()
    expect(console.dialog).to_contain_text("The job has failed. Your answer is kept for its retry.")
    expect(listed(console)).to_have_count(1)
    assert reading.evaluate("(e) => e.scrollTop") == 5000
    expect(console.dialog.get_by_label("Answer, as JSON")).to_have_value('{"amou')
    expect(console.dialog_button("Approve")).to_be_disabled()  # it would drop the typed answer
    console.dialog.get_by_label("Answer, as JSON").clear()
    expect(console.dialog_button("Approve")).to_be_in_viewport(ratio=1)
    console.dialog_button("Approve").click()
    console.expect_toast("Approved the question from ticket-17. The answer is kept for its retry.")
    expect(listed(console)).to_have_count(0)
    assert answers(job) == [(1, False), (2, True)]


def test_rejects_or_sends_other_json_in_the_name_of_the_key(browser, server, job):
    rejected = ask(job, "Refund 5?")
    ask(job, ["Refund", 900])
    with screen(browser, server.url) as console:
        console.sign_in(job.do("POST", "/keys", {"name": "dana", "permissions": ["read", "work"]})["key"])
        review(console, "Refund 5?")
        console.dialog_button("Reject").click()
        review(console, '["Refund",900]')
        console.dialog.get_by_text("Other answer").click()
        for text, error in (("", "not valid JSON"), (" null\n", "cannot be null"), ("yes", "not valid JSON")):
            console.dialog.get_by_label("Answer, as JSON").fill(text)
            console.dialog_button("Send").click()
            expect(console.dialog.get_by_role("alert")).to_contain_text(error)
        console.dialog.get_by_label("Answer, as JSON").fill(f'{{"order": {BIG}}}')
        console.dialog_button("Send").click()
        console.expect_toast("Answered the question")
        console.open("events", query="kind=task&find=question")
        expect(console.main.locator(".ev > div")).to_have_text(
            ["question.answered ticket-17 by console (dana)"] * 2 + ["question.asked ticket-17 waits for an answer"] * 2
        )
    assert answers(job) == [(1, False), (2, {"order": BIG})]
    assert job.do("GET", f"/questions/{rejected}")["answeredBy"] == "console (dana)"


def test_a_double_tap_on_review_does_not_answer(console, job):
    question_id = ask(job, "Refund 900?")
    script = """async (id) => {
        await (await import('./console/components/jobs/question_dialog.js')).questionActions.reviewQuestion(id);
        document.querySelector('[data-answer=true]').click();
    }"""
    console.page.evaluate(script, question_id)
    console.dialog_button("Reject").click()
    console.expect_toast("Rejected")
    assert answers(job) == [(1, False)]


def test_an_answer_whose_response_was_lost_can_be_repeated(console, job):
    question_id = ask(job, "Refund 5?")
    review(console, "Refund 5?")
    still_open = job.do("GET", f"/questions/{question_id}")
    console.page.route("**/questions/*", lambda route: route.fulfill(json=still_open))
    console.page.route("**/send", lambda route: (route.fetch(), route.abort()), times=1)
    console.accepted.append("ERR_FAILED")
    console.dialog_button("Approve").click()
    expect(console.dialog).to_contain_text("it is safe to retry")
    console.dialog_button("Approve").click()
    console.expect_toast("Approved")
    assert answers(job) == [(1, True)]


@pytest.mark.parametrize("reason", ["It expired at", "its step has ended", "Its job has ended."])
def test_a_question_that_closes_while_it_is_shown_says_why(console, server, job, reason):
    step = job.append("step", name="refund")
    ask(job, "Refund 5?", parent=step, until=in_an_hour(job))
    review(console, "Refund 5?")
    if "expired" in reason:
        server.advance("1h")
    elif "step" in reason:
        job.append("outcome", ends=step, failed=True)
    else:
        job.settle("postpone", delayMs=DAY_MS)
        job.do("POST", f"/tasks/{job.id}/cancel", {})
    expect(console.dialog.get_by_role("status")).to_contain_text(re.compile(f"This question is closed.*{reason}"))
    expect(console.dialog).to_contain_text("Refund 5?")
    expect(console.dialog_button("Approve")).to_be_disabled()


def test_a_click_that_loses_to_another_answer_says_so(console, job):
    question_id = ask(job, "Refund 5?")

    def answer_first(route):
        job.do("POST", f"/tasks/{job.id}/send", {"topic": question_id, "data": False, "by": "omar"})
        route.continue_()

    console.page.route("**/send", answer_first)
    console.accepted.append("status of 409")
    review(console, "Refund 5?")
    console.dialog_button("Approve").click()
    expect(console.dialog.get_by_role("alert")).to_contain_text("Your answer was not sent")
    expect(console.dialog.get_by_role("status")).to_contain_text("It already has an answer, by omar.")
    assert answers(job) == [(1, False)]


def test_content_is_text_without_hidden_characters_even_for_a_key_that_cannot_answer(browser, server, job):
    readable = "👩‍💻 ❤️ می‌خواهم"  # these need their joiners
    ask(job, {"text": HOSTILE, "to\u200b": "\u202e004$\u200f\r\0\x1b\U000e0041a\u200d", "note": readable, "empty": ""})
    with screen(browser, server.url) as console:
        console.sign_in(job.do("POST", "/keys", {"permissions": ["read"]})["key"])
        spelled = r"\u202e004$\u200f\u000d\u0000\u001b\udb40\udc41a\u200d"
        expect(listed(console)).to_contain_text(rf"{HOSTILE}to\u200b: {spelled}")
        review(console, "onerror")
        assert console.dialog.locator(".value").all_inner_texts() == [HOSTILE, spelled, readable, '""']
        expect(console.dialog.locator("dt").first).to_have_text(r"to\u200b")
        expect(console.page.locator("main img, dialog img")).to_have_count(0)
        for name in ("Approve", "Reject"):
            expect(console.dialog_button(name)).to_be_disabled()
            expect(console.dialog_button(name)).to_have_attribute("title", re.compile("work permission"))


def test_pages_list_their_own_questions_once_and_never_show_an_id(console, job):
    child = DurableJob(job.do, "europe", parentId=job.id).start()
    ask(DurableJob(job.do, "other").start(), "Unrelated?")
    ask(job, "Publish?")
    job.append("wait", name="chat")
    ask(child, "Buy the report?")
    child.settle("postpone", delayMs=DAY_MS)
    task = child.do("GET", f"/tasks/{child.id}")
    for path, count, waiting in (
        ((), 3, ["chat"]),
        (("runs", task["scopeId"]), 3, ["chat"]),
        (("queues", task["mailboxId"]), 1, []),
        (("tasks", child.id), 1, []),
        (("tasks", job.id), 2, []),
    ):
        console.open(*path)
        expect(listed(console)).to_have_count(count)
        expect(console.main.locator('.waiting [data-l="Topic"]')).to_have_text(waiting)
        assert "qst_" not in console.main.inner_text()
    expect(console.main.locator(".banner").nth(1)).to_have_text("Waits for the answer to a question.")
    expect(console.main.locator(".child")).to_contain_text("waits for the answer to a question")
    console.button("Send message…").click()
    expect(console.dialog.get_by_label("Topic")).to_have_value("chat")


def test_the_steps_show_a_question_with_its_answer(console, job):
    question_id = ask(job, {"text": "Refund?", "order": BIG})
    job.do("POST", f"/tasks/{job.id}/send", {"topic": question_id, "data": True, "by": "omar"})
    console.open("tasks", job.id)
    expect(rows(console).last).to_have_text("1question answered by omar answered")
    expect(console.main.locator(".calls .note")).to_have_text(
        ["1 question.", "Pending messages: 1 answer to a question."]
    )
    job.append("outcome", ends=1, receives=1)
    job.fail()
    expect(rows(console).last).to_contain_text("succeeded")
    expect(open_row(console, 1)).to_have_text(f"QuestionRefund?order{BIG}Answertrue")
    console.button("Retry from here…").click()
    expect(console.dialog).to_contain_text("1: question answered by omar Refund? → Answer: true")


def test_many_questions_are_paged_and_do_not_hide_a_plain_wait(console, job):
    for n in range(105):
        ask(DurableJob(job.do, f"order-{n}").start(), f"Refund {n}?")
    DurableJob(job.do, "chat").start().append("wait", name="reply")
    console.page.reload()
    expect(console.main.locator(".waiting tbody tr")).to_contain_text(["reply"])
    expect(console.main.locator(".sub")).to_contain_text("At least 10 open questions. 1 job waits for a message.")
    console.button("Next").click()
    expect(listed(console).locator("b")).to_have_text([f"Refund {n}?" for n in range(10, 20)])


def test_the_search_for_plain_waits_among_endless_questions_is_bounded(console, job):
    ask(job, "Refund 5?")
    page = job.do("GET", "/tasks?waitsFor=message") | {"nextCursor": "more"}
    sent = []
    console.page.route(re.compile("waitsFor=message"), lambda route: (sent.append(route), route.fulfill(json=page)))
    expect(console.main.locator(".waiting")).to_contain_text("Later jobs have not been searched.")
    ask(job, "Refund 900?")
    expect(listed(console)).to_have_count(2)
    assert len(sent) == 5


def test_a_late_answer_does_not_reach_the_next_wait_on_its_topic(console, job):
    job.append("wait", name="approval")
    console.button("Answer…").click()
    console.dialog.get_by_label("Data").fill("true")
    job.append("outcome", ends=1)  # it has timed out
    job.append("wait", name="approval")
    console.accepted.append("status of 409")
    console.dialog_button("Send answer").click()
    expect(console.dialog.get_by_role("alert")).to_contain_text("it has expired")
    assert answers(job) == []
    console.dialog_button("Cancel").click()
    console.open("tasks", job.id)
    console.button("Answer…").click()
    console.dialog.get_by_label("Data").fill("false")
    console.dialog_button("Send answer").click()
    console.expect_toast("Answered step 3 of ticket-17.")
    assert answers(job) == [(3, False)]


def test_one_of_several_waits_is_chosen(console, job):
    job.append("wait", name="approval", count=2)
    job.append("wait")
    console.open("queues", job.do("GET", f"/tasks/{job.id}")["mailboxId"])
    for label, topic in (("Step 3: any topic", "chat"), ("Step 2: approval", "")):
        console.button("Answer…").click()
        console.dialog.get_by_label("Wait", exact=True).select_option(label=label)
        console.dialog.get_by_label("Data").fill("true")
        if topic:
            console.dialog.get_by_label("Topic").fill(topic)
        console.dialog_button("Send answer").click()
        console.expect_toast(f"Answered step {label[5]}")
    assert [(message["step"], message["topic"]) for message in job.messages()] == [(3, "chat"), (2, "approval")]
