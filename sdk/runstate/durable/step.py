"""The life of a step, from top to bottom.

A call is matched with the history. If it has an outcome there, that returns in its turn. Otherwise the call passes the
gate, records its start, tries its function until that succeeds or may not be tried again, and records the outcome.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from runstate._core.identity.keys import canonical_json, hash_args
from runstate._core.runtime.reporting import raise_recorded, report
from runstate._core.values import tags
from runstate._core.work.verdicts import RetryLater, classify, mark_final
from runstate.durable.engine import failures, gate, stored_values, turns
from runstate.durable.engine.calls import LOGGED_CHARACTERS, DurableCall
from runstate.durable.history import exceptions
from runstate.durable.history.content import failure_text, shorten
from runstate.durable.history.divergence import Made, describe
from runstate.durable.history.rules import HANDLER, Record, Traits
from runstate.durable.state import builds
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.changed_arguments import ChangedArguments, refuse_change
from runstate.durable.state.routines import OTHER_JOBS, RAISED, Routine, current_runner
from runstate.errors import DivergedError, NonRetryableError, StoppedError

ARGUMENT_CHARACTERS = 100  # of one argument in a preview
PREVIEW_CHARACTERS = 500
KEY_PREFIX_CHARACTERS = 22  # which leaves seven digits for the number

_SWAPPED = (
    "step {name!r} has equal calls on different objects, and one of them has got the other's record. Pass key= with "
    "what tells those objects apart."
)


@dataclass(frozen=True)
class Step:
    """One call of a step.

    Attributes:
        identity: Says which calls are alike.
        function: Does the work, given its idempotency key.
        encode: Returns its result as JSON data, which may be `Tagged`.
        retry_delay: Returns the seconds until the next try, given an error and the number of tries so far, or None.
        after_import: Corrects the JSON data of a result that has IDs, if an import has changed those.
        arguments: Those that identify it, by name.
        key: What identifies it in their place.
        changes: Follows what happens to those arguments, and to its contexts.
        short_identity: Its identity without the fields that have their defaults.
        traits: Tell it from equal calls on other objects.
        is_pause: Returns whether an error only asks a framework to pause or to hand over.
        refer: Returns the JSON data to record in place of a result that does not fit in the history.
        fails_attempt: Whether its error fails the attempt, so that the caller cannot catch it and go on.
        is_obsolete: Returns whether its result is no longer needed. It then succeeds with None instead of running.
        sent_job: If it sends a job, returns that job's ID, given its result.
    """

    name: str
    identity: str
    function: Callable[[str], Awaitable[Any]]
    encode: Callable[[Any], Any] = lambda value: value
    retry_delay: Callable[[Exception, int], float | None] = lambda error, tries: None
    after_import: Callable[[Any], Awaitable[Any]] | None = None
    arguments: Mapping[str, object] = field(default_factory=dict)
    key: str | None = None
    changes: ChangedArguments | None = None
    short_identity: str | None = None
    traits: Traits = frozenset()
    is_pause: Callable[[Exception], bool] = lambda error: False
    refer: Callable[[Any], Any] | None = None
    fails_attempt: bool = False
    is_obsolete: Callable[[], Awaitable[bool]] | None = None
    sent_job: Callable[[Any], str] | None = None


async def run_step(routine: Routine, step: Step, *, blocking: bool) -> Any:
    """Return the JSON data of a step's result, or raise its error: the recorded one, or else after running it."""
    call = DurableCall(routine, blocking=blocking)
    routine.note_work(step.name)
    corrected = None

    async def correct_ids(outcome: Record) -> None:
        """This can take a request. After the outcome's turn, that would let the later records overtake it."""
        nonlocal corrected
        if step.after_import is not None and outcome.number in call.store.imported and not outcome.failed:
            corrected = await step.after_import(_data_of(call, outcome))

    outcome, cause = await call.guard(replay_or_run(call, step, before_outcome=correct_ids))
    if outcome.failed:
        error = exceptions.rebuild(outcome.body["error"])
        routine.errors.append((error, outcome))
        raise_recorded(mark_final(error) if outcome.body.get("listed") else error, cause)
    data = _data_of(call, outcome) if corrected is None else corrected
    if step.sent_job is not None:
        with call.store.lock:
            routine.results.note_sent(step.sent_job(data), outcome)
    return tags.Tagged(data, outcome.body["types"]) if "types" in outcome.body else data


def _data_of(call: DurableCall, outcome: Record) -> Any:
    body = outcome.body
    return call.store.value_of(body["stored"]) if "stored" in body else json.loads(body["value"])


async def replay_or_run(
    call: DurableCall,
    step: Step,
    before_run: Callable[[], None] = lambda: None,
    *,
    before_outcome: turns.Preparation | None = None,
) -> tuple[Record, Exception | None]:
    """Return the outcome of a step, and the error that it has just raised. `before_run` may refuse to run it."""
    made = Made("step", step.name, lambda: step.arguments)
    body, outcome = match(call, made, step.identity, traits=step.traits, short_identity=step.short_identity)
    restore = partial(call.check_changes, lambda: _restore(step, outcome))
    await replay(call, call.start, outcome, before_outcome=before_outcome, on_outcome=restore)
    if outcome is not None:
        return outcome, None
    before_run()
    if call.blocking:
        with await gate.enter(call):
            outcome, cause = await _run(call, step, body)
    else:  # the next attempt would repeat a step that was cancelled with its caller
        outcome, cause = await gate.live_in_task(call, partial(_run, call, step, body), outlives_caller=True)
    # Another branch may have made the change. Only a replay can tell, in which that branch makes it again.
    if "lost" in outcome.body and not (outcome.failed or call.routine.has_branches):
        raise call.interrupt(refuse_change(step.name, outcome.body["lost"][0]))
    return outcome, cause


# ------------------------------------------------------------------ replaying


def match(
    call: DurableCall, made: Made, *identity: Any, traits: Traits = frozenset(), short_identity: str | None = None
) -> tuple[dict[str, Any], Record | None]:
    """Count a step or a wait. Return the body of a new start, and the recorded outcome."""
    replay = call.routine.replay
    digest = hash_args([made.kind, *identity])
    short = digest if short_identity is None else hash_args([made.kind, short_identity])
    digest = replay.recorded_identity(digest, short)
    deciding = traits if call.routine.has_branches else frozenset()  # without branches, the order decides
    with call.store.lock:
        key, start, outcome = replay.match_call(digest, deciding)
        is_swapped = replay.guesses.is_refuted_by(digest, deciding, start)
        replay.guesses.note(digest, traits, start)
    if is_swapped:
        raise call.interrupt(DivergedError(_SWAPPED.format(name=made.name)))
    if outcome is None:  # so no earlier try has got any further
        for routine in call.routine.lineage():
            _check_rerun(call, routine)
    fields: dict[str, Any] = {"traits": sorted(traits), "traitsAfter": call.store.last_loaded} if traits else {}
    if short != digest:
        fields["shortIdentity"] = short
    return {"key": key, **fields, **call.note_match(made, key, start, outcome)}, outcome


def has_step(routine: Routine, identity: str) -> bool:
    """Return whether a step with this identity would match a record if it started now."""
    with routine.execution.store.lock:
        return routine.replay.would_match(hash_args(["step", identity]))


async def replay(
    call: DurableCall,
    *records: Record | None,
    before_outcome: turns.Preparation | None = None,
    on_outcome: Callable[[], None] = lambda: None,
) -> None:
    """Return a call's records in their turns. If its caller has given up before, it must do so again."""
    await turns.play(call, *records, before_outcome=before_outcome, on_outcome=on_outcome)
    if records[-1] is not None and call.gave_up_after is not None:
        await turns.outlast(call, call.gave_up_after)


def _restore(step: Step, outcome: Record | None) -> Exception | None:
    lost = step.changes and outcome and step.changes.restore(outcome.body)
    return refuse_change(step.name, lost) if lost else None


def _check_rerun(call: DurableCall, routine: Routine) -> None:
    check, routine.check_rerun = routine.check_rerun, None
    if check is not None:
        call.check_changes(check)


# ------------------------------------------------------------------ running


async def _run(call: DurableCall, step: Step, body: dict[str, Any]) -> tuple[Record, Exception | None]:
    """Try a step that has passed the gate. Return its new outcome, and the error that it has raised."""
    is_rerun = call.start is not None
    start = call.start or await _record_start(call, step, body)
    if step.is_obsolete is not None and await step.is_obsolete():
        return await _end(call, step, start, {"value": "null"}), None
    key = step_key(call.store.id, start)
    for tries in itertools.count(1):
        routine = Routine(call.execution, call.routine, start.number, step.name, key, call.abandoned)
        if is_rerun and tries == 1 and step.changes and step.changes.has_context:
            routine.check_rerun = step.changes.check_rerun
        inner = DurableCall(routine, blocking=call.blocking)
        try:
            value = await run_function(inner, lambda: step.function(key))
            break
        except BaseException as raised:
            error = await _own_error(call, inner, step, start, raised)
            if failures.is_final(call.execution, error) or (seconds := step.retry_delay(error, tries)) is None:
                return await _fail(call, inner, step, start, error), error
        await inner.drain()
        await inner.discard_tails()
        await call.wait(call.execution.end.closed, seconds)
        await gate.admit_next_try(call)
    return await _succeed(call, inner, step, start, value), None


async def _record_start(call: DurableCall, step: Step, body: dict[str, Any]) -> Record:
    # After a restore from a backup, another call can get the start's number, and must not get its idempotency key.
    body["suffix"] = f"-{hash_args([call.routine.key, body['key']])[:8]}"
    body["shortKey"] = True
    body |= builds.start_fields(call.execution, step.name)
    if call.store.keep_ms and (preview := _preview(step, call.execution.secrets)):
        body["arguments"] = preview
    return await call.append("step", body, name=step.name)


def step_key(history_id: str, start: Record) -> str:
    """Return a step's idempotency key. The manual promises at most 39 characters for a short one.

    It depends only on the start, because a started step must keep its key, or it could pay twice.
    """
    prefix = hash_args([history_id])[:KEY_PREFIX_CHARACTERS] if start.body.get("shortKey") else history_id
    return f"{prefix}/{start.number}{start.body.get('suffix', '')}"


def _preview(step: Step, secrets: frozenset[str]) -> str:
    """Return the start of each argument that identifies a step. Redact first, or a cut secret would not be found."""
    named = step.arguments if step.key is None else {"key": step.key}
    texts = {name: exceptions.redact(canonical_json(value), secrets) for name, value in named.items()}
    shown = (f"{name}={shorten(text, ARGUMENT_CHARACTERS)}" for name, text in texts.items())
    return shorten(", ".join(shown), PREVIEW_CHARACTERS)


# ------------------------------------------------------------------ one try, of a step or of the handler


async def run_function[T](call: DurableCall, function: Callable[[], Awaitable[T]]) -> T:
    """Run the function of the call's routine. It returns only after all its records have been replayed."""
    routine = call.routine
    routine.task = None if call.blocking else asyncio.current_task()
    routine.runner = current_runner()
    call.is_own = True
    try:
        try:
            with routine.entered():
                value = await function()
        except Exception as error:
            await _wait_for_overtaken(call, error)
            raise
        _note_returned(routine)
        routine.skip_notes()
        await turns.wait_for_turn(call, None)
        if not (routine.is_cut_short or routine.phase is Phase.UNWINDING):
            gate.raise_if_timed_out_in_replay(call)
            _raise_if_model_has_failed(routine)
    except Exception as error:
        _note_raised(routine, error)
        failures.undo_polls_after_early_error(routine)
        if (verdict := failures.verdict_on(routine.execution, error)).job == "postpone":
            raise verdict.blamed from verdict.blamed.__cause__  # so the engine meets no wrapped RetryLater
        raise
    return value


async def _wait_for_overtaken(call: DurableCall, error: Exception) -> None:
    """A postponement waits for the calls that were overtaken. Otherwise each pass could skip them in silence."""
    routine = call.routine
    with call.store.lock:
        has_gap = routine.replay.is_unordered and routine.state != "left"
    if has_gap and classify(error).job == "postpone":
        routine.skip_notes()
        with call.store.lock:
            record = routine.replay.first_in_order()
        await turns.wait_for_turn(call, record)


def _note_returned(routine: Routine) -> None:
    with routine.execution.store.lock:
        if routine.state == "left":
            return
        routine.state = "returned"
    if pauses := routine.pauses:
        remedy = "Use `runstate.receive_any(topics, timeout=...)` for the first of several messages."
        if pauses[0].name == OTHER_JOBS:
            remedy = "With pause_after=, put long work beside a wait for a job into a step."
        report(
            f"job {routine.execution.task_id} sleeps until its wait for {pauses[0].name!r} ends, "
            f"although the code around that wait has returned. Nothing wins a race against a wait. {remedy}"
        )


def _raise_if_model_has_failed(routine: Routine) -> None:
    """Some clients end a stream without raising its error, so that the routine returns an empty answer.

    A step would record that for good. Only the routine's tail counts, so a replay decides as the first run did.
    """
    store = routine.execution.store
    with store.lock:
        has_open_stream = bool(routine.responses)
        failure = store.history.unhandled_failure(routine.number)
    if failure is None or has_open_stream:  # which is a later call, although it has no record yet
        return
    who = "its handler" if routine.number == HANDLER else "a step"
    text = shorten(failure_text(failure.body), LOGGED_CHARACTERS)
    problem = f"{who} returned although its last call of model {failure.name!r} had failed ({text})"
    raise RuntimeError(f"{problem}. To go on without that answer, call another model or a step after it.")


def _note_raised(routine: Routine, error: Exception) -> None:
    """A step's failure takes precedence over its waits, or it would stay hidden until somebody has answered them."""
    execution = routine.execution
    with execution.store.lock:
        if routine.state == "left":
            return
        routine.state = "raised"
        routine.wake_all()  # their turns may never come
        is_interrupted = routine.phase is Phase.UNWINDING or execution.job.has_ended
        if routine.number != HANDLER and not (is_interrupted or execution.check or failures.ends_attempt(error)):
            execution.end.withdraw(routine.pauses)
            routine.forget_job_waits()


# ------------------------------------------------------------------ the outcome


async def _succeed(call: DurableCall, inner: DurableCall, step: Step, start: Record, value: Any) -> Record:
    if inner.routine.is_cut_short:  # it swallowed the interrupt
        raise call.interrupt()
    gate.raise_if_cut_short_by_cap(inner)
    try:
        data, types = tags.split(step.encode(value))
        text = json.dumps(data)
    except Exception as error:
        unstorable = NonRetryableError(f"step {step.name!r} has run, but its result cannot be recorded: {error}")
        unstorable.__cause__ = error
        raise call.interrupt(unstorable) from None
    body = await stored_values.result_body(call, step.name, text)
    if types is not None:
        body["types"] = types
    if step.refer is not None and not call.store.has_room_for(body):
        body = {"value": json.dumps(step.refer(value)), "isReference": True}
    _check_rerun(call, inner.routine)
    outcome = await _end(call, step, start, body)
    inner.routine.embeddings.discard()
    return outcome


async def _own_error(
    call: DurableCall, inner: DurableCall, step: Step, start: Record, error: BaseException
) -> Exception:
    """Return the error of a try if the step may be tried again or fail with it. `inner` has run its function."""
    routine = inner.routine
    if routine.pauses or isinstance(error, RetryLater):
        failures.forget_restart(routine)
    is_failure = routine.state in RAISED and not (failures.ends_attempt(error) or call.execution.check)
    if routine.is_cut_short and not is_failure:
        raise call.interrupt() from None
    if isinstance(error, asyncio.CancelledError):
        _warn_if_loop_is_closing(routine)
    if not isinstance(error, Exception):
        raise error
    if call.execution.job.has_ended:  # which may be the cause, so the log must not blame the step
        raise call.interrupt() from None
    if routine.phase is not Phase.UNWINDING and failures.after_error(routine, error):
        raise call.interrupt() from None
    if failures.ends_attempt(error):
        raise call.interrupt(error) from None
    if routine.phase is Phase.UNWINDING or routine.pauses:
        raise call.interrupt() from None
    gate.raise_if_cut_short_by_cap(inner)
    if call.execution.check is not None:
        problem = f"{describe(start)} raises {type(error).__name__} before its last record: {error}"
        raise call.interrupt(DivergedError(problem)) from None
    if step.fails_attempt:
        await inner.drain()
        await inner.discard_tails()
        raise call.interrupt(error) from None
    return error


def _warn_if_loop_is_closing(step: Routine) -> None:
    """Report a cancelled step that an undo should wait for. The SDK cannot keep the program's own loop open."""
    execution = step.execution
    if not execution.settings.has_undo or step.task is None or not step.task.cancelling():
        return
    *_, handler = step.lineage()
    if handler.task is None or handler.task.get_loop() is not step.task.get_loop():
        report(
            f"job {execution.task_id} has cancelled step {step.name!r} in an event loop of its own, as `asyncio.run` "
            "does when it ends. A request that the step has sent can take effect after the queue's hook has undone "
            "the job. Define the handler with `async def`, and await the step there."
        )


async def _fail(call: DurableCall, inner: DurableCall, step: Step, start: Record, error: Exception) -> Record:
    """Record the error of a step's last try, unless the job restarts instead. `inner` has run its function."""
    is_listed = failures.is_final(call.execution, error)
    if (unread := failures.find_unread(inner.routine)) is not None:
        if not is_listed:
            await failures.restart_after(inner, error, unread)
            await failures.decline_after(call, start, error, unread)
        failures.report_unread(call, start, unread)
    inner.routine.state = "failed"
    # A record cannot hold a group, so the member that decides stands for it.
    recorded = failures.verdict_on(call.execution, error).blamed if isinstance(error, ExceptionGroup) else error
    description = exceptions.describe(recorded, call.execution.secrets)
    _check_rerun(call, inner.routine)
    body: dict[str, Any] = {"error": description}
    if is_listed:  # the rebuilt error may lack the class that `non_retryable` lists
        body["listed"] = True
    # A Stop button ends the run, which a step can notice before its job has lost its lease.
    is_on_purpose = step.is_pause(error) or isinstance(error, StoppedError)
    return await _end(call, step, start, body, logging.INFO if is_on_purpose else logging.WARNING)


def _describe_changes(call: DurableCall, step: Step) -> dict[str, Any]:
    fields = {} if step.changes is None else step.changes.describe()
    if call.store.origin.may_lose_changes:
        fields.pop("lost", None)
    return fields


async def _end(
    call: DurableCall, step: Step, start: Record, body: dict[str, Any], level: int = logging.WARNING
) -> Record:
    if step.changes and step.changes.has_context and not call.blocking:
        # A replay restores the context after the callers of earlier outcomes have written to it.
        line = call.routine.line
        while (ahead := line.last(asyncio.get_running_loop())) is not None and not call.execution.job.has_ended:
            await call.wait(ahead)
    if call.abandoned_after is not None:
        body["abandonedAfter"] = call.abandoned_after
    changes = partial(_describe_changes, call, step)
    return await call.append(
        "outcome", body, level, latest=changes, name=start.name, ends=start.number, failed="error" in body or None
    )
