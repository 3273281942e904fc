"""Say why a replay is stuck.

A record has one byte of hash for each *part* of its call, such as an argument or a message. That names what has changed
without storing a value. No match depends on these hashes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from runstate._core.identity.keys import hash_args
from runstate.durable.history.rules import Record

ALL_MESSAGES = "messages"  # the part that is named only if no other has changed
PARTS_NAMED = 3

NO_MODEL_CALL = (
    "The history has no model call. If the handler calls a model, no meter recorded that: `meter.instrument()` sees "
    "httpx and httpx2, but not aiohttp, requests, urllib, boto3, gRPC, WebSockets or other processes."
)
CHANGED_QUESTION = (
    "The question has changed, and an answer applies only to the question that was asked. Load what it mentions in a "
    "step, so that a replay asks the same."
)
BLOCKED_LOOP = (
    "The waiting call is synchronous, so it blocks the event loop. If another task of that loop should make the "
    "recorded call, make the waiting one async, or run it in `asyncio.to_thread`."
)
CANCELLED_BEFORE = (
    "The waiting call was cancelled in an earlier attempt, and is not this time. If a task group cancelled it for "
    "another branch's error, and a `finally` block then called a step, clean up in plain code instead."
)
HELD_PERMITS = (
    "If parallel branches share a limiter, a pool or a claim, the waiting calls may hold all its permits. Take the "
    "permit inside the step instead of around it."
)
ONE_PERMIT = (
    "If the later call has only waited for the failed one's permit, as under a limiter of one, take the permit inside "
    "the step instead of around it."
)


@dataclass(frozen=True)
class Made:
    """A call that the handler has made. `parts` returns its parts by name, and is called only if it has no record."""

    kind: str
    name: str
    parts: Callable[[], Mapping[str, object]] = dict
    tools: Sequence[str] = ()


@dataclass(frozen=True)
class Unmatched:
    """A call without a record, and the hashes of its parts."""

    call: Made
    digests: Mapping[str, str]


@dataclass(frozen=True)
class MadeRequest:
    """A model request of an offline replay, with the record that has answered it. `content` is its body."""

    call: Made
    content: bytes
    record: Record | None
    guessed: bool


def digest(call: Made) -> dict[str, str]:
    """Return the hashes of a call's parts."""
    return {name: hash_args([value])[:2] for name, value in call.parts().items()}


def describe(call: Made | Record) -> str:
    number = f" (record {call.number})" if isinstance(call, Record) else ""
    if isinstance(call, Made) and call.kind == "result":
        return f"the wait for job {call.name}"
    if _is_question(call):
        return f"a question{number}"
    if isinstance(call, Record) and call.kind == "note":
        return f"the wait for {'job ' + call.body['child'] if 'child' in call.body else 'another job'}{number}"
    kind = {"model": "the call of model", "wait": "the wait for"}.get(call.kind, "step")
    return f"{kind} {call.name!r}{number}"


def _is_question(call: Made | Record) -> bool:
    return "askedAt" in call.body if isinstance(call, Record) else call.kind == "question"


def repair_advice(task_id: str, step: int) -> str:
    """Return how to retry a job that has acted on a failure. A retry from `step` would rely on work that was undone."""
    return (
        "If the job has undone earlier steps because of the failure, retry it with --from-step from the first of "
        f"those, which `runstate explain {task_id}` lists. If it has undone nothing, run `runstate retry "
        f"{task_id} --from-step {step}`."
    )


def explain(awaited: Record, unmatched: Sequence[Unmatched], waiting: Made | None) -> str:
    """Return a sentence on what came instead of the awaited record. `waiting` is None if the routine has returned."""
    if _is_question(awaited) and any(_is_question(each.call) for each in unmatched):
        return CHANGED_QUESTION
    for each in unmatched:
        if each.call.kind == awaited.kind != "wait" and (awaited.kind == "model" or each.call.name == awaited.name):
            return _difference(awaited, each)
    instead = unmatched[0].call if unmatched else waiting
    return "It returned instead." if instead is None else f"It came to {describe(instead)} instead."


def changed_parts(record: Record, digests: Mapping[str, str]) -> list[str]:
    """Return the names of the parts in which a call differs from a record."""
    before = record.body.get("parts", digests)
    return [name for name in {**before, **digests} if before.get(name) != digests.get(name)]


def _difference(awaited: Record, other: Unmatched) -> str:
    changed = changed_parts(awaited, other.digests)
    missing = sorted(set(awaited.body.get("tools", ())) - set(other.call.tools))
    if "API" in changed:
        return "It now calls another API."
    if missing and ALL_MESSAGES not in changed:
        return f"The call that came instead lacks the tools {', '.join(missing)}."
    if changed:
        named = [name for name in changed if awaited.kind != "model" or name != ALL_MESSAGES] or changed
        return f"The call that came instead differs in: {', '.join(named[:PARTS_NAMED])}."
    if awaited.kind != "model":
        return "The call that came instead has other arguments."
    if "parts" in awaited.body:
        return "The call that came instead has the same messages, but other instructions or settings."
    return "The call that came instead has another request."
