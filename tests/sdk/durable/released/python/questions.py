"""Scenarios of questions, and of answers that name their wait."""

from modes import call, native, step, together
from scenario import (
    HANG_SECONDS,
    PHASE,
    REPORT,
    Scenario,
    act,
    approval,
    client,
    effect,
    queue,
    stop,
    wait_delayed,
    wait_state,
    wait_stopped,
    wait_until,
)

import runstate

ANSWERED = set()  # job IDs


async def ask_person(question, **options):
    return await call(runstate.ask, runstate.aask, question, **options)


def open_questions(job, count=1):
    wait_until(lambda: len(job.questions()) == count)
    return job.questions()


def answer(job, data="approved"):
    open_questions(job)[0].answer(data, by="ann")


def describe_questions(job):
    """Return the job's result, and what its history shows of its waits."""
    result = job.result(HANG_SECONDS)
    waits = [each for each in job.steps(content=True) if each.kind == "wait"]
    return [result, [[each.content.question, each.content.result, each.answered_by] for each in waits]]


def answer_and_finish(job):
    answer(job)
    return job.result(HANG_SECONDS)


async def notified_question():
    def notify(asked):
        effect(f"mail about {asked.data['text']}")

    return await ask_person({"text": "Refund 0.5 €?", "order": 2**63, "share": 1e-7}, timeout="3d", notify=notify)


async def ended_questions():
    return [await ask_person("Go on?"), await ask_person("Go on?"), await ask_person("Anybody there?", timeout=0)]


def answer_twice(job):
    answer(job, {"text": "Zoë 😀"})
    answer(job, False)
    wait_stopped(job)


async def parallel_questions():
    @step()
    async def book(what):
        return await act(f"book {what}: {await ask_person(f'Book {what}?')}")

    return await together(book("flight"), book("hotel"))


def answer_hotel(job):
    next(each for each in open_questions(job, 2) if each.data == "Book hotel?").answer("yes")
    wait_until(lambda: "book hotel: yes" in REPORT["effects"])
    wait_delayed(job)


async def unfinished_notification():
    """The second worker calls `notify` again, with the same question and key."""

    async def notify(asked):
        REPORT["keys"]["notification"] = runstate.context().key
        REPORT["saw"]["notification"] = [asked.id, asked.step, asked.since.isoformat(), asked.until.isoformat()]
        await stop()

    return await ask_person("Publish?", timeout="3d", notify=native(notify))


def answer_after_notification(job):
    wait_stopped(job)
    return answer_and_finish(job)


async def obsolete_notification():
    """The answer is in time, but is read after the deadline. The second worker must not call `notify`."""

    async def notify(_):
        effect("mail about the deletion")
        await stop()

    return await ask_person("Delete?", timeout="10m", notify=native(notify))


def answer_during_notification(job):
    wait_stopped(job)
    answer(job)


@queue("approvers", durable=True)
async def approvers(_):
    if runstate.context().job_id in ANSWERED:  # so that the second worker reads the answer
        await stop()
    return await approval()


def answer_listed_wait(_):
    wait_until(lambda: list(approvers.waiting()))
    (waiting,) = approvers.waiting()
    ANSWERED.add(waiting.job.id)
    waiting.answer("approved", by="ann")
    wait_stopped(waiting.job)


@queue("buyers", client.agent)
async def buyers(item):
    return [await act(f"quote {item}"), await ask_person(f"Buy {item}?")]


async def buy(item):
    return await call(buyers.gather, buyers.agather, [item])


def wait_asking_child(lead):
    wait_delayed(open_questions(lead)[0].job)
    wait_delayed(lead)


def cancel_asking_child(lead):
    wait_asking_child(lead)
    child = lead.questions()[0].job
    lead.cancel()
    wait_state(child, "cancelled")


def discard_asking_child(lead):
    """The retry does not resume the first worker's sub-agent, so its question must stay closed."""
    retried = lead.retry(from_step=1)
    wait_until(lambda: any(each.data == "Buy glue in resume?" for each in retried.questions()))
    return [[each.data for each in buyers.questions() if "glue" in each.data], answer_and_finish(retried)]


SCENARIOS = {
    "open question": Scenario(pause=notified_question, park=wait_delayed, finish=answer_and_finish),
    "ended questions": Scenario(ended_questions, queue="versioned", park=answer_twice, finish=describe_questions),
    # This deadline passes between the workers.
    "expired question": Scenario(pause=lambda: ask_person("Renew?", timeout="10m"), in_step=False, park=wait_delayed),
    "parallel questions": Scenario(
        pause=parallel_questions, in_step=False, queue="agents", park=answer_hotel, finish=answer_and_finish
    ),
    "unfinished notification": Scenario(pause=unfinished_notification, in_step=False, finish=answer_after_notification),
    "obsolete notification": Scenario(pause=obsolete_notification, in_step=False, park=answer_during_notification),
    "unread answer to a wait": Scenario(
        pause=lambda: call(approvers, approvers.acall, "contract"), in_step=False, park=answer_listed_wait
    ),
    "sub-agent's question": Scenario(
        pause=lambda: buy("paper"), in_step=False, queue="agents", park=wait_asking_child, finish=answer_and_finish
    ),
    "cancelled question": Scenario(
        pause=lambda: buy("ink"),
        in_step=False,
        queue="agents",
        park=cancel_asking_child,
        finish=lambda lead: answer_and_finish(lead.retry()),
    ),
    "discarded sub-agent": Scenario(
        pause=lambda: buy(f"glue in {PHASE}"),
        in_step=False,
        queue="agents",
        park=cancel_asking_child,
        finish=discard_asking_child,
    ),
}
