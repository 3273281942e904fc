"""Run a durable job's handler, one of its steps, or one of its waits."""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, TypeVar

from runstate._operations.consuming.delays import DELAY_SECONDS_MAX, RetryLater
from runstate._operations.consuming.verdicts import classify, follows_failed_job, mark_final
from runstate._operations.durable import early_errors, exceptions, restarts, stored_values
from runstate._operations.durable.attempt_end import Phase
from runstate._operations.durable.calls import DurableCall, Interrupted
from runstate._operations.durable.content import shorten
from runstate._operations.durable.identity import next_try, report_try
from runstate._operations.durable.other_jobs import job_waits, polling
from runstate._operations.durable.restarts import Restart
from runstate._operations.durable.routines import RUNNING, Execution, Routine, RoutineState
from runstate._operations.durable.rules import HANDLER, STARTS, Record
from runstate._operations.durable.step_keys import key_fields, step_key
from runstate._operations.durable.warnings.divergence import Made, describe
from runstate._operations.durable.warnings.idle_meters import warn_of_idle_meters
from runstate._runtime.reporting import report, report_once
from runstate.errors import DivergedError, NonRetryableError, RunstateError, StoppedError
from runstate.keys import canonical_json, hash_args

T = TypeVar("T")

CLOCK_ERROR_SECONDS = 1.0  # the estimate of the cluster's time can be this far ahead
ARGUMENT_CHARACTERS, PREVIEW_CHARACTERS = 100, 500  # of one argument, and of all


def ends_attempt(error: BaseException) -> bool:
    """Return whether an error is a wait or a refusal. Recording it would make every replay raise it again."""
    verdict = classify(error)
    return verdict.job in ("postpone", "return") or verdict.cause is not None


def _is_final(execution: Execution, error: BaseException) -> bool:
    return classify(error, non_retryable=execution.settings.non_retryable).job == "fail"


# ---------------------------------------------------------------------- the handler


async def run_handler(execution: Execution, handler: Callable[[], Awaitable[T]], *, blocking: bool) -> T:
    """Run a handler from its first line. Return its result, or raise what the attempt ends with."""
    call = DurableCall(Routine(execution, None, HANDLER), blocking=blocking)
    work = call.run_routine(handler)
    RUNNING.add(execution)
    execution.job.resources.clear()  # a pause releases those of the queue
    try:
        # In a task of its own, which an interrupt can cancel.
        return await _conclude(call, work if blocking else asyncio.ensure_future(work))
    finally:
        RUNNING.discard(execution)
        execution.end.close()
        call.routine.cancel_running()


async def _conclude(call: DurableCall, work: Awaitable[T]) -> T:
    try:
        value = await work
    except BaseException as error:
        if call.execution.job.is_aborted and not isinstance(error, (Exception, Interrupted)):
            raise
        if await _error_stands(call, error):
            raise
    else:
        if await _result_stands(call):
            return value
    raise await _final_interrupt(call)


async def _result_stands(call: DurableCall) -> bool:
    """End an attempt whose handler has returned. Return whether the job succeeds."""
    execution = call.execution
    if execution.end.phase is Phase.OPEN and not execution.check:
        try:
            with call.store.lock:
                call.routine.note_progress()
                call.routine.write_child_notes()  # its result depends on them
        except RunstateError as full:
            execution.end.stop(full)
    execution.end.note_handler_end("returned")
    await call.drain()
    job_waits.report_open(execution)
    if execution.conclude() is not None:
        return False
    if not execution.check:
        warn_of_idle_meters(call.store, execution.task_id)
    return True


async def _error_stands(call: DurableCall, error: BaseException) -> bool:
    """End an attempt whose handler has raised. Return whether it ends with that error."""
    execution = call.execution
    routine = call.routine
    routine.has_raised = isinstance(error, Exception) and routine.state is not RoutineState.LEFT
    has_failed = routine.has_raised and not ends_attempt(error)
    if routine.pauses and not has_failed:
        early_errors.forget_restart(routine)
    unread = early_errors.find_unread(routine) if has_failed and not _is_final(execution, error) else None
    execution.end.note_handler_end("failed" if has_failed else "unwound")
    await call.drain()
    job_waits.report_open(execution)
    if execution.conclude() is not None:
        return False
    # The handler's error is not recorded, so it needs a restart only if another version may follow.
    if unread is not None and not routine.results.has_deviated and next_try(execution) is not None:
        with suppress(Interrupted):
            await early_errors.restart_after(call, error, unread)
    if execution.end.interrupt is not None or _restart_to_poll(call, error):
        return False
    await _note_failure(call, error)
    await call.flush()
    return True


async def end_without(handler: Routine) -> BaseException:
    """Return what an interrupted attempt ends with, although its code is still running."""
    job_waits.report_open(handler.execution)
    handler.execution.conclude()
    return await _final_interrupt(DurableCall(handler, blocking=False))


async def _final_interrupt(call: DurableCall) -> BaseException:
    execution = call.execution
    await call.flush()
    ending = execution.end.interrupt
    assert ending is not None
    if isinstance(ending, DivergedError) and (note := next_try(execution)) is not None:
        report_try(execution, note)
        with suppress(Interrupted):
            await call.append("note", note)
            ending = Restart("it tries another version")
    if isinstance(ending, Restart) and execution.check is None:
        ending = restarts.limit(call.store, execution.task_id, ending, execution.idle_restarts)
        await call.flush()
    return ending


def _restart_to_poll(call: DurableCall, error: BaseException) -> bool:
    """Interrupt the attempt if a routine that has raised must wait for its jobs again. Return whether it must."""
    is_refusal = ends_attempt(error) and not isinstance(error, RetryLater)
    if (restart := polling.after_error(call.routine, error, is_refusal=is_refusal)) is None:
        return False
    call.execution.end.stop(restart)
    return True


async def _note_failure(call: DurableCall, error: BaseException) -> None:
    """Discard the tails. Warn if the attempt changed nothing, because the next one may then end the same way."""
    delivery = call.execution.job.delivery
    job_id = delivery.message["taskId"]
    is_failure = not ends_attempt(error)
    changed = is_failure and await call.discard_tails()
    records = call.store.history.records_in(HANDLER)
    if changed or call.store.has_appended or not any(each.kind == "step" for each in records):
        return
    awaited = call.routine.replay.awaited
    replayed = (each for each in records if awaited is None or each.number < awaited.number)
    has_final_child = call.store.is_agent and not follows_failed_job(error) and _has_handled_failed_job(records)
    is_typo = type(error) is NameError
    if (
        is_failure
        and not is_typo
        and (has_final_child or any(each.kind == "model" or each.failed for each in replayed))
    ):
        report(
            f"job {job_id} failed after it had only replayed its history. A response or an error that a step follows "
            f"is final. If one is the cause, find it with `runstate explain {job_id} --content`, and retry with "
            "--from-step. If the handler's code is the cause, fix it and retry without that option."
        )
    elif isinstance(error, RetryLater):
        report_once(
            f"job {job_id} raised RetryLater after it had only replayed its history. A finished step returns the same "
            "result every time. To poll one, raise RetryLater inside it, or call it in a loop with "
            "`runstate.receive(topic, timeout=...)`.",
            ("replayed wait", delivery.queue_id),
        )


def _has_handled_failed_job(records: Sequence[Record]) -> bool:
    last_start = max(each.number for each in records if each.kind in STARTS)
    endings = (each.body["task"] for each in records if "child" in each.body and each.number < last_start)
    return any(task["state"] != "SUCCEEDED" for task in endings)


# ---------------------------------------------------------------------- steps


@dataclass(frozen=True)
class Step:
    """One call of a step.

    Attributes:
        identity: Says which calls are alike.
        function: Does the work, given its idempotency key.
        encode: Returns its result as JSON data.
        retry_delay: Returns the seconds until the next try, given an error and the number of tries so far, or None.
        after_import: Corrects the JSON data of a result that has IDs, if an import has changed those.
        arguments: Those that identify it, by name.
        key: What identifies it in their place.
        is_pause: Returns whether an error only asks a framework to pause or to hand over.
        refer: Returns the JSON data to record in place of a result that does not fit in the history.
        fails_attempt: Whether its error fails the attempt, so that the caller cannot catch it and go on.
        is_obsolete: Returns whether its result is no longer needed. It then succeeds with None instead of running.
    """

    name: str
    identity: str
    function: Callable[[str], Awaitable[Any]]
    encode: Callable[[Any], Any] = lambda value: value
    retry_delay: Callable[[Exception, int], float | None] = lambda error, tries: None
    after_import: Callable[[Any], Awaitable[Any]] | None = None
    arguments: Mapping[str, object] = field(default_factory=dict)
    key: str | None = None
    is_pause: Callable[[Exception], bool] = lambda error: False
    refer: Callable[[Any], Any] | None = None
    fails_attempt: bool = False
    is_obsolete: Callable[[], Awaitable[bool]] | None = None


async def run_step(routine: Routine, step: Step, *, blocking: bool) -> Any:
    """Return the JSON data of a step's result, or raise its error: the recorded one, or else after running it."""
    call = DurableCall(routine, blocking=blocking)
    routine.note_work(step.name)
    outcome, cause = await call.guard(replay_or_run(call, step))
    if outcome.failed:
        error = exceptions.rebuild(outcome.body["error"])
        raise mark_final(error) if outcome.body.get("listed") else error from cause
    body = outcome.body
    data = call.store.value_of(body["stored"]) if "stored" in body else json.loads(body["value"])
    return await step.after_import(data) if step.after_import and outcome.number in call.store.imported else data


async def _replay(call: DurableCall, made: Made, *identity: str) -> tuple[dict[str, Any], Record | None, Record | None]:
    """Replay what the history has of a step or a wait. Without an outcome, wait until it may run.

    Return the body of a new start, and the recorded start and outcome.
    """
    body, start, outcome = match(call, made, *identity)
    await call.play(start, outcome)
    if outcome is None:
        await prepare_to_run(call, start)
    return body, start, outcome


def match(call: DurableCall, made: Made, *identity: Any) -> tuple[dict[str, Any], Record | None, Record | None]:
    """Count a step or a wait. Return the body of a new start, and the recorded start and outcome."""
    with call.store.lock:
        key, start, outcome = call.routine.replay.match_call(hash_args([made.kind, *identity]))
    return {"key": key, **call.note_match(made, start)}, start, outcome


async def prepare_to_run(call: DurableCall, start: Record | None) -> None:
    """Wait until a step or a wait without an outcome may run."""
    await call.go_live(start, after_responses=True)
    call.routine.prepare_start()


async def replay_or_run(call: DurableCall, step: Step) -> tuple[Record, Exception | None]:
    """Return the outcome of a step, and the error that it has just raised."""
    body, start, outcome = await _replay(call, Made("step", step.name, lambda: step.arguments), step.identity)
    if outcome is not None:
        if "abandonedAfter" in outcome.body:
            await call.outlast(outcome.body["abandonedAfter"])
        return outcome, None
    with call.starting():
        if start is None:
            body |= key_fields(call.routine, body["key"])
            if call.store.keep_ms and (preview := _preview(step, call.execution.secrets)):
                body["arguments"] = preview
            start = await call.append("step", body, name=step.name)
        if step.is_obsolete is not None and await step.is_obsolete():
            return await _end(call, start, {"value": "null"}), None
        return await call.start(_run(call, step, start))


def _preview(step: Step, secrets: frozenset[str]) -> str:
    """Return the start of each argument that identifies a step. Redact first, or a cut secret would not be found."""
    named = step.arguments if step.key is None else {"key": step.key}
    texts = {name: exceptions.redact(canonical_json(value), secrets) for name, value in named.items()}
    shown = (f"{name}={shorten(text, ARGUMENT_CHARACTERS)}" for name, text in texts.items())
    return shorten(", ".join(shown), PREVIEW_CHARACTERS)


async def _run(call: DurableCall, step: Step, start: Record) -> tuple[Record, Exception | None]:
    execution = call.execution
    key = step_key(call.store.id, start)
    for tries in itertools.count(1):
        inner = DurableCall(Routine(execution, call.routine, start.number, key), blocking=call.blocking)
        try:
            value = await inner.run_routine(lambda: step.function(key))
            break
        except BaseException as error:
            if inner.routine.pauses or isinstance(error, RetryLater):
                early_errors.forget_restart(inner.routine)
            if inner.routine.state >= RoutineState.CUT_SHORT:
                raise call.interrupt() from None
            if not isinstance(error, Exception):
                raise
            inner.routine.has_raised = True
            if not call.routine.is_unwinding and _restart_to_poll(inner, error):
                raise call.interrupt() from None
            if ends_attempt(error):
                raise call.interrupt(error) from None
            if call.routine.is_unwinding:
                raise call.interrupt() from None
            inner.raise_if_cut_short_by_cap()
            if execution.check is not None:
                problem = f"{describe(start)} raises {type(error).__name__} before its last record: {error}"
                raise call.interrupt(DivergedError(problem)) from None
            if step.fails_attempt:
                await inner.drain()
                await inner.discard_tails()
                raise call.interrupt(error) from None
            if (seconds := step.retry_delay(error, tries)) is None:
                return await _fail(call, inner, step, start, error), error
        await inner.drain()
        await inner.discard_tails()
        await call.wait(execution.end.closed, seconds)
        await call.go_live()
    if inner.routine.state >= RoutineState.CUT_SHORT:  # it swallowed the interrupt
        raise call.interrupt()
    inner.raise_if_cut_short_by_cap()
    try:
        text = json.dumps(step.encode(value))
    except Exception as error:
        unstorable = NonRetryableError(f"step {step.name!r} has run, but its result cannot be recorded: {error}")
        unstorable.__cause__ = error
        raise call.interrupt(unstorable) from None
    body = await stored_values.result_body(call, step.name, text)
    if step.refer is not None and not call.store.has_room_for(body):
        body = {"value": json.dumps(step.refer(value)), "isReference": True}
    outcome = await _end(call, start, body)
    inner.routine.embeddings.discard()
    return outcome, None


async def _fail(call: DurableCall, inner: DurableCall, step: Step, start: Record, error: Exception) -> Record:
    """Record the error of a step's last try, unless the job restarts instead. `inner` has run its function."""
    is_final = _is_final(call.execution, error)
    if (unread := early_errors.find_unread(inner.routine)) is not None:
        if not is_final:
            await early_errors.restart_after(inner, error, unread)
        early_errors.report_unread(call, start, unread)
    body: dict[str, Any] = {"error": exceptions.describe(error, call.execution.secrets)}
    if is_final:  # the rebuilt error may lack the class that `non_retryable` lists
        body["listed"] = True
    # A Stop button ends the run, which a step can notice before its job has lost its lease.
    is_on_purpose = step.is_pause(error) or (call.store.is_agent and isinstance(error, StoppedError))
    return await _end(call, start, body, logging.INFO if is_on_purpose else logging.WARNING)


async def _end(call: DurableCall, start: Record, body: dict[str, Any], level: int = logging.WARNING) -> Record:
    if call.abandoned_after is not None:
        body["abandonedAfter"] = call.abandoned_after
    return await call.append("outcome", body, level, name=start.name, ends=start.number, failed="error" in body or None)


# ---------------------------------------------------------------------- waits


async def run_wait(
    routine: Routine, topics: Sequence[str], seconds: float | None, *, blocking: bool, closes: str | None = None
) -> tuple[str, Any] | None:
    """Return the topic and data of the earliest message, or None after `seconds`. Until then, the attempt ends.

    `closes` is the topic that the wait closes if it ends without a message.
    """
    call = DurableCall(routine, blocking=blocking)
    return call.store.message_of(await call.guard(_replay_or_wait(call, sorted(set(topics)), seconds, closes)))


async def _replay_or_wait(
    call: DurableCall, topics: Sequence[str], seconds: float | None, closes: str | None
) -> Record:
    name = ", ".join(topics)
    several = topics if len(topics) > 1 else None
    body, start, outcome = await _replay(call, Made("wait", name), *topics)
    if outcome is not None:
        return outcome
    if several:
        await call.request(call.execution.job.delivery.space.require_feature_level(5, "receive_any"))
    if closes:
        await call.request(call.execution.job.delivery.space.require_feature_level(7, "receive(close=True)"))
    await call.let_replays_finish()
    if start is not None:
        return await resume_wait(call, start, topics, closes)
    now, polled_at = await call.request(call.store.poll(topics))
    until = None if seconds is None else now - CLOCK_ERROR_SECONDS + seconds
    start = await start_wait(call, body, until, name=name, topics=several)
    return await _receive_or_pause(call, start, topics, polled_at, seconds, math.inf, closes)


async def start_wait(call: DurableCall, body: Mapping[str, Any], until: float | None, **fields: Any) -> Record:
    """Record the start of a wait. `until` is its deadline in the cluster's time, in seconds."""
    shown = None if until is None else datetime.fromtimestamp(until, timezone.utc).isoformat()
    return await call.append("wait", {**body, "until": until}, until=shown, **fields)


async def resume_wait(call: DurableCall, start: Record, topics: Sequence[str], closes: str | None = None) -> Record:
    """Return the outcome of a wait that has started, or pause until its recorded deadline."""
    now, polled_at = await call.request(call.store.poll(topics))
    if (until := start.body["until"]) is None:
        return await _receive_or_pause(call, start, topics, polled_at, None, math.inf, closes)
    sent_by = math.inf if closes else until + CLOCK_ERROR_SECONDS  # no later wait would take a late message
    return await _receive_or_pause(call, start, topics, polled_at, until - now, sent_by, closes)


async def _receive_or_pause(
    call: DurableCall,
    start: Record,
    topics: Sequence[str],
    polled_at: float,
    seconds: float | None,
    sent_by: float,
    closes: str | None,
) -> Record:
    name = ", ".join(topics)
    if (receipt := await stored_values.receive_next(call, start, topics, sent_by)) is not None:
        return receipt
    if seconds is None or seconds > 0:
        _warn_if_closed(call, topics)
        call.routine.pause(name, polled_at + (seconds or DELAY_SECONDS_MAX), start, topics)
        raise call.interrupt()
    if closes:
        return await call.append("outcome", {"closed": True}, name=name, ends=start.number, closes=closes)
    return await call.append("outcome", {}, name=name, ends=start.number)


def _warn_if_closed(call: DurableCall, topics: Sequence[str]) -> None:
    with call.store.lock:
        closed = [each.name for each in call.store.history.records_with("closed") if each.name in topics]
    if closed:
        report_once(
            f"job {call.execution.task_id} waits on the topic {closed[0]!r}, which it has closed, so no message can "
            "arrive there. Pass close=True only to the last wait on a topic.",
            ("closed topic", call.execution.job.delivery.queue_id),
        )
