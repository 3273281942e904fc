"""An error keeps its meaning inside a task group, and as the cause of another."""

import asyncio

import pytest

from runstate import NonRetryableError, OnceFailedError, RetryLater, TaskFailedError, step
from tests.sdk.durable.test_steps import finish, start


class CardError(Exception):
    pass


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(0))
        group.create_task(work())


async def as_cause(work):
    try:
        await work()
    except Exception as error:
        raise RuntimeError("the tool failed") from error


wrappers = pytest.mark.parametrize("wrap", [in_group, as_cause])


@wrappers
@pytest.mark.parametrize("kind", [NonRetryableError, CardError])
@pytest.mark.parametrize("where", ["around a step", "inside a step", "plain queue"])
def test_wrapped_final_error_is_tried_once(client, name, wrap, kind, where):
    charges = []

    async def charge():
        charges.append("card")
        raise kind("the card was declined")

    async def pay():
        await wrap(charge)

    async def book(_):
        if where == "around a step":
            await wrap(step(charge, name="charge"))
        else:
            await step(pay, name="pay", attempts=3, backoff=0)()

    job = client.queue(name, book, durable=where != "plain queue", backoff=0, non_retryable=CardError).send(1)
    with pytest.raises(TaskFailedError) as failed:
        finish(client, job)
    assert charges == ["card"]
    assert f"{kind.__name__}: the card was declined" in str(failed.value)


@wrappers
@pytest.mark.parametrize("durable", [False, True])
def test_wrapped_postponement_uses_no_attempt(client, name, wrap, durable):
    polls = []

    async def poll():
        polls.append("poll")
        if len(polls) < 3:
            raise RetryLater(0)

    @step
    async def wait_for_export():
        await wrap(poll)

    async def handle(_):
        await wait_for_export()
        return len(polls)

    assert finish(client, client.queue(name, handle, durable=durable, attempts=1).send(1)) == 3


def test_step_records_the_member_of_a_group(client, name):
    async def charge():
        raise CardError("the card was declined")

    @step
    async def pay():
        await in_group(charge)

    async def book(_):
        try:
            await pay()
        except CardError as error:
            return str(error)

    assert finish(client, start(client, name, book)) == "the card was declined"


@wrappers
def test_wrapped_final_error_fails_a_once_key(client, name, wrap):
    charges = []

    async def charge():
        charges.append("card")
        raise NonRetryableError("the card was declined")

    @client.once(name=name)
    async def pay():
        await wrap(charge)

    for _ in range(2):
        with pytest.raises(OnceFailedError, match="the card was declined"):
            asyncio.run(pay())
    assert charges == ["card"]
