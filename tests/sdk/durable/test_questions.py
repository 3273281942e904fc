"""`ask`, and the ways to find and answer its questions."""

import asyncio
import dataclasses
import json
import pickle  # noqa: TID251  users hand questions to other processes
from contextlib import suppress

import pytest
from pydantic import BaseModel

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, ConflictError, NotFoundError, ValidationError, aask, areceive, step
from runstate._core.runtime.loop import run_sync
from runstate.durable.history.store import Store
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.routines import ROUTINE
from runstate.queues.jobs import question_rows
from tests.sdk.durable.scene import STUCK, define, until, wait_for
from tests.sdk.durable.test_steps import finish, pause, start
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")


class Draft(BaseModel):
    text: str
    draft: str


def refusal(answer, *args, **options):
    with pytest.raises(ConflictError) as raised:
        answer(*args, **options)
    return raised.value.details["reason"]


# ---------------------------------------------------------------------- one answer for each question


@pytest.mark.parametrize("in_step", [True, False])
def test_each_question_has_its_content_its_notification_and_its_answer(scene, caplog, in_step):
    mails = []

    async def mail(question):
        mails.append((question.id, question.data, runstate.context().key))

    async def pay(amount: int) -> str:
        approved = await aask({"text": f"Pay {amount}?"}, timeout="3d", notify=mail)
        return f"paid {amount}" if approved else f"declined {amount}"

    async def program():
        return await asyncio.gather(*map(step(pay) if in_step else pay, [9000, 5]))

    queue = scene.start(program)
    scene.pause()
    page = {each.data["text"]: each for each in queue.questions()}
    scene.client.question(page["Pay 5?"].id).answer(True, by="ann")
    assert refusal(page["Pay 5?"].answer, True) == "answered"
    scene.pause()
    assert scene.job.questions() == [page["Pay 9000?"]]
    asyncio.run(page["Pay 9000?"].aanswer(False))
    assert scene.finish() == ["declined 9000", "paid 5"]
    assert {id_: data for id_, data, _ in mails} == {each.id: each.data for each in page.values()}
    assert len(mails) == len({key for *_, key in mails}) == 2
    answerers = {each.name: each.answered_by for each in scene.job.steps() if each.kind == "wait"}
    assert answerers == {page["Pay 5?"].id: "ann", page["Pay 9000?"].id: None}
    assert not caplog.text


def test_a_changed_question_diverges_and_the_original_gets_the_answer(scene):
    invoice = {"amount": 5}

    async def program():
        amount = invoice["amount"]
        if await aask(f"Pay {amount}?"):
            await scene.act(f"pay {amount}")

    scene.start(program, **STUCK)
    scene.pause()
    invoice["amount"] = 900
    scene.job.questions()[0].answer(True)
    assert "The question has changed" in scene.finish()
    assert (scene.effects, scene.job.questions()) == ([], [])
    invoice["amount"] = 5
    scene.job.retry()
    assert (scene.finish(), scene.effects) == (None, ["pay 5"])


def test_a_question_times_out_and_the_same_one_is_then_asked_anew(client, name, memory_server):
    job = start(client, name, lambda _: [runstate.ask("Pay 5?", timeout="3d"), runstate.ask("Pay 5?")])
    pause(client, job)
    (first,) = job.questions()
    assert (first.until - first.since).total_seconds() == pytest.approx(3 * 86_400, abs=HANG_SECONDS)
    memory_server.advance("73h")
    assert refusal(first.answer, True) == "expired"
    pause(client, job)
    (second,) = job.questions()
    assert (client.question(first.id).state, second.until) == ("expired", None)
    second.answer({"amount": 4})
    assert finish(client, job) == [None, {"amount": 4}]


def test_an_answer_just_before_the_timeout_is_recorded_wins_and_loses_nothing(scene, monkeypatch):
    """The worker's estimate of the time is ahead, so the cluster still takes the answer."""
    poll = Store.poll
    write = Store._write

    async def early_poll(store, topics):
        now, polled_at = await poll(store, topics)
        if scene.first_time("poll"):
            await scene.job._space.request(
                "POST", f"/tasks/{scene.job.id}/send", {"topic": topics[0], "data": "in time"}
            )
            with store.lock:
                store.append("note", 0, {}, name="gate")
            scene.again = True
            await until(lambda: len(store._writes) == 2)
        return now + 7_200, polled_at

    async def slow_write(store, batch):
        """Put the other branch's result and the timeout into one request, and delay its repetition."""
        if batch[0].record and batch[0].record.get("name") == "gate":
            await until(lambda: len(store._writes) == 3)
        elif len(batch) == 2 and batch[1].record["kind"] == "note":
            await asyncio.sleep(0.2)
        await write(store, batch)

    @step
    async def beside() -> None:
        await until(lambda: scene.again)
        scene.effects.append("beside")

    async def program():
        return (await asyncio.gather(beside(), aask("Pay 5?", timeout="1h")))[1]

    monkeypatch.setattr(Store, "poll", early_poll)
    monkeypatch.setattr(Store, "_write", slow_write)
    assert scene.run(program, attempts=1) == "in time"
    assert scene.effects == ["beside"]


@pytest.mark.usefixtures("short_timers")
def test_an_answer_reaches_a_lead_whose_sub_agents_wait_for_what_it_does_next(scene, agents):
    async def release():
        agents.released.add(await aask("Which one?"))

    scene.start(lambda: asyncio.gather(agents.queue.agather(["slow"]), release()))
    with serving(scene.client):
        wait_for(lambda: agents.started and scene.job.questions())[0].answer("slow")
        assert scene.job.result(HANG_SECONDS) == [["slow"], None]


def test_a_retry_from_a_step_ends_the_question_of_a_discarded_sub_agent(client, name):
    drafts = iter(["draft 1", "draft 2"])
    write = step(lambda: next(drafts), name="write")
    publishers = define(client, f"{name}-publishers", lambda draft: runstate.ask(draft))

    def lead(_):
        draft = write()
        return publishers.gather([draft], timeout=0.2 if draft == "draft 1" else HANG_SECONDS)

    job = define(client, name, lead, attempts=1).send("tides")
    with serving(client):
        (old,) = wait_for(lambda: job.status().state == "failed" and job.questions())
        job.retry(from_step=1)
        (new,) = wait_for(lambda: [each for each in job.questions() if each.data == "draft 2"])
        assert client.question(old.id).state == "ended"
        assert job.questions() == [new]
        new.answer("approved")
        assert job.result(HANG_SECONDS) == ["approved"]


def test_a_job_answers_once_although_it_replays(client, name):
    workers = define(client, f"{name}-workers", lambda _: runstate.ask("May I?"))

    @step
    def find() -> str:
        return workers.questions()[0].id

    def supervise(_):
        client.question(find()).answer("yes", by="supervisor")
        return runstate.receive("done")

    worker = workers.send(1)
    pause(client, worker)
    job = start(client, name, supervise)
    pause(client, job)
    job.send("done", 1)
    assert (finish(client, job), finish(client, worker)) == (1, "yes")


# ---------------------------------------------------------------------- notifications


def test_notify_can_be_a_step_that_answers_its_question(client, name):
    given = []

    @step
    def mail(question: runstate.Question) -> None:
        given.append((question, client.question(question.id)))
        question.answer(True)

    job = start(client, name, lambda _: runstate.ask(Draft(text="Send?", draft="é" * 15_000), notify=mail))
    assert finish(client, job) is True
    ((own, stored),) = given
    assert dataclasses.replace(own, since=stored.since) == stored
    assert stored.data == {"text": "Send?", "draft": "é" * 15_000}


@pytest.mark.parametrize("as_step", [False, True])
@pytest.mark.parametrize("is_answered", [False, True])
def test_a_failed_notification_fails_the_attempt_and_is_repeated_unless_answered(scene, as_step, is_answered):
    tries = []

    async def mail(question):
        tries.append((question.id, runstate.context().key))
        if len(tries) <= 2:
            raise ConnectionError("the mail service is down")

    async def program():
        with suppress(Exception):  # as a framework does for a tool
            return await aask("Pay 5?", notify=step(mail) if as_step else mail)

    assert "the mail service is down" in scene.run(program, attempts=2)
    (question,) = scene.job.questions()
    if is_answered:
        question.answer(True)
    scene.job.retry()
    assert scene.client.check_replay().passed == 1
    if not is_answered:
        scene.pause()
        question.answer(True)
    assert scene.finish() is True
    assert tries == [(question.id, tries[0][1])] * (2 if is_answered else 3)


def test_a_failed_notification_is_not_repeated_after_its_question_has_expired(scene, memory_server):
    tries = []

    async def mail(question):
        tries.append(question.id)
        if len(tries) == 1:
            raise ConnectionError("the mail service is down")

    assert "the mail service is down" in scene.run(lambda: aask("Pay 5?", timeout="3d", notify=mail), attempts=1)
    memory_server.advance("73h")
    scene.job.retry()
    assert (scene.finish(), len(tries)) == (None, 1)


def test_a_repeated_notification_that_outlasts_a_pause_keeps_its_deadline(scene):
    async def mail(question):
        if scene.first_time("mail"):
            raise ConnectionError("the mail service is down")
        await until(lambda: ROUTINE.get().execution.end.phase is Phase.PAUSING)
        ROUTINE.get().execution.end.close()

    async def program():
        return await asyncio.gather(aask("Pay 5?", timeout="1h", notify=mail), areceive("chat"))

    scene.start(program)
    with serving(scene.client):
        wait_for(lambda: len(scene._seen) == 2 and scene.job.status().state == "delayed")
    (question,) = scene.job.questions()
    assert abs((scene.job.status().delayed_until - question.until).total_seconds()) < HANG_SECONDS


@pytest.mark.parametrize("had_notify", [False, True])
def test_a_deploy_can_add_or_remove_notify(scene, had_notify):
    mails = []

    async def program():
        notify = mails.append if had_notify != scene.again else None
        return [await aask("First?", notify=notify), await aask("Second?", notify=notify)]

    scene.start(program)
    for answer in (1, 2):
        scene.pause()
        scene.job.questions()[0].answer(answer)
        scene.again = True
    assert scene.finish() == [1, 2]
    assert [each.data for each in mails] == ["First?" if had_notify else "Second?"]


def test_a_check_replays_questions_without_notifying(scene):
    mails = []

    async def program():
        return [await aask(text, notify=mails.append) for text in (scene.today, "Second?")]

    queue = scene.start(program, **STUCK)
    scene.pause()
    assert scene.client.check_replay().passed == 1
    queue.questions()[0].answer(1)
    scene.pause()
    assert scene.client.check_replay().passed == 1
    scene.again = True
    assert "The question has changed" in scene.client.check_replay().diverged[0].cause
    scene.again = False
    queue.questions()[0].answer(2)
    with serving(scene.client, check_replay=True):
        assert scene.job.result(HANG_SECONDS) == [1, 2]
    assert len(mails) == 2


# ---------------------------------------------------------------------- finding questions


def test_questions_are_listed_with_those_of_sub_agents_and_only_for_their_customer(client, name, monkeypatch):
    monkeypatch.setattr(question_rows, "PAGE_SIZE", 2)

    def analyse(company: str) -> Draft:
        return Draft(text=company, draft=runstate.ask(company))

    analysts = define(client, f"{name}-analysts", analyse, concurrency=3)
    leads = define(client, name, lambda _: len(analysts.gather(["a", "b", "c"])))
    acme = client.child("customer", key="acme")
    with runstate.use(acme):
        lead = leads.send("Q4")
    with serving(client):
        wait_for(lambda: len(lead.questions()) == 3)
        listed = analysts.questions()
        assert sorted(each.data for each in listed) == ["a", "b", "c"]
        assert (client.questions(), leads.questions()) == (listed, [])
        assert asyncio.run(lead.aquestions(limit=1)) == listed[:1]
        assert json.loads(json.dumps(dataclasses.asdict(listed[0]), default=str))["job_id"] == listed[0].job.id
        with runstate.use(client.child("customer", key="globex")):
            assert (client.questions(), analysts.questions()) == ([], [])
            with pytest.raises(NotFoundError):
                client.question(listed[0].id)
            with pytest.raises(NotFoundError):
                leads.job(lead.id).questions()
        with runstate.use(acme):
            assert asyncio.run(client.aquestion(listed[0].id)) == listed[0]
        contents = [each.content.question for each in listed[0].job.steps(content=True)]
        assert contents == [listed[0].data]
        for each in listed:
            pickle.loads(pickle.dumps(each)).answer("fine")
        assert lead.result(HANG_SECONDS) == 3
        assert listed[0].job.result(HANG_SECONDS) == Draft(text=listed[0].data, draft="fine")


@pytest.mark.parametrize("id_", ["qst_unknown", "a b", "../tasks", "é", "x" * 65, ""])
def test_any_wrong_id_from_a_link_is_not_found(client, id_):
    with pytest.raises(NotFoundError):
        client.question(id_)


# ---------------------------------------------------------------------- plain waits


def test_a_listed_wait_refuses_a_late_answer_that_would_approve_the_next(scene, memory_server):
    async def program():
        return [await areceive("approval:17", timeout="3d") for _ in (5, 900)]

    queue = scene.start(program)
    scene.pause()
    (first,) = queue.waiting()
    memory_server.advance("73h")
    scene.pause()
    assert refusal(first.answer, True) == "expired"
    (second,) = queue.waiting()
    asyncio.run(second.aanswer(False, by="ann"))
    assert refusal(second.answer, True) == "answered"
    assert scene.finish() == [None, False]


def test_an_answer_goes_to_its_own_wait_among_several(scene):
    routines = []

    async def program():
        routines.append(ROUTINE.get())
        return await asyncio.gather(areceive("ok"), areceive("ok"), runstate.areceive_any(["yes", "no"]))

    queue = scene.start(program)
    scene.pause()
    (item,) = queue.waiting()
    for topic in (None, "ok", "other"):
        with pytest.raises(ConfigError, match="needs exactly one"):
            item.answer(True, topic=topic)
    item.answer(3, topic="no")
    # Parallel waits are recorded in any order, but their keys count the calls.
    records = routines[0].execution.store.history.records_in(routines[0].number)
    (number,) = (each.number for each in records if each.body["key"].endswith("#2"))
    second = {"topic": "ok", "step": number, "data": 2}
    run_sync(scene.job._space.request("POST", f"/tasks/{scene.job.id}/send", second))
    scene.pause()
    queue.waiting()[0].answer(1)
    assert scene.finish() == [1, 2, ["no", 3]]


# ---------------------------------------------------------------------- errors


async def async_notify(question):
    pass


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"question": None}, ConfigError, "must not be None"),
        ({"question": "é" * 16_384}, ValidationError, "has 32770 bytes"),
        ({"question": "Pay?", "timeout": "soon"}, ConfigError, "timeout"),
        ({"question": "Pay?", "notify": "ann"}, ConfigError, "must be a function"),
        ({"question": "Pay?", "notify": async_notify}, ConfigError, "aask"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, error, text):
    with runstate.testing.job(answers=[True]), pytest.raises(error, match=text):
        runstate.ask(**arguments)


def test_ask_needs_a_durable_job():
    with pytest.raises(ConfigError, match="only the handler of a durable job"):
        runstate.ask("Pay 5?")
