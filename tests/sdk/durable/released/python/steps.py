"""Scenarios of steps: their identities, results, errors and keys."""

import asyncio
import base64
import hashlib
import random
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from decimal import Decimal

from models import ask
from modes import BLOCKING, in_executor, sleep, step, together
from scenario import HANG_SECONDS, PHASE, REPORT, Scenario, act, approval, approved, effect, stop

import runstate


@dataclass
class Refund:
    order: int
    amount: Decimal
    note: str


class Declined(Exception):
    def __init__(self, message, code):
        super().__init__(message)
        self.code = code


def define_final_error():
    class Blocked(Exception):
        """A local class cannot be restored, so only the record says that `non_retryable` lists this error."""

    return Blocked


FINAL_ERROR = define_final_error()


async def arguments_and_results():
    @step()
    async def refund(order: int, details: dict, reason: str = "damaged") -> Refund:
        return Refund(order, details["amount"], effect("typed"))

    @step(name="lookup", key=lambda order, _: f"order {order}")
    async def keyed(order, _):
        return effect("keyed")

    @step(ignore=["db"])
    async def read(db, *pages, **filters):
        effect("ignoring")

    details = {"amount": Decimal("0.0004"), "to": "Zoë 😀", "items": [1.0, 1e-7, None, True]}
    return [
        repr(await refund(2**63, details, reason="damaged")),
        await keyed(17, PHASE),
        await read(PHASE, 1, 2, state="open"),
        await act("twice"),
        await act("twice"),
    ]


async def failed_steps():
    errors = {
        "own": Declined("declined", 51),
        "file": FileNotFoundError(2, "No such file", "/reports/17"),
        "tuple": KeyError(("acme", 17)),
        "sdk": runstate.NonRetryableError("never"),
    }

    @step()
    async def fail(kind):
        effect(f"failure {kind}")
        raise errors[kind]

    @step(attempts=2, backoff=0)
    async def flaky():
        reply = await ask("discarded reply")
        if REPORT["effects"].count("discarded reply") == 1:
            raise ValueError("a bad reply")
        return reply

    seen = [await flaky()]
    for kind in errors:
        try:
            await fail(kind)
        except Exception as error:
            seen.append([type(error).__name__, str(error), getattr(error, "code", None)])
    return seen


async def nested_and_parallel_steps():
    @step()
    async def research(topic):
        return [await ask(f"research {topic}"), await together(act(f"search {topic}"), act(f"read {topic}"))]

    async def branch(topic):
        return [await research(topic), await ask(f"review {topic}"), await act(f"publish {topic}")]

    return await together(branch("rivers"), branch("lakes"))


async def large_or_abandoned_step():
    """Only an async caller can abandon a step. The other worker stores the large result, which both read alike."""

    @step()
    async def download():
        effect("download")
        return base64.b64encode(random.randbytes(46_000)).decode()  # two parts, even when compressed

    @step()
    async def slow():
        await abandoned.wait()
        return effect("slow")

    if BLOCKING:
        return hashlib.sha256((await download()).encode()).hexdigest()
    abandoned = asyncio.Event()
    try:
        # A replay withholds the outcome for as long as the first caller waited, which must outlast a frozen process.
        return await asyncio.wait_for(slow(), 6 if PHASE == "park" else 0.25)
    except TimeoutError:
        abandoned.set()
        await sleep(0.1)  # so that the outcome comes before the next start, and only its delay keeps this branch
        return "timed out"


async def steps_in_executor():
    @runstate.step
    def without_context():
        effect("executor")

    @runstate.step
    def with_context():
        return effect("executor with the context")

    return [await in_executor(without_context), await in_executor(copy_context().run, with_context)]


async def step_in_own_pool(label):
    @runstate.step
    def tool():
        return effect(label)

    with ThreadPoolExecutor() as pool:
        future = pool.submit(tool)
        return future.result() if BLOCKING else await asyncio.wrap_future(future)


async def stop_in_nested_step():
    @step(ignore=["pauses"])
    async def pay(pauses):
        if pauses:
            REPORT["keys"]["second of two equal steps"] = runstate.context().key
            await stop()
        return runstate.context().key

    return [await pay(pauses=False), await pay(pauses=True)]


async def raise_after_approval():
    @step()
    async def charge():
        raise FINAL_ERROR(effect("card blocked"))

    try:
        await charge()
    except Exception:
        await approval()
        raise


def expect_final_error(job):
    try:
        job.result(HANG_SECONDS)
    except runstate.TaskFailedError as error:
        if "card blocked (park)" not in str(error):
            raise
    status = job.status()
    return {"state": status.state, "attempt": status.attempt}


async def discarded_records():
    """The first attempt leaves a copy of the step's error, which is for readers, and a discarded model call."""

    @step()
    async def upload():
        if runstate.context().attempt == 1:
            await ask("name the upload")
            raise ValueError("a bad name")
        return [await stop(), effect("upload")]

    return await upload()


def describe_steps(job):
    return [job.result(HANG_SECONDS), [[each.kind, each.name, each.state] for each in job.steps()]]


SCENARIOS = {
    "arguments and results": Scenario(arguments_and_results),
    "failed steps": Scenario(failed_steps),
    "nested and parallel steps": Scenario(nested_and_parallel_steps),
    "large or abandoned step": Scenario(large_or_abandoned_step),
    "steps in an executor": Scenario(steps_in_executor),
    "step in a thread pool": Scenario(lambda: step_in_own_pool("pooled tool"), in_step=False, queue="thread pools"),
    "thread pool by default": Scenario(lambda: step_in_own_pool("tool in any pool"), in_step=False, queue="agents"),
    "discarded records": Scenario(pause=discarded_records, in_step=False, queue="kept", finish=describe_steps),
    "nested key": Scenario(pause=stop_in_nested_step),
    "final error": approved(pause=raise_after_approval, in_step=False, finish=expect_final_error),
}
