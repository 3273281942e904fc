"""A waiting job does not depend on the cluster keeping its child jobs, and has one ID in all its generations."""

import pytest

import runstate
from runstate import NotFoundError, TaskFailedError, step
from tests.sdk.durable.test_steps import finish, pause, start


class Child:
    """A queue whose jobs are deleted within two hours of their end."""

    def __init__(self, client, name):
        self.runs, self.is_down = 0, False
        self.queue = client.queue(f"{name} child", self._handle, ttl="1h", attempts=1)

    def _handle(self, topic: str) -> set[str]:
        self.runs += 1
        if self.is_down:
            raise OSError("no connection")
        return {f"notes on {topic}"}

    def result_or_error(self):
        self.job = self.queue.send("tides")
        try:
            return self.job.result()
        except TaskFailedError as error:
            return str(error), error.job_id, error.input, error.attempts


@pytest.fixture
def child(client, name):
    return Child(client, name)


def park_after(client, name, program):
    """Return a job that waits after a program, and the list of what each of its starts has seen."""
    seen = []
    pause(client, job := start(client, name, lambda _: (seen.append(program()), runstate.receive("ok"))[1]))
    job.send("ok", True)
    return job, seen


@pytest.mark.parametrize("is_down", [False, True], ids=["result", "failure"])
def test_a_replay_has_the_ending_of_a_deleted_child(client, name, memory_server, child, is_down):
    child.is_down = is_down
    job, seen = park_after(client, name, child.result_or_error)
    memory_server.advance("31d")
    with pytest.raises(NotFoundError):
        child.job.status()
    finish(client, job.cancel() and job.retry())
    assert seen == [("OSError: no connection", child.job.id, "tides", 1) if is_down else {"notes on tides"}] * 2
    assert child.runs == 1


def test_an_async_call_of_a_queue_is_kept_too(client, name, memory_server, child):
    async def handle(_):
        notes = await child.queue.acall("tides")
        await runstate.areceive("ok")
        return list(notes)

    pause(client, job := start(client, name, handle))
    memory_server.advance("2h")
    job.send("ok", True)
    assert (finish(client, job), child.runs) == (["notes on tides"], 1)


def test_a_failure_that_a_wait_follows_stands_although_the_child_is_retried(client, name, child):
    child.is_down = True
    job, seen = park_after(client, name, child.result_or_error)
    child.is_down = False
    child.job.retry()
    finish(client, job)
    assert seen[0] == seen[1]


def test_a_replay_sees_each_ending_of_a_child_that_the_handler_has_retried(client, name, child):
    @step
    def repair():
        child.is_down = False
        child.queue.job(child.job.id).retry()

    child.is_down = True
    job, seen = park_after(client, name, lambda: [child.result_or_error()[0], repair(), child.job.result()])
    finish(client, job)
    assert seen == [["OSError: no connection", None, {"notes on tides"}]] * 2


# ---------------------------------------------------------------------- the job's ID


def ids_in_generations(client, name, *, records_from):
    """Return the ID of a job's first generation, and those that the handlers of three generations saw."""
    seen, links = [], []
    email = step(lambda link: links.append(link), name="email")

    def handle(_):
        seen.append(runstate.context().job_id)
        if len(seen) >= records_from:
            email(seen[-1])
        if len(seen) < 3:
            raise OSError("outage")

    job = start(client, name, handle, attempts=1)
    first = job.id
    for _ in range(2):
        with pytest.raises(TaskFailedError, match="outage"):
            finish(client, job)
        job.retry()
    finish(client, job)
    assert len(links) == 1
    return first, seen


@pytest.mark.parametrize("records_from", [1, 3], ids=["in the history", "before the first record"])
def test_a_job_keeps_its_id_through_retries(client, name, records_from):
    first, seen = ids_in_generations(client, name, records_from=records_from)
    assert seen == [first] * 3
