"""Scenarios of errors and questions beside parallel branches, and of branches that share a limiter."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from agents import failed
from models import ask
from modes import BLOCKING, call, native, sleep, step, together
from questions import ask_person
from scenario import HANG_SECONDS, PHASE, POLL_SECONDS, REPORT, Scenario, act, client, effect, stop, wait_state

import runstate

LIMITER = ThreadPoolExecutor(1) if BLOCKING else asyncio.Lock()


@step()
async def charge(order):
    if PHASE == "park":
        raise runstate.NonRetryableError(effect(f"no bank for {order}"))
    return effect(f"charge {order}")


async def passing_error():
    """A step has started after the error without depending on it, so the retry charges again."""
    errors = []

    async def pay():
        try:
            return await charge("the lamp")
        except runstate.NonRetryableError as error:
            errors.append(error)

    async def pack():
        await act("wrap the lamp")
        while PHASE == "park" and not errors:
            await sleep(POLL_SECONDS)
        return await act("pack the lamp")

    results = await together(pay(), pack())
    if errors:
        raise errors[0]
    return results


async def needed_error(order):
    """Each retry finds out that the undo step depends on the error, which takes a restart."""
    effect(f"begin with {order} in {PHASE}")
    await together(act(f"hold {order}"), act(f"label {order}"))
    try:
        return await charge(order)
    except runstate.NonRetryableError:
        await act(f"release {order}")
        raise


def fail_twice(job):
    wait_state(job, "failed")
    wait_state(job.retry(), "failed")


def retry_in_vain(job):
    try:
        return job.retry().result(HANG_SECONDS)
    except runstate.TaskFailedError as error:
        return ["is final", "no bank for the desk (park)" in str(error)]


async def withdrawn_question():
    """Only an async caller can cancel a question. In a thread, it ends with the step around it."""
    notified = threading.Event()
    answers = []

    def notify(asked):
        REPORT["jobs"]["question to withdraw"] = asked.id
        notified.set()

    async def confirm():
        answers.append(await ask_person("Ship it?", notify=notify))

    @step()
    async def check_stock():
        while not notified.is_set():
            await sleep(POLL_SECONDS)
        raise LookupError(effect("out of stock"))

    @step()
    async def order_in_threads():
        ThreadPoolExecutor().submit(copy_context().run, native(confirm))
        await check_stock()

    async def order_in_tasks():
        async with asyncio.TaskGroup() as group:
            group.create_task(confirm())
            try:
                await check_stock()
            finally:
                await sleep(0 if PHASE == "park" else 0.25)  # in which a replay must not return the withdrawal

    with suppress(LookupError):
        await (order_in_threads() if BLOCKING else order_in_tasks())
    await act("cancel the order")
    return answers


def describe_withdrawal(job):
    result = job.result(HANG_SECONDS)
    question = client.question(REPORT["jobs"]["question to withdraw"])
    waits = [] if BLOCKING else [each.state for each in job.steps() if each.kind == "wait"]
    return [result, question.state, *waits]


async def limited(label, work):
    """Run work in the limiter, and report whether it has taken a slot."""

    async def enqueue(task):
        effect(f"slot for {label}")
        if BLOCKING:
            return LIMITER.submit(task)
        async with LIMITER:
            return await task()

    return await call(runstate.call_through, runstate.acall_through, native(enqueue), native(work))


async def shared_limiter():
    """Only the work that has a call left takes a slot in the replay."""

    async def translate(language):
        return [await ask(f"translate to {language}"), await act(f"file the text in {language}")]

    async def print_texts():
        return [await act("lay out the texts"), await stop(), await act("print the texts")]

    texts = await together(*(limited(each, partial(translate, each)) for each in ("Dutch", "Thai")))
    return [texts, await limited(f"printing in {PHASE}", print_texts)]


SCENARIOS = {
    "passing error": failed(passing_error, "agents"),
    "needed error": Scenario(
        pause=lambda: needed_error("the desk"), in_step=False, queue="impatient", park=fail_twice, finish=retry_in_vain
    ),
    "withdrawn question": Scenario(withdrawn_question, in_step=False, queue="kept", finish=describe_withdrawal),
    "shared limiter": Scenario(pause=shared_limiter, in_step=False, queue="agents"),
}
