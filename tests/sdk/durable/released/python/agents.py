"""Scenarios of jobs that began under `runstate.agent`, whose histories have format 4."""

from models import ask, open_stream
from modes import call
from scenario import HANG_SECONDS, Scenario, act, approval, client, effect, queue, stop, wait_delayed, wait_until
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


async def question():
    def notify(asked):
        effect(f"mail about {asked.data['text']}")

    return await call(runstate.ask, runstate.aask, {"text": "Refund 0.5 €?"}, timeout="3d", notify=notify)


def answer_question(job):
    job.questions()[0].answer("approved", by="ann")
    return job.result(HANG_SECONDS)


SCENARIOS = {
    "question": Scenario(pause=question, park=wait_delayed, finish=answer_question),
    "agent's gather": Scenario(
        pause=delegate, in_step=False, queue="agents", park=wait_researchers, finish=approve_researchers
    ),
    "agent's closed stream": Scenario(closed_stream, queue="agents"),
    "agent's timeout": Scenario(pause=timeout_before_error, in_step=False, queue="former agents"),
    "agent's hidden model error": Scenario(pause=hidden_model_error, in_step=False, queue="former agents"),
}
