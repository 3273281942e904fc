"""The partition, input, latest application event, attempts, error and traceback of a job, for `runstate explain`.

A job stores only its last error. Earlier attempts are rebuilt from its events, which can be purged before the job is.
"""

import json
from collections.abc import Iterator
from datetime import datetime
from operator import itemgetter

from runstate_api.cli.client.space_reader import PAGE_ROWS, SpaceReader
from runstate_api.cli.common.history import find_open_wait
from runstate_api.cli.common.listing import Row, first_line
from runstate_api.cli.core.durations import age, format_duration, relative
from runstate_api.cli.core.table import table, terminal_width

HANDLER_ERROR = "handler_error: "
GATHER_ENDED = "group_finalized"
INPUT_CHARACTERS_MAX = 2_000
INLINE_CHARACTERS_MAX = 100
EVENT_PAGES_MAX = 100  # each page examines a bounded number of the space's events

# Maps the events that end a delivery to its outcome.
OUTCOMES = {
    "task.retried": "failed",
    "task.failed": "failed",
    "task.lapsed": "lease expired",
    "task.postponed": "postponed",
    "task.declined": "declined",
    "task.succeeded": "succeeded",
    "task.cancelled": "cancelled",
    "task.expired": "deadline passed",
}


def fetch_attempts(space: SpaceReader, task: Row) -> list[Row]:
    """Return the deliveries that the retained events describe, oldest first.

    A postponed delivery uses no attempt, so the next one has the same number. Of an attempt's postponed deliveries,
    only the last is returned, with their count in `postponements`. After a build has declined the job, the numbers
    begin at 1 again.
    """
    earlier: list[Row] = []
    attempts: dict[int, Row] = {}
    postponed: dict[int, Row] = {}
    number = 0
    for event in _events(space, task):
        payload, at = event["payload"], event["createdAt"]
        if event["type"] == "task.started":
            number = payload["attempt"]
            attempts[number] = {"attempt": number, "holder": payload["holder"], "startedAt": at}
        elif event["type"] in OUTCOMES and number in attempts and "endedAt" not in attempts[number]:
            attempts[number] |= {"endedAt": at, "outcome": OUTCOMES[event["type"]]}
            if event["type"] == "task.postponed":
                count = postponed.get(number, {}).get("postponements", 0) + 1
                postponed[number] = attempts.pop(number) | {"delayMs": payload["delayMs"], "postponements": count}
            elif event["type"] == "task.declined":
                attempts[number]["build"] = payload["build"]
                earlier += _in_order(postponed, attempts, number)
                postponed.clear()
                attempts.clear()
            elif error := payload.get("error") or reported_error(payload.get("reason", "")):
                attempts[number]["error"] = error
    return earlier + _in_order(postponed, attempts, task["attempt"])


def _in_order(postponed: dict[int, Row], attempts: dict[int, Row], last: int) -> list[Row]:
    """A delivery that was rolled back has a number above the `last`, and does not count as an attempt."""
    counted = [attempt for attempt in attempts.values() if attempt["attempt"] <= last]
    return sorted([*postponed.values(), *counted], key=itemgetter("attempt"))


def reported_error(reason: str) -> str:
    """Return the worker's error from the reason why a task ended, or "" if it ended for another reason."""
    return reason.removeprefix(HANDLER_ERROR) if reason.startswith(HANDLER_ERROR) else ""


def _events(space: SpaceReader, task: Row) -> Iterator[Row]:
    """Yield the cluster's events about the task, oldest first."""
    cursor = None
    for _ in range(EVENT_PAGES_MAX):
        page = space.get("/events", aggregate=f"task:{task['id']}", types="task.*", limit=PAGE_ROWS, cursor=cursor)
        yield from page["events"]
        # The event of a final state, such as task.failed, is the last one that concerns an attempt.
        if not page.get("more") or any(event["type"] == f"task.{task['state'].lower()}" for event in page["events"]):
            return
        cursor = page["nextCursor"]


def detail_lines(task: Row, attempts: list[Row], history: Row | None, now: datetime) -> Iterator[str]:
    """Yield the lines that describe a task from `GET /tasks/{id}`. The caller sanitizes them."""
    if "partition" in task:
        limit = f", which runs at most {task['perPartition']} at a time" if "perPartition" in task else ""
        yield f"It is in partition {task['partition']!r}{limit}"
    if task["deadline"] is not None and "endedAt" not in task:
        yield f"Its deadline is {relative(task['deadline'], now)}"
    if "retryOf" in task:
        yield f"It is generation {task['generation']}, a retry of {task['retryOf']}"
    if "forkOf" in task:
        copies = f", whose records up to {history['inherited']} it has" if history and "inherited" in history else ""
        yield f"It is a fork of {task['forkOf']}{copies}"
    if "build" in task:
        yield f"Its last attempt ran on build {task['build']!r}"
    if "retriedAs" in task:
        yield f"It was retried as {task['retriedAs']}"
    elif task.get("outcomeReason") == GATHER_ENDED:
        yield (
            "Its gather ended before it did; if the gather has a name and failed, retrying the job that called it runs "
            "this one again"
        )
    yield from _hook_lines(task)
    if "input" in (kept := {**(history or {}), **task}):
        yield from _block("Input", _format_json(kept["input"]))
    if event := task.get("lastEvent"):
        title = f"Latest application event, {age(event['createdAt'], now)} ago"
        yield from _block(title, f"{event['type']} {_format_json(event['data'])}")
    if "lastError" in task:
        final = task["state"] == "FAILED" and reported_error(task.get("outcomeReason", ""))
        yield from _block("Error" if final else "Last error", task["lastError"])
    if task.get("traceback"):
        yield from _block("Traceback", task["traceback"])
    if attempts:
        rows = [_attempt_cells(attempt, history, now) for attempt in attempts]
        headings = ("ATTEMPT", "WORKER", "STARTED", "TOOK", "OUTCOME")
        yield from ("", *table(headings, rows, width=terminal_width(), cut=("WORKER", "OUTCOME")).split("\n"))
    missing = task["attempt"] - sum("postponements" not in attempt for attempt in attempts)
    if missing > 0:
        yield f"Attempts: {task['attempt']}; the events of {missing} were not found"


def _hook_lines(task: Row) -> Iterator[str]:
    if "hookFor" in task:
        yield f"It is the failure hook of {task['hookFor']}"
    if hook := task.get("hook"):
        if hook["failed"]:
            state = f"has failed: see `runstate explain {hook['taskId']}`"
        elif "heldUntil" in hook:
            state = "waits for a worker that may still run a step"
        else:
            state = f"is job {hook['taskId']}" if "taskId" in hook else "has yet to start"
        blocks = ". A retry has to wait until that has undone its steps" if hook["undo"] else ""
        yield f"Its failure hook in queue {hook['queue']!r} {state}{blocks}"
    if ended := task.get("endedHook"):
        success = "has undone its steps" if ended["undo"] else "has succeeded"
        yield f"Its failure hook {success if ended['succeeded'] else 'was given up'}"


def _attempt_cells(attempt: Row, history: Row | None, now: datetime) -> tuple[object, ...]:
    took = None
    if "endedAt" in attempt:
        elapsed = datetime.fromisoformat(attempt["endedAt"]) - datetime.fromisoformat(attempt["startedAt"])
        seconds = max(elapsed.total_seconds(), 0)
        took = f"{seconds:.2f}s" if seconds < 10 else format_duration(seconds)
    outcome = first_line(attempt.get("error") or attempt.get("outcome", "running"))
    if "build" in attempt:
        outcome = f"declined by build {attempt['build']}"
    number = attempt["attempt"]
    if count := attempt.get("postponements"):
        times = f" {count} times, last" if count > 1 else ""
        length = f"for {'' if history is None else 'up to '}{format_duration(attempt['delayMs'] / 1000)}"
        if history is not None and attempt["delayMs"] and (wait := find_open_wait(history, attempt["endedAt"])):
            length = "until an answer" if wait.get("isQuestion") else "until a message"
        number, outcome = None, f"paused{times} {length}; no attempt used"
    return number, attempt["holder"], f"{age(attempt['startedAt'], now)} ago", took, outcome


def _format_json(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False)
    if len(text) > INLINE_CHARACTERS_MAX:
        text = json.dumps(value, ensure_ascii=False, indent=2)
    if len(text) > INPUT_CHARACTERS_MAX:
        return f"{text[:INPUT_CHARACTERS_MAX]}…\n(shortened; --json prints all of it)"
    return text


def _block(title: str, text: str) -> Iterator[str]:
    """Yield a titled text. Its lines are indented, so that they cannot pass for the command's own output."""
    yield from ("", f"{title}:")
    yield from (f"  {line}".rstrip() for line in text.expandtabs(4).splitlines())
