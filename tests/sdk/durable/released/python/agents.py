"""Scenarios of jobs that began under `runstate.agent`, whose rules format 5 has added."""

from models import ask, open_stream
from modes import call, native, sleep, step, together
from scenario import (
    HANG_SECONDS,
    PHASE,
    POLL_SECONDS,
    Scenario,
    act,
    approval,
    client,
    effect,
    queue,
    stop,
    wait_delayed,
    wait_state,
    wait_until,
)
from subagents import result_of, send

import runstate


@queue("researchers", client.agent)
async def researchers(topic):
    return [await act(f"{topic}: notes"), await approval()]


async def delegate():
    return await call(researchers.gather, researchers.agather, ["tides", "winds"])


def wait_researchers(lead):
    wait_until(lambda: len(list(researchers.waiting())) == 2)
    wait_delayed(lead)


def approve_researchers(lead):
    for each in researchers.waiting():
        each.job.send("approval", "approved")
    return lead.result(HANG_SECONDS)


async def closed_stream():
    """A replay may return the recorded pieces as one."""
    response, pieces = await open_stream("endless stream")
    text = await call(next, anext, pieces)
    await call(response.close, response.aclose)
    return [text.splitlines()[0], await act("stop generating")]


async def timeout_before_error():
    """A plain durable job would take the error for polling, and go on with the late result."""
    job = await send("too late")
    first = await result_of(job, 0.05)
    await act("go on without it")
    await call(job.send, job.asend, "approval", "approved")
    await result_of(job)
    await stop()
    if runstate.context().attempt < 3:  # the first worker's death has used one
        raise ConnectionError("outage")
    return first


async def hidden_model_error():
    """A plain durable job would return the error in the attempt that resumes it."""
    await act("prepare")
    await stop()
    status, *_ = await ask("status 503" if runstate.context().attempt < 3 else "recovered")
    return status


@queue("checks")
async def checks(name):
    if name.startswith("bad") and PHASE == "park":
        raise runstate.NonRetryableError(effect(f"reject {name}"))
    return effect(f"accept {name}")


@queue("audits", client.agent)
async def audits(name):
    if name.startswith("bad"):
        raise runstate.NonRetryableError(effect(f"reject {name}"))
    return effect(f"accept {name}")


async def failed_gather():
    try:
        return await call(audits.gather, audits.agather, ["good books", "bad books"])
    except runstate.TaskFailedError:
        return await act("escalate the audit")


async def handled_failure():
    """The retry of a plain durable job would reopen the child."""
    try:
        outcome = await call(checks, checks.acall, "bad address")
    except runstate.TaskFailedError:
        outcome = "no address"
    await act("go on with the order")
    if PHASE == "park":
        raise runstate.NonRetryableError("outage")
    return outcome


async def raised_failure():
    """Another branch's step follows the failure, so only the note that it was raised lets the retry reopen it."""
    failures = []

    async def check():
        try:
            return await call(checks, checks.acall, "bad card")
        except runstate.TaskFailedError as error:
            failures.append(error)

    async def log():
        while PHASE == "park" and not failures:
            await sleep(POLL_SECONDS)
        await act("log the check")

    outcome, _ = await together(check(), log())
    if failures:
        raise failures[0]
    return outcome


async def cleaned_up_failure():
    """A step has followed the failure, so the retry does not reopen the child."""
    try:
        return await call(checks, checks.acall, "bad seat")
    finally:
        await act("release the seat")


def retry_to_failure(job):
    wait_state(job.retry(), "failed")
    return "is final"


@client.budget("reports", reserve=1, limit=1, per="run")
@native
async def buy_report(topic):
    return effect(f"buy a report on {topic}")


async def refusal_in_step():
    """The step that has caught the refusal has no result, so it runs again after the top-up."""

    @step()
    async def report(topic):
        try:
            return await call(buy_report, buy_report, topic)
        except runstate.BudgetExceededError:
            return "no report"

    return [await report("tides"), await report("winds")]


def retry(job):
    return job.retry().result(HANG_SECONDS)


def top_up_and_retry(job):
    client.budgets.update("reports", key=client.run_id(), limit=2)
    return retry(job)


def failed(pause, queue="former agents", finish=retry):
    """Return a scenario whose job fails under the first worker, and is retried under the second."""
    return Scenario(pause=pause, in_step=False, queue=queue, park=lambda job: wait_state(job, "failed"), finish=finish)


SCENARIOS = {
    "agent's gather": Scenario(
        pause=delegate, in_step=False, queue="agents", park=wait_researchers, finish=approve_researchers
    ),
    "agent's closed stream": Scenario(closed_stream, queue="agents"),
    "agent's timeout": Scenario(pause=timeout_before_error, in_step=False, queue="former agents"),
    "agent's hidden model error": Scenario(pause=hidden_model_error, in_step=False, queue="former agents"),
    "agent's failed gather": Scenario(failed_gather, in_step=False, queue="agents"),
    "agent's handled failure": failed(handled_failure),
    "agent's raised failure": failed(raised_failure),
    "agent's cleaned-up failure": failed(cleaned_up_failure, "agents", retry_to_failure),
    "agent's refusal in a step": failed(refusal_in_step, "agents", top_up_and_retry),
}
