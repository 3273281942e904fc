"""The model calls, steps, waits and messages of a durable job, for `runstate explain`."""

import math
import shlex
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import datetime, timedelta
from decimal import Decimal
from itertools import pairwise

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.history_content import add_contents, content_lines, requiring_permission
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row
from runstate_api.cli.common.spending_report import add
from runstate_api.cli.common.task_lookup import UNFINISHED
from runstate_api.cli.common.task_status import awaited_text
from runstate_api.cli.core.durations import format_duration, relative
from runstate_api.cli.core.table import sanitize, table, terminal_width
from runstate_statemachine.schema.plurals import pluralize

HEADINGS = ("STEP", "KIND", "NAME", "STATE", "TOOK", "TOKENS IN", "OUT", "USD")
STEPS_SHOWN = 50
DEPTH_MAX = 8  # deeper calls are not indented further
WAIT_SHOWN_MS = 1_000  # every model call waits for at least one request to the cluster


def fetch_history(space: SpaceReader, task: Row, *, content: bool = False) -> Row | None:
    """Return a task's `records`, `messages`, `discards` and `totals`, or None if it has no history.

    A record has `restart` if an earlier delivery appended the one before it. `discards` counts the discarded records,
    including the kinds that are not listed. With `content`, each record has that unless it has been deleted.
    `keptUntil` is present while a task that has succeeded keeps its content, and with `content` so is its `input`.
    `undone` is present if a failure hook has undone the steps, and `inherited` in a fork. A wait has `abandonedAfterMs`
    if a step around it ended before it did.
    """
    if "steps" not in task:
        return None
    records: list[Row] = []
    messages: list[Row] = []
    kept: Row = {}
    page: Row = {"more": True, "nextRecord": 0, "nextMessage": 0}
    while page["more"]:
        after = {"afterRecord": page["nextRecord"], "afterMessage": page["nextMessage"]}
        with requiring_permission() if content else nullcontext():
            page = space.get(f"/tasks/{task['id']}/steps", **after, bodies="true" if content else None)
        records += page["records"]
        messages += page["messages"]
        kept |= {name: page[name] for name in ("keptUntil", "input", "undone", "inherited") if name in page}
    if content:
        records = add_contents(records, messages)
    for before, record in pairwise(records):
        if (before["generation"], before["delivery"]) != (record["generation"], record["delivery"]):
            record["restart"] = True
    _mark_abandoned_waits(records)
    discards = page["lastRecord"] - page["recordCount"]
    return {"records": records, "messages": messages, "discards": discards, "totals": _totals(records), **kept}


def _mark_abandoned_waits(records: list[Row]) -> None:
    """Such a wait never gets an outcome, although the job can no longer receive its message."""
    ends_ms: dict[int, float] = {}  # when a record or a step around it ended
    for record in records:
        at_ms = round(datetime.fromisoformat(record["at"]).timestamp() * 1000)
        duration_ms = 0 if record.get("discarded") else record.get("durationMs", math.inf)
        end_ms = min(at_ms + duration_ms, ends_ms.get(record.get("parent", 0), math.inf))
        ends_ms[record["number"]] = end_ms
        if record["kind"] == "wait" and duration_ms == math.inf and end_ms < math.inf:
            record["abandonedAfterMs"] = max(end_ms - at_ms, 0)


def _totals(records: list[Row]) -> Row:
    """Add up the records. Discarded ones count, because their calls were paid for."""
    kinds = Counter(record["kind"] for record in records)
    priced = [record for record in records if "cost" in record]
    return {
        "modelCalls": kinds["model"],
        "steps": kinds["step"],
        "waits": kinds["wait"],
        "restarts": sum("restart" in record for record in records),
        "inputTokens": sum(record.get("inputTokens", 0) for record in records),
        "outputTokens": sum(record.get("outputTokens", 0) for record in records),
        "cost": add(record["cost"] for record in priced) if priced else None,
        "estimatedCost": add(record["cost"] for record in priced if record.get("estimated")),
        "discardedCost": add(record["cost"] for record in priced if record.get("discarded")),
    }


def history_lines(history: Row, task: Row, now: datetime, limit: int) -> Iterator[str]:
    """Yield the last `limit` records, the totals and what can be done next. `task` is the latest generation."""
    records = history["records"]
    if records:
        yield ""
        if len(records) > limit:
            yield f"The last {limit} of {len(records)} model calls, steps and waits; raise --limit to see more"
        yield from _table_lines(records, limit)
        yield from _total_lines(history["totals"])
        yield from _content_advice(history, task, now)
    if advice := [*_message_lines(history, task), *_advice(history, task, now)]:
        yield from ("", *map(sanitize, advice))


def _table_lines(records: list[Row], limit: int) -> Iterator[str]:
    """Yield a table with a title for each delivery. Within one, calls follow their step."""
    paths: dict[int, tuple[int, ...]] = {}  # the numbers of a record's steps, and its own
    firsts: dict[int, Row] = {}  # the first record of a record's delivery
    first = records[0]
    for record in records:
        first = firsts[record["number"]] = record if "restart" in record else first
        paths[record["number"]] = (*paths.get(record.get("parent", 0), ())[:DEPTH_MAX], record["number"])
    shown = sorted(records[-limit:], key=lambda record: (firsts[record["number"]]["number"], paths[record["number"]]))
    oldest = records[-limit:][0]["number"]
    rows = [_cells(one, len(paths[one["number"]]) - 1, max(oldest, firsts[one["number"]]["number"])) for one in shown]
    heading, *lines = table(HEADINGS, rows, width=terminal_width(), cut=("NAME",)).split("\n")
    yield heading
    titled = None
    for record, line in zip(shown, lines, strict=True):
        if (first := firsts[record["number"]]) is not titled:
            titled = first
            generation = f" of generation {first['generation']}" if first["generation"] > 1 else ""
            restart = "restart: " if "restart" in first else ""
            yield sanitize(f"-- {restart}attempt {first['attempt']}{generation} on {first['holder']}")
        yield line
        if "answeredBy" in record:
            yield sanitize(f"    | answered by {record['answeredBy']!r}")
        yield from content_lines(record.get("content", {}))


def _cells(record: Row, depth: int, oldest: int) -> tuple[object, ...]:
    """Return a record's row. It names its step if that is before `oldest`, the first number under the same title."""
    name = "  " * depth + record.get("name", "-")
    if record.get("parent", oldest) < oldest:
        name += f" (in step {record['parent']})"
    state = "discarded" if record.get("discarded") else record["state"].replace("_", " ")
    if "abandonedAfterMs" in record:
        state = "abandoned"
    took = _time_text(record["durationMs"]) if "durationMs" in record else None
    if took is not None and record.get("waitedMs", 0) >= WAIT_SHOWN_MS:
        took += f" (waited {_time_text(record['waitedMs'])})"
    cost = f"~{record['cost']}" if "cost" in record and record.get("estimated") else record.get("cost")
    tokens = record.get("inputTokens"), record.get("outputTokens")
    kind = "question" if record.get("isQuestion") else record["kind"]
    return record["number"], kind, name, state, took, *tokens, cost


def _time_text(ms: int) -> str:
    return f"{ms / 1000:.2f}s" if ms < 10_000 else format_duration(ms / 1000)


def _total_lines(totals: Row) -> Iterator[str]:
    nouns = {"modelCalls": "model call", "steps": "step", "waits": "wait", "restarts": "restart"}
    yield "Total: " + ", ".join(pluralize(totals[field], noun) for field, noun in nouns.items() if totals[field])
    if totals["modelCalls"]:
        yield f"Tokens: {totals['inputTokens']} input, {totals['outputTokens']} output"
    if totals["cost"] is not None:
        parts = {"estimatedCost": "estimated (~)", "discardedCost": "for discarded calls"}
        of_which = " and ".join(f"{totals[field]} {text}" for field, text in parts.items() if Decimal(totals[field]))
        yield f"Cost of these calls: {totals['cost']} USD" + (f", including {of_which}" if of_which else "")


def _content_advice(history: Row, task: Row, now: datetime) -> Iterator[str]:
    if task["state"] == "SUCCEEDED" and "keptUntil" not in history:
        yield "Its content has been deleted. To keep that of later jobs, set or raise their queue's keep_history"
        return
    if "keptUntil" in history:
        yield f"Its content is deleted {relative(history['keptUntil'], now)}, or earlier with the job"
    if any("content" not in record and not record.get("discarded") for record in history["records"]):
        yield "Add --content to see replies, results, errors and messages"


def _message_lines(history: Row, task: Row) -> Iterator[str]:
    """Yield the messages that are pending or discarded, by topic.

    Success discards the pending messages. A retry from a step also discards those that the later steps had received,
    and the API does not tell the two apart.
    """
    if pending := _count_by_topic(history, "pending"):
        if task["state"] in UNFINISHED:
            yield f"Pending messages: {pending}"
        elif _can_retry(task) and not starts_over(history, task):
            yield f"Unread messages: {pending}. A retry can still receive them"
        else:
            yield f"Unread messages: {pending}"
    if discarded := _count_by_topic(history, "discarded"):
        if task["state"] == "SUCCEEDED" and not (history["discards"] and "originId" in task):
            yield f"Unread messages: {discarded}. The job succeeded without receiving them"
        else:
            yield f"Discarded messages: {discarded}. They were never read, or read only by steps that were discarded"


def _count_by_topic(history: Row, state: str) -> str:
    counts = Counter(message["topic"] for message in history["messages"] if message["state"] == state)
    questions = {record["name"] for record in history["records"] if record.get("isQuestion")}
    topics = ", ".join(
        f"{pluralize(number, 'answer')} to question {topic}" if topic in questions else f"{number} on {topic!r}"
        for topic, number in counts.most_common(SHOWN_NAMES_MAX)
    )
    more = len(counts) - SHOWN_NAMES_MAX
    return f"{topics}, and {pluralize(more, 'more topic')}" if more > 0 else topics


def _advice(history: Row, task: Row, now: datetime) -> Iterator[str]:
    live = [record for record in history["records"] if not record.get("discarded")]
    if task["state"] in UNFINISHED:
        for wait in task.get("waitsFor", {}).get("messages", [])[:SHOWN_NAMES_MAX]:
            deadline = f"its deadline is {relative(wait['until'], now)}" if wait["until"] else "it has no deadline"
            summary = f"Step {wait['step']} waits for {awaited_text(wait)}; {deadline}"
            if "questionId" in wait:
                yield f"{summary}. To read and answer it:"
                yield f"  runstate questions {wait['questionId']}"
                yield f"  runstate answer {wait['questionId']} VALUE"
            else:
                yield f"{summary}. To send one:"
                for topic in wait["topics"][:SHOWN_NAMES_MAX]:
                    yield f"  runstate send {task['id']} {shlex.quote(topic)} JSON"
    elif starts_over(history, task):
        yield "Its failure hook undoes these steps, so a retry starts from the first"
    elif live and _can_retry(task):
        yield "A plain retry replays the recorded steps. To run a step and all later ones again:"
        yield f"  runstate retry {task['id']} --from-step STEP"


def find_open_wait(history: Row, at: str) -> Row | None:
    """Return the first wait for a message or an answer that was open at a time."""
    records: list[Row] = history["records"]
    for record in records:
        if record["kind"] == "wait" and not record.get("discarded"):
            elapsed = datetime.fromisoformat(at) - datetime.fromisoformat(record["at"])
            open_ms = record["durationMs"] if "durationMs" in record else record.get("abandonedAfterMs", math.inf)
            if 0 <= elapsed / timedelta(milliseconds=1) < open_ms:
                return record
    return None


def starts_over(history: Row, task: Row) -> bool:
    """Return whether a retry of an ended task discards its history."""
    return "undone" in history or bool(task.get("hook", {}).get("undo"))


def _can_retry(task: Row) -> bool:
    return task["state"] in ("FAILED", "CANCELLED") and "input" in task and "retriedAs" not in task
