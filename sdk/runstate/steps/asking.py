"""The verbs of questions: a durable job calls `ask`, and any client finds its questions to answer them."""

from __future__ import annotations

import dataclasses
import inspect
import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.threads import is_async
from runstate._core.values.codec import QUESTION_DATA
from runstate._core.values.encoding import serialize
from runstate._core.work import call_tracking
from runstate._core.work.context import context, use_context
from runstate._core.work.verdicts import parse_delay
from runstate.config.units import Duration
from runstate.durable.engine.calls import run_blocking
from runstate.durable.fake_routine import FakeRoutine, fake_routine
from runstate.durable.history.rules import Record
from runstate.durable.history.store import QUESTION_BYTES_MAX
from runstate.durable.state.routines import ROUTINE, Routine
from runstate.durable.waits import run_question
from runstate.errors import ConfigError, ValidationError
from runstate.queues.jobs.job import Job, Question, asking_job, question_of, with_job
from runstate.queues.jobs.question_rows import list_questions, read_question
from runstate.runs.owners import check_job, refuse_wait, require_run
from runstate.runs.run import Run, Verbs

Notify = Callable[[Question], object]

_USE_AASK = "notify: is asynchronous, so the synchronous `ask` cannot call it; use `await runstate.aask(...)`"


def ask(question: Any, *, timeout: Duration | None = None, notify: Notify | None = None) -> Any:
    """Ask a person a question from a durable job. Return the answer, or None after the timeout.

    The job pauses and frees its worker, as in `receive`. The question takes one answer, from `Question.answer`, the
    console or `runstate answer`. A replay that asks something else never gets that answer, and diverges instead.

    Args:
        question: Any JSON value of up to 32 KiB except `None`. The console shows an object's `text` first.
        timeout: The maximum wait, in seconds or as a string such as `"3d"`, up to 365 days. By default, there is no
            limit.
        notify: Is called with the `Question` once that can be answered, for example to send a link. It runs as a step,
            with its own `context().key`. If it raises, the attempt fails, and the next one calls it again.

    Raises:
        ConfigError: An argument is invalid, or the caller is not in the handler of a durable job.
        ValidationError: The question is too large.

    Example:
        if runstate.ask(f"Refund ${amount} for order {order}?", timeout="3d") is True:
            pay(order, amount)
    """
    return run_blocking(_ask(question, timeout, notify, blocking=True))


async def aask(question: Any, *, timeout: Duration | None = None, notify: Notify | None = None) -> Any:
    """Async version of `ask`. `notify` can be an async function."""
    return await _ask(question, timeout, notify, blocking=False)


async def _ask(question: Any, timeout: Duration | None, notify: Notify | None, *, blocking: bool) -> Any:
    check_job("ask")
    if (routine := ROUTINE.get() or fake_routine()) is None:
        raise refuse_wait(
            "ask",
            "ask: only the handler of a durable job can ask a question. Define its queue with `runstate.agent`. Do not "
            "call this in a `once` function, or in a thread or task that lacks the handler's context. In a test, use "
            "`runstate.testing.job(answers=[...])`.",
        )
    data = _encode(question)
    seconds = None if timeout is None else parse_delay(timeout, "timeout")
    if notify is not None and not callable(notify):
        raise ConfigError(f"notify: must be a function that takes the question, not {notify!r:.80}")
    if notify is not None and blocking and is_async(notify):
        raise ConfigError(_USE_AASK)
    if isinstance(routine, FakeRoutine):
        announce = (
            None if notify is None else partial(_announce_fake, routine, data, seconds, notify, blocking=blocking)
        )
        return await routine.ask(data, seconds, announce)

    async def announce_recorded(start: Record, key: str) -> None:
        assert notify is not None
        await _call_notify(notify, _recorded_question(routine, start, data), key, blocking=blocking)

    return await run_question(routine, data, seconds, None if notify is None else announce_recorded, blocking=blocking)


def _encode(question: Any) -> Any:
    """Return the question as JSON data that later changes to the original do not affect."""
    if question is None:
        raise ConfigError("question: must not be None; pass what the person should see, such as a string")
    text = serialize(QUESTION_DATA.encode(question))
    if len(text) > QUESTION_BYTES_MAX:
        raise ValidationError(
            f"ask: the question has {len(text)} bytes as JSON, and the limit is {QUESTION_BYTES_MAX}. Store the rest "
            "elsewhere in a step, and ask with a link to it."
        )
    return json.loads(text)


def _recorded_question(routine: Routine, start: Record, data: Any) -> Question:
    """Build the question without a request, because a worker's API key may lack the permission `read`."""
    delivery = routine.execution.job.delivery
    until = start.body["until"]
    question = Question(
        id=start.name,
        data=data,
        state="open",
        job_id=routine.execution.store.job_id,
        label=delivery.message.get("label", ""),
        step=start.number,
        since=datetime.fromtimestamp(start.body["askedAt"], UTC),
        until=None if until is None else datetime.fromtimestamp(until, UTC),
    )
    return with_job(question, Job(delivery.space, delivery.message["taskId"], delivery.queue_id))


async def _announce_fake(
    routine: FakeRoutine, data: Any, seconds: float | None, notify: Notify, key: str, *, blocking: bool
) -> None:
    now = datetime.now(UTC)
    until = None if seconds is None else now + timedelta(seconds=seconds)
    number = len(routine.execution.job.questions)
    question = Question(f"qst_{key}", data, "open", "test-job", "test", number, now, until)
    await _call_notify(notify, question, key, blocking=blocking)


async def _call_notify(notify: Notify, question: Question, key: str, *, blocking: bool) -> None:
    outer = context()
    assert outer is not None
    with use_context(dataclasses.replace(outer, key=key), "notify"), call_tracking.RUNNING:
        result = notify(question)
        if inspect.isawaitable(result):
            if blocking:
                raise ConfigError(_USE_AASK)
            await result


async def _find(run: Run, id: str) -> Question:
    row = await read_question(run.space, id, (await run.info()).id)
    return question_of(row, asking_job(run.space, row))


async def _list(run: Run, limit: int | None) -> list[Question]:
    rows = await list_questions(run.space, limit, scopeId=(await run.info()).id)
    return [question_of(row, asking_job(run.space, row)) for row in rows]


class QuestionVerbs(Verbs):
    """Mixin that adds `question` and `questions` to `Runstate`."""

    def question(self, id: str) -> Question:
        """Return a question of the run or its child runs, even if it is no longer open.

        Args:
            id: The value of `Question.id`, or the `questionId` of an event.

        Raises:
            NotFoundError: The ID is wrong or belongs to another run, or the question's job has been deleted.
            AuthError: The API key lacks the permission `read`.

        Example:
            runstate.question(question_id).answer(True, by=user.email)
        """
        return run_sync(_find(require_run(self._run.current(), "question"), id))

    async def aquestion(self, id: str) -> Question:
        """Async version of `question`."""
        return await run_async(_find(require_run(self._run.current(), "question"), id))

    def questions(self, *, limit: int | None = None) -> list[Question]:
        """Return the open questions of all queues in the run and its child runs, oldest job first.

        Args:
            limit: The maximum number of questions. By default, all are returned.

        Raises:
            AuthError: The API key lacks the permission `read`.
        """
        return run_sync(_list(require_run(self._run.current(), "questions"), limit))

    async def aquestions(self, *, limit: int | None = None) -> list[Question]:
        """Async version of `questions`."""
        return await run_async(_list(require_run(self._run.current(), "questions"), limit))
