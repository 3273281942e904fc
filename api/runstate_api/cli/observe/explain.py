"""`runstate explain`: explain why a job, message, waiter, run or queue is not making progress, or failed.

The output starts with a one-sentence summary, followed by details such as the holders of a needed pool.
"""

import argparse
import json
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from runstate_api.cli.client.http import ApiResponseError
from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.common.family import family_lines, fetch_family
from runstate_api.cli.common.history import STEPS_SHOWN, fetch_history, history_lines
from runstate_api.cli.common.listing import Row, first_line, kind_name, notify, positive_integer
from runstate_api.cli.common.queue_details import fetch_queue, notify_omitted, queue_tables
from runstate_api.cli.common.run_lookup import NoSuchRunError, find_run
from runstate_api.cli.common.task_details import detail_lines, fetch_attempts, reported_error
from runstate_api.cli.common.task_lookup import NoSuchFailureError, NoSuchTaskError, find_failed_task, find_task
from runstate_api.cli.common.task_status import count_text, has_started, is_paused
from runstate_api.cli.core.durations import age, relative, with_relative_times
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import sanitize, table, terminal_width
from runstate_api.cli.core.types import Commands
from runstate_api.cli.observe.events import is_incomplete
from runstate_api.cli.observe.queues import blocked_by
from runstate_api.cli.observe.runs import format_tags
from runstate_statemachine.schema.plurals import pluralize

# Maps the API's waiter kinds to the resource that the waiter needs.
WAITER_RESOURCES = {"permit": "the pool", "allowance": "the quota", "claim": "the key", "budget": "the budget"}
WORK_KINDS = ("task", "message")
HOLDERS_MAX = 10
FAILURES_SHOWN = 5

PENDING_TASKS_SEARCHED = 1_000


def explain_one(
    space: SpaceReader, id_: str, limit: int = STEPS_SHOWN, *, content: bool = False
) -> tuple[Row, list[str]]:
    """Explain a task, message or waiter.

    Return the `/ops/explain` response, and the lines to print. For a task, the response also has `task`, `attempts`,
    `family`, `latestRetry` if it was retried, and `history` if it has one. The lines show the history's last `limit`
    records.
    """
    response = space.get(f"/ops/explain/{segment(id_)}")
    now, reasons = space.now, response["reasons"]
    work = space.get(f"/{response['kind']}s/{segment(response['id'])}") if response["kind"] in WORK_KINDS else {}
    lines = [_summary(response, work, now)]
    lines += [f"Also: {with_relative_times(reason['message'], now)}" for reason in reasons[1:]]
    if response["kind"] == "task":
        task = work
        response |= {"task": task, "attempts": fetch_attempts(space, task)}
        if task["state"] == "FAILED" and reported_error(task.get("outcomeReason", "")):  # it has its own section
            count = pluralize(task["attempt"], "attempt")
            lines = [f"{_subject(response)} failed {age(task['endedAt'], now)} ago, after {count}"]
        latest = _latest_retry(space, task)
        current = latest or task
        history = fetch_history(space, current, content=content)
        lines += detail_lines(task, response["attempts"], history, now)
        if is_incomplete(space, f"task:{task['id']}"):
            lines.append("Its older events are no longer retained")
        if latest is not None:
            response["latestRetry"] = latest
            summary = _summary(space.get(f"/ops/explain/{latest['id']}"), latest, now)
            lines += ["", f"Its latest retry, {latest['id']} (generation {latest['generation']}):", summary]
        if is_paused(current) and "waitsFor" in current:  # later lines name its waits
            waits = current["waitsFor"]["messages"]
            kinds = dict.fromkeys("an answer" if "questionId" in wait else "a message" for wait in waits)
            awaited = " and ".join(kinds) or "other jobs"
            lines[0 if latest is None else -1] = f"{_subject(response)} is paused and waits for {awaited}"
        response["family"] = fetch_family(space, current)
        lines += family_lines(response["family"], current, now)
        if history is not None:
            response["history"] = history
            lines += history_lines(history, current, now, limit)
    lacking = [reason["name"] for reason in reasons if reason["code"] == "UNITS" and "name" in reason]
    if response["kind"] == "permit" and response["position"]:
        lacking.append(response["name"])
    for pool in space.get("/permits")["permits"] if lacking else ():
        if "key" in response and response["kind"] == "permit" and f"{pool['name']}[{response['key']}]" in lacking:
            lines += ["", *_pool_lines(space.get(f"/permits/{pool['id']}", key=response["key"]), now)]
        elif pool["name"] in lacking:
            lines += ["", *_pool_lines(pool, now)]
    return response, [sanitize(line) for text in lines for line in text.split("\n")]


def _latest_retry(space: SpaceReader, task: Row) -> Row | None:
    """Return the latest generation that replaces the task, or None if there is none or it has been purged."""
    latest = task
    while "retriedAs" in latest:
        try:
            latest = space.get(f"/tasks/{latest['retriedAs']}")
        except ApiResponseError as error:
            if error.code != "NOT_FOUND":
                raise
            return None
    return None if latest is task else latest


def _summary(response: Row, work: Row, now: datetime) -> str:
    """Summarize an `/ops/explain` response. `work` is its task or message, or empty if it is about something else."""
    reasons = [with_relative_times(first_line(reason["message"]), now) for reason in response["reasons"]]
    why = reasons[0] if reasons else f"it is {response['state']}"
    position, since = response["position"], age(response["since"], now)
    if response["kind"] in WAITER_RESOURCES:
        what = f"{WAITER_RESOURCES[response['kind']]} {response['name']!r}"
        if "amount" in response:
            what = f"{response['amount']} {response['currency']} of {what}"
        elif response["kind"] != "claim":
            what = f"{pluralize(response['units'], 'unit')} of {what}"
        if not position:
            return f"{response['holder']!r} is no longer waiting for {what}: {response['state']}"
        return f"{response['holder']!r} is waiting for {what}, {ordinal(position)} in the wait queue for {since}: {why}"
    what = _subject(response)
    code = response["reasons"][0]["code"] if reasons else ""
    if code == "OWNED":
        return f"{what} is running: {why}"
    if code == "POSTPONED":
        ready = relative(response["reasons"][0]["until"], now)
        return f"{what} is paused and becomes ready {ready}, or earlier with `runstate wake`"
    if code == "ENDED":
        return f"{what} has ended: {why}"
    within = "partition" if any(reason["code"] == "PARTITION" for reason in response["reasons"]) else "queue"
    state = "is waiting to run again" if has_started(work) else "has not started"
    return f"{what} {state}: {why}" + (
        f"\nIt is {ordinal(position)} in its {within} and has waited {since}" if position else ""
    )


def _subject(response: Row) -> str:
    return f"The {kind_name(response['kind'])} {response.get('label') or response['name']!r}"


def _pool_lines(pool: Row, now: datetime) -> Iterator[str]:
    """Yield a pool's usage and its holders, ordered by lease expiry."""
    grants = sorted(pool["grants"], key=lambda grant: str(grant["leaseExpiresAt"]))[:HOLDERS_MAX]
    yield f"The pool {pool['name']!r}: {pool['unitsInUse']} of {pool['unitsTotal']} units are held"
    rows = [
        (grant["holder"], grant["units"], age(grant["acquiredAt"], now), relative(grant["leaseExpiresAt"], now))
        for grant in grants
    ]
    if rows:
        yield table(("HOLDER", "UNITS", "AGE", "LEASE EXPIRES"), rows, width=terminal_width(), cut=("HOLDER",))
    if len(pool["grants"]) > len(grants):
        yield f"… and {len(pool['grants']) - len(grants)} more; `runstate holders` lists them"


def ordinal(number: int) -> str:
    """Format a number as 1st, 2nd, 3rd, 4th, 11th and so on."""
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


def explain_run(space: SpaceReader, run_id: str) -> tuple[Row, list[str]]:
    """Explain a run. Return the `/ops/runs` response with the first `failures`, if any, and the lines to print."""
    response = space.get(f"/ops/runs/{segment(run_id)}")
    now, run, counts = space.now, response["run"], response["tasks"]
    tasks = ", ".join(f"{count} {state.lower()}" for state, count in counts.items() if count)
    name = f"The run {run['name'] or run['id']!r}"
    lines = [f"{name} is {run['effective'].lower()}, {age(run['createdAt'], now)} old; jobs: {tasks or 'none'}"]
    if "key" in run:
        lines.append(f"Key: {run['key']}")
    if "tags" in run:
        lines.append(f"Tags: {format_tags(run)}")
    if run["deadline"] is not None and run["effective"] == "ACTIVE":
        lines.append(f"Its deadline is {relative(run['deadline'], now)}")
    if counts["FAILED"]:
        response["failures"] = space.get("/failed-tasks", scopeId=run["id"], limit=FAILURES_SHOWN)["tasks"]
        lines += [
            f"The job {task['label']!r} ({task['id']}) in queue {task['queue']!r} failed: {first_line(task['error'])}"
            for task in response["failures"]
        ]
        lines.append(f"`runstate explain ID` shows a traceback, and `runstate failed --run {run['id']}` lists them all")
    fields = ("waiting", "waitingAllowances", "waitingClaims", "waitingBudgets")
    waiting = [waiter for field in fields for waiter in response.get(field, ())]
    if waiting:
        lines.append(f"Waiters: {len(waiting)}; run `runstate waits` for details")
    if run["effective"] == "ACTIVE" and counts["PENDING"] and (task := _next_task(space, run_id)) is not None:
        lines += ["", f"Its next job, {task['id']}:", *explain_one(space, task["id"])[1]]
    return response, [*map(sanitize, lines), *_workers(response["workers"], now)]


def _next_task(space: SpaceReader, run_id: str) -> Row | None:
    """Return the subtree's oldest pending task."""
    return next(space.rows("/tasks", "tasks", 1, state="PENDING", scopeId=run_id, includeDescendants="true"), None)


def explain_queue(space: SpaceReader, queue_id: str) -> tuple[Row, list[str]]:
    """Explain a queue. Return the result of `fetch_queue`, with any task that is `retrying`, and the lines to print."""
    queue = fetch_queue(space, queue_id)
    now = space.now
    why = blocked_by(queue, now)
    counts = f"{queue['ready']} ready, {queue['leased']} running"
    lines = [f"The queue {queue['name']!r} has {counts}" + (f"; {why}" if why else "")]
    if "oldestReadyAt" in queue:
        lines.append(f"The oldest message has been ready for {age(queue['oldestReadyAt'], now)}")
    if queue["delayed"]:
        lines.append(f"Delayed messages, including paused jobs: {queue['delayed']}")
        if (task := _retrying_task(space, queue_id)) is not None:
            queue["retrying"] = task
            job = f"The job {task.get('label') or task['taskKey']!r} ({task['id']})"
            when = relative(task["delayedUntil"], now)
            lines.append(f"{job} is retried {when}, after this error: {first_line(task['lastError'])}")
    if "waiting" in queue:
        lines.append(f"Jobs that await a message: {count_text(queue['waiting'])}; see `runstate jobs --waiting`")
    if queue.get("failed"):
        lines.append(f"Failed jobs: {queue['failed']}; list them with `runstate failed`")
    if queue["dead"]:
        lines.append(f"Dead letters: {queue['dead']}; requeue or discard them before their retention ends")
    return queue, [*map(sanitize, lines), *queue_tables(space, queue)]


def _retrying_task(space: SpaceReader, queue_id: str) -> Row | None:
    """Return the queue's oldest task that waits for a backoff, or None. The error of a paused task is outdated."""
    for task in space.rows("/tasks", "tasks", PENDING_TASKS_SEARCHED, state="PENDING", mailboxId=queue_id):
        if "lastError" in task and "delayedUntil" in task and not is_paused(task):
            return task
    return None


def _workers(workers: list[Row], now: datetime) -> list[str]:
    if not workers:
        return ["", "No worker holds a lease in this run"]
    rows = [
        (
            worker["holder"],
            len(worker["keys"]),
            relative(worker["earliestLeaseExpiry"], now),
            ", ".join(held.get("label") or held["name"] for held in worker["holds"]),
        )
        for worker in workers
    ]
    headings = ("HOLDER", "LEASES", "NEXT EXPIRY", "RESOURCES")
    return ["", table(headings, rows, width=terminal_width(), cut=("RESOURCES", "HOLDER"))]


def register(commands: Commands) -> None:
    explain = commands.add_parser(
        "explain",
        help="explain why work is waiting, or why a job failed",
        description="For a job, message or waiter, show what blocks it, its queue position and the holders of what "
        "it needs. For a job, also show its ancestors, its children and what it waits for, "
        "its partition, attempts, last error and latest application event, and if it "
        "failed, its input, traceback and latest retry. For a durable job, list its model calls, steps and waits "
        "with their costs, and its pending messages. For a run or queue, show its status and what blocks its next "
        "job. For a run, also show the errors of its first failed jobs. For a queue, also show the error of a job that "
        "waits for a retry, if that is among its 1,000 oldest pending jobs.",
    )
    explain.add_argument(
        "what",
        metavar="ID",
        help="ID of a job, message, waiter or hold, ID or name of a run or queue, key of a run, or label of a job",
    )
    explain.add_argument(
        "--limit",
        type=positive_integer,
        default=STEPS_SHOWN,
        metavar="NUMBER",
        help="maximum number of a durable job's latest steps to show; --json prints all (default: %(default)s)",
    )
    explain.add_argument(
        "--content",
        action="store_true",
        help="also show a durable job's replies, results, errors, messages and questions; needs the permission content",
    )
    explain.add_argument("--json", action="store_true", help="print the result as JSON, with absolute timestamps")
    add_connection_options(explain, of_space=True)
    explain.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    response, lines = _explain(space, arguments.what, arguments.limit, content=arguments.content)
    if arguments.json:  # indenting a deeply nested result would multiply its size
        print(json.dumps(response, indent=None if arguments.content else 2))
    else:
        print("\n".join(lines))
    if arguments.content and "history" not in response:
        notify("there is no content, because this is not a job with a history; only a durable queue records one")
    if "moreSchedules" in response:  # only a queue has it
        notify_omitted(response)
    elif response.get("nextCursor") is not None:  # only a run has it
        notify("showing only part of this run's holders and waiters; `runstate holders` and `runstate waits` list more")
    return 0


def _explain(space: SpaceReader, what: str, limit: int, *, content: bool) -> tuple[Row, list[str]]:
    """Dispatch on the kind of ID or name. Return the API response and the lines to print."""
    if what.startswith("scp_"):
        return explain_run(space, what)
    if what[:4] in ("tsk_", "msg_", "wtr_", "hld_"):
        return explain_one(space, what, limit, content=content)
    for queue in space.get("/mailboxes")["mailboxes"]:
        if what in (queue["id"], queue["name"]):
            return explain_queue(space, queue["id"])
    with suppress(NoSuchRunError):
        return explain_run(space, str(find_run(space, what)))
    with suppress(NoSuchFailureError):
        return explain_one(space, find_failed_task(space, what, {}), limit, content=content)
    for include_ended in (False, True):
        with suppress(NoSuchTaskError):
            return explain_one(space, find_task(space, what, include_ended=include_ended)["id"], limit, content=content)
    raise CommandError(
        f"{what!r} not found: pass the ID of a job (tsk_…), message (msg_…) or waiter (wtr_…), the ID or name of a "
        "run or queue, or the label of a job. Run `runstate jobs --search TEXT` or `runstate waits` to see IDs"
    )
